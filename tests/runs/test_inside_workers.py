"""What must fit inside one worker of a relaxed scheme, and what stays out of it."""

import pytest

from rehearsal import Plan, PlanError, simulate

TABLES = {
    "model": {"name": "llama2-7b", "layers": 2},
    "batch": {"global": 8, "micro": 1},
    "cluster": {"device": "a100-sxm4-80gb", "nodes": 4, "devices_per_node": 2},
    "synchronization": {"scheme": "local-sgd", "workers": 4},
}


@pytest.mark.parametrize(
    ("key", "others"),
    [
        ("parallelism.expert", {"model.experts": 4, "model.top_k": 1}),
        ("parallelism.shard", {"parallelism.zero": 3}),
    ],
)
def test_a_group_that_spans_workers_is_refused_when_the_plan_loads(key, others):
    assert simulate(Plan.from_mapping(TABLES, others | {key: 2})).step_time_s > 0
    with pytest.raises(PlanError, match=f"{key}.*: a group of 4 ranks must fit"):
        Plan.from_mapping(TABLES, others | {key: 4})


@pytest.mark.parametrize("library", ["mxnet", "tensorflow"])
def test_a_librarys_parameter_servers_do_not_appear_inside_a_worker(library):
    result = simulate(Plan.from_mapping(TABLES, {"training.library": library}))
    assert not {"push", "pull"} & {row.op for row in result.ledger}


@pytest.mark.parametrize("exchange", ["d-psgd", "sgp", "ad-psgd"])
def test_gossip_of_a_single_worker_exchanges_nothing(exchange):
    keys = {"scheme": "gossip", "workers": 1, "exchange": exchange}
    result = simulate(Plan.from_mapping(TABLES | {"synchronization": keys}))
    assert result.step_time_s == pytest.approx(result.run.step_time_s, rel=0.02)
    assert [pace.received for pace in result.run.paces] == [0]


def test_pushes_of_a_worker_beside_the_server_are_not_listed_at_the_networks_time():
    keys = {"scheme": "asynchronous", "workers": 4, "servers": 1}
    slow = {"cluster.network.link": "ethernet-10"}
    result = simulate(Plan.from_mapping(TABLES | {"synchronization": keys}, slow))
    rows = result.to_json()["messages"]
    (push,) = (row for row in rows if row["op"] == "push")
    assert 0 < push["alone_s"] < result.step_time_s


def test_dedicated_servers_behind_node_graphs_need_a_network_with_spare_hosts():
    keys = {"scheme": "parameter-server", "dedicated_servers": True, "servers": 2}
    tables = TABLES | {"synchronization": keys}
    node = {"cluster.node": {"topology": "nvlink-pairs", "pcie": "pcie-4-x16"}}
    with pytest.raises(PlanError, match="servers need hosts on a network graph"):
        Plan.from_mapping(tables, node)
    network = {"link": "roce-100", "topology": "leaf-spine", "leaves": 3}
    network |= {"hosts_per_leaf": 2, "spines": 1}
    plan = Plan.from_mapping(tables, node | {"cluster.network": network})
    assert simulate(plan).step_time_s > 0


def test_workers_on_different_devices_shard_states_among_their_own_replicas():
    other = [{"nodes": [0], "device": "h100-sxm5-80gb"}]
    keys = {"parallelism.zero": 1, "cluster.stragglers": other}
    assert simulate(Plan.from_mapping(TABLES, keys)).job.plan.parallelism.shard == 2


def test_a_gossip_message_alone_does_not_share_the_nic_with_its_nodes_other_workers():
    def each(workers):
        keys = {"scheme": "gossip", "workers": workers}
        plan = Plan.from_mapping(TABLES | {"synchronization": keys})
        rows = simulate(plan).to_json()["messages"]
        return [row["each_s"] for row in rows if "each_s" in row]

    assert each(8) == pytest.approx(each(4))
