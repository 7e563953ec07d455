"""The shortcuts of a sweep's points give the results of the full computations."""

import gc
from functools import partial

import pytest

from rehearsal import Plan, scale, simulate
from rehearsal.simulator.engines.event import simulate_events
from rehearsal.simulator.lowering import cache
from rehearsal.simulator.memory import buffers, tracker
from rehearsal.simulator.prediction.results.flops_utilization import bound_gpu_time
from rehearsal.simulator.prediction.results.message_stats import find_main_algorithm
from rehearsal.simulator.prediction.step import nic_contention
from rehearsal.simulator.prediction.step.job import build_job_graph
from tests.conftest import clear_caches
from tests.simulator.prediction.test_variant_ranking import draw_plan

SMALL = Plan(
    model={"name": "gpt2", "layers": 2},
    batch={"global": 8, "micro": 1},
    cluster={"device": "h100", "nodes": 2},
)


@pytest.fixture(scope="module", params=range(20))
def result(request):
    return simulate(draw_plan(request.param).replace({"model.layers": 4}, micro=1))


def test_bound_on_the_overload_of_nics_is_at_least_the_overload(result):
    job, _ = result.known_from.longer
    graph = build_job_graph(job)
    times = simulate_events(graph)
    loads = nic_contention._find_port_loads(job, nic_contention._list_sizes(job))
    overload = max(nic_contention.iter_overloads(graph, times, loads), default=0.0)
    assert nic_contention.bound_overload(job, graph, times) >= overload - 1e-9


def test_main_algorithm_is_that_of_the_message_statistics(result):
    assert find_main_algorithm((), result.known_from) == find_main_algorithm(result.messages[0])


def test_no_step_is_faster_than_its_gpus_at_peak(result):
    assert 0 < bound_gpu_time(result.job.resolved) < result.world_size * result.step_time_s


@pytest.mark.parametrize("changes", [{}, {"pipeline": 2, "nodes": 4}, {"recompute": "full"}])
def test_zero_1_has_the_peak_of_following_each_bucket(changes, monkeypatch):
    plan = SMALL.replace(zero=1, overlap_gather=True, **changes)
    expected = simulate(plan).memory_peak_bytes

    def build_table(plan, *args):
        return buffers._build_sharded_table(plan, plan.sharding, *args)

    monkeypatch.setattr(tracker, "build_segment_table", build_table)
    clear_caches()
    assert simulate(plan).memory_peak_bytes == pytest.approx(expected)


def test_ranges_of_a_sweep_lower_nothing_again(monkeypatch):
    sweep = scale(SMALL, {"sequence_length": range(32, 672, 32)}, fresh=True)
    monkeypatch.delattr(cache, "lower")
    assert all(
        point.measures.interval_s.high > point.measures.step_time_s for point in sweep.points
    )


def test_only_a_few_large_workloads_stay_cached(monkeypatch):
    monkeypatch.setattr(cache, "MAX_CACHED_OPS", 1)
    scale(SMALL, {"sequence_length": range(33, 673, 32)}, fresh=True)
    assert len(cache._workloads) == cache._MIN_WORKLOADS


def test_sweep_restores_the_thresholds_of_the_garbage_collector(request):
    request.addfinalizer(partial(gc.set_threshold, *gc.get_threshold()))
    gc.set_threshold(701, 11, 12)
    scale(SMALL, {"nodes": [1, 2]})
    assert gc.get_threshold() == (701, 11, 12)
