"""Name the measurement that would narrow an unknown of a plan, or settle its verdict.

The table of unknowns has each row's usual measurement. Where a plan does not allow that one, or
its profile already has it, another takes its place.
"""

from __future__ import annotations

from collections.abc import Iterable
from importlib import import_module
from math import ceil
from typing import NamedTuple

from rehearsal.parsing.toml_files import is_toml_path
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.memory.breakdown import LOADING
from rehearsal.simulator.output.reporting.unknowns import Ranking
from rehearsal.simulator.planning.network.sites import count_sites
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.intervals.calibration_narrowing import (
    MIN_MEASURED_SHARE,
    is_run_of,
    list_measurements,
)
from rehearsal.simulator.prediction.intervals.measured_links import has_bounded_network
from rehearsal.simulator.prediction.intervals.shared_fabric import count_fitted_nodes
from rehearsal.simulator.prediction.intervals.shifts import OTHER_PREDICTIONS
from rehearsal.simulator.prediction.intervals.step_uncertainty import get_uncertainty
from rehearsal.simulator.prediction.intervals.table import get_command, load_table
from rehearsal.simulator.prediction.intervals.uncertainty import UnknownEffect
from rehearsal.simulator.prediction.results.prediction import (
    Prediction,
    get_peak_verdict,
    get_resolved_plan,
)
from rehearsal.topologies.hardware import Cluster
from rehearsal.units import Count

_WHOLE_JOB_METHODS = frozenset({"run", "trusted-run", "log", "one-rank"})


class _Measurement(NamedTuple):
    measure: str
    method: str


_NOTHING = _Measurement("", "")


def suggest_memory_check(result: Prediction) -> list[Finding]:
    """Return how to settle a close memory verdict; nothing if there is none, or no way."""
    if get_peak_verdict(result) != "close" or result.memory_when == LOADING:
        return []
    # Only the export knows what it can run. It is a higher layer, so it is loaded by name.
    support = import_module("rehearsal.simulator.interop.exporting.mock_support")
    if not support.is_accepted_by_mock(get_resolved_plan(result)):
        return []
    text = "check the memory in the real library, without a GPU"
    return [Finding("next step", text, command="simulate validate PLAN --library")]


def rank_unknowns(result: Prediction) -> Ranking:
    """Return the unknowns of a step, the largest first, with measurements that suit its plan."""
    effects = get_uncertainty(result).rank(result.step_time_s)
    return Ranking(result.step_time_s, adapt_to_plan(effects, get_resolved_plan(result)))


def adapt_to_plan(effects: Iterable[UnknownEffect], plan: ResolvedPlan) -> list[UnknownEffect]:
    """Give each unknown a measurement that a training plan allows and still lacks, or none."""
    adapted = []
    for effect in effects:
        measurement = _select_measurement(effect, plan)
        new = _with_measurement(effect, measurement, plan.built_cluster)
        if measurement.method == "one-rank" and plan.built_model.is_captured:
            new = new._replace(command=f"{new.command} --module FILE.py:FUNCTION")
        adapted.append(new)
    return adapted


def adapt_to_cluster(effects: Iterable[UnknownEffect], cluster: Cluster) -> list[UnknownEffect]:
    """Put a cluster's number of nodes and its kind of device into the measurements."""
    return [_with_measurement(each, _get_usual(each, cluster), cluster) for each in effects]


def _get_usual(effect: UnknownEffect, cluster: Cluster) -> _Measurement:
    row = load_table().unknowns[effect.name]
    measure = _name_quarter(cluster) if row.nodes == "quarter" else effect.measure
    return _Measurement(measure, row.method)


def _with_measurement(
    effect: UnknownEffect, measurement: _Measurement, cluster: Cluster
) -> UnknownEffect:
    measure, method = measurement
    command = get_command(method)
    if method == "links" and not cluster.device.is_cpu:
        command += " --device cuda"
    if method == "links" and load_table().unknowns[effect.name].nodes:
        measure += " under torchrun or srun"
    return effect._replace(measure=measure, command=command)


def _count_quarter(cluster: Cluster) -> Count:
    """Return the fewest nodes whose measurement shows the fabric of a whole cluster."""
    return max(ceil(MIN_MEASURED_SHARE * cluster.num_nodes), 2)


def _name_quarter(cluster: Cluster) -> str:
    num_nodes = _count_quarter(cluster)
    return "two nodes" if num_nodes == 2 else f"{num_nodes:,} nodes"


def _select_measurement(effect: UnknownEffect, plan: ResolvedPlan) -> _Measurement:
    row = load_table().unknowns[effect.name]
    usual = _get_usual(effect, plan.built_cluster)
    if usual.method == "links":
        return _select_link_measurement(usual, row.nodes, plan)
    # What a calibration leaves open is narrowed by further runs, even of a measured job.
    if not OTHER_PREDICTIONS.isdisjoint(row.varies):
        return usual
    is_machine_measured = usual.method == "machine" and is_toml_path(plan.cluster.device)
    lacks_nodes = bool(row.nodes) and plan.cluster.nodes == 1
    if lacks_nodes or is_machine_measured:
        usual = _get_smallest_run(plan)
    if usual.method not in _WHOLE_JOB_METHODS:
        return usual
    return _select_run(usual, plan)


def _can_run_benchmarks(plan: ResolvedPlan) -> bool:
    device = plan.built_cluster.device
    return device.is_cuda or device.is_cpu


def _get_smallest_run(plan: ResolvedPlan) -> _Measurement:
    job = "the job" if plan.cluster.nodes == 1 else "the job on its fewest nodes"
    return _Measurement(job, "run")


def _select_link_measurement(usual: _Measurement, nodes: str, plan: ResolvedPlan) -> _Measurement:
    """Return the measurement of a link; `nodes` is empty for one within a node."""
    cluster = plan.built_cluster
    if nodes == "two" and has_bounded_network(plan):
        exposing = "one micro-batch per step of the job on two nodes, which exposes the network"
        return _Measurement(exposing, "run")
    num_measured = count_fitted_nodes(cluster, plan.profile) if nodes else 0
    if nodes and count_sites(plan.cluster) > 1:
        across_sites = _Measurement("the job on two nodes, one at each site", "run")
        return _NOTHING if num_measured else across_sites
    if num_measured >= _count_quarter(cluster):
        return _NOTHING
    where = _name_quarter(cluster) if num_measured else usual.measure
    if _can_run_benchmarks(plan):
        return _Measurement(where, usual.method)
    return _Measurement(f"the job on {where}", "run")


def _select_run(usual: _Measurement, plan: ResolvedPlan) -> _Measurement:
    runs = [run for run in list_measurements(plan) if is_run_of(plan, run)]
    if sizes := [run.sizes.get("gpus", 1) for run in runs if run.is_whole_step]:
        return _select_larger_run(max(sizes), plan)
    if plan.world_size == 1 and runs:
        return _NOTHING
    if usual.method != "one-rank":
        return usual
    if can_measure_one_rank(plan) and not any(run.is_one_rank for run in runs):
        return usual
    return _get_smallest_run(plan)


def _select_larger_run(num_measured_gpus: float, plan: ResolvedPlan) -> _Measurement:
    """Return the next size at which to run a job that has been measured."""
    if num_measured_gpus >= plan.world_size:
        return _NOTHING
    num_nodes = _count_quarter(plan.built_cluster)
    if num_measured_gpus < num_nodes * plan.cluster.gpus_per_node <= plan.world_size:
        return _Measurement(f"the job on {_name_quarter(plan.built_cluster)}", "run")
    return _Measurement("the job at this size", "run")


def can_measure_one_rank(plan: ResolvedPlan) -> bool:
    """Return whether a plan is a synchronous GPU job whose compute time is predicted."""
    model = plan.built_model
    return (
        (model.is_captured or model.shape is not None)
        and plan.synchronization.scheme == "all-reduce"
        and plan.training.objective == "supervised"
        and not (plan.simulates_workers or plan.device_step or plan.stage_times)
        and plan.built_cluster.device.is_cuda
    )
