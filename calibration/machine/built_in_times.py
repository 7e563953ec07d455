"""Compare the kernels that were timed on a catalogue GPU with its built-in rates."""

from __future__ import annotations

import statistics
from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Any

from rehearsal.calibration.backend.plan_support.plan_key_support import apply_backend_overrides
from rehearsal.calibration.machine.operator_timing import TimedKernel
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.intervals.sensitivity import profile_with_parameters
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.step.cost_model_builder import build_cost_model
from rehearsal.simulator.profiles.measured_kernels import KernelTable
from rehearsal.simulator.profiles.slowdowns import slowdown_parameters
from rehearsal.units import Ratio

_ANY_TRANSFORMER = {
    "model": {"family": "llama", "layers": 1, "hidden": 256, "heads": 2, "feed_forward": 256}
    | {"sequence_length": 128, "vocabulary": 256},
    "batch": {"global": 1, "micro": 1},
    "training": {"framework": "torch"},
    "cluster": {"device": "a100"},  # has every dtype that is benchmarked
}


def build_benchmark_plan(dtype_name: str, overrides: Mapping[str, Any]) -> ResolvedPlan:
    """Return a single-GPU plan with the software that the benchmark runs."""
    plan = Plan.from_mapping(_ANY_TRANSFORMER, {"training.precision": dtype_name})
    return resolve_plan(apply_backend_overrides(plan).replace(overrides))


def compute_slowdowns(
    measurements: Iterable[TimedKernel], table: KernelTable, plan: ResolvedPlan
) -> dict[str, list[Ratio]]:
    """Return each point's measured time over its time at the built-in rates of `plan`'s GPU.

    The kernels ran alone, so the losses of a site, such as throttling in a long step, are left out.
    Predictions add them again.
    """
    without_site = {
        name: parameter.off
        for name, parameter in slowdown_parameters().items()
        if name.startswith("site.")
    }
    cost_model = build_cost_model(plan.with_profile(profile_with_parameters(plan, without_site)))
    slowdowns = defaultdict(list)
    for measurement in measurements:
        built_in_time = statistics.fmean(map(cost_model.kernel_time, measurement.kernels))
        point = measurement.point
        slowdowns[measurement.function, point.dims].append(point.time / built_in_time)
    return {
        function: [statistics.median(slowdowns[function, point.dims]) for point in points]
        for function, points in sorted(table.points.items())
    }
