"""The outer step of DiLoCo and local SGD: its place, its copies, and the law of period 1."""

import pytest

from rehearsal import Plan, simulate
from rehearsal.calibration.backend.plan_support.plan_key_support import list_backend_overrides
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.unused_keys import find_unused_keys
from rehearsal.simulator.timing.host_rates import estimate_host_rates

WIDTH = 4096
PARAMETER_BYTES = 4 * 2 * (WIDTH * WIDTH + WIDTH)
SITES = {"count": 2, "bandwidth": "5 Gbit/s", "latency": "1 ms"}
KEY = "synchronization.outer_step"


def make_plan(changes=(), **synchronization):
    plan = {
        "model": {"family": "mlp", "widths": [WIDTH] * 3},
        "batch": {"global": 8192, "micro": 1024},
        "training": {"precision": "fp32"},
        "cluster": {"device": "a100", "nodes": 4, "gpus_per_node": 2},
        "synchronization": synchronization,
    }
    plan["cluster"]["network"] = {"link": "ethernet-10"}
    return Plan.from_mapping(plan).replace(dict(changes))


def predict_diloco(changes=(), **keys):
    return simulate(make_plan(changes, scheme="diloco", period=4, **keys))


@pytest.mark.parametrize(
    "network",
    [
        {},
        {"cluster.network.topology": "ring"},
        {"cluster.network.topology": "fat-tree"},
        {"cluster.sites": SITES},
    ],
    ids=["switch", "ring", "fat-tree", "sites"],
)
def test_local_sgd_with_period_1_takes_the_time_of_an_all_reduce_without_overlap(network):
    local_sgd = simulate(make_plan(network, scheme="local-sgd", period=1))
    all_reduce = simulate(make_plan(network, overlap=False))
    assert local_sgd.step_time_s == pytest.approx(all_reduce.step_time_s, rel=0.005)


@pytest.mark.parametrize(
    ("keys", "num_copies", "cpu_passes"),
    [
        ({"scheme": "diloco"}, 3, 0),
        ({"scheme": "diloco", "fragments": 2, "overlap_steps": 1}, 3, 0),
        ({"scheme": "diloco", "outer_step": "host"}, 2, 15),
        ({"scheme": "local-sgd", "outer_step": "host"}, 2, 0),
        ({"scheme": "local-sgd"}, 0, 0),
    ],
)
def test_copies_and_cpu_passes_stop_a_worker_at_the_rates_of_offloading(
    keys, num_copies, cpu_passes
):
    result = simulate(make_plan(period=4, **keys))
    on_device = simulate(make_plan(period=4, **keys | {"outer_step": "device"}))
    rates, size = estimate_host_rates(result.run.cluster, result.job.profile), PARAMETER_BYTES / 4
    copies, update = result.breakdown.host_copies_s, result.breakdown.cpu_optimizer_s
    assert copies == pytest.approx(num_copies * size / rates.copy_bandwidth)
    assert update == pytest.approx(cpu_passes * size / rates.optimizer_bandwidth)
    if "overlap_steps" not in keys:  # else another fragment's all-reduce runs meanwhile
        assert result.step_time_s - on_device.step_time_s >= 0.95 * (copies + update)


def test_outer_state_moves_from_gpu_memory_to_host_memory():
    results = [predict_diloco(outer_step=place) for place in ("host", "host-backup", "device")]
    gpu_bytes = [result.memory.buffers - results[0].memory.buffers for result in results]
    assert gpu_bytes == pytest.approx([0, PARAMETER_BYTES, 2 * PARAMETER_BYTES])
    host_bytes = [result.to_json()["host_memory_bytes"] for result in results]
    assert host_bytes == [2 * 3 * PARAMETER_BYTES, 2 * PARAMETER_BYTES, 0]  # two GPUs per node


def test_report_says_what_the_host_memory_is_for():
    assert "per node for the outer step" in predict_diloco(outer_step="host").text()


def test_a_cpu_limits_the_all_reduce_on_a_fast_network():
    fast = {"cluster.network.link": "infiniband-ndr"}
    (on_host,) = predict_diloco(fast, outer_step="host").run.messages
    assert on_host.to_json()["each_s"] == pytest.approx(2 * 7 / 8 * PARAMETER_BYTES / 1.7e9)


def test_a_quorum_takes_a_round_trip_even_if_the_average_overlaps():
    def period_time(latency):
        changes = {"cluster.sites": SITES | {"latency": latency}, "device_step.time": "1 s"}
        return 4 * predict_diloco(changes, overlap_steps=2).step_time_s

    assert period_time("51 ms") - period_time("1 ms") == pytest.approx(0.1)


def test_a_worker_of_several_nodes_all_gathers_the_shards_that_they_averaged():
    def exchange_time(changes):
        result = predict_diloco(changes, workers=2, bandwidth="1 Gbit/s")
        return result.run.messages[0].to_json()["each_s"]

    # Three quarters of the parameters cross each NIC of 1.25 GB/s.
    all_gather_time = exchange_time({}) - exchange_time({"parallelism.zero": 3})
    assert all_gather_time == pytest.approx(0.75 * PARAMETER_BYTES / 1.25e9, rel=0.2)


def test_the_default_is_an_assumption_with_the_effect_of_a_cpu_step():
    (assumption,) = (each for each in predict_diloco().assumptions if each.key == KEY)
    assert (assumption.value, assumption.alternative) == ("host-backup", {KEY: "host"})
    assert assumption.step_time_s == predict_diloco(outer_step="host").step_time_s


def test_real_runs_keep_the_outer_step_on_the_device():
    changes = list_backend_overrides(make_plan(scheme="diloco"))
    assert [change.used for change in changes if change.key == KEY] == ["device"]


def test_the_key_is_unused_on_cpus():
    changes = {"cluster.device": "xeon-8480", "cluster.gpus_per_node": 1}
    plan = make_plan(changes, scheme="diloco", outer_step="host")
    assert KEY in find_unused_keys(resolve_plan(plan))


@pytest.mark.parametrize(
    "keys", [{"outer_step": "host-backup"}, {"outer_step": "host", "by_layer": True}]
)
def test_a_place_that_no_implementation_has_is_refused(keys):
    with pytest.raises(PlanError, match="allowed: device"):
        make_plan(scheme="local-sgd", **keys)
