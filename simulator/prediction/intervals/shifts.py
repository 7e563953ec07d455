"""Find how far each unknown moves the time of a prediction.

A row of the table `varies` one of these:

* a part of the predicted step: `step`, `compute`, `communication`, or `overhead`, which is all but
  compute; or the `response length` in RL;
* parameters of the site, such as `site.network`, the `router` or a `shared fabric`, under which the
  ops are timed again;
* what other predictions show: a `draw`, or the `unexplained time` or `trend` of measured runs.

The ends of a shared fabric and of the last group are shares of the way to the extremes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from math import log

from rehearsal.simulator.prediction.intervals.facts import describe_training
from rehearsal.simulator.prediction.intervals.formula import Shift
from rehearsal.simulator.prediction.intervals.measured_unknowns import narrow_unknown
from rehearsal.simulator.prediction.intervals.retiming import Retimer
from rehearsal.simulator.prediction.intervals.table import Facts, Unknown, select_unknowns
from rehearsal.simulator.prediction.intervals.variations import build_variation
from rehearsal.simulator.prediction.results.prediction import Prediction, get_resolved_plan
from rehearsal.simulator.prediction.results.step_breakdown import Breakdown
from rehearsal.simulator.prediction.rollout.record import RolloutRecord
from rehearsal.units import Ratio, Seconds

OTHER_PREDICTIONS = frozenset({"draw", "unexplained time", "trend"})
"""What the rows vary whose shifts `shift_to_extremes` gives."""


def _sum_compute(breakdown: Breakdown) -> Seconds:
    """Return the time of kernels, and that in which a stage waits for those of another."""
    return breakdown.compute_s + breakdown.bubble_s


_PARTS: dict[str, Callable[[Breakdown], Seconds]] = {
    "step": lambda breakdown: breakdown.total,
    "compute": _sum_compute,
    "communication": lambda breakdown: breakdown.exposed_communication_s,
    "overhead": lambda breakdown: breakdown.total - _sum_compute(breakdown),
}

Comparison = Callable[[Unknown, float], Ratio]
"""Returns the time with an unknown at some value ÷ the predicted time."""


def find_step_shifts(result: Prediction) -> tuple[Shift, ...]:
    """Return the shifts of a step that need no further prediction."""
    plan = get_resolved_plan(result)
    facts = describe_training(result)
    unknowns = (narrow_unknown(unknown, plan) for unknown in select_unknowns(facts))
    return list_shifts(unknowns, facts, build_comparison(result))


def list_shifts(
    unknowns: Iterable[Unknown], facts: Facts, compare: Comparison
) -> tuple[Shift, ...]:
    """Return the shift of each unknown that has an effect.

    A step that hides its traffic moves only at the slow end, so no derivative could replace these.
    """
    shifts = []
    for unknown in unknowns:
        if not unknown.varies or unknown.varies[0] in OTHER_PREDICTIONS:
            continue
        fast = log(compare(unknown, unknown.fast))
        slow = log(compare(unknown, unknown.slow))
        if fast or slow:
            shifts.append(Shift(unknown.name, fast, slow, facts.describe_instance(unknown)))
    return tuple(shifts)


def shift_to_extremes(target: str, facts: Facts, ratios: Iterable[Ratio]) -> tuple[Shift, ...]:
    """Return the shifts of the rows that vary `target`, given other times ÷ the predicted one."""
    logs = [0.0, *map(log, ratios)]
    if not any(logs):
        return ()
    return tuple(
        Shift(row.name, row.fast * min(logs), row.slow * max(logs), facts.describe_instance(row))
        for row in select_unknowns(facts)
        if target in row.varies
    )


def build_comparison(result: Prediction) -> Comparison:
    """Return the `Comparison` of a training step."""
    plan = get_resolved_plan(result)
    retimer = Retimer(result)

    def compare(unknown: Unknown, end: float) -> Ratio:
        target = unknown.varies[0]
        if is_neutral(target, end):
            return 1.0
        if target in _PARTS:
            return 1 + (end - 1) * _PARTS[target](result.breakdown) / result.breakdown.total
        if target == "response length":
            return _compare_lengths(result.rollout, end) if result.rollout else 1.0
        return retimer.compare(build_variation(unknown, end, plan))

    return compare


def is_neutral(target: str, end: float) -> bool:
    """Return whether an end is what the prediction assumes."""
    return end == (0 if target == "shared fabric" else 1)


def _compare_lengths(record: RolloutRecord, length_factor: Ratio) -> Ratio:
    """Estimate the factor on the step time if responses are longer, up to their maximum length."""
    section = record.section
    step = record.step
    length = record.sample_length - round(section.prompt_length)
    new_length = min(length_factor * length, section.max_response_length)
    token_ratio = 1 + (new_length - length) / record.sample_length
    scaled = step.scale(
        {"generation": new_length / length, "logprob": token_ratio, "update": token_ratio}
    )
    return scaled.step_time / step.step_time
