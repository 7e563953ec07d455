"""What scaling curves say, in two sentences each that a person can act on."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from math import isclose

from rehearsal.simulator.analyses.scaling.stopping import (
    PAYING_GAIN,
    Step,
    sizes,
    step_between,
    steps,
)
from rehearsal.simulator.output.reporting.columns import rate
from rehearsal.simulator.output.reporting.report import remedy_text
from rehearsal.simulator.prediction.sweeping.points import (
    SIZES,
    Measures,
    Point,
    are_alike,
    counted,
    curves,
    described,
)
from rehearsal.topologies.units import Ratio, format_quantity

_EQUAL: Ratio = 5e-4  # as far as an answer shows it

PART_NAMES = {
    "compute_s": "compute",
    "exposed_communication_s": "exposed communication",
    "bubble_s": "the pipeline bubble",
    "synchronization_s": "waiting for other ranks",
    "host_s": "waiting for the host",
    "other_s": "other",
}


def answers(points: Sequence[Point], *, is_interrupted: bool = False) -> str:
    """Answer of each curve, under the values that set it apart, then the best point."""
    found = curves(points)
    if len(found) == 1 or len({point.devices for point in points}) == 1:
        return answer(points, is_interrupted=is_interrupted)
    lines = []
    for others, curve in found.items():
        names = SIZES & set(curve[0].settings)
        alone = [
            replace(p, settings={name: p.settings[name] for name in names})
            for p in curve
        ]
        lines.append(f"{described(dict(others))}: {answer(alone)}")
    if sizes(points):
        lines.append(_best(points) if are_alike(points) else _unlike(points))
    text = "\n".join(lines)
    return f"Of the points that were finished:\n{text}" if is_interrupted else text


def answer(points: Sequence[Point], *, is_interrupted: bool = False) -> str:
    """Size from which scaling does not pay and why, or the best point."""
    best = sizes(points)
    missing = "Of the points that were finished: " if is_interrupted else ""
    if not best:
        return f"{missing}No point can run; the table says why.{_remedy(points)}"
    if not are_alike(points):
        return missing + _unlike(points)
    if len(best) == 1:
        return missing + _best(points)
    all_steps = steps(points)
    stop = next((step for step in all_steps if not step.pays), None)
    return missing + (_pays(best) if stop is None else _stops(stop, all_steps))


def _remedy(points: Sequence[Point]) -> str:
    """What would make the largest point fit that lacks nothing but memory."""
    full = [p for p in points if p.plan and p.status == "out_of_memory"]
    if not full:
        return ""
    largest = max(full, key=lambda point: point.devices or 0)
    assert largest.plan is not None
    return f"\nAt {_place(largest)} {remedy_text(largest.plan)}."


def _stops(stop: Step, all_steps: list[Step]) -> str:
    first = (
        f"It stops paying at {_place(stop.before)}: from there to "
        f"{stop.after.devices:,} devices the throughput grows x {stop.gain:.2f}, "
        f"x {stop.gain_per_doubling:.2f} per doubling, less than x {PAYING_GAIN}."
    )
    lines = [first, f"Why: {_reason(stop)}."]
    later = [step for step in all_steps[all_steps.index(stop) + 1 :] if step.pays]
    if later:
        lines.append(f"It pays again from {_place(later[0].before)}.")
    return "\n".join(lines)


def _pays(best: list[tuple[Point, Measures]]) -> str:
    last, overall = step_between(best[-2], best[-1]), step_between(best[0], best[-1])
    first = (
        f"It pays up to the largest point, {_place(last.after)}: the last step still "
        f"brings x {last.gain_per_doubling:.2f} per doubling; x {PAYING_GAIN} is asked."
    )
    if overall.share <= 0:
        return first
    start = counted(best[0][1].devices)
    return f"{first}\nMost is lost, since {start}, on {_reason(overall)}."


def _reason(step: Step) -> str:
    before = format_quantity(step.cost_before, "s")
    after = format_quantity(step.cost_after, "s")
    portion = f"{step.share:.0%} of" if step.share <= 1 else "more than"
    return (
        f"{PART_NAMES[step.part]}, which goes from {before} to {after} of device time "
        f"per sample, {portion} what is lost"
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
        f"Fastest of those that can run: {described(first.settings)}, {time} a step, "
        f"{rate(fastest.samples_per_s)} samples/s on {counted(fastest.devices)}"
    )
    if equal:
        names = " | ".join(described(point.settings) for point in equal)
        text += f"; equal: {names}"
    if len(ranked) > 1 + len(equal):
        second, runner_up = ranked[1 + len(equal)]
        ahead = fastest.samples_per_s / runner_up.samples_per_s - 1
        text += f"; {ahead:.1%} ahead of {described(second.settings)}"
    return f"{text}."


def _unlike(points: Sequence[Point]) -> str:
    """Best user of the devices among unlike models."""
    first, best = max(
        ((point, measures) for point, measures in ranking(points)),
        key=lambda pair: pair[1].mfu,
    )
    return (
        "Samples of these models cost different FLOP, so that samples/s do not compare."
        f" The devices are used best at {described(first.settings)}: {best.mfu:.1%}"
        f" MFU on {counted(best.devices)}."
    )


def ranking(points: Sequence[Point]) -> list[tuple[Point, Measures]]:
    """Points that can run, the most model FLOP per second first."""
    feasible = [(p, p.measures) for p in points if p.measures and p.is_feasible]
    return sorted(feasible, key=lambda pair: -pair[1].flop_per_s)


def _place(point: Point) -> str:
    return f"{counted(point.devices or 0)} ({described(point.settings)})"
