"""Parallelism stays inside each asynchronous worker; servers and gossip stay outside."""

import pytest

from rehearsal import Plan, PlanError, simulate

BASE_PLAN = {
    "model": {"name": "llama2-7b", "layers": 2},
    "batch": {"global": 8, "micro": 1},
    "cluster": {"device": "a100-sxm4-80gb", "nodes": 4, "gpus_per_node": 2},
    "synchronization": {"scheme": "local-sgd", "workers": 4},
}


@pytest.mark.parametrize(
    ("key", "overrides"),
    [
        ("parallelism.expert", {"model.experts": 4, "model.top_k": 1}),
        ("parallelism.shard", {"parallelism.zero": 3}),
    ],
)
def test_process_group_spanning_workers_is_rejected(key, overrides):
    assert simulate(Plan.from_mapping(BASE_PLAN, overrides | {key: 2})).step_time_s > 0
    with pytest.raises(PlanError, match=f"{key}.*: a group of 4 ranks must fit"):
        Plan.from_mapping(BASE_PLAN, overrides | {key: 4})


@pytest.mark.parametrize("library", ["mxnet", "tensorflow"])
def test_library_parameter_servers_are_not_used_inside_a_worker(library):
    result = simulate(Plan.from_mapping(BASE_PLAN, {"training.library": library}))
    assert not {"push", "pull"} & {row.op for row in result.ledger}


@pytest.mark.parametrize("exchange", ["d-psgd", "sgp", "ad-psgd"])
def test_gossip_of_a_single_worker_exchanges_nothing(exchange):
    sync = {"scheme": "gossip", "workers": 1, "exchange": exchange}
    result = simulate(Plan.from_mapping(BASE_PLAN | {"synchronization": sync}))
    assert result.step_time_s == pytest.approx(result.run.step_time_s, rel=0.02)
    assert [rates.received_bytes_per_s for rates in result.run.worker_rates] == [0]


def test_colocated_worker_push_is_not_timed_at_network_speed():
    sync = {"scheme": "asynchronous", "workers": 4, "servers": 1}
    slow_network = {"cluster.network.link": "ethernet-10"}
    result = simulate(Plan.from_mapping(BASE_PLAN | {"synchronization": sync}, slow_network))
    message_stats = result.to_json()["messages"]
    (push,) = (row for row in message_stats if row["op"] == "push")
    assert 0 < push["alone_s"] < result.step_time_s


def test_dedicated_servers_with_intra_node_topology_get_hosts_on_the_switch():
    sync = {"scheme": "parameter-server", "dedicated_servers": True, "servers": 2}
    plan_data = BASE_PLAN | {"synchronization": sync}
    node = {"cluster.node": {"topology": "nvlink-pairs", "pcie": "pcie-4-x16"}}
    on_switch = Plan.from_mapping(plan_data, node)
    one_leaf = {"network.topology": "leaf-spine", "leaves": 1, "hosts_per_leaf": 6}
    expected = simulate(on_switch.replace(one_leaf)).step_time_s
    assert simulate(on_switch).step_time_s == pytest.approx(expected, rel=0.01)


def test_heterogeneous_workers_shard_state_within_each_worker():
    stragglers = [{"nodes": [0], "device": "h100-sxm5-80gb"}]
    overrides = {"parallelism.zero": 1, "cluster.stragglers": stragglers}
    assert simulate(Plan.from_mapping(BASE_PLAN, overrides)).job.plan.parallelism.shard == 2


def test_uncontended_gossip_time_between_nodes_is_independent_of_workers_per_node():
    def message_times(workers):
        sync = {"scheme": "gossip", "workers": workers}
        plan = Plan.from_mapping(BASE_PLAN | {"synchronization": sync})
        message_stats = simulate(plan).to_json()["messages"]
        return [row["each_s"] for row in message_stats if "each_s" in row]

    # With two workers per node, half of the messages stay within it and take no time.
    assert message_times(8) == pytest.approx([time / 2 for time in message_times(4)])
