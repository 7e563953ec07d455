"""Synchronous parameter servers: bytes by hand, times on paper, both engines."""

from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal import simulate
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.pricing.servers import busy_servers, variables
from rehearsal.topologies import catalogue
from rehearsal.topologies.profile_file import load_profile
from tests.laws.small_plans import table

PARAMETERS = 3 * 64 * 64 + 3 * 64  # three layers of 64 x 64 with bias
TABLES = {
    "model": {"family": "mlp", "widths": [64, 64, 64, 64]},
    "training": {"precision": "fp32", "optimizer": "sgd"},
    "device_step": {"time": "10 ms"},
    "synchronization": {"scheme": "parameter-server", "bucket": "1 B"},
}
ORDERS = ("after-push", "before-use", "before-forward")


def plan(nodes=2, per_node=2, **changes):
    workers = nodes * per_node
    cluster = {
        "device": "k80",
        "nodes": nodes,
        "devices_per_node": per_node,
        "fabric": "pcie-3-x16",
        "network": {"link": "ethernet-10"},
    }
    batch = {"global": 8 * workers, "micro": 8}
    tables = {**TABLES, "batch": batch, "cluster": cluster}
    return Plan.from_mapping(tables, changes)


def served(topology="switch", **split):
    """Return a small GPT on nodes of two devices, with a server on each."""
    changes = {"cluster.network.topology": topology}
    changes["synchronization.scheme"] = "parameter-server"
    return Plan.from_mapping(table(**split, per_node=2), changes)


@pytest.mark.parametrize("order", ORDERS)
def test_every_parameter_is_pushed_and_pulled_once(order):
    """A layer has 64 x 64 weights and 64 biases of 4 B: 16,640 B.

    All workers push together, so that the group's call counts once, as that of an
    all-reduce does: 3 calls of 16,640 B each way, 49,920 B.
    """
    rows = simulate(plan(**{"synchronization.pull": order})).ledger
    pulls = 1 if order == "before-forward" else 3
    assert {("push", "data", 49920.0, 3), ("pull", "data", 49920.0, pulls)} == {
        (row.op, row.axis, row.bytes, row.count) for row in rows if row.axis == "data"
    }
    assert PARAMETERS * 4 == 49920


def test_without_overlap_there_is_one_push_and_one_pull():
    rows = simulate(plan(**{"synchronization.overlap": False})).ledger
    assert {("push", 49920.0, 1), ("pull", 49920.0, 1)} == {
        (row.op, row.bytes, row.count) for row in rows if row.axis == "data"
    }


def test_servers_keep_the_optimizers_state():
    """Adam's 8 bytes a parameter are on no device that servers serve.

    One replica whose device adds for itself has no server to keep them.
    """
    adam = {"training.optimizer": "adam"}
    served = simulate(plan(**adam)).memory
    assert (served.weights, served.optimizer) == (4 * PARAMETERS, 0)
    alone = plan(1, 1, **adam, **{"synchronization.sum_on": "device"})
    assert simulate(alone).memory.optimizer == 8 * PARAMETERS


def test_parts_follow_one_another():
    """Two nodes of two, two servers, S = 1 GB.

    Hosts copy 2 S at 11 GB/s; an adapter of 0.9415 x 1.25 GB/s takes
    (2 - 1) / 2 S; a host adds 2 inputs of S, and 2 of S / 2 with the update's
    two passes: ((2 + 1) + (2 + 2 + 1) / 2) S at 40 GB/s.
    """
    servers = simulate(plan()).job.pricer.servers
    wait = 5.7e-6 + 20e-6
    pull = 2 / 11 + 0.5 / (0.9415 * 1.25) + wait
    assert servers.time("pull", 1e9) == pytest.approx(pull)
    assert servers.time("push", 1e9) == pytest.approx(pull + 5.5 / 40)


def test_devices_that_add_share_the_work():
    """Of three equal layers the fullest of four devices has one, from three others.

    It receives 3 times S / 3 over its link.
    """
    own = plan(1, 4, **{"synchronization.sum_on": "device"})
    rate = 0.914 * 15.75e9
    servers = simulate(own).job.pricer.servers
    assert servers.time("pull", 1e9) == pytest.approx(1e9 / rate + 5.7e-6)


def test_variables_in_equal_parts_keep_all_devices_busy():
    """A quarter of each on each of four devices, which gets 3 times S / 4."""
    own = plan(1, 4, **{"synchronization.sum_on": "devices"})
    rate = 0.914 * 15.75e9
    servers = simulate(own).job.pricer.servers
    assert servers.time("pull", 1e9) == pytest.approx(0.75e9 / rate + 5.7e-6)


def test_the_fullest_server_counts():
    """Of sizes 4, 1, 1, 1 on two servers, one has 4 of 7: 1.75 are busy."""
    assert busy_servers((4.0, 1.0, 1.0, 1.0), 2) == 1.75
    own = plan(**{"synchronization.whole_variables": True})
    assert variables(own.build_model()) == (4160.0,) * 3
    assert simulate(own).job.pricer.servers.servers == 1.5


@settings(max_examples=20, deadline=None)
@given(st.lists(st.integers(1, 1000), min_size=1), st.integers(1, 16))
def test_no_more_servers_are_busy_than_there_are(sizes, count):
    busy = busy_servers(tuple(map(float, sizes)), count)
    assert 1 <= busy <= min(count, len(sizes)) + 1e-9


@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize("is_overlapped", [True, False])
def test_both_engines_and_all_ranks_agree(order, is_overlapped):
    changes = {"synchronization.pull": order, "synchronization.overlap": is_overlapped}
    own = plan(**changes)
    folded = simulate(own)
    assert simulate(own, engine="analytical").step_time_s == pytest.approx(
        folded.step_time_s, rel=1e-12
    )
    assert simulate(own, is_folded=False).step_time_s == pytest.approx(folded.step_time_s, rel=1e-9)


def test_overlap_costs_no_more_than_the_latencies_of_its_messages():
    times = [simulate(plan(**{"synchronization.pull": order})).step_time_s for order in ORDERS]
    serial = simulate(plan(**{"synchronization.overlap": False})).step_time_s
    assert max(times) <= serial + 6 * 26e-6  # four more messages' latencies


def test_pushes_and_pulls_share_the_ports_of_servers_on_the_nodes():
    """A node sends half of its gradients, and half of the other's parameters.

    49,920 B at 1 Mbit/s take 0.399 s.
    """
    slow = {"cluster.network.bandwidth": "1 Mbit/s"}
    result = simulate(plan(per_node=1, **slow, **{"synchronization.pull": "after-push"}))
    rate = catalogue.link("ethernet-10").efficiency * 1e6 / 8
    sent = 2 * 4 * PARAMETERS / 2
    assert result.step_time_s - 10e-3 == pytest.approx(sent / rate, rel=0.02)


@pytest.mark.parametrize(
    ("nodes", "per_node", "changes", "is_late"),
    [
        (2, 2, {}, True),
        (2, 2, {"training.framework": "torch"}, False),
        (2, 2, {"synchronization.sum_on": "device"}, False),
        (1, 2, {}, False),
        (2, 1, {}, False),
    ],
)
def test_hosts_that_add_for_several_devices_push_after_the_backward_pass(
    nodes, per_node, changes, is_late
):
    spans = simulate(plan(nodes, per_node, **changes)).timeline.spans
    last = max(span.end for span in spans if "B0" in span.op.name)
    pushes = [span.start for span in spans if "bucket" in span.op.name]
    assert len(pushes) >= 3
    assert (min(pushes) >= last) is is_late


def test_grpc_reaches_a_quarter_of_a_fast_link_and_all_of_a_slow_one():
    def efficiency(link, **changes):
        whole = {"synchronization.whole_variables": True}
        own = plan(**whole, **{"cluster.network.link": link}, **changes)
        return own.build_cluster().network.efficiency

    assert efficiency("ethernet-25") == 0.27
    assert efficiency("ethernet-1") == pytest.approx(0.94, abs=0.01)
    assert efficiency("ethernet-25", **{"training.framework": "torch"}) > 0.9


@pytest.mark.parametrize("topology", ["switch", "star"])
def test_grpc_does_not_slow_the_all_reduce_inside_a_worker(topology):
    def all_reduce_time(*, has_grpc):
        changes = {
            "synchronization.scheme": "asynchronous",
            "synchronization.workers": 1,
            "synchronization.whole_variables": has_grpc,
            "cluster.network.topology": topology,
        }
        rows = simulate(plan(per_node=1, **changes)).to_json()["messages"]
        return sum(row["alone_s"] for row in rows if row["op"] == "all-reduce")

    with_grpc, without = all_reduce_time(has_grpc=True), all_reduce_time(has_grpc=False)
    assert with_grpc == pytest.approx(without)
    assert without > 0


def test_every_stage_pushes_its_own_parameters_and_copies_of_none_are_summed():
    """The last of two stages has a copy of the table of words, and pushes it too."""
    result = simulate(served(pipeline=2, data=4))
    pushed, pulled = (
        sum(row.bytes for row in result.ledger if row.op == op) for op in ("push", "pull")
    )
    assert pushed == pulled == 2 * (result.job.model.parameters + 128 * 64)
    assert not [row for row in result.ledger if row.op == "all-reduce"]


@pytest.mark.parametrize(("tensor", "pipeline"), [(2, 2), (4, 1)])
def test_all_ranks_and_engines_agree_on_a_switch_and_on_a_star(tensor, pipeline):
    split = {"tensor": tensor, "pipeline": pipeline, "data": 8 // tensor // pipeline}
    own = served(**split)
    switch = simulate(own, engine="analytical")
    star = simulate(served(**split, topology="star"), engine="analytical")
    unfolded = simulate(own, is_folded=False)
    assert star.step_time_s == pytest.approx(switch.step_time_s, rel=1e-9)
    assert unfolded.step_time_s == pytest.approx(switch.step_time_s, rel=1e-9)
    summed = simulate(Plan.from_mapping(table(**split, per_node=2)))
    gradients = [row.bytes for row in summed.ledger if row.axis == "data"]
    pushes = [row.bytes for row in switch.ledger if row.op == "push"]
    assert sum(pushes) == sum(gradients)


@pytest.mark.parametrize("overlap", [True, False])
def test_one_server_of_four_equal_stages_takes_as_long_on_a_switch_as_on_a_star(overlap):
    """Stages push one after the other there, which a switch knows nothing of."""
    keys = {"scheme": "parameter-server", "servers": 1, "overlap": overlap}
    table = {
        "model": {"family": "mlp", "widths": [1024] * 9},
        "batch": {"global": 64, "micro": 8},
        "parallelism": {"pipeline": 4},
        "training": {"precision": "fp32"},
        "synchronization": keys,
        "cluster": {"device": "v100-sxm2-16gb", "nodes": 8},
    }
    times = [
        simulate(
            Plan.from_mapping(
                table, {"cluster.network.link": "ethernet-10", "cluster.network.topology": topology}
            )
        ).step_time_s
        for topology in ("switch", "star")
    ]
    assert times[0] == pytest.approx(times[1], rel=0.025)


def test_a_small_stage_keeps_a_server_busy_for_its_own_gradients_only():
    """Of stages with 3 and 1 parts: while the first sends 3, both send 4, not 6."""
    own = served(pipeline=2, data=4).replace({"synchronization.servers": 1})
    servers = simulate(own).job.pricer.servers
    unlike = replace(servers, stages={"push": (3e9, 1e9)})
    alike = replace(servers, stages={"push": (3e9, 3e9)})
    inside = alike.time_in_nodes("pull", 3e9)
    first, both = (each.time("push", 3e9) - inside for each in (unlike, alike))
    assert first == pytest.approx(4 / 6 * both)
    assert unlike.time("push", 1e9, 1) == pytest.approx(alike.time("push", 1e9, 1))


def test_a_server_on_a_ring_hears_half_of_the_farthest_worker_on_either_side():
    """Of four nodes three push to the first: S from one beside it, and S / 2."""
    own = plan(4, 1, **{"cluster.network.topology": "ring", "synchronization.servers": 1})
    carried = simulate(own).link_bytes
    size = 4 * PARAMETERS
    assert sorted(carried) == pytest.approx([0.5 * size] * 4 + [1.5 * size] * 4)


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"synchronization.servers": 3}, "3 parameter servers need one node each"),
        ({"parallelism.zero": 1}, "not supported with ZeRO/FSDP sharding"),
        (
            {"synchronization.scheme": "all-reduce", "synchronization.pull": ORDERS[1]},
            "but scheme is all-reduce",
        ),
    ],
)
def test_what_does_not_go_with_servers_is_refused(changes, words):
    with pytest.raises(PlanError, match=words):
        plan(**changes)


def test_profiles_without_a_host_have_the_general_one():
    assert load_profile("a100").host == load_profile("generic").host


def dedicated(**changes):
    return plan(**{"synchronization.dedicated_servers": True, **changes})


@pytest.mark.parametrize(("count", "most"), [(1, 2), (2, 1), (8, 1)])
def test_servers_on_hosts_of_their_own_hear_all_nodes(count, most):
    """Each of m servers gets S / m from two nodes; a node sends all of its S.

    Hosts copy 2 S at 11 GB/s, an adapter gets through 0.9415 x 1.25 GB/s, and the
    server's memory adds at a processor's rate, not at that of the workers' hosts.
    """
    changes = {"synchronization.servers": count}
    processor = {"synchronization.server_device": "xeon-e5-2670"}
    servers = simulate(dedicated(**changes, **processor)).job.pricer.servers
    pull = 2 / 11 + most / (0.9415 * 1.25) + 5.7e-6 + 20e-6
    assert servers.time("pull", 1e9) == pytest.approx(pull)
    host = catalogue.device("xeon-e5-2670")
    rate = host.memory_bandwidth * load_profile(host.profile).memory_efficiency
    added = 3 / 40 + 5 / count / (rate / 1e9)
    assert servers.time("push", 1e9) == pytest.approx(pull + added)


@pytest.mark.parametrize("nodes", [1, 4])
def test_servers_on_hosts_of_their_own_answer_while_others_push(nodes):
    """Parameters leave servers through other ports than gradients reach them by."""
    slow = {"cluster.network.bandwidth": "1 Mbit/s", "batch.global": 8 * nodes}
    own = dedicated(nodes=nodes, per_node=1, **slow)
    result = simulate(own)
    rate = catalogue.link("ethernet-10").efficiency * 1e6 / 8
    layer = 4 * PARAMETERS / 3
    assert result.step_time_s - 10e-3 == pytest.approx(4 * layer / rate, rel=0.02)
    assert simulate(own, engine="analytical").step_time_s == pytest.approx(
        result.step_time_s, rel=1e-9
    )


def test_servers_have_hosts_that_a_graph_leaves_free():
    slow = {"cluster.network.bandwidth": "1 Gbit/s", "synchronization.servers": 2}
    switch = simulate(dedicated(**slow)).step_time_s
    tree = {"cluster.network.topology": "fat-tree", "cluster.network.k": 4}
    assert simulate(dedicated(**slow, **tree)).step_time_s == pytest.approx(switch, rel=1e-3)


def test_devices_that_add_equal_parts_push_no_more_than_a_bucket_at_once():
    """Layers of 16,640 B in parts of at most 10 kB: two each, of half the size."""
    parts = {"synchronization.sum_on": "devices", "synchronization.bucket": "10 kB"}
    rows = simulate(plan(**parts)).ledger
    assert {("push", 49920.0, 6), ("pull", 49920.0, 6)} == {
        (row.op, row.bytes, row.count) for row in rows if row.op in {"push", "pull"}
    }
