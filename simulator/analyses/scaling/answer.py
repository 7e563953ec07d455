"""The conclusion of a sweep: how far each curve scales, and its bottleneck."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from math import isclose

from rehearsal.simulator.analyses.scaling.stopping import (
    PAYING_GAIN,
    Step,
    sizes,
    step_between,
    stop,
)
from rehearsal.simulator.output.reporting.columns import rate
from rehearsal.simulator.output.reporting.report import remedy_text
from rehearsal.simulator.output.reporting.terms import cluster_noun, counted
from rehearsal.simulator.prediction.sweeping.points import (
    SIZES,
    Measures,
    Point,
    are_alike,
    curves,
    described,
)
from rehearsal.topologies.units import Ratio, format_quantity

_EQUAL: Ratio = 5e-4  # the precision that a conclusion is printed with
_PARTIAL = "Interrupted; among the completed points:"
_BOUNDS = {
    "compute_s": "Compute efficiency drops",
    "exposed_communication_s": "Communication-bound",
    "bubble_s": "Limited by the pipeline bubble",
    "synchronization_s": "Limited by waiting for other ranks",
    "host_s": "Host-bound",
    "cpu_optimizer_s": "Limited by the CPU optimizer",
    "host_copies_s": "Limited by the host link",
    "other_s": "Limited by other overhead",
}

PART_NAMES = {
    "compute_s": "compute",
    "exposed_communication_s": "exposed communication",
    "bubble_s": "the pipeline bubble",
    "synchronization_s": "waiting for other ranks",
    "host_s": "waiting for the host",
    "cpu_optimizer_s": "the CPU optimizer step",
    "host_copies_s": "copies to and from the host",
    "other_s": "other",
}


def labelled_curves(points: Sequence[Point]) -> dict[str, list[Point]]:
    """Group points into curves over the device count, labelled by their other keys.

    Keys that change in step with the device count would leave one point per curve;
    those points form a single curve.
    """
    found = curves(points)
    if len(found) in {1, len(points)} or len({p.devices for p in points}) == 1:
        return {"": list(points)}
    return {described(dict(others)): curve for others, curve in found.items()}


def noun_of(points: Sequence[Point]) -> str:
    """Return `GPU`, `CPU` or the like; `device` if the points mix kinds."""
    nouns = {cluster_noun(point.plan.cluster) for point in points if point.plan}
    return nouns.pop() if len(nouns) == 1 else "device"


def answers(points: Sequence[Point], *, is_interrupted: bool = False) -> str:
    """Return one line per curve, then the fastest point of all."""
    found = labelled_curves(points)
    if len(found) == 1:
        return answer(points, is_interrupted=is_interrupted)
    lines = []
    for label, curve in found.items():
        alone = [
            replace(p, settings={k: v for k, v in p.settings.items() if k in SIZES}) for p in curve
        ]
        lines.append(f"{label}: {' '.join(answer(alone).splitlines())}")
    if sizes(points):
        lines.append(_best(points) if are_alike(points) else _unlike(points))
    text = "\n".join(lines)
    return f"{_PARTIAL}\n{text}" if is_interrupted else text


def answer(points: Sequence[Point], *, is_interrupted: bool = False) -> str:
    """Return how far one curve scales and why, or the fastest point at one size."""
    best = sizes(points)
    missing = f"{_PARTIAL} " if is_interrupted else ""
    if not best:
        return f"{missing}No point can run; the table says why.{_remedy(points)}"
    if not are_alike(points):
        return missing + _unlike(points)
    if len(best) == 1:
        return missing + _best(points)
    limit = stop(points)
    return missing + (_scales(best) if limit is None else _limited(limit, best))


def _remedy(points: Sequence[Point]) -> str:
    """What would make the largest point fit that lacks nothing but memory."""
    full = [p for p in points if p.plan and p.status == "out_of_memory"]
    if not full:
        return ""
    largest = max(full, key=lambda point: point.devices or 0)
    assert largest.plan is not None
    return f"\nAt {_place(largest)} {remedy_text(largest.plan)}."


def _limited(limit: Step, best: list[tuple[Point, Measures]]) -> str:
    """Describe the first size increase below the threshold, and what lies beyond."""
    noun, size = noun_of([limit.before]), limit.before.devices
    larger = counted(limit.after.devices or 0, noun)
    if limit.gain < 1:
        change = f"{larger} are {_slower(limit.gain)} than {size:,}"
    else:
        change = (
            f"{larger} are {limit.gain:.2f}x as fast as {size:,}, below the threshold"
            f" of {PAYING_GAIN}x per doubling"
        )
    lines = [f"{_BOUNDS[limit.part]} beyond {_place(limit.before)}: {change}."]
    at = next(i for i, (point, _) in enumerate(best) if point is limit.before)
    beyond = [step_between(best[at], each) for each in best[at + 2 :]]
    faster = [step for step in beyond if step.gain > max(1, limit.gain)]
    if faster and limit.gain < 1:
        lines.append(f"It takes {_gain(faster[0], 'to beat')}.")
    elif faster:
        top = max(faster, key=lambda step: step.gain)
        lines.append(f"Throughput peaks at {_gain(top, f'with {top.gain:.2f}x that of')}.")
    elif beyond:
        lines.append("No larger size in the sweep is faster.")
    return "\n".join([" ".join(lines), _reason(limit)])


def _slower(gain: Ratio) -> str:
    return f"{1 / gain:.1f}x slower" if gain < 1 / 2 else f"{1 - gain:.1%} slower"


def _gain(step: Step, relation: str) -> str:
    larger = counted(step.after.devices or 0, noun_of([step.after]))
    return (
        f"{larger} {relation} {step.before.devices:,} ({_efficiency(step):.0%} scaling efficiency)"
    )


def _efficiency(step: Step) -> Ratio:
    return step.gain * (step.before.devices or 0) / (step.after.devices or 1)


def _scales(best: list[tuple[Point, Measures]]) -> str:
    last, overall = step_between(best[-2], best[-1]), step_between(best[0], best[-1])
    first = (
        f"Scales to the largest size, {_place(last.after)}:"
        f" {_efficiency(overall):.0%} scaling efficiency relative to"
        f" {best[0][1].devices:,}. The last increase gives"
        f" {last.gain_per_doubling:.2f}x speedup per doubling"
        f" (threshold: {PAYING_GAIN}x)."
    )
    return first if overall.share <= 0 else f"{first}\n{_reason(overall)}"


def _reason(step: Step) -> str:
    before = format_quantity(step.cost_before, "s")
    after = format_quantity(step.cost_after, "s")
    return (
        f"{min(step.share, 1):.0%} of the efficiency loss is {PART_NAMES[step.part]},"
        f" which grows from {before} to {after} of {noun_of([step.after])} time per"
        " sample."
    )


def _best(points: Sequence[Point]) -> str:
    """The fastest point, what equals it, and the next."""
    ranked = ranking(points)
    first, fastest = ranked[0]
    equal = [
        point
        for point, measures in ranked[1:]
        if isclose(measures.flop_per_s, fastest.flop_per_s, rel_tol=_EQUAL)
    ]
    time = format_quantity(fastest.step_time_s, "s")
    text = (
        f"Fastest: {described(first.settings)}, {time} per step, "
        f"{rate(fastest.samples_per_s)} samples/s on "
        f"{counted(fastest.devices, noun_of([first]))}"
    )
    if equal:
        names = " | ".join(described(point.settings) for point in equal)
        text += f"; tied with: {names}"
    if len(ranked) > 1 + len(equal):
        second, runner_up = ranked[1 + len(equal)]
        ahead = fastest.samples_per_s / runner_up.samples_per_s - 1
        text += f"; {ahead:.1%} faster than {described(second.settings)}"
    return f"{text}."


def _unlike(points: Sequence[Point]) -> str:
    """Name the point with the highest MFU among different models."""
    first, best = max(
        ((point, measures) for point, measures in ranking(points)), key=lambda pair: pair[1].mfu
    )
    return (
        "These models differ in FLOPs per sample, so samples/s are not comparable."
        f" MFU is highest at {described(first.settings)}: {best.mfu:.1%}"
        f" on {counted(best.devices, noun_of([first]))}."
    )


def ranking(points: Sequence[Point]) -> list[tuple[Point, Measures]]:
    """Points that can run, the most model FLOP per second first."""
    feasible = [(p, p.measures) for p in points if p.measures and p.is_feasible]
    return sorted(feasible, key=lambda pair: -pair[1].flop_per_s)


def _place(point: Point) -> str:
    devices = counted(point.devices or 0, noun_of([point]))
    return f"{devices} ({described(point.settings)})"
