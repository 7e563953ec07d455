"""The text report of a training step: the summary, then time, memory and traffic."""

# ruff: noqa: PLC0415 - optional sections import their modules only when printed

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import asdict

from rehearsal.simulator.output.reporting.explain import LEGEND, contributions, footnotes
from rehearsal.simulator.output.reporting.messages import messages_text
from rehearsal.simulator.output.reporting.summary import (
    fit_text,
    heading,
    remedy_text,
    summary_text,
)
from rehearsal.simulator.output.reporting.terms import (
    MEMORY_NAMES,
    PART_NAMES,
    cluster_noun,
    counted,
    device_noun,
)
from rehearsal.simulator.planning.node_devices import has_other_devices
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.topologies.units import Ratio, format_memory, format_quantity

__all__ = ["fit_text", "heading", "remedy_text", "text_report"]

_BAR = 24
_LEAST: Ratio = 5e-5  # smallest share of a step that gets a line


def text_report(result: Prediction, *, num_contributions: int = 5) -> str:
    """The whole report as text."""
    blocks = [
        heading(result),
        summary_text(result),
        _breakdown(result),
        _run(result),
        _cost(result),
        _memory(result),
        _host_memory(result),
        messages_text(result),
        _network(result),
        _contributions(result, num_contributions),
        _provenance(result),
    ]
    return "\n\n".join(block for block in blocks if block) + "\n"


def _run(result: Prediction) -> str:
    if result.run is None:
        return ""
    from rehearsal.simulator.output.reporting.run import run_text

    return run_text(result.run)


def _cost(result: Prediction) -> str:
    run, cost = result.plan.run, result.cost
    if cost is None or run is None:
        return ""
    from rehearsal.simulator.output.reporting.cost import cost_text

    low, high = (bound / result.step_time_s for bound in result.interval_s)
    return cost_text(cost, run, (low, high), cluster_noun(result.plan.cluster))


def _breakdown(result: Prediction) -> str:
    noun = cluster_noun(result.plan.cluster)
    lines = [f"  step time breakdown (mean over {noun}s)"]
    for key, seconds in asdict(result.breakdown).items():
        share = seconds / result.step_time_s
        if share < _LEAST:
            continue
        bar = "█" * round(_BAR * share)
        time = format_quantity(seconds, "s")
        line = f"    {PART_NAMES[key]:<25}{time:>9}{share:>8.1%}  {bar}"
        lines.append(line.rstrip())
        if key == "compute_s":
            lines += _straggling(result, noun)
    return "\n".join(lines)


def _straggling(result: Prediction, noun: str) -> Iterator[str]:
    """Compute time that the slowest device needs beyond the mean."""
    late = 1 - 1 / result.job.pricer.lateness
    if late * result.breakdown.compute_s / result.step_time_s >= _LEAST:
        time = format_quantity(late * result.breakdown.compute_s, "s")
        devices = counted(result.job.plan.world_size, noun)
        yield f"      includes {time} waiting for the slowest of {devices}"


def _memory(result: Prediction) -> str:
    capacity = result.memory_device.memory
    places = []
    if has_other_devices(result.plan.cluster):
        places.append(result.memory_device.name)
    if result.job.plan.parallelism.pipeline > 1:
        places.append(f"pipeline rank {result.memory_rank}")
    where = f" ({', '.join(places)})" if places else ""
    used, whole = format_memory(result.memory_peak_bytes), format_memory(capacity)
    noun = device_noun(result.memory_device)
    lines = [
        f"  peak memory per {noun}{where}: {used} of {whole}",
        f"    reached in the {result.memory_when}",
    ]
    for key, size in result.memory.parts().items():
        if size:
            share = size / capacity
            bar = "█" * round(_BAR * min(share, 1))
            name = MEMORY_NAMES[key]
            line = f"    {name:<25}{format_memory(size):>9}{share:>8.1%}  {bar}"
            lines.append(line.rstrip())
    if result.memory.updating:
        states = format_memory(result.memory.states)
        lines.append(f"    model states alone take {states} during the optimizer step")
    return "\n".join(lines)


def _host_memory(result: Prediction) -> str:
    host = result.host_memory
    if not host.total:
        return ""
    lines = [f"  host RAM per node for offloading: {format_memory(host.total)}"]
    lines += [
        f"    {MEMORY_NAMES[key]:<25}{format_memory(size):>9}"
        for key, size in asdict(host).items()
        if size
    ]
    return "\n".join(lines)


def _network(result: Prediction) -> str:
    if result.routed is None:
        return ""
    from rehearsal.simulator.output.reporting.contended_links import overbooked_text
    from rehearsal.simulator.output.reporting.network import network_text

    text = network_text(result)
    if result.engine == "analytical" and (reason := overbooked_text(result)):
        text += f"\n    {reason}"
    return text


def _contributions(result: Prediction, num_shown: int) -> str:
    lines = [f"  largest contributions to the critical path ({LEGEND})"]
    parts = contributions(result)[:num_shown]
    marks, notes = footnotes(parts)
    for part, mark in zip(parts, marks, strict=True):
        time = format_quantity(part.time, "s")
        lines.append(f"    {part.name:<25}{time:>9}{part.share:>8.1%}  {mark}")
    lines += [f"    {note}" for note in notes]
    return "\n".join(lines)


def _provenance(result: Prediction) -> str:
    plan_hash = str(result.provenance["plan_sha256"])[:12]
    return f"  {result.engine} engine, plan hash {plan_hash}"
