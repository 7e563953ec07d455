"""Synchronous parameter servers: hand-checked bytes and times, on both engines."""

from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal import simulate
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.simulator.profiles.profile_file import load_profile
from rehearsal.simulator.timing.parameter_servers import effective_num_servers, variable_sizes
from rehearsal.topologies import catalogue
from tests.samples.small_plans import small_plan_sections

NUM_PARAMETERS = 3 * 64 * 64 + 3 * 64  # three layers of 64 x 64 with bias
BASE_CONFIG = {
    "model": {"family": "mlp", "widths": [64, 64, 64, 64]},
    "training": {"precision": "fp32", "optimizer": "sgd"},
    "device_step": {"time": "10 ms"},
    "synchronization": {"scheme": "parameter-server", "bucket": "1 B"},
}
TENSORFLOW = {"training.library": "tensorflow"}
PULL_ORDERS = ("after-push", "before-use", "before-forward")


def make_plan(nodes=2, per_node=2, **changes):
    num_workers = nodes * per_node
    cluster = {
        "device": "k80",
        "nodes": nodes,
        "gpus_per_node": per_node,
        "fabric": "pcie-3-x16",
        "network": {"link": "ethernet-10"},
    }
    batch = {"global": 8 * num_workers, "micro": 8}
    plan_config = {**BASE_CONFIG, "batch": batch, "cluster": cluster}
    return Plan.from_mapping(plan_config, changes)


def gpt_server_plan(topology="switch", **layout):
    """Return a small GPT on nodes of two devices, with a server on each."""
    changes = {"cluster.network.topology": topology}
    changes["synchronization.scheme"] = "parameter-server"
    return Plan.from_mapping(small_plan_sections(**layout, per_node=2), changes)


@pytest.mark.parametrize("pull_order", PULL_ORDERS)
def test_every_parameter_is_pushed_and_pulled_once(pull_order):
    """A layer has 64 x 64 weights and 64 biases of 4 B, or 16,640 B.

    All workers push together, which counts as one call, like an all-reduce. That gives 3 calls of
    16,640 B in each direction, or 49,920 B.
    """
    comm_rows = simulate(make_plan(**{"synchronization.pull": pull_order})).ledger
    num_pulls = 1 if pull_order == "before-forward" else 3
    assert {("push", "data", 49920.0, 3), ("pull", "data", 49920.0, num_pulls)} == {
        (row.op, row.axis, row.bytes, row.count) for row in comm_rows if row.axis == "data"
    }
    assert NUM_PARAMETERS * 4 == 49920


def test_without_overlap_there_is_one_push_and_one_pull():
    comm_rows = simulate(make_plan(**{"synchronization.overlap": False})).ledger
    assert {("push", 49920.0, 1), ("pull", 49920.0, 1)} == {
        (row.op, row.bytes, row.count) for row in comm_rows if row.axis == "data"
    }


def test_optimizer_state_lives_on_the_servers():
    """Adam's 8 bytes per parameter are not on the workers' devices.

    The exception is a single replica that reduces on its device and has no server.
    """
    adam = {"training.optimizer": "adam"}
    memory = simulate(make_plan(**adam)).memory
    assert (memory.weights, memory.optimizer) == (4 * NUM_PARAMETERS, 0)
    single_device = make_plan(1, 1, **adam, **{"synchronization.sum_on": "device"})
    assert simulate(single_device).memory.optimizer == 8 * NUM_PARAMETERS


def test_push_and_pull_times_are_the_sum_of_copy_network_and_reduction_times():
    """Two nodes with two devices each, two servers, and S = 1 GB.

    Hosts copy 2 S at 11 GB/s. A NIC sends (2 - 1) / 2 S at 0.92 x 1.25 GB/s. A host sums 2 inputs
    of S, then reads 2 of S / 2, with four more passes for the update: ((2 + 1) + (2 + 4) / 2) S at
    40 GB/s. A push also waits for its acknowledgement.
    """
    servers = simulate(make_plan()).job.cost_model.servers
    latency = 5.7e-6 + 42.4e-6
    pull_time = 2 / 11 + 0.5 / (0.92 * 1.25) + latency
    assert servers.time("pull", 1e9) == pytest.approx(pull_time)
    assert servers.time("push", 1e9) == pytest.approx(pull_time + 6 / 40 + 42.4e-6)


def test_pull_time_is_set_by_the_busiest_device_if_variables_stay_whole():
    """The busiest of four devices owns one of three layers and receives 3 · S / 3."""
    server_plan = make_plan(1, 4, **{"synchronization.sum_on": "device"})
    rate = 0.914 * 15.75e9
    servers = simulate(server_plan).job.cost_model.servers
    assert servers.time("pull", 1e9) == pytest.approx(1e9 / rate + 5.7e-6)


def test_pull_sends_three_quarters_of_the_bytes_if_sharded_over_four_devices():
    """Each of four devices owns a quarter of every variable and receives 3 · S / 4."""
    server_plan = make_plan(1, 4, **{"synchronization.sum_on": "devices", "bucket": "1 MB"})
    rate = 0.914 * 15.75e9
    servers = simulate(server_plan).job.cost_model.servers
    assert servers.time("pull", 1e9) == pytest.approx(0.75e9 / rate + 5.7e-6)


def test_effective_server_count_follows_the_most_loaded_server():
    """With sizes 4, 1, 1, 1 on two servers, one has 4 of 7, which gives 1.75."""
    assert effective_num_servers((4.0, 1.0, 1.0, 1.0), 2) == 1.75
    server_plan = make_plan(**{"synchronization.whole_variables": True})
    assert variable_sizes(server_plan.build_model()) == (4160.0,) * 3
    assert simulate(server_plan).job.cost_model.servers.servers.effective_servers == 1.5


@settings(max_examples=20, deadline=None)
@given(st.lists(st.integers(1, 1000), min_size=1), st.integers(1, 16))
def test_effective_server_count_never_exceeds_the_actual_count(sizes, num_servers):
    effective = effective_num_servers(tuple(map(float, sizes)), num_servers)
    assert 1 <= effective <= min(num_servers, len(sizes)) + 1e-9


@pytest.mark.parametrize("pull_order", PULL_ORDERS)
@pytest.mark.parametrize("is_overlapped", [True, False])
def test_step_time_is_equal_on_both_engines_and_when_simulating_every_rank(
    pull_order, is_overlapped
):
    changes = {"synchronization.pull": pull_order, "synchronization.overlap": is_overlapped}
    server_plan = make_plan(**changes)
    default_result = simulate(server_plan)
    assert simulate(server_plan, engine="analytical").step_time_s == pytest.approx(
        default_result.step_time_s, rel=1e-12
    )
    assert simulate(server_plan, is_folded=False).step_time_s == pytest.approx(
        default_result.step_time_s, rel=1e-9
    )


def test_overlap_adds_at_most_the_latency_of_its_extra_messages():
    times = [
        simulate(make_plan(**{"synchronization.pull": pull_order})).step_time_s
        for pull_order in PULL_ORDERS
    ]
    serial = simulate(make_plan(**{"synchronization.overlap": False})).step_time_s
    assert max(times) <= serial + 6 * 48.1e-6  # four more messages' latencies


def test_pushes_and_pulls_share_the_nics_of_colocated_servers():
    """A node sends half of its gradients, and half of the parameters as a server.

    49,920 B at 1 Mbit/s take 0.399 s.
    """
    slow_network = {"cluster.network.bandwidth": "1 Mbit/s"}
    result = simulate(
        make_plan(per_node=1, **slow_network, **{"synchronization.pull": "after-push"})
    )
    rate = catalogue.get_link("ethernet-10").efficiency * 1e6 / 8
    sent = 2 * 4 * NUM_PARAMETERS / 2
    assert result.step_time_s - 10e-3 == pytest.approx(sent / rate, rel=0.02)


@pytest.mark.parametrize(
    ("nodes", "per_node", "changes", "is_after_backward"),
    [
        (2, 2, {}, True),
        (2, 2, {"training.framework": "torch"}, False),
        (2, 2, {"synchronization.sum_on": "device"}, False),
        (1, 2, {}, False),
        (2, 1, {}, False),
    ],
)
def test_host_reduction_of_several_devices_delays_pushes_until_after_backward(
    nodes, per_node, changes, is_after_backward
):
    spans = simulate(make_plan(nodes, per_node, **changes)).timeline.spans
    backward_end = max(span.end for span in spans if "B0" in span.op.name)
    pushes = [span.start for span in spans if "bucket" in span.op.name]
    assert len(pushes) >= 3
    assert (min(pushes) >= backward_end) is is_after_backward


def test_grpc_reaches_a_quarter_of_25_gbit_ethernet_but_nearly_all_of_1_gbit():
    def link_efficiency(link, **changes):
        server_plan = make_plan(**TENSORFLOW, **{"cluster.network.link": link}, **changes)
        return server_plan.build_cluster().network.efficiency

    assert link_efficiency("ethernet-25") == 0.27
    assert link_efficiency("ethernet-1") == pytest.approx(0.94, abs=0.01)
    assert link_efficiency("ethernet-25", **{"training.framework": "torch"}) > 0.9


@pytest.mark.parametrize("whole_variables", [False, True])
@pytest.mark.parametrize("scheme", ["parameter-server", "asynchronous", "elastic-averaging"])
@pytest.mark.parametrize("library", ["tensorflow", "mxnet", None])
def test_library_chooses_the_transport(library, scheme, whole_variables):
    changes = {"synchronization.scheme": scheme, "synchronization.whole_variables": whole_variables}
    plan = make_plan(**changes, **{"training.library": library})
    assert plan.has_grpc is (library == "tensorflow")


def test_tensorflow_has_no_grpc_without_servers():
    assert not make_plan(**TENSORFLOW, **{"synchronization.scheme": "all-reduce"}).has_grpc


@pytest.mark.parametrize("library", ["tensorflow", "mxnet", None])
def test_whole_variables_without_a_library_get_a_note_on_grpc(library):
    plan = make_plan(**{"synchronization.whole_variables": True, "training.library": library})
    assert ("do not use gRPC" in " ".join(simulate(plan).notes)) is (library is None)


def test_tensorflow_with_split_variables_matches_its_measured_step():
    """petuum/autodist @9bf89c9, docs/usage/performance.md: PartitionedPS on eight nodes."""
    network = {"link": "ethernet-50"}
    tables = {
        "model": {"name": "vgg16"},
        "batch": {"global": 1024, "micro": 32},
        "training": {"library": "tensorflow", "precision": "fp32"},
        "synchronization": {"scheme": "parameter-server", "whole_variables": False},
        "cluster": {"device": "t4", "nodes": 8, "gpus_per_node": 4, "network": network},
    }
    assert simulate(tables).step_time_s == pytest.approx(1.36, rel=0.1)


@pytest.mark.parametrize("topology", ["switch", "star"])
def test_grpc_does_not_slow_the_all_reduce_inside_a_worker(topology):
    def all_reduce_time(*, has_grpc):
        changes = {
            "synchronization.scheme": "asynchronous",
            "synchronization.workers": 1,
            "training.library": "tensorflow" if has_grpc else None,
            "cluster.network.topology": topology,
        }
        comm_rows = simulate(make_plan(per_node=1, **changes)).to_json()["messages"]
        return sum(row["alone_s"] for row in comm_rows if row["op"] == "all-reduce")

    with_grpc, without = all_reduce_time(has_grpc=True), all_reduce_time(has_grpc=False)
    assert with_grpc == pytest.approx(without)
    assert without > 0


def test_each_stage_pushes_its_parameters_without_a_tied_embedding_all_reduce():
    """The last of two stages has a copy of the word embedding and pushes it too."""
    result = simulate(gpt_server_plan(pipeline=2, data=4))
    pushed, pulled = (
        sum(row.bytes for row in result.ledger if row.op == op) for op in ("push", "pull")
    )
    assert pushed == pulled == 2 * (result.job.model.parameters + 128 * 64)
    assert not [row for row in result.ledger if row.op == "all-reduce"]


@pytest.mark.parametrize(("tp", "pp"), [(2, 2), (4, 1)])
def test_step_time_is_equal_on_non_blocking_and_star_networks_and_for_all_ranks(tp, pp):
    parallel_sizes = {"tensor": tp, "pipeline": pp, "data": 8 // tp // pp}
    server_plan = gpt_server_plan(**parallel_sizes)
    non_blocking = simulate(server_plan, engine="analytical")
    star = simulate(gpt_server_plan(**parallel_sizes, topology="star"), engine="analytical")
    all_ranks = simulate(server_plan, is_folded=False)
    assert star.step_time_s == pytest.approx(non_blocking.step_time_s, rel=1e-9)
    assert all_ranks.step_time_s == pytest.approx(non_blocking.step_time_s, rel=1e-9)
    all_reduce_result = simulate(
        Plan.from_mapping(small_plan_sections(**parallel_sizes, per_node=2))
    )
    gradients = [row.bytes for row in all_reduce_result.ledger if row.axis == "data"]
    pushes = [row.bytes for row in non_blocking.ledger if row.op == "push"]
    assert sum(pushes) == sum(gradients)


@pytest.mark.parametrize("overlap", [True, False])
def test_pp4_step_with_one_server_takes_as_long_on_star_and_non_blocking_networks(overlap):
    """On the star the stages push in turn, which the non-blocking model ignores."""
    sync_config = {"scheme": "parameter-server", "servers": 1, "overlap": overlap}
    plan_config = {
        "model": {"family": "mlp", "widths": [1024] * 9},
        "batch": {"global": 64, "micro": 8},
        "parallelism": {"pipeline": 4},
        "training": {"precision": "fp32"},
        "synchronization": sync_config,
        "cluster": {"device": "v100-sxm2-16gb", "nodes": 8},
    }
    times = [
        simulate(
            Plan.from_mapping(
                plan_config,
                {"cluster.network.link": "ethernet-10", "cluster.network.topology": topology},
            )
        ).step_time_s
        for topology in ("switch", "star")
    ]
    assert times[0] == pytest.approx(times[1], rel=0.025)


def test_small_stage_loads_the_server_only_with_its_own_parameters():
    """With stages of 3 and 1 GB, 4 GB instead of 6 are sent while the first sends."""
    server_plan = gpt_server_plan(pipeline=2, data=4).replace({"synchronization.servers": 1})
    servers = simulate(server_plan).job.cost_model.servers
    unequal = replace(servers, bytes_by_stage={"pull": (3e9, 1e9)})
    equal = replace(servers, bytes_by_stage={"pull": (3e9, 3e9)})
    intra_node_time = equal.intra_node_time("pull", 3e9)
    unequal_time, equal_time = (
        variant.time("pull", 3e9) - intra_node_time for variant in (unequal, equal)
    )
    assert unequal_time == pytest.approx(4 / 6 * equal_time)
    assert unequal.time("pull", 1e9, 1) == pytest.approx(equal.time("pull", 1e9, 1))


def test_opposite_worker_on_a_ring_splits_its_push_over_both_directions():
    """Each link into the server carries S from its neighbour, plus S / 2."""
    server_plan = make_plan(
        4, 1, **{"cluster.network.topology": "ring", "synchronization.servers": 1}
    )
    link_bytes = simulate(server_plan).link_bytes
    size = 4 * NUM_PARAMETERS
    assert sorted(link_bytes) == pytest.approx([0.5 * size] * 4 + [1.5 * size] * 4)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"synchronization.servers": 3}, "3 parameter servers need one node each"),
        ({"parallelism.zero": 1}, "not supported with ZeRO/FSDP sharding"),
        (
            {"synchronization.scheme": "all-reduce", "synchronization.pull": PULL_ORDERS[1]},
            "but scheme is all-reduce",
        ),
    ],
)
def test_too_many_servers_zero_or_pull_without_servers_raise_plan_error(changes, message):
    with pytest.raises(PlanError, match=message):
        make_plan(**changes)


def test_calibration_profile_without_host_constants_uses_the_generic_ones():
    assert load_profile("a100").host == load_profile("generic").host


def dedicated_server_plan(**changes):
    return make_plan(**{"synchronization.dedicated_servers": True, **changes})


@pytest.mark.parametrize(("num_servers", "port_gb"), [(1, 2), (2, 1), (8, 1)])
def test_dedicated_server_push_and_pull_times_match_hand_calculation(num_servers, port_gb):
    """Each of m servers receives S / m from two nodes, and each node sends S.

    Hosts copy 2 S at 11 GB/s, and a NIC carries 0.92 x 1.25 GB/s. The server reduces at its own
    CPU's memory bandwidth, not at that of the workers' hosts.
    """
    changes = {"synchronization.servers": num_servers}
    server_cpu = {"synchronization.server_device": "xeon-e5-2670"}
    servers = simulate(dedicated_server_plan(**changes, **server_cpu)).job.cost_model.servers
    pull_time = 2 / 11 + port_gb / (0.92 * 1.25) + 5.7e-6 + 42.4e-6
    assert servers.time("pull", 1e9) == pytest.approx(pull_time)
    host = load_device("xeon-e5-2670")
    rate = host.memory_bandwidth * load_profile(host.profile).memory_efficiency
    reduce_time = 3 / 40 + 6 / num_servers / (rate / 1e9) + 42.4e-6
    assert servers.time("push", 1e9) == pytest.approx(pull_time + reduce_time)


@pytest.mark.parametrize("nodes", [1, 4])
def test_dedicated_servers_overlap_pulls_with_pushes(nodes):
    """Parameters and gradients use opposite directions of a server's link."""
    slow_network = {"cluster.network.bandwidth": "1 Mbit/s", "batch.global": 8 * nodes}
    server_plan = dedicated_server_plan(nodes=nodes, per_node=1, **slow_network)
    result = simulate(server_plan)
    rate = catalogue.get_link("ethernet-10").efficiency * 1e6 / 8
    layer_bytes = 4 * NUM_PARAMETERS / 3
    assert result.step_time_s - 10e-3 == pytest.approx(4 * layer_bytes / rate, rel=0.02)
    assert simulate(server_plan, engine="analytical").step_time_s == pytest.approx(
        result.step_time_s, rel=1e-9
    )


def test_dedicated_servers_on_a_fat_tree_match_the_non_blocking_step_time():
    slow_network = {"cluster.network.bandwidth": "1 Gbit/s", "synchronization.servers": 2}
    non_blocking_time = simulate(dedicated_server_plan(**slow_network)).step_time_s
    tree = {"cluster.network.topology": "fat-tree", "cluster.network.k": 4}
    assert simulate(dedicated_server_plan(**slow_network, **tree)).step_time_s == pytest.approx(
        non_blocking_time, rel=1e-3
    )


def test_sharded_reduction_splits_variables_into_buckets():
    """A layer of 16,640 B with 10 kB buckets is pushed in two halves."""
    overrides = {"synchronization.sum_on": "devices", "synchronization.bucket": "10 kB"}
    comm_rows = simulate(make_plan(**overrides)).ledger
    assert {("push", 49920.0, 6), ("pull", 49920.0, 6)} == {
        (row.op, row.bytes, row.count) for row in comm_rows if row.op in {"push", "pull"}
    }


@pytest.mark.parametrize("scheme", ["parameter-server", "downpour", "sandblaster"])
@pytest.mark.parametrize(
    ("device", "link"), [("h100", "infiniband-ndr"), ("rtx-4090", "infiniband-hdr")]
)
def test_one_node_reaches_dedicated_servers_over_an_assumed_link(device, link, scheme):
    sections = {
        "batch": {"global": 8},
        "cluster": {"device": device, "gpus_per_node": 2},
        "synchronization": {"scheme": scheme, "dedicated_servers": True},
    }
    plan = Plan.from_mapping(BASE_CONFIG | sections)

    result = simulate(plan)

    assert result.step_time_s == simulate(plan.replace({"cluster.network.link": link})).step_time_s
    assert ("cluster.network.link", link) in [(each.key, each.value) for each in result.assumptions]
