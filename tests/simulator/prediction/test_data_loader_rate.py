"""`cluster.read_rate`: data loading that is slower than compute."""

import pytest

from rehearsal import Plan, simulate

PLAN = {
    "model": {"name": "resnet50"},
    "batch": {"global": 256, "micro": 32},
    "training": {"precision": "fp32", "optimizer": "sgd"},
    "cluster": {"device": "v100-sxm2-16gb", "nodes": 4, "gpus_per_node": 2},
}


@pytest.mark.parametrize("engine", ["analytical", "event"])
def test_slow_data_loader_limits_throughput_and_fast_one_does_not(engine):
    unlimited, fast, slow = (
        simulate(Plan.from_mapping(PLAN, {"cluster.read_rate": rate}), engine=engine)
        for rate in (None, 1e6, 100.0)
    )
    assert fast.step_time_s == unlimited.step_time_s
    assert slow.samples_per_s == pytest.approx(400)
    assert slow.breakdown.total == pytest.approx(slow.step_time_s)
    assert slow.breakdown.data_loading_s == pytest.approx(slow.step_time_s - unlimited.step_time_s)


@pytest.mark.parametrize("scheme", ["local-sgd", "asynchronous"])
def test_asynchronous_workers_step_time_is_bound_by_their_nodes_shared_read_rate(scheme):
    overrides = {"synchronization.scheme": scheme, "cluster.read_rate": 100.0}
    result = simulate(Plan.from_mapping(PLAN, overrides))
    min_step_time = 8 * 32 / 400
    assert result.run.step_time_s == pytest.approx(min_step_time)
    assert min_step_time <= result.step_time_s < 1.2 * min_step_time


def test_hogwild_throughput_is_limited_by_the_read_rate():
    sections = {
        "model": {"family": "mlp", "widths": [4096, 4096]},
        "batch": {"global": 8, "micro": 1},
        "training": {"precision": "fp32", "optimizer": "sgd"},
        "device_step": {"time": "1 ms"},
        "synchronization": {"scheme": "hogwild", "support": 1e-9},
        "cluster": {"device": "xeon-8180", "cores": 8, "read_rate": 2000.0},
    }
    assert simulate(Plan.from_mapping(sections)).samples_per_s == pytest.approx(2000)
