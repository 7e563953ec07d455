"""The parts of the report that describe an RL step."""

from __future__ import annotations

from collections.abc import Iterator
from math import isclose
from typing import TYPE_CHECKING

from rehearsal.simulator.memory.oom_risk import peak_interval
from rehearsal.simulator.output.reporting.labels import pluralize
from rehearsal.simulator.output.reporting.table_formatting import align_columns
from rehearsal.simulator.output.reporting.text_layout import format_labelled_rows
from rehearsal.simulator.prediction.results.phased_step import PHASE_LABELS
from rehearsal.simulator.prediction.rollout.micro_batches import get_padding
from rehearsal.units import Ratio, Seconds, format_memory, format_quantity

if TYPE_CHECKING:
    from rehearsal.simulator.engines.rollout_schemes import SchemeOutcome
    from rehearsal.simulator.prediction.rollout.record import RolloutRecord

_MIN_LISTED_SHARE: Ratio = 0.005  # of the samples
_GROUP_LABELS = {"shard": "FSDP", "pipeline": "PP", "tensor": "TP", "expert": "EP"}


def list_layout_lines(record: RolloutRecord | None) -> list[str]:
    """Return the summary's lines on the samples and on the generators; none without RL."""
    if record is None:
        return []
    section = record.section
    generators = record.generators
    response_length = record.sample_length - round(section.prompt_length)
    scheme_text = {
        "colocated": "colocated with the trainer",
        "colocated-asynchronous": f"colocated, staleness at most {section.max_staleness}",
        "lockstep": "in lockstep with the trainer",
        "one-step-off": "one step off",
        "asynchronous": f"asynchronous, staleness at most {section.max_staleness}",
    }[section.scheme]
    engine_text = f"TP {generators.tp_size}"
    if section.expert > 1:
        engine_text += f", EP {section.expert}"
    if generators.engine.weight_format != "none":
        engine_text += f" and {generators.engine.weight_format} weights"
    gpus_text = f" on {section.gpus} GPUs of their own" if section.gpus else ""
    return [
        (
            f"{pluralize(section.prompts, 'prompt')}"
            f" x {pluralize(section.samples_per_prompt, 'response')} of {response_length:,.0f}"
            f" tokens (at most {section.max_response_length:,}),"
            f" {pluralize(record.num_updates, 'update')} per step"
        ),
        (
            f"{pluralize(generators.count, 'generator')} with {engine_text}{gpus_text},"
            f" {scheme_text}"
        ),
    ]


def format_micro_batches(record: RolloutRecord) -> str:
    """Format the micro-batches of one update, such as `14 packed micro-batches of 4,096 tokens`."""
    kind = "packed " if get_padding(record.resolved) == "packed" else ""
    count, tokens, *_ = record.micro_batches
    count_text = pluralize(count, f"{kind}micro-batch", f"{kind}micro-batches")
    return f"{count_text} of {tokens:,.0f} tokens"


def format_bottleneck(record: RolloutRecord) -> str:
    """Name the two longest phases on the critical path."""
    (longest, share), (second, second_share), *_ = record.step.bottlenecks
    return (
        f"{PHASE_LABELS[longest]} ({share:.0%} of the step),"
        f" then {PHASE_LABELS[second]} ({second_share:.0%})"
    )


def format_memory_phase(record: RolloutRecord) -> str:
    """Name the phase of the peak, the other side's peak, and the phase that risks an OOM."""
    memory = record.memory
    fullest = record.step.fullest_phase
    text = f"in the {PHASE_LABELS[fullest]} phase"
    if memory.verdict == "close":
        phase = memory.critical_phase
        low, high = map(format_memory, peak_interval(memory.peaks[phase].breakdown))
        owner_text = "" if phase == fullest else f" in the {PHASE_LABELS[phase]} phase"
        text += f" (likely {low} … {high}{owner_text})"
    if fullest == "generation":
        return f"{text}; the trainer's peak is {format_memory(memory.trainer_peak.breakdown.total)}"
    return f"{text}; the generator's peak is {format_memory(memory.by_phase.generation_bytes)}"


def format_generator_oom(record: RolloutRecord) -> str:
    """Format a generator's OOM: the memory that it needs, and its budget."""
    generators = record.generators
    return (
        f"OOM: a generator needs {format_memory(generators.required_bytes)} per GPU for its weights"
        f" and one full sequence, but memory_fraction = {generators.memory_fraction:g} gives it"
        f" {format_memory(generators.budget_bytes)}; the trainer's peak is"
        f" {format_memory(record.memory.trainer_peak.breakdown.total)}"
    )


def list_phase_memory(record: RolloutRecord) -> list[str]:
    """Return the peak memory per GPU of each phase as text; empty for the weight sync."""
    return [*map(format_memory, record.memory.by_phase), ""]


def format_rollout(record: RolloutRecord) -> str:
    """Format the phases with their memory, then idle time, staleness and details."""
    step_time = record.outcome.step_time
    phases = record.step.times
    rows = [("phase", "time", "of step", "peak memory")] + [
        (PHASE_LABELS[name], format_quantity(time, "s"), f"{time / step_time:.1%}", memory)
        for (name, time), memory in zip(phases.items(), list_phase_memory(record), strict=True)
    ]
    table = "\n".join(f"  {line}" for line in align_columns(rows, num_left=1))
    return f"{table}\n\n{format_labelled_rows(iter_rollout_rows(record))}"


def iter_rollout_rows(record: RolloutRecord) -> Iterator[tuple[str, str]]:
    """Yield labelled lines on idle time, staleness, decoding, the cache and the weight sync."""
    idle = record.idle
    totals = record.generator_totals
    if record.section.gpus:  # with separate GPUs, either side may wait for the other
        yield "idle", f"generators {idle.generators:.0%} of the step, trainer {idle.trainer:.0%}"
    else:
        yield "idle", f"{idle.generators:.0%} of the step, waiting for the slowest generator"
    if record.section.max_staleness:
        yield "staleness", _format_staleness(record)

    # The time per iteration is a mean over the simulated generators, and includes these shares.
    iteration_text = format_quantity(totals.busy_time / totals.num_iterations, "s")
    times = {
        "host": totals.host_time,
        "collectives": totals.communication_time,
        "prefill": totals.prefill_time,
    }
    shares_text = ", ".join(f"{name} {t / totals.busy_time:.0%}" for name, t in times.items() if t)
    yield "decode", f"{iteration_text} per iteration ({shares_text})"
    yield "KV cache", _format_cache(record)
    yield "weight sync", _format_weight_sync(record)

    # These rows say where each role's memory is while another phase runs.
    if num_bytes := record.memory.offloaded_reference:
        yield "reference", f"waits in host memory, which saves {format_memory(num_bytes)} per GPU"
    if num_bytes := record.memory.offloaded_states:
        yield "trainer", f"{format_memory(num_bytes)} per GPU wait in host memory between phases"
    if not (record.section.gpus or record.section.sleep):
        size_text = format_memory(record.generators.allocated_bytes)
        yield "generator", f"does not sleep, and keeps {size_text} per GPU in all phases"
    if "critic" in record.trainer.updates:
        scoring_text = format_quantity(record.trainer.scoring["critic"], "s")
        update_text = format_quantity(record.trainer.updates["critic"], "s")
        yield "critic", f"{scoring_text} of the forward passes, {update_text} of the update"


def _format_staleness(record: RolloutRecord) -> str:
    shares = enumerate(record.staleness_shares)
    shares_text = ", ".join(
        f"{share:.0%} at {n}" for n, share in shares if share >= _MIN_LISTED_SHARE
    )
    return f"mean {record.staleness.mean:.2g} steps (samples: {shares_text})"


def _format_cache(record: RolloutRecord) -> str:
    generators = record.generators
    totals = record.generator_totals
    peak_text = format_memory(totals.peak_cache_bytes)
    if not generators.fits:
        return f"would reach {peak_text} per GPU without a limit"
    capacity_text = format_memory(generators.cache_bytes)
    if not totals.num_preemptions:
        return f"at most {peak_text} of {capacity_text} per GPU"
    rate = totals.num_preemptions / totals.num_responses
    return f"fills its {capacity_text} per GPU: {rate:.2g} preemptions per response"


def _format_weight_sync(record: RolloutRecord) -> str:
    sync = record.weight_sync
    times = {
        f"{_GROUP_LABELS.get(part.group, '')} {part.op}".lstrip(): part.time_s
        for part in sync.collectives
    }
    times |= {"copies": sync.copy_time, "host": sync.host_time}
    if sync.offloaded_bytes:
        name = f"offloading {format_memory(sync.offloaded_bytes)} of trainer states"
        times[name] = sync.offload_time
    return ", ".join(f"{name} {format_quantity(time, 's')}" for name, time in times.items())


def list_timeline_spans(outcome: SchemeOutcome) -> list[tuple[int, str, int, Seconds, Seconds]]:
    """Return `(row, phase, step, start, end)` for the trainer in row 0 and each generator below.

    The step of a generator's span is that of its oldest unfinished batch. Adjacent spans of one
    step are merged.
    """
    spans: list[tuple[int, str, int, Seconds, Seconds]] = [
        (0, *span) for span in outcome.trainer_spans
    ]
    for generator, step, start, end in sorted(outcome.generator_spans):
        key = (1 + generator, "generation", step)
        if spans[-1][:3] == key and isclose(spans[-1][4], start):
            spans[-1] = (*key, spans[-1][3], end)
        else:
            spans.append((*key, start, end))
    return spans
