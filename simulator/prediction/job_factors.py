"""Carry what a profile's parameters leave of its runs over to a plan.

That rest has a cause, even if the runs cannot tell which. The cause stays when the layout or the
size changes, fades as the model and the software become others, and goes away with the part that
it may slow.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from math import hypot, log, prod
from typing import Any, NamedTuple

from rehearsal.simulator.planning.network.sites import count_sites
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.variants import COUNT_KEYS
from rehearsal.simulator.prediction.job_identity import (
    SCALES,
    job_settings,
    job_sizes,
    list_differences,
)
from rehearsal.simulator.prediction.results.step_breakdown import Breakdown
from rehearsal.simulator.prediction.stored_plans import (
    JobValues,
    describe_measured_plan,
    describe_plan,
    select_reading,
)
from rehearsal.simulator.profiles.calibration_record import StoredMeasurement
from rehearsal.units import Ratio

LARGE_FACTOR: Ratio = 1.15
"""A larger factor has a cause of its own, and is not just noise and the model's error."""

_WAITS = ("exposed_communication_s", "cpu_optimizer_s", "host_copies_s", "data_loading_s")
"""The parts of a `Breakdown` that get a factor only as far as its run had them."""

_SCALE_KEYS = frozenset({*COUNT_KEYS, "batch.global", "parallelism.data"})
_OTHER_JOB_WEIGHT = 4.0  # a doubling of the model or the layout, in doublings of the scale
# A search changes the layout, so it must not be able to leave a measurement behind.
_WORKLOAD_SIZES = ("parameters", "sequence_length")
_LAYOUT_SETTINGS = ("zero", "recompute")
# In doublings. Published tables favour a short distance (`benchmarks.public_jobs.two_runs
# --one-run`), but a cause must still reach a job with twice the layers or tokens.
_HALF_DISTANCE = 2.0
_FAST_HALF_DISTANCE = 1.0  # a fast run has no fault that recurs, and shows the model's own error
_FADE_EXPONENT = 4


class WeightedRun(NamedTuple):
    """A run of a profile, and how much of its factor a plan gets.

    Fields:
        weight: Its share among the profile's runs.
        similarity: From 1 for the same model and software, to 0 for wholly different ones.
    """

    run: StoredMeasurement
    weight: Ratio
    similarity: Ratio


def is_large_factor(factor: Ratio) -> bool:
    """Return whether a factor on a step time is so far from 1 that reports must state it."""
    return abs(log(factor)) > log(LARGE_FACTOR)


def weigh_runs(plan: ResolvedPlan) -> list[WeightedRun]:
    """Return the runs whose factors apply to a plan, the nearest first.

    A run of this very plan has all the weight. A size beyond those of the runs counts as the
    nearest of them, since what is left of the largest run mostly recurs on more nodes.
    """
    runs = _list_related_runs(plan)
    if not runs:
        return []
    sizes = job_sizes(plan)
    settings = job_settings(plan)
    squares = _find_squared_distances(plan, runs) if runs[1:] else [0.0] * len(runs)
    weights = [float(square == 0) if 0 in squares else 1 / square for square in squares]
    weighted = [
        WeightedRun(run, weight / sum(weights), _find_similarity(sizes, settings, run))
        for run, weight in zip(runs, weights, strict=True)
        if weight
    ]
    return sorted(weighted, key=lambda each: -each.weight)


def find_lowest_factor(plan: ResolvedPlan) -> Ratio:
    """Return the lowest factor that the compute time of any layout of a plan's job can get."""
    runs = _list_related_runs(plan)
    if not runs:
        return 1.0
    sizes = job_sizes(plan)
    settings = job_settings(plan)
    return min(float(run.factor ** _find_similarity(sizes, settings, run)) for run in runs)


def _list_related_runs(plan: ResolvedPlan) -> list[StoredMeasurement]:
    calibration = plan.profile.calibration
    if calibration is None:
        return []
    settings = job_settings(plan)
    runs = calibration.rl_runs if plan.source.rollout else calibration.runs
    runs = [select_reading(plan.source, run) for run in runs if not run.skip_reason]
    runs = [run for run in runs if run.is_whole_step and _shares_devices(settings, run)]
    if plan.cluster.nodes == 1:  # a slow network or one slow node is the commonest cause
        runs = [run for run in runs if not _spans_nodes(run)]
    if count_sites(plan.cluster) == 1:  # and across sites, the link between them
        runs = [run for run in runs if not _spans_sites(run)]
    return runs


def list_measured_hardware(plan: ResolvedPlan, run: StoredMeasurement) -> dict[str, Any]:
    """Return the overrides that give a plan the `[cluster]` of a run, apart from its size."""
    measured = describe_measured_plan(run)
    keys = _list_other_keys(describe_plan(plan.source), measured)
    return {key: measured.stated.get(key) for key in keys if key.startswith("cluster.")}


def measure_waits(breakdown: Breakdown) -> dict[str, Ratio]:
    """Return the fraction of a step that each wait takes, rounded as a profile stores it."""
    return {part: float(f"{getattr(breakdown, part) / breakdown.total:.5g}") for part in _WAITS}


def apply_factors(
    breakdown: Breakdown, plan: ResolvedPlan, runs: Sequence[WeightedRun]
) -> Breakdown:
    """Return the parts of a plan's step with the factors of some runs."""
    times = asdict(breakdown)
    factors = {
        part: prod(_find_part_factor(part, time / breakdown.total, plan, run) for run in runs)
        for part, time in times.items()
    }
    stretched = Breakdown(**{part: factors[part] * time for part, time in times.items()})
    if not breakdown.data_loading_s:
        return stretched
    # The loader sets the pace, so it hides what the other parts gain or lose.
    busy_time = stretched.total - stretched.data_loading_s
    loading_time = factors["data_loading_s"] * breakdown.total
    return replace(stretched, data_loading_s=max(loading_time - busy_time, 0.0))


def _find_part_factor(
    part: str, fraction: Ratio, plan: ResolvedPlan, weighted: WeightedRun
) -> Ratio:
    """Return one run's factor on a part that takes `fraction` of a plan's step."""
    run = weighted.run
    run_fraction = run.waits.get(part, 1.0)
    if part == "exposed_communication_s" and plan.cluster.nodes > 1 and not _spans_nodes(run):
        share = 0.0
    elif part == "data_loading_s":  # its factor is on the loader's pace, and not on the wait
        share = float(run_fraction > 0)
    else:  # the run says nothing about the time that a plan waits beyond its own
        share = run_fraction / fraction if fraction > run_fraction else 1.0
    factor = 1 + share * (run.factor**weighted.similarity - 1)
    return float(factor**weighted.weight)


def _spans_nodes(run: StoredMeasurement) -> bool:
    # A run from an early format may have no record of its network.
    return bool(run.network or describe_measured_plan(run).used.get("cluster.nodes", 1) > 1)


def _spans_sites(run: StoredMeasurement) -> bool:
    return bool(describe_measured_plan(run).used.get("cluster.sites.count", 1) > 1)


def _shares_devices(settings: Mapping[str, str], run: StoredMeasurement) -> bool:
    own = settings["devices"]
    return not set(own.split()).isdisjoint(run.settings.get("devices", own).split())


def _find_similarity(
    sizes: Mapping[str, float], settings: Mapping[str, str], run: StoredMeasurement
) -> Ratio:
    workload = {name: sizes[name] for name in _WORKLOAD_SIZES}
    software = {name: value for name, value in settings.items() if name not in _LAYOUT_SETTINGS}
    distance = sum(list_differences(workload, software, run))
    half_distance = _HALF_DISTANCE if run.factor > 1 else _FAST_HALF_DISTANCE
    return 1 / (1 + (distance / half_distance) ** _FADE_EXPONENT)


def _find_squared_distances(plan: ResolvedPlan, runs: Sequence[StoredMeasurement]) -> list[float]:
    sizes = job_sizes(plan)
    settings = job_settings(plan)
    scales = _clip_to_runs(sizes, runs)
    others = {name: size for name, size in sizes.items() if name not in SCALES}
    values = describe_plan(plan.source)
    job_squares = []
    for run in runs:
        square = (_OTHER_JOB_WEIGHT * hypot(*list_differences(others, settings, run))) ** 2
        job_squares.append(square + len(_list_other_keys(values, describe_measured_plan(run))))
    # What the plan has that no run has brings it no nearer to any of them.
    return [
        square - min(job_squares) + hypot(*list_differences(scales, {}, run)) ** 2
        for run, square in zip(runs, job_squares, strict=True)
    ]


def _clip_to_runs(
    sizes: Mapping[str, float], runs: Sequence[StoredMeasurement]
) -> dict[str, float]:
    clipped = {}
    for name in sizes.keys() & SCALES:
        measured = [run.sizes[name] for run in runs]
        clipped[name] = min(max(sizes[name], min(measured)), max(measured))
    return clipped


def _list_other_keys(first: JobValues, second: JobValues) -> list[str]:
    """Return the keys that either plan states, and in which they differ apart from their size."""
    keys = {*first.stated, *second.stated} - _SCALE_KEYS
    return sorted(key for key in keys if first.used.get(key) != second.used.get(key))
