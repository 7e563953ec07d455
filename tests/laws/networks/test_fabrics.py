"""Nodes with several NICs on rails and tiers of switches: PXN, ECMP and adaptive routing."""

import json
import re
from statistics import mean, median

import networkx as nx
import pytest

from rehearsal import Plan, PlanError, compare, scale, search, simulate
from rehearsal.simulator.errors import Infeasible
from rehearsal.simulator.planning.network.routed_graph import build_routed_network
from rehearsal.simulator.prediction.any_plan import to_any_plan
from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective
from rehearsal.simulator.prediction.placement.node_placement import place_nodes
from rehearsal.simulator.prediction.resolve import resolve_plan
from tests.findings import select

MULTIPATH = "cluster.network.multipath"
SEED = "cluster.network.seed"
RAILS = {"topology": "rail-optimized"}
RACKS = {"topology": "leaf-spine", "hosts_per_leaf": 2, "spines": 16}
ECMP = RACKS | {"multipath": "hashed", "placement": "rank"}
DEALT = [0, 2, 4, 6, 1, 3, 5, 7]  # consecutive nodes are in different racks
LINKS = {"link": ["roce-400", "infiniband-ndr"]}
BALANCE_NOTE = "RoCE balances its load perfectly"

# Time ÷ that on an ideal switch in the packet simulator Broadcom/csg-htsim (841d9e7b): NDP with one
# path per flow at 100 Gbit/s, packets of 9,000 bytes and 4.6 MB per NIC, the mean of 3 to 9 seeds.
PACKET_SIMULATIONS = {
    "ring": ({}, 1.81),
    "ring, 4 queue pairs": ({"queue_pairs": 4}, 1.12),
    "dealt": ({"placement": DEALT}, 2.99),
    "dealt, 4 queue pairs": ({"placement": DEALT, "queue_pairs": 4}, 1.83),
    "dealt, 16 queue pairs": ({"placement": DEALT, "queue_pairs": 16}, 1.45),
    "ring, 2:1": ({"spines": 8, "oversubscription": 2}, 2.70),
    "all-to-all": ({"pattern": "all-to-all"}, 1.59),
}


def build_cluster(nodes=8, gpus=8, device="h100", **network):
    network = {"link": "roce-400", "nics_per_node": gpus} | network
    return {"device": device, "nodes": nodes, "gpus_per_node": gpus, "network": network}


def build_collective(pattern="all-gather", **cluster):
    collective = {"pattern": pattern, "size": "32 GB"}
    if "topology" in cluster:
        collective["ring_order"] = "rank"
    return to_any_plan({"collective": collective, "cluster": build_cluster(**cluster)}, None)


def predict_slowdown(**keys):
    """Return a collective's time ÷ its time on an ideal switch."""
    kept = keys.keys() & {"pattern", "nodes", "gpus", "device", "link"}
    ideal = predict_collective(build_collective(**{key: keys[key] for key in kept}))
    return predict_collective(build_collective(**keys)).time_s / ideal.time_s


def build_moe(**cluster):
    return Plan.from_mapping(
        {
            "model": {"name": "qwen3-30b-a3b", "sequence_length": 4096},
            "batch": {"global": 1024, "micro": 1},
            "parallelism": {"expert": 32, "zero": 1},
            "training": {"library": "megatron-lm", "moe_dispatcher": "nccl"},
            "cluster": build_cluster(nodes=32, **cluster),
        }
    )


def build_mlp(**cluster):
    """Return a small job that mostly waits for its gradients."""
    return Plan.from_mapping(
        {
            "model": {"family": "mlp", "widths": [8192] * 5},
            "batch": {"global": 64, "micro": 1},
            "cluster": build_cluster(**{"gpus": 2} | cluster),
        }
    )


def unwrap(result, **options):
    return " ".join(result.text(**options).split())


def list_assumed(plan):
    return {assumption.key: assumption for assumption in simulate(plan).assumptions}


@pytest.mark.parametrize("pattern", ["all-reduce", "all-to-all", "broadcast"])
@pytest.mark.parametrize(
    "spines", [{"spines": 0}, {"oversubscription": 7}, {"multipath": "hashed"}], ids=str
)
def test_spines_do_not_matter_within_one_group_of_rails(pattern, spines):
    slowdown = predict_slowdown(pattern=pattern, nodes=16, groups=1, **RAILS, **spines)
    assert slowdown == pytest.approx(1, rel=0.005)


@pytest.mark.parametrize("hardware", [{"device": "mi300x"}, {"link": "ethernet-1"}], ids=str)
def test_without_pxn_only_rings_keep_their_rail(hardware):
    keys = {"nodes": 4, "oversubscription": 7} | RAILS | hardware
    assert predict_slowdown(**keys) == pytest.approx(1, rel=0.01)
    # Seven of a GPU's eight peers on each other node are on another rail.
    assert predict_slowdown(pattern="all-to-all", **keys) == pytest.approx(7 * 7 / 8, rel=0.01)


@pytest.mark.parametrize(("nodes", "stages", "uses_spines"), [(2, 4, False), (3, 2, True)])
def test_pxn_relays_only_through_the_gpus_of_the_communicator(nodes, stages, uses_spines):
    """Stages of half a node put two GPUs of each pipeline on a node; those of 1.5 only one."""
    plan = Plan.from_mapping(
        {
            "model": {"family": "mlp", "widths": [64] * 5},
            "batch": {"global": 24, "micro": 1},
            "parallelism": {"pipeline": stages},
            "cluster": build_cluster(nodes, 2, **RAILS),
        }
    )
    routed = simulate(plan).job.routed
    links = set()
    for sequence, traffic in routed.traffic.items():
        if routed.messages[sequence].message.pattern == "send":
            links.update(
                map(routed.builder.router.link_name, traffic.bytes_on_links().nonzero()[0])
            )
    assert any("leaf" in name for name in links)
    assert any("spine" in name for name in links) == uses_spines


def test_experts_within_one_group_need_no_spines():
    keys = RAILS | {"link": "infiniband-ndr", "groups": 1}
    time = simulate(build_moe(spines=0, **keys)).step_time_s
    assert time == pytest.approx(6.02, rel=0.03)
    for ratio in (1, 4, 8):
        thin = build_moe(oversubscription=ratio, **keys)
        assert simulate(thin).step_time_s == pytest.approx(time)


@pytest.mark.parametrize(
    ("keys", "last_leaf"),
    [
        ({"nodes": 32}, "leaf 0.1"),
        ({"nodes": 127}, "leaf 3.1"),
        ({"nodes": 127, "groups": 4}, "leaf 3.1"),
        ({"nodes": 33, "hosts_per_leaf": 16}, "leaf 2.1"),
        ({"nodes": 64, "spines": 0}, "leaf 0.1"),
        ({"nodes": 64, "failed": [["leaf 0.0", "spine 0"]]}, "leaf 0.1"),
    ],
    ids=str,
)
def test_rails_have_groups_of_32_nodes_unless_the_plan_needs_one(keys, last_leaf):
    result = predict_collective(build_collective(gpus=2, **RAILS, **keys))
    labels = result.network.builder.router.network.labels
    assert [label for label in labels if "leaf" in label][-1] == last_leaf


def test_thin_spines_slow_a_pipeline_on_default_rails_of_16384_gpus():
    layout = {"tensor": 8, "sequence": True, "overlap_tensor": True, "zero": 2, "pipeline": 16}
    layout |= {"schedule": "interleaved", "virtual_stages": 8, "overlap_sends": True}
    plan = {
        "model": {"name": "llama3-405b", "sequence_length": 8192},
        "batch": {"global": 2048, "micro": 1},
        "parallelism": layout | {"stages": [0, *[1] * 126, 0]},
        "training": {"library": "megatron-lm"},
        "cluster": build_cluster(nodes=2048, oversubscription=7, **RAILS),
    }
    assert simulate(plan).step_time_s == pytest.approx(7.85, rel=0.03)  # 6.56 s in one group


def test_scattered_ring_sends_four_flows_over_uplinks_that_carry_one():
    keys = RAILS | {"groups": 2, "oversubscription": 4}
    assert predict_slowdown(**keys) == pytest.approx(1, rel=0.01)
    keys["placement"] = [0, 4, 1, 5, 2, 6, 3, 7]
    assert predict_slowdown(**keys) == pytest.approx(4, rel=0.01)


def test_background_traffic_on_rails_names_hosts_whatever_the_placement():
    plan = build_collective(nodes=2, gpus=2, spare_hosts=2, placement=[3, 2], **RAILS)
    times = []
    for source, target in ((0, 1), (2, 3)):
        flow = {"from": source, "to": target, "rate": "400 Gbit/s"}
        times.append(predict_collective(plan.replace({"cluster.background": [flow]})).time_s)
    assert times[0] == pytest.approx(predict_collective(plan).time_s)
    assert times[1] == pytest.approx(2 * times[0], rel=0.01)


@pytest.mark.parametrize("name", PACKET_SIMULATIONS)
def test_ecmp_agrees_with_a_packet_simulator(name):
    keys, expected = PACKET_SIMULATIONS[name]
    slowdowns = [predict_slowdown(**ECMP | keys, seed=seed) for seed in range(16)]
    assert mean(slowdowns) == pytest.approx(expected, rel=0.15)


@pytest.mark.parametrize("topology", ["leaf-spine", "clos", "fat-tree", "rail-optimized"])
def test_default_uplinks_have_one_nics_rate_under_ecmp(topology):
    plan = build_collective(nodes=16, gpus=4, topology=topology, multipath="hashed", seed=0)
    builder = predict_collective(plan).network.builder
    network = getattr(builder.router, "inter_node", builder.router).network
    is_uplink = (network.source >= network.num_hosts) & (network.target >= network.num_hosts)
    assert network.bandwidth[is_uplink] == pytest.approx(builder.endpoint_costs.nic_bandwidth)


@pytest.mark.parametrize(
    ("link", "key", "other_key"),
    [("roce-400", "queue_pairs", "sockets"), ("ethernet-1", "sockets", "queue_pairs")],
)
def test_each_transport_has_its_own_key_for_more_flows(link, key, other_key):
    keys = ECMP | {"link": link}
    assert predict_slowdown(**keys | {key: 16}) < 1.05
    assert predict_slowdown(**keys | {other_key: 16}) == predict_slowdown(**keys) > 1.4


def test_collective_takes_the_median_hash_and_its_interval_covers_the_others():
    plan = build_collective(**ECMP)
    times = sorted(predict_collective(plan.replace({SEED: seed})).time_s for seed in range(16))
    result = predict_collective(plan)
    low, high = result.uncertainty.interval.times(result.time_s)
    assert low <= times[0] < result.time_s == times[8] < times[-1] <= high
    assert "other hashes 16 random draws take" in simulate(plan).text()


@pytest.mark.parametrize("scheme", ["all-reduce", "local-sgd"])
def test_job_takes_a_typical_hash_in_reports_and_sweeps(scheme):
    plan = build_mlp(**ECMP).replace(scheme=scheme)
    times = [simulate(plan.replace({SEED: seed})).step_time_s for seed in range(16)]
    result = simulate(plan)
    assert max(times) > 1.2 * min(times)
    assert result.step_time_s == pytest.approx(median(times), rel=0.05)
    assert result.interval_s[0] <= min(times) < max(times) <= result.interval_s[1]
    assert simulate(plan, seed=3).step_time_s == times[3]
    assert "other hashes" in result.text()
    (point,) = scale(plan, {"nodes": [8]}).points
    assert point.measures.interval_s == pytest.approx(result.interval_s)


@pytest.mark.parametrize("stages", [1, 2, 4])
def test_rings_and_placement_do_not_know_the_hash(stages):
    # Two flows share two thin uplinks, so a search that saw the hash could avoid their collisions.
    plan = build_mlp(gpus=1, **RACKS | {"spines": 2, "oversubscription": 4})
    plan = plan.replace({"synchronization.algorithm": "ring", "parallelism.pipeline": stages})
    split, hashed = (simulate(plan.replace(multipath=x)).to_json() for x in ("split", "hashed"))
    assert hashed["network"]["ring_orders"] == split["network"]["ring_orders"]
    assert hashed.get("placement") == split.get("placement")


def test_report_and_sweep_give_the_time_under_plain_ecmp():
    plan = build_moe(**RACKS)
    time = simulate(plan.replace(multipath="hashed")).step_time_s
    assert time == pytest.approx(8.4, rel=0.05)
    assert re.search(rf'"hashed": time \+\d+% \({time:.2f} s\)', simulate(plan).text(explain=True))
    sweep = scale(plan, {"link": ["infiniband-ndr", "roce-400"]})
    (balance,) = select(sweep, key=MULTIPATH)
    assert (balance.where, balance.is_relevant) == ("roce-400", True)
    assert balance.effect.step_time_s == time
    effects = {assumption.key: assumption for assumption in sweep.assumptions}
    assert effects[MULTIPATH].step_time_s == time


@pytest.mark.parametrize(
    ("network", "is_assumed"),
    [
        (RACKS, True),
        (RACKS | {"link": "ethernet-100"}, True),
        (RACKS | {"link": "infiniband-ndr"}, False),
        (RACKS | {"multipath": "split"}, False),
        ({"topology": "star"}, False),
    ],
    ids=str,
)
def test_load_balancing_is_assumed_only_of_tiered_ethernet(network, is_assumed):
    assert (MULTIPATH in list_assumed(build_mlp(**network))) == is_assumed


@pytest.mark.parametrize("network", [{}, RACKS], ids=["switch", "racks"])
def test_every_comparison_of_roce_with_infiniband_states_the_assumption(network):
    plan = build_mlp(nodes=4, gpus=1, **network)
    for answer in (
        scale(plan, LINKS),
        scale(build_collective(**network), LINKS),
        search(plan, over=LINKS),
        compare(plan, plan.replace(link="infiniband-ndr")),
    ):
        assert BALANCE_NOTE in unwrap(answer)
        assert any(each.effect for each in select(answer, key=MULTIPATH)) == bool(network)
    assert BALANCE_NOTE not in unwrap(scale(plan, {"link": ["roce-200", "roce-400"]}))


def test_comparison_over_topologies_names_the_one_on_which_ecmp_costs_most():
    sweep = scale(build_mlp(), LINKS, variants={"switch": {}, "racks": RACKS, "rails": RAILS})
    assert [each.where for each in select(sweep, key=MULTIPATH)] == ["racks, roce-400"]


@pytest.mark.parametrize("factor", [0.01, 0.25, 0.9])
def test_slow_uplink_costs_only_the_bandwidth_that_it_lacks(factor):
    keys = {"nodes": 32, "gpus": 1, "topology": "leaf-spine", "hosts_per_leaf": 8, "spines": 8}
    keys["placement"] = [8 * leaf + port for port in range(8) for leaf in range(4)]
    cable = ["switch 0", "switch 4"]
    slowdown = predict_slowdown(degraded=[{"link": cable, "factor": factor}], **keys)
    assert slowdown == pytest.approx(8 / (7 + factor), rel=0.002)
    assert slowdown < predict_slowdown(failed=[cable], **keys)


def test_own_graph_with_unequal_spines_carries_its_maximum_flow():
    graph = nx.empty_graph(2)
    graph.add_nodes_from(range(2, 6), kind="switch")
    rates = {(0, 2): 400, (1, 3): 400, (2, 4): 100, (4, 3): 100, (2, 5): 50, (5, 3): 25}
    for ends, rate in rates.items():
        graph.add_edge(*ends, bandwidth=f"{rate} Gbit/s")
    assert predict_slowdown(nodes=2, gpus=1, topology=graph) == pytest.approx(400 / 125, rel=0.01)


def test_report_says_what_switching_off_a_cable_gives_if_routes_cannot_avoid_it():
    slow = [{"link": ["switch 0", "switch 4"], "factor": 0.01}]
    for multipath in ("split", "hashed"):
        plan = build_collective(**RACKS, degraded=slow, multipath=multipath, queue_pairs=8)
        assert ("so switch them off" in simulate(plan).text()) == (multipath == "hashed")


def test_local_sgd_with_a_node_that_is_cut_off_is_infeasible():
    plan = build_mlp(topology="star", failed=[["host 2", "switch 0"]])
    with pytest.raises(Infeasible, match="host 2 cannot reach"):
        simulate(plan.replace(scheme="local-sgd"))


@pytest.mark.parametrize("scheme", ["all-reduce", "local-sgd"])
@pytest.mark.parametrize(
    ("topology", "num_kinds"), [("clos", 3), ("rail-optimized", 3), ("ring", 1)]
)
def test_plan_accepts_the_cables_that_its_report_names(topology, num_kinds, scheme):
    plan = build_mlp(topology=topology).replace(scheme=scheme)
    examples = re.search(r"such as (\[.*\])", simulate(plan).text(explain=True))[1]
    degraded = [{"link": cable, "factor": 0.5} for cable in json.loads(f"[{examples}]")]
    assert len(plan.replace(degraded=degraded).cluster.network.degraded) == num_kinds


def test_wrong_name_of_a_cable_gets_the_right_ones():
    with pytest.raises(PlanError, match='spines "switch 4" to "switch 19"'):
        build_mlp(**RACKS, failed=[["leaf 0", "spine 0"]])


def test_plan_that_names_cables_is_told_how_to_get_the_default_groups():
    keys = RAILS | {"nodes": 64, "gpus": 1}
    with pytest.raises(PlanError, match="set hosts_per_leaf = 32"):
        build_mlp(**keys, failed=[["leaf 1.0", "spine 0"]])
    kept = build_mlp(**keys, failed=[["leaf 0.0", "spine 0"]])
    assert any("set hosts_per_leaf = 32" in note for note in simulate(kept).notes)


@pytest.mark.parametrize(
    ("changes", "channels_per_nic"),
    [
        ({}, 2),
        ({"tensor": 2}, 4),
        ({"tensor": 8}, 4),
        ({"tensor": 8, "link": "roce-200"}, 2),
        ({"tensor": 8, "pipeline": 4}, 4),
        ({"nics_per_node": 4}, 4),
    ],
    ids=str,
)
@pytest.mark.parametrize("fabric", [RACKS, RAILS], ids=["racks", "rails"])
def test_ecmp_hashes_nccls_channels_which_double_on_few_fast_nics(
    fabric, changes, channels_per_nic
):
    cluster = build_cluster(nodes=4, multipath="hashed", **fabric)
    model = {"name": "llama3-8b", "layers": 4}
    plan = Plan.from_mapping({"model": model, "batch": {"global": 32}, "cluster": cluster})
    resolved = resolve_plan(plan.replace(changes))
    placement = place_nodes(resolved, resolved.profile)
    network = build_routed_network(resolved.cluster, placement=placement)
    num_nics = 1 if fabric == RAILS else resolved.built_cluster.nics_per_node
    assert network.num_flows == channels_per_nic * num_nics


def test_the_messages_of_a_job_with_tp_8_take_the_paths_of_four_flows():
    plan = build_mlp(gpus=8, nodes=4, **ECMP).replace({"tensor": 8, SEED: 3})
    doubled = plan.replace(link="roce-200", queue_pairs=2)
    routers = [simulate(each).job.routed.builder.router for each in (plan, doubled)]
    first, second = (router.routes([(0, 16)]) for router in routers)
    assert first.link.tolist() == second.link.tolist()
    assert first.fraction.tolist() == second.fraction.tolist()
    assert min(first.fraction) == 1 / 4
