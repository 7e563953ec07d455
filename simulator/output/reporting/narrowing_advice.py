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
from rehearsal.simulator.prediction.intervals.table import ONE_RANK_COMMAND, load_table
from rehearsal.simulator.prediction.intervals.uncertainty import UnknownEffect
from rehearsal.simulator.prediction.results.prediction import (
    Prediction,
    get_peak_verdict,
    get_resolved_plan,
)
from rehearsal.topologies.hardware import Cluster
from rehearsal.units import Count

ONE_RANK_ADVICE = f"measure one rank on one GPU: {ONE_RANK_COMMAND}"
_MOCK_ADVICE = "run it in the real library, without a GPU: simulate validate PLAN --library"

_MACHINE_COMMAND = "simulate calibrate"
_LINKS_COMMAND = "simulate calibrate --links"
_FROM_RUN = "simulate calibrate --from-run"
_RUN_COMMAND = f"{_FROM_RUN} PLAN TIME"


class _Measurement(NamedTuple):
    measure: str
    command: str


_NOTHING = _Measurement("", "")


def suggest_memory_check(result: Prediction) -> str:
    """Return how to settle a close memory verdict; empty if there is none, or no way."""
    if get_peak_verdict(result) != "close" or result.memory_when == LOADING:
        return ""
    # Only the export knows what it can run. It is a higher layer, so it is loaded by name.
    support = import_module("rehearsal.simulator.interop.exporting.mock_support")
    return _MOCK_ADVICE if support.is_accepted_by_mock(get_resolved_plan(result)) else ""


def rank_unknowns(result: Prediction) -> Ranking:
    """Return the unknowns of a step, the largest first, with measurements that suit its plan."""
    effects = get_uncertainty(result).rank(result.step_time_s)
    return Ranking(result.step_time_s, adapt_to_plan(effects, get_resolved_plan(result)))


def adapt_to_plan(effects: Iterable[UnknownEffect], plan: ResolvedPlan) -> list[UnknownEffect]:
    """Give each unknown a measurement that a training plan allows and still lacks, or none."""
    adapted = []
    for effect in adapt_to_cluster(effects, plan.built_cluster):
        measure, command = _select_measurement(effect, plan)
        adapted.append(effect._replace(measure=measure, command=command))
    return adapted


def adapt_to_cluster(effects: Iterable[UnknownEffect], cluster: Cluster) -> list[UnknownEffect]:
    """Put a cluster's number of nodes and its kind of device into the measurements."""
    adapted = []
    for effect in effects:
        measure = effect.measure
        if load_table().unknowns[effect.name].nodes == "quarter":
            measure = _name_quarter(cluster)
        command = effect.command
        if cluster.device.is_cpu:
            command = command.replace(" --device cuda", "")
        adapted.append(effect._replace(measure=measure, command=command))
    return adapted


def _count_quarter(cluster: Cluster) -> Count:
    """Return the fewest nodes whose measurement shows the fabric of a whole cluster."""
    return max(ceil(MIN_MEASURED_SHARE * cluster.num_nodes), 2)


def _name_quarter(cluster: Cluster) -> str:
    num_nodes = _count_quarter(cluster)
    return "two nodes" if num_nodes == 2 else f"{num_nodes:,} nodes"


def _select_measurement(effect: UnknownEffect, plan: ResolvedPlan) -> _Measurement:
    row = load_table().unknowns[effect.name]
    usual = _Measurement(effect.measure, effect.command)
    if usual.command.startswith(_LINKS_COMMAND):
        return _select_link_measurement(usual, row.nodes, plan)
    # What a calibration leaves open is narrowed by further runs, even of a measured job.
    if not OTHER_PREDICTIONS.isdisjoint(row.varies):
        return usual
    is_machine_measured = usual.command == _MACHINE_COMMAND and is_toml_path(plan.cluster.device)
    lacks_nodes = bool(row.nodes) and plan.cluster.nodes == 1
    if lacks_nodes or is_machine_measured:
        usual = _get_smallest_run(plan)
    if not usual.command.startswith((_FROM_RUN, ONE_RANK_COMMAND)):
        return usual
    return _select_run(usual, plan)


def _can_run_benchmarks(plan: ResolvedPlan) -> bool:
    device = plan.built_cluster.device
    return device.is_cuda or device.is_cpu


def _add_module(usual: _Measurement, plan: ResolvedPlan) -> _Measurement:
    """Name the code of a captured model in a command that runs it."""
    module = " --module FILE.py:FUNCTION" if plan.built_model.is_captured else ""
    return usual._replace(command=usual.command + module)


def _get_smallest_run(plan: ResolvedPlan) -> _Measurement:
    job = "the job" if plan.cluster.nodes == 1 else "the job on its fewest nodes"
    return _Measurement(job, _RUN_COMMAND)


def _select_link_measurement(usual: _Measurement, nodes: str, plan: ResolvedPlan) -> _Measurement:
    """Return the measurement of a link; `nodes` is empty for one within a node."""
    cluster = plan.built_cluster
    if nodes == "two" and has_bounded_network(plan):
        exposing = "one micro-batch per step of the job on two nodes, which exposes the network"
        return _Measurement(exposing, _RUN_COMMAND)
    num_measured = count_fitted_nodes(cluster, plan.profile) if nodes else 0
    if nodes and count_sites(plan.cluster) > 1:
        across_sites = _Measurement("the job on two nodes, one at each site", _RUN_COMMAND)
        return _NOTHING if num_measured else across_sites
    if num_measured >= _count_quarter(cluster):
        return _NOTHING
    where = _name_quarter(cluster) if num_measured else usual.measure
    if _can_run_benchmarks(plan):
        return _Measurement(where, usual.command)
    return _Measurement(f"the job on {where}", _RUN_COMMAND)


def _select_run(usual: _Measurement, plan: ResolvedPlan) -> _Measurement:
    runs = [run for run in list_measurements(plan) if is_run_of(plan, run)]
    if sizes := [run.sizes.get("gpus", 1) for run in runs if run.is_whole_step]:
        return _select_larger_run(max(sizes), plan)
    if plan.world_size == 1 and runs:
        return _NOTHING
    if usual.command != ONE_RANK_COMMAND:
        return usual
    if can_measure_one_rank(plan) and not any(run.is_one_rank for run in runs):
        return _add_module(usual, plan)
    return _get_smallest_run(plan)


def _select_larger_run(num_measured_gpus: float, plan: ResolvedPlan) -> _Measurement:
    """Return the next size at which to run a job that has been measured."""
    if num_measured_gpus >= plan.world_size:
        return _NOTHING
    num_nodes = _count_quarter(plan.built_cluster)
    if num_measured_gpus < num_nodes * plan.cluster.gpus_per_node <= plan.world_size:
        return _Measurement(f"the job on {_name_quarter(plan.built_cluster)}", _RUN_COMMAND)
    return _Measurement("the job at this size", _RUN_COMMAND)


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
