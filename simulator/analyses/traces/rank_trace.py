"""One rank's kernels and collectives within the profiled steps, and their mean per step."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple, TypeVar

from rehearsal.simulator.analyses.traces.interval_union import (
    Interval,
    IntervalUnion,
    exposed_time_by_kind,
    total_time_by_kind,
)
from rehearsal.simulator.analyses.traces.traced_step import TracedStep
from rehearsal.simulator.prediction.results.kernel_classes import DETAILED_CLASSES, DetailedClass
from rehearsal.units import Seconds

_Key = TypeVar("_Key")


class TracedKernel(NamedTuple):
    """One compute kernel, or a copy that is part of an operator's work."""

    kernel_class: DetailedClass
    interval: Interval
    is_backward: bool = False


class TracedCollective(NamedTuple):
    """One communication kernel.

    Fields:
        step: The label of the step that launched it; None if no profiled step did.
        group: Identifies the process group; empty if the trace does not record it.
        group_size: None if the trace does not record it.
    """

    kind: str
    interval: Interval
    step: str | None = ""
    group: str = ""
    group_size: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class RankTrace:
    """What one rank did between `start` and `end`.

    Fields:
        facts: Its source, number of steps, GPU and notes. `summarize` adds the times.
        compute: When any compute kernel runs.
        kernels: Those of the profiled steps.
        device_copies, host_copies: Copies and memsets within GPUs; copies to and from the host.
        loading, updating: When the host is inside the data loader, and inside the optimizer.
        is_complete: False if the trace lacks kernels, so that only the step time is known.
    """

    facts: TracedStep
    start: Seconds
    end: Seconds
    rank: int | None = None
    compute: IntervalUnion
    collectives: Sequence[TracedCollective] = ()
    kernels: Sequence[TracedKernel] = ()
    device_copies: Sequence[Interval] = ()
    host_copies: Sequence[Interval] = ()
    loading: Sequence[Interval] = ()
    updating: Sequence[Interval] = ()
    is_complete: bool = True

    def summarize(self) -> TracedStep:
        """Return the mean step. Its compute, exposed, copy and idle times add up to it."""
        num_steps = self.facts.num_steps
        window = (self.start, self.end)
        step = replace(self.facts, step_time_s=(self.end - self.start) / num_steps)
        if not self.is_complete:
            return step
        messages = [(collective.kind, collective.interval) for collective in self.collectives]

        # Each union adds one kind of activity to another union. That kind's time is what it adds.
        communication = IntervalUnion(interval for _, interval in messages)
        working = IntervalUnion([*self.compute, *communication])
        busy = IntervalUnion([*working, *self.device_copies, *self.host_copies])
        with_loading = IntervalUnion([*busy, *self.loading])
        with_updating = IntervalUnion([*busy, *self.updating])

        # A device copy that already has a kernel class must not be counted a second time.
        classified = IntervalUnion(kernel.interval for kernel in self.kernels)
        attributed = IntervalUnion([*working, *classified])
        with_device_copies = IntervalUnion([*attributed, *self.device_copies])
        host_copy_time = sum(
            IntervalUnion([copy]).length_within(*window) for copy in self.host_copies
        )

        def gain(union: IntervalUnion, base: IntervalUnion) -> Seconds:
            return max(union.length_within(*window) - base.length_within(*window), 0.0) / num_steps

        # Kernels on concurrent streams share the GPU, so their durations add up to too much.
        total_duration = sum(kernel.interval[1] - kernel.interval[0] for kernel in self.kernels)
        scale = sum(end - start for start, end in classified) / (total_duration or 1.0)

        def sum_classes(
            kernels: Iterable[TracedKernel], within: IntervalUnion
        ) -> dict[DetailedClass, Seconds]:
            times = self.per_step(
                (k.kernel_class, within.length_within(*k.interval)) for k in kernels
            )
            return {name: scale * times[name] for name in DETAILED_CLASSES if name in times}

        return replace(
            step,
            compute_s=self.compute.length_within(*window) / num_steps,
            exposed_s=self.exposed_times(messages),
            under_way_s=self.per_step(total_time_by_kind(messages, *window).items()),
            idle_s=gain(IntervalUnion([window]), busy),
            copies_s=gain(busy, working),
            device_copies_s=gain(with_device_copies, attributed),
            input_wait_s=gain(with_loading, busy),
            optimizer_wait_s=gain(with_updating, busy),
            host_copies_s=host_copy_time / num_steps,
            kernel_classes_s=sum_classes(self.kernels, classified),
            backward_classes_s=sum_classes((k for k in self.kernels if k.is_backward), classified),
            overlapped_classes_s=sum_classes(self.kernels, communication),
        )

    def exposed_times(self, messages: Iterable[tuple[str, Interval]]) -> dict[str, Seconds]:
        """Return the time per step in which `messages` run and no compute does, by kind."""
        clipped = [
            (kind, (max(start, self.start), min(end, self.end))) for kind, (start, end) in messages
        ]
        return self.per_step(exposed_time_by_kind(clipped, self.compute).items())

    def per_step(self, times: Iterable[tuple[_Key, Seconds]]) -> dict[_Key, Seconds]:
        """Return the sum of the times of each key, divided by the number of steps; no zeros."""
        sums: dict[_Key, Seconds] = defaultdict(float)
        for key, time in times:
            sums[key] += time / self.facts.num_steps
        return {key: time for key, time in sums.items() if time}
