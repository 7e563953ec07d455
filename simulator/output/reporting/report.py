"""The report a person reads: the answer, where it goes, and how sure it is."""

# ruff: noqa: PLC0415 - parts import what they need if they are printed

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import asdict

from rehearsal.models.model import Model
from rehearsal.simulator.output.reporting.columns import rate
from rehearsal.simulator.output.reporting.doubts import doubts
from rehearsal.simulator.output.reporting.explain import contributions, footnotes
from rehearsal.simulator.output.reporting.messages import messages_text
from rehearsal.simulator.planning.layer_settings import described
from rehearsal.simulator.planning.node_devices import device_counts, has_other_devices
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.tables.index import (
    ParallelismSection,
    TrainingSection,
)
from rehearsal.simulator.prediction.intervals.kinds import WORDS, Kind
from rehearsal.simulator.prediction.memory.fit import peak_interval
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.topologies.units import Ratio, format_memory, format_quantity

_BAR = 24
_LEAST: Ratio = 5e-5  # share of a step that is worth a line
PART_NAMES = {
    "compute_s": "compute",
    "exposed_communication_s": "exposed communication",
    "bubble_s": "pipeline bubble",
    "synchronization_s": "waiting for other ranks",
    "host_s": "waiting for the host",
    "other_s": "other",
}
MEMORY_NAMES = {
    "weights": "weights",
    "gradients": "gradients",
    "optimizer": "optimizer state",
    "activations": "activations",
    "working": "gradients and copies",
    "workspace": "convolution workspace",
    "buffers": "communication buffers",
    "allocator": "allocator, unused",
    "overhead": "context and libraries",
}


def text_report(result: Prediction, *, num_contributions: int = 5) -> str:
    """The whole report as text."""
    blocks = [
        heading(result),
        _answer(result),
        _breakdown(result),
        _run(result),
        _cost(result),
        _memory(result),
        messages_text(result),
        _network(result),
        _contributions(result, num_contributions),
        trust_text(result),
    ]
    return "\n\n".join(block for block in blocks if block) + "\n"


def _sharing(mesh: ParallelismSection) -> str:
    """States that the replicas divide, in words."""
    shared = []
    if mesh.expert > 1:
        whole = "whole " if mesh.has_whole_experts else ""
        shared.append(f"{whole}experts over {mesh.expert}")
    if mesh.zero:
        shared.append(f"ZeRO-{mesh.zero} over {mesh.shard}")
    return f" ({', '.join(shared)})" if shared else ""


def heading(result: Prediction) -> str:
    """What the plan is: its title, then a line each on devices, network and split."""
    plan = result.plan
    mesh = plan.parallelism
    devices = "device" if result.world_size == 1 else "devices"
    microbatches = "micro-batch" + ("" if plan.num_microbatches == 1 else "es")
    nodes = " + ".join(
        f"{count} x {plan.cluster.devices_per_node} {device.name}"
        for device, count in device_counts(plan.cluster)
    )
    axes = [
        f"tensor {mesh.tensor}" + (" (with sequence)" if mesh.sequence else ""),
        f"pipeline {mesh.pipeline}",
        *([f"context {mesh.context}"] if mesh.context > 1 else []),
        f"data {mesh.data}" + _sharing(result.job.plan.parallelism),
    ]
    if mesh.virtual_stages > 1:
        axes[1] += f" of {mesh.virtual_stages} chunks"
    details = [
        " x ".join(axes),
        *([mesh.schedule] if mesh.pipeline > 1 else []),
        f"{plan.num_microbatches} {microbatches} of {plan.batch.micro}",
        f"recompute {mesh.recompute}",
        _format(plan.training),
    ]
    return "\n".join(
        [
            plan.title or result.job.model.name,
            f"  {result.job.model.name} on {result.world_size} {devices}: {nodes}",
            f"  {parameters_text(result.job.model)}",
            "  " + ", ".join(details),
            *(f"  {described(rule)}" for rule in mesh.layers),
        ]
    )


def parameters_text(model: Model) -> str:
    """Number of a network's parameters, and how many a token meets or are trained."""
    total = model.parameters + model.frozen_parameters
    text = f"{total:,} parameters"
    if model.frozen_parameters:
        return f"{text}, of which {model.parameters:,} learn"
    if model.active_parameters < total:
        return f"{text}, of which a token meets {model.active_parameters:,}"
    return text


def _format(training: TrainingSection) -> str:
    """Number format of a plan, such as `bf16` or `fixed16.14`."""
    fraction = training.fraction
    return training.precision + ("" if fraction is None else f".{fraction}")


def _answer(result: Prediction) -> str:
    low, high = (format_quantity(bound, "s") for bound in result.interval_s)
    time = format_quantity(result.step_time_s, "s")
    throughput = f"{rate(result.samples_per_s)} samples/s"
    if result.job.model.tokens_per_sample > 1:
        throughput += f", {result.tokens_per_s:,.0f} tokens/s"
    flop = format_quantity(result.device_flop_per_s, "FLOP/s")
    lines = [
        f"  step time    {time}   ({low} … {high}{cases(result)})",
        f"  throughput   {throughput}",
        f"  MFU          {result.mfu:.1%}, {flop} a device{convention(result)}",
    ]
    if result.hfu > result.mfu:
        lines.append(f"  HFU          {result.hfu:.1%}, with recomputed FLOP")
    if result.fits != "yes":
        lines.append(f"  {fit_text(result)}")
    if result.status == "out_of_memory":
        lines.append(f"  {remedy_text(result.memory_plan)}")
    lines += (f"  {doubt}" for doubt in doubts(result))
    return "\n".join(lines)


def fit_text(result: Prediction) -> str:
    """Why the plan does not fit, or may not."""
    need = format_memory(result.memory_peak_bytes)
    have = format_memory(result.memory_device.memory)
    if result.fits == "no":
        return f"DOES NOT FIT: needs {need}, the device has {have}"
    low, high = map(format_memory, peak_interval(result.memory))
    return f"CLOSE TO FULL: needs {need} ({low} … {high}), the device has {have}"


def remedy_text(plan: Plan) -> str:
    """The nearest change under which a plan would fit, in words."""
    from rehearsal.simulator.prediction.memory.remedy import remedy

    found = remedy(plan)
    if found is None:
        return "nothing tried would make it fit: more devices, or a smaller model"
    change, need = found
    keys = ", ".join(f"{key} = {value}" for key, value in change.items())
    return f"it would fit with {keys} ({format_memory(need)})"


def cases(result: Prediction) -> str:
    """Meaning of the interval, in words."""
    return " in nine of ten cases" if result.is_interval_measured else ", assumed"


def convention(result: Prediction) -> str:
    """How the FLOP of attention are counted, in brackets."""
    attention = result.job.model.attention
    if result.job.plan.training.precision == "fp8":
        return " of the fp8 peak, which attention does not use"
    return "" if attention == "none" else f" ({attention} attention, counted in full)"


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
    return cost_text(cost, run, (low, high))


def _breakdown(result: Prediction) -> str:
    lines = ["  where the step goes (mean over devices)"]
    for key, seconds in asdict(result.breakdown).items():
        share = seconds / result.step_time_s
        if share < _LEAST:
            continue
        bar = "█" * round(_BAR * share)
        time = format_quantity(seconds, "s")
        line = f"    {PART_NAMES[key]:<25}{time:>9}{share:>8.1%}  {bar}"
        lines.append(line.rstrip())
        if key == "compute_s":
            lines += _waiting(result)
    return "\n".join(lines)


def _waiting(result: Prediction) -> Iterator[str]:
    """How much of the kernels' time is that of the slowest device over the mean."""
    late = 1 - 1 / result.job.pricer.lateness
    if late * result.breakdown.compute_s / result.step_time_s >= _LEAST:
        time = format_quantity(late * result.breakdown.compute_s, "s")
        count = result.job.plan.world_size
        yield f"      of it {time} for the slowest of {count:,} devices"


def _memory(result: Prediction) -> str:
    capacity = result.memory_device.memory
    places = []
    if has_other_devices(result.plan.cluster):
        places.append(result.memory_device.name)
    if result.job.plan.parallelism.pipeline > 1:
        places.append(f"pipeline rank {result.memory_rank}")
    where = f" ({', '.join(places)})" if places else ""
    used, whole = format_memory(result.memory_peak_bytes), format_memory(capacity)
    lines = [
        f"  memory of the fullest device{where}: {used} of {whole}",
        f"    at its fullest in the {result.memory_when}",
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
        lines.append(f"    states alone need {states} while the optimizer steps")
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
    legend = "(F forward, I and W gradients of inputs and weights)"
    lines = [f"  largest contributions to the critical path {legend}"]
    parts = contributions(result)[:num_shown]
    marks, notes = footnotes(parts)
    for part, mark in zip(parts, marks, strict=True):
        time = format_quantity(part.time, "s")
        lines.append(f"    {part.name:<25}{time:>9}{part.share:>8.1%}  {mark}")
    lines += [f"    {note}" for note in notes]
    return "\n".join(lines)


def trust_text(result: Prediction) -> str:
    """What the interval rests on, and with what was priced."""
    profile = result.job.profile
    return (
        f"  how far to trust it: {_trust(result.interval_kind)}\n"
        f"  profile '{profile.name}': {profile.basis}\n"
        f"  engine {result.engine}, plan {str(result.provenance['plan_sha256'])[:12]}"
    )


def _trust(kind: Kind) -> str:
    """Whose errors the interval has, as a sentence."""
    if kind == "profile":
        return "the interval is that of the profile's own file"
    if kind == "assumed":
        return (
            "few such steps are published; the interval is that of steps of all kinds"
        )
    return f"nine in ten published {WORDS[kind]} are within such an interval"
