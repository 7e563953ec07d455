"""Find the scaling limit of a curve and the bottleneck that causes it.

Feasible points are sorted by device count, keeping the fastest point of each size. For two
sizes N_a < N_b with throughputs R_a and R_b, the speedup per doubling is

    g = (R_b / R_a) ^ (log 2 / log (N_b / N_a))

Linear scaling gives 2 and no gain gives 1, whatever the ratio of the sizes; g - 1 is the marginal
efficiency. The scaling limit is the first point from which every larger size has g < 1.5. Beyond
it, added devices are less than 50 % efficient. A dip that a larger size makes up for is no limit.

If the points differ in their GPU types, N counts each GPU by the speed of its type.

A component of the step that takes t seconds costs N t / B device-seconds per sample, where B is the
global batch size. These costs sum to N / R and are constant under linear scaling. The bottleneck is
the component whose cost grows most.

Source: derived above; the threshold is a convention of this project.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, fields
from itertools import pairwise
from math import log, log2

from rehearsal.simulator.analyses.one_node_baseline import compare_capacity, has_other_gpu_mix
from rehearsal.simulator.output.reporting.labels import COMPONENT_LABELS
from rehearsal.simulator.prediction.intervals.formula import Range
from rehearsal.simulator.prediction.results.step_breakdown import Breakdown
from rehearsal.simulator.prediction.sweeping.points import PointMetrics, SweepPoint, are_comparable
from rehearsal.simulator.prediction.sweeping.ratio_range import speedup_range
from rehearsal.units import Ratio, Seconds

MIN_SPEEDUP_PER_DOUBLING: Ratio = 1.5
MAX_NOTED_EFFICIENCY: Ratio = 0.95
"""Above this efficiency, a conclusion does not say where the loss comes from."""
LOSS_NAMES = COMPONENT_LABELS | {
    "compute_s": "less efficient compute",
    "schedule_bubble_s": "the pipeline bubble",
    "uneven_stages_s": "waiting for the slowest stage",
    "cpu_optimizer_s": "the CPU optimizer step",
    "other_s": "other overhead",
}
"""How a sentence names each bottleneck."""
TIME_COMPONENTS = tuple(field.name for field in fields(Breakdown))


@dataclass(frozen=True, slots=True, kw_only=True)
class SizeIncrease:
    """The speedup and bottleneck between two device counts of a scaling curve.

    Fields:
        gain: Throughput of `after` relative to `before`.
        gain_per_doubling: `gain` normalized to twice the devices; 2 is linear.
        bottleneck: The step time component, such as `compute_s`, whose device-seconds per sample
            grew most.
        cost_before, cost_after: The bottleneck's device-seconds per sample.
        loss_fraction: Its share of the total growth in device-seconds per sample; 0 if none.
    """

    before: SweepPoint
    after: SweepPoint
    gain: Ratio
    gain_per_doubling: Ratio
    bottleneck: str
    cost_before: Seconds
    cost_after: Seconds
    loss_fraction: Ratio

    @property
    def gain_range(self) -> Range:
        """The 90 % range of `gain`."""
        return speedup_range(self.before, self.after)

    @property
    def range_per_doubling(self) -> Range:
        """The 90 % range of `gain_per_doubling`."""
        doublings = log2(_measure_growth(self.before, self.after))
        return Range(*(gain ** (1 / doublings) for gain in self.gain_range))

    @property
    def is_efficient(self) -> bool:
        """Whether doubling the devices gives at least 1.5 times the throughput."""
        return self.gain_per_doubling >= MIN_SPEEDUP_PER_DOUBLING


def _measure_growth(before: SweepPoint, after: SweepPoint) -> Ratio:
    """Return how many times as large a job with more devices is."""
    assert before.measures and after.measures  # noqa: PT018 - narrows types
    if has_other_gpu_mix(before, after) and (capacity := compare_capacity(before, after)) < 1:
        return 1 / capacity
    return after.measures.devices / before.measures.devices


def fastest_per_size(points: Iterable[SweepPoint]) -> list[tuple[SweepPoint, PointMetrics]]:
    """Return the fastest feasible point of each device count, in ascending order."""
    best: dict[int, tuple[SweepPoint, PointMetrics]] = {}
    for point in points:
        metrics = point.measures
        if metrics is None or not point.is_feasible:
            continue
        incumbent = best.get(metrics.devices)
        if incumbent is None or metrics.throughput > incumbent[1].throughput:
            best[metrics.devices] = (point, metrics)
    return [best[devices] for devices in sorted(best)]


def size_increases(points: Iterable[SweepPoint]) -> list[SizeIncrease]:
    """Return the speedup and bottleneck between each pair of adjacent device counts."""
    return [compare_device_counts(*pair) for pair in pairwise(fastest_per_size(points))]


def find_scaling_limit(points: Sequence[SweepPoint]) -> SizeIncrease | None:
    """Return the increase from the first size beyond which none gives 1.5x per doubling.

    None if there is no such size, or if the points have different models.
    """
    if not are_comparable(points):
        return None
    curve = fastest_per_size(points)
    for index, before in enumerate(curve[:-1]):
        larger = curve[index + 1 :]
        if not any(compare_device_counts(before, after).is_efficient for after in larger):
            return compare_device_counts(before, larger[0])
    return None


def find_bottleneck(before: PointMetrics, after: PointMetrics) -> str:
    """Return the time component whose device-seconds per sample grew most."""
    return max(
        TIME_COMPONENTS,
        key=lambda component: (
            after.device_seconds_per_sample(component) - before.device_seconds_per_sample(component)
        ),
    )


def compare_device_counts(
    before: tuple[SweepPoint, PointMetrics], after: tuple[SweepPoint, PointMetrics]
) -> SizeIncrease:
    """Return the speedup and bottleneck from `before` to `after`, which has more devices."""
    smaller_point, smaller = before
    larger_point, larger = after
    speedup = larger.samples_per_s / smaller.samples_per_s
    bottleneck = find_bottleneck(smaller, larger)
    cost_before = smaller.device_seconds_per_sample(bottleneck)
    cost_after = larger.device_seconds_per_sample(bottleneck)
    total_growth = larger.devices / larger.samples_per_s - smaller.devices / smaller.samples_per_s
    return SizeIncrease(
        before=smaller_point,
        after=larger_point,
        gain=speedup,
        gain_per_doubling=speedup ** (log(2) / log(_measure_growth(smaller_point, larger_point))),
        bottleneck=bottleneck,
        cost_before=cost_before,
        cost_after=cost_after,
        loss_fraction=(cost_after - cost_before) / total_growth if total_growth > 0 else 0.0,
    )
