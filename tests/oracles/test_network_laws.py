"""Network-bound plans obey the laws of graphs, and the checker can fail."""

import networkx as nx
import pytest

from tests.oracles.__main__ import check_fabric_seed, check_network_seed, format_failure, main
from tests.oracles.fabric_laws import FABRIC_LAWS
from tests.oracles.network_bounds import build_graph, estimate_by_hand, lower_bound_seconds
from tests.oracles.network_laws import NETWORK_LAWS, NetworkCase, find_network_violations
from tests.oracles.network_plans import (
    COMPRESSIONS,
    FABRICS,
    LAYOUTS,
    LIBRARIES,
    LONG_LATENCIES,
    SCHEMES,
    SITE_COUNTS,
    TOPOLOGIES,
    generate_fabric_plan,
    generate_local_plan,
    generate_network_plan,
)
from tests.oracles.simulator_access import load

# Cheap plans that together have every law and graph, and most layouts and schemes.
SEEDS = [1057, 203, 206, 207, 218, 220, 234, 238, 240, 248, 249]
SEEDS += [1001, 1016, 1019, 1020, 1025, 1032, 1035, 1045, 1048, 1059, 6162]
# `test_fitted_plans.py` checks these.
LAWS_OF_PROFILES = {"included_latency_changes_nothing", "long_latency_costs_time"}
LINE_RATE = 1e9 / 8
DDP_ON_A_RING = {
    "model.family": "mlp",
    "model.widths": [4000, 4000, 4000],
    "batch.micro": 1,
    "batch.global": 4,
    "parallelism.zero": 0,
    "training.gradient_precision": "fp32",
    "synchronization.algorithm": "fastest",
    "cluster.device": "a100-sxm4-80gb",
    "cluster.nodes": 4,
    "cluster.gpus_per_node": 1,
    "cluster.network.topology": "ring",
    "cluster.network.link": "roce-10",
    "cluster.network.bandwidth": "1 Gbit/s",
    "cluster.network.latency": "5 us",
    "cluster.network.nics_per_node": 1,
}
GRADIENT_BYTES = 4 * 2 * 4000**2


def test_sample_of_plans_checks_every_law_and_breaks_none(tmp_path):
    records = [check_network_seed(seed, tmp_path, None, generate_network_plan) for seed in SEEDS]
    failed = [format_failure(record) for record in records if record["violations"]]
    assert not failed, "\n".join(failed)
    checked = {name for record in records for name in record["checked"]}
    assert checked == {each.__name__ for each in NETWORK_LAWS} - LAWS_OF_PROFILES


@pytest.mark.parametrize(
    ("seed", "name"),
    [
        (1710, "star_equals_switch"),  # stages that straddle nodes
        (100057, "failed_cable_equals_absent_one"),  # spare hosts
        (100065, "overlap_never_loses"),  # workers that stay in the lockstep of their start
        (100146, "star_equals_switch"),  # a tree of two nodes sends less than a ring
        (100150, "no_link_is_overfull"),  # AD-PSGD's exchanges outlast many steps
        (100158, "below_twice_the_hand_estimate"),  # SGP uses one cable at a time
    ],
)
def test_rare_plan_obeys_its_law(seed, name, tmp_path):
    record = check_network_seed(seed, tmp_path, [name], generate_local_plan)
    assert name in record["checked"]
    assert not record["violations"], format_failure(record)


@pytest.mark.parametrize(
    ("seed", "name"),
    [
        (67, "half_the_bandwidth_doubles_the_transfer"),  # a worker on the only server's node
        (5006, "sites_equal_a_graph"),  # DiLoCo's round trip to its coordinator
        (5017, "library_rings_follow_the_ranks"),
        (5023, "only_serial_latencies_add_up"),  # a tree on long cables
        (6027, "star_equals_switch"),  # an all-to-all has more connections than a send
        (6057, "sites_equal_a_graph"),  # all ranks of a node send to sharded servers
        (6279, "half_rate_cable_at_most_doubles"),  # a detour would pace every step of a ring
        (7161, "renumbering_costs_nothing"),  # a small all-reduce goes through the hub
        (9100, "no_link_is_overfull"),  # a worker on the server's node uses up the run
        (71052, "star_equals_switch"),  # collectives meet sends at the NICs of straddling stages
        (71052, "unfolding_changes_nothing"),  # all replicas cross nodes, but not the same ones
        (71101, "overlap_never_loses"),  # each bucket waits for the slots of NCCL's ring
        (71180, "gpus_per_node_do_not_matter"),  # the placement weighs a ring of the nodes
        (71231, "unfolding_changes_nothing"),  # as 71052, under a zero-bubble schedule
        (71264, "half_rate_cable_at_most_doubles"),  # two replicas take all portions
        (71292, "overlap_never_loses"),  # DDP's buckets delay a stage's last send
        (71293, "unfolding_changes_nothing"),  # as 71052, across sites
    ],
)
def test_rare_plan_of_the_wider_draw_obeys_its_law(seed, name, tmp_path):
    record = check_network_seed(seed, tmp_path, [name], generate_network_plan)
    assert name in record["checked"]
    assert not record["violations"], format_failure(record)


def test_generator_draws_valid_plans_over_the_whole_cross_product():
    plans, kinds = zip(*map(generate_network_plan, range(400)), strict=True)
    assert all(map(load, plans))
    assert set(kinds) == {*LAYOUTS, *SCHEMES}
    for key, values in {
        "cluster.network.topology": TOPOLOGIES,
        "cluster.nodes": (4, 12, 32),
        "cluster.gpus_per_node": (1, 2, 4, 8),
        "synchronization.compression": COMPRESSIONS,
        "training.library": LIBRARIES,
        "cluster.sites.count": SITE_COUNTS,
        "cluster.network.hop_latency": LONG_LATENCIES,
    }.items():
        assert {plan.get(key) for plan in plans} >= set(values)


def test_bounds_match_a_hand_computed_all_reduce_on_a_ring(tmp_path):
    case = NetworkCase(DDP_ON_A_RING, tmp_path)
    assert nx.utils.edges_equal(case.graph.edges, nx.cycle_graph(4).edges)
    # Each host sends 2 x 3/4 of the gradients: at best on two cables, and by hand on one.
    one_way = 1.5 * GRADIENT_BYTES / LINE_RATE
    assert lower_bound_seconds(case.plan, case.settings, case.graph) == pytest.approx(one_way / 2)
    transfer_time, _ = estimate_by_hand(case.plan, case.graph, case.json["messages"])
    assert transfer_time == pytest.approx(one_way / 0.9, rel=0.01)


def test_thin_uplinks_bound_an_all_reduce_by_their_cut(tmp_path):
    keys = {"topology": "leaf-spine", "leaves": 2, "hosts_per_leaf": 2, "spines": 2}
    case = NetworkCase(DDP_ON_A_RING, tmp_path).vary(**keys, oversubscription=8)
    bound = lower_bound_seconds(case.plan, case.settings, build_graph(case.plan))
    assert bound == pytest.approx(GRADIENT_BYTES / (2 * LINE_RATE / 8))


@pytest.mark.parametrize(
    ("bandwidth", "name"),
    [("2 Gbit/s", "above_ports_and_cuts"), ("0.1 Gbit/s", "below_twice_the_hand_estimate")],
)
def test_prediction_for_another_link_breaks_a_bound(bandwidth, name, tmp_path):
    case = NetworkCase(DDP_ON_A_RING, tmp_path)
    case.loaded = case.vary(bandwidth=bandwidth).loaded
    _, violations = find_network_violations(case, 0, [name])
    assert list(dict(violations)) == [name]


def test_refused_plan_counts_as_broken(tmp_path):
    case = NetworkCase(DDP_ON_A_RING | {"batch.global": 3}, tmp_path)
    checked, [(name, text)] = find_network_violations(case, 0)
    assert checked == [name] == ["is_predicted"]
    assert text.startswith("refused: batch.global")


def test_command_ends_with_the_counts_of_each_law(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    assert main(["--network", str(SEEDS[0]), "--law", "no_link_is_overfull"]) == 0
    lines = capsys.readouterr().err.splitlines()
    assert ["no_link_is_overfull", "1", "0"] in map(str.split, lines)
    assert lines[-1].endswith("0 break a law (0.0%)")


# The last four need an exception: two pipelines, Sandblaster and SGP.
@pytest.mark.parametrize("seed", [0, 1, 2, 3, 4, 5, 1036, 1134, 1171, 2159])
def test_plan_with_several_nics_obeys_the_laws_of_fabrics(seed, tmp_path):
    record = check_fabric_seed(seed, tmp_path)
    assert record["checked"] == [each.__name__ for each in FABRIC_LAWS]
    assert not record["violations"], format_failure(record)


def test_fabric_generator_draws_up_to_eight_nics_on_each_topology():
    plans = [generate_fabric_plan(seed)[0] for seed in range(100)]
    drawn = {
        (plan["cluster.network.topology"], plan["cluster.network.nics_per_node"]) for plan in plans
    }
    assert drawn == {(topology, nics) for topology in FABRICS for nics in (1, 2, 4, 8)}


@pytest.mark.parametrize(
    ("seed", "name"),
    [
        (129005, "complete_graph_is_never_slower"),  # a library does not see long cables
        (129015, "renumbering_costs_nothing"),  # a function sends to the next rank by number
        (129067, "two_half_rate_nics_equal_one"),  # as 129005, for small messages
        (129075, "two_sites_equal_a_file"),  # a fit corrects cables, but no link between sites
        (129157, "long_latency_costs_time"),  # as 129005
    ],
)
def test_rare_plan_with_a_library_function_or_profile_obeys_its_law(seed, name, tmp_path):
    record = check_network_seed(seed, tmp_path, [name])
    assert name in record["checked"]
    assert not record["violations"], format_failure(record)


@pytest.mark.parametrize("seed", [129120, 129180])
def test_laws_of_fabrics_hold_where_slow_paths_favour_some_workers(seed, tmp_path):
    record = check_fabric_seed(seed, tmp_path)
    assert not record["violations"], format_failure(record)
