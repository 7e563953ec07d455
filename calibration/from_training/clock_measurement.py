"""Estimate a step time from a clock in whole seconds: a progress bar's, or LLaMA-Factory's."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from itertools import compress, pairwise
from statistics import median, mode
from typing import NamedTuple

from rehearsal.calibration.from_training.measurement import (
    TrainingMeasurement,
    UnusableMeasurementError,
)
from rehearsal.simulator.interop.logs import llama_factory, nemo
from rehearsal.simulator.interop.logs.bar_lines import BarUpdate
from rehearsal.simulator.interop.logs.progress_bars import ProgressBar
from rehearsal.simulator.interop.logs.step_records import ClockReading
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.units import Ratio, Seconds

MORE_STEPS_HINT = "log more steps, or give the step time itself, such as '4.1 s'"

_STALL_FACTOR: Ratio = 1.5  # steps this much slower than typical include other work
_NOTED_ERROR: Ratio = 0.02
_MAX_ERROR: Ratio = 0.2


class _Span(NamedTuple):
    """The steps between two readings of a clock."""

    num_steps: int
    elapsed: Seconds
    has_pause: bool = False


class _SteadyTime(NamedTuple):
    """The sum of the spans without other work, and the error of its time from rounding."""

    num_steps: int
    elapsed: Seconds
    error: Seconds


def measure_bar(bar: ProgressBar, plan: ResolvedPlan) -> TrainingMeasurement:
    """Estimate the step time from a bar's displayed rate, clamped by its elapsed time.

    The rate is an average, so it is biased by the warm-up and by evaluations. The clock is
    unbiased, but shows only whole seconds.

    Raises:
        UnusableMeasurementError: The bar has no steady steps.
    """
    counts_per_step = plan.num_microbatches if bar.counts_microbatches else 1
    updates = [bar.updates[step] for step in sorted(bar.updates)]
    displayed_time = median(update.step_time for update in updates[len(updates) // 2 :])
    notes = _list_bar_notes(bar, plan)
    if len(updates) == 1:
        updates.insert(0, BarUpdate(0, 0.0, 0.0))
        notes.append("the bar was printed only once in an epoch, so it may include the warm-up")
    updates = _select_whole_steps(updates, counts_per_step)
    spans = [_Span(b.step - a.step, b.elapsed - a.elapsed) for a, b in pairwise(updates)]
    typical_time = _find_typical_time(spans)
    # Lightning's rate is a mean since the epoch's start, which is too high in a resumed run.
    if bar.epoch is None:
        typical_time = min(displayed_time, typical_time)
    steady = _sum_steady_spans(spans, typical_time)
    if not steady.num_steps:
        raise UnusableMeasurementError("has a progress bar without steady steps", "log more steps")
    shortest = (steady.elapsed - steady.error) / steady.num_steps
    longest = (steady.elapsed + steady.error) / steady.num_steps
    unit = "micro-batches" if counts_per_step > 1 else "steps"
    kind = "tqdm bar" if bar.epoch is None else f"bar of epoch {bar.epoch}"
    return TrainingMeasurement(
        step_time=counts_per_step * min(max(displayed_time, shortest), longest),
        origin=f"{kind}, {steady.num_steps} of {bar.latest.step} {unit}",
        notes=tuple(notes),
    )


def measure_timed_bar(bar: ProgressBar, plan: ResolvedPlan) -> TrainingMeasurement:
    """Add up NeMo's timer over the micro-batches of a step, in a bar that counts micro-batches.

    The last one includes the optimizer. If the log lacks any place in a step, the clock is used.
    """
    count = plan.num_microbatches
    times_by_place = defaultdict(list)
    for number, time in sorted(bar.timers.items())[count:]:  # the first step is the warm-up
        times_by_place[number % count].append(time)
    if len(times_by_place) < count:
        return measure_bar(bar, plan)
    num_timed = sum(map(len, times_by_place.values()))
    return TrainingMeasurement(
        step_time=sum(map(median, times_by_place.values())),
        origin=f"{nemo.NAME} log, {num_timed} of {bar.latest.step} micro-batches",
        notes=tuple(_list_bar_notes(bar, plan)),
    )


def measure_clock(readings: Sequence[ClockReading]) -> TrainingMeasurement:
    """Return the mean step time between LLaMA-Factory's rows, without evaluations and stalls.

    The steps before the first row are the warm-up.

    Raises:
        UnusableMeasurementError: The rows cover too few seconds.
    """
    spans = [
        _Span(b.step - a.step, b.elapsed - a.elapsed, b.ends_pause or b.step == a.step)
        for a, b in pairwise(readings)
    ]
    training_spans = [span for span in spans if not span.has_pause]
    if not training_spans:
        raise UnusableMeasurementError("has no logged steps after the warm-up", MORE_STEPS_HINT)
    steady = _sum_steady_spans(spans, _find_typical_time(training_spans))
    resolution = f"has times in whole seconds, and its steady steps take only {steady.elapsed:g} s"
    if steady.error >= _MAX_ERROR * steady.elapsed:
        raise UnusableMeasurementError(resolution, MORE_STEPS_HINT)
    notes = []
    if (error := steady.error / steady.elapsed) > _NOTED_ERROR:
        notes.append(f"the log {resolution}, so the step time may be {error:.0%} off")
    return TrainingMeasurement(
        step_time=steady.elapsed / steady.num_steps,
        origin=f"{llama_factory.NAME} log, mean of {steady.num_steps} of {readings[-1].step} steps",
        notes=tuple(notes),
    )


def _list_bar_notes(bar: ProgressBar, plan: ResolvedPlan) -> list[str]:
    """Return what had to be assumed about a bar's purpose and its unit."""
    notes = []
    count = plan.num_microbatches
    if bar.names_other_work and not bar.is_training:
        notes.append(f"the bar {bar.name!r} is taken for the training loop, as no other may be it")
    if bar.counts_microbatches:
        note = f"the bar is taken to count micro-batches, as Lightning's does: {count} to a step"
        if "batch.micro" in plan.source.automatic_keys:
            notes.append(f"{note}, which is a guess until you set batch.micro")
        elif count > 1:
            notes.append(note)
    elif count > 1 and bar.name and bar.epoch is None and not bar.is_training:
        notes.append(
            f"the bar is taken to count optimizer steps; if it counts micro-batches, give {count}"
            " times the step time instead of the log"
        )
    return notes


def _select_whole_steps(updates: Sequence[BarUpdate], counts_per_step: int) -> list[BarUpdate]:
    """Return updates that are whole steps apart, or else the first and the last.

    The last micro-batch of a step includes the gradient reduction, and would look like a stall.
    """
    phase = mode(update.step % counts_per_step for update in updates)
    selected = [update for update in updates if update.step % counts_per_step == phase]
    return selected if len(selected) > 1 else [updates[0], updates[-1]]


def _find_typical_time(spans: Sequence[_Span]) -> Seconds:
    """Return the median step time, with each span's time rounded up."""
    return median((span.elapsed + 1) / span.num_steps for span in spans)


def _sum_steady_spans(spans: Sequence[_Span], typical_time: Seconds) -> _SteadyTime:
    is_steady = [
        not span.has_pause and span.elapsed <= _STALL_FACTOR * typical_time * span.num_steps + 1
        for span in spans
    ]
    steady_spans = list(compress(spans, is_steady))
    # Rounding errors cancel within a segment of steady steps, leaving at most 1 s.
    num_segments = sum(b and not a for a, b in pairwise([False, *is_steady]))
    return _SteadyTime(
        num_steps=sum(span.num_steps for span in steady_spans),
        elapsed=sum(span.elapsed for span in steady_spans),
        error=num_segments**0.5,
    )
