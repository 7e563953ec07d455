"""A predicted step in the terms in which a profiler trace shows it."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass

from rehearsal.simulator.prediction.results.kernel_classes import (
    SPLIT_CLASSES,
    DetailedClass,
    kernel_class_times,
)
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.simulator.prediction.results.timeline import Timeline
from rehearsal.simulator.prediction.step.job import Job
from rehearsal.simulator.primitives.workload import Phase
from rehearsal.units import Seconds

SUMMARY_KEY = "rehearsalStep"
"""The key under which an exported Chrome trace holds its `StepSummary`."""
SUMMARY_FORMAT = 1
"""The version of that entry's format."""

PHASED_SUMMARY_FORMAT = 2
"""The format for RL. The summary is of one update, and `phased_step` has the whole step."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StepSummary:
    """Times per step, averaged over GPUs. The fields are those of a `TracedStep`.

    Fields:
        compute_s, kernel_classes_s: Both include the slowdown from overlapped communication.
        exposed_s, under_way_s: By collective.
        copies_s: Waiting for copies to and from the host.
    """

    step_time_s: Seconds
    compute_s: Seconds
    exposed_s: Mapping[str, Seconds]
    under_way_s: Mapping[str, Seconds]
    copies_s: Seconds
    idle_s: Seconds
    kernel_classes_s: Mapping[DetailedClass, Seconds]
    backward_classes_s: Mapping[DetailedClass, Seconds]


def summarize_step(prediction: Prediction) -> StepSummary:
    """Return a prediction's compute, communication and idle time, and its kernel classes."""
    breakdown = prediction.breakdown
    message_rows, overlap_slowdown_time = prediction.messages
    total_by_kind: dict[str, Seconds] = defaultdict(float)
    exposed_by_kind: dict[str, Seconds] = defaultdict(float)
    for row in message_rows:
        total_by_kind[row.kind.op] += row.alone_s
        exposed_by_kind[row.kind.op] += row.exposed_s
    class_times = prediction.known_from.extrapolate_totals(_sum_class_times)
    backward_times = prediction.known_from.extrapolate_totals(_sum_backward_times)
    # The slowdown is one factor for all kernels, so each class takes its share.
    slowdown = 1 + overlap_slowdown_time / (sum(class_times.values()) or 1.0)
    busy_time = breakdown.compute_s + breakdown.exposed_communication_s + breakdown.host_copies_s
    return StepSummary(
        step_time_s=prediction.step_time_s,
        compute_s=breakdown.compute_s + overlap_slowdown_time,
        exposed_s=dict(exposed_by_kind),
        under_way_s=dict(total_by_kind),
        copies_s=breakdown.host_copies_s,
        idle_s=breakdown.total - busy_time,
        kernel_classes_s={name: slowdown * time for name, time in class_times.items()},
        backward_classes_s={name: slowdown * time for name, time in backward_times.items()},
    )


def _sum_class_times(job: Job, _timeline: Timeline) -> dict[DetailedClass, Seconds]:
    return kernel_class_times(job)


def _sum_backward_times(job: Job, _timeline: Timeline) -> dict[DetailedClass, Seconds]:
    phases: tuple[Phase] = ("backward",)
    times = kernel_class_times(job, phases=phases)
    return {name: times[name] for name in SPLIT_CLASSES if name in times}
