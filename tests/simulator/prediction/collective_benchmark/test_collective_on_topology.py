"""A single collective on a network topology: times, link bytes, ring orders and errors."""

import json

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal.simulator.algorithms.collectives.algorithm_registry import COLLECTIVE_ALGORITHMS
from rehearsal.simulator.cli import main
from rehearsal.simulator.engines.network import traffic
from rehearsal.simulator.errors import Infeasible, PlanError
from rehearsal.simulator.output.plot.network_plot import plot_network
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective
from tests.conftest import disable_nccl_model
from tests.findings import format_collective

RTOL = 1e-9
SERVER_PATTERNS = {"push", "pull"}
property_settings = settings(derandomize=True, deadline=None, max_examples=25, database=None)


def make_plan(topology, *, nodes=8, changes=(), **section):
    """Build a plan with one device per node on 10 Gbit/s Ethernet."""
    plan_config = {
        "collective": {"pattern": "all-reduce", "size": "64 MB"} | section,
        "cluster": {
            "device": "v100-sxm2-16gb",
            "nodes": nodes,
            "network": {"topology": topology, "link": "ethernet-10"},
        },
    }
    return CollectivePlan.from_mapping(plan_config, dict(changes))


def predict(*args, **kwargs):
    return predict_collective(make_plan(*args, **kwargs))


@given(
    st.sampled_from([key for key in COLLECTIVE_ALGORITHMS if key[0] not in SERVER_PATTERNS]),
    st.integers(2, 12),
    st.sampled_from(["1 kB", "8 MB"]),
)
@property_settings
def test_collective_takes_as_long_on_a_star_as_on_a_non_blocking_network(key, nodes, size):
    pattern, algorithm = key
    collective_algorithm = COLLECTIVE_ALGORITHMS[key]
    if (
        collective_algorithm.unsupported_reason(nodes)
        or "grain" in collective_algorithm.schedule_options
        or collective_algorithm.is_in_switch
    ):
        return
    options = {"nodes": nodes, "pattern": pattern, "algorithm": algorithm, "size": size}
    with disable_nccl_model():
        star, switch = (predict(topology_name, **options) for topology_name in ("star", "switch"))
    assert star.time_s == pytest.approx(switch.time_s, rel=RTOL)
    (star_part,), (switch_part,) = star.parts, switch.parts
    assert (star_part.algorithm, star_part.steps) == (switch_part.algorithm, switch_part.steps)
    assert star_part.wire_bytes == pytest.approx(switch_part.wire_bytes, rel=RTOL)


@given(st.integers(2, 9), st.sampled_from(["star", "full"]), st.integers(1, 3))
@property_settings
def test_link_bytes_equal_wire_bytes_times_hops(nodes, topology, calls):
    result = predict(topology, nodes=nodes, calls=calls)
    hops = {"star": 2, "full": 1}[topology]
    (part,) = result.parts
    assert result.network.link_bytes.sum() == pytest.approx(hops * part.wire_bytes, rel=RTOL)
    assert np.all(result.network.utilization(result.time_s) <= 1 + RTOL)


@pytest.mark.parametrize("size", ["4 B", "64 kB", "1 GB"])
@pytest.mark.parametrize("pattern", ["all-reduce", "all-gather", "broadcast"])
def test_auto_selects_the_same_algorithm_on_leaf_spine_and_non_blocking_networks(pattern, size):
    """The library sees nodes and NICs, but not the links between them."""
    tree = {"leaves": 2, "hosts_per_leaf": 4, "spines": 1}
    changes = {f"cluster.network.{key}": value for key, value in tree.items()}
    options = {"pattern": pattern, "size": size}
    (on_graph,) = predict("leaf-spine", **options, changes=changes.items()).parts
    (on_switch,) = predict("switch", **options).parts
    assert on_graph.algorithm == on_switch.algorithm


@pytest.mark.parametrize("topology", ["ring", "torus", "full"])
def test_library_without_switches_selects_the_faster_of_ring_and_tree(topology):
    for size, expected in (("4 B", "tree"), ("64 MB", "ring")):
        library = predict(topology, size=size, algorithm="library")
        assert library.parts[0].algorithm == expected
        for name in ("ring", "tree"):
            explicit = predict(topology, size=size, algorithm=name)
            assert library.time_s <= explicit.time_s * (1 + RTOL)


def test_tree_all_reduce_time_on_a_star_is_within_30_percent_of_non_blocking():
    """Each local rank has its own trees across nodes, so all NICs send."""
    overrides = {
        "cluster.device": "h100-sxm5-80gb",
        "cluster.gpus_per_node": 8,
        "cluster.network.link": "infiniband-ndr",
        "cluster.network.nics_per_node": 8,
    }
    for algorithm in ("nvls-tree", "double-binary-tree"):
        star, switch = (
            predict(topology_name, algorithm=algorithm, size="1 GB", changes=overrides.items())
            for topology_name in ("star", "switch")
        )
        assert star.time_s == pytest.approx(switch.time_s, rel=0.3)


def test_bad_ring_order_nearly_doubles_the_time():
    ring = {"algorithm": "ring"}
    best = predict("ring", **ring)
    worse = predict("ring", **ring, ring_order=[0, 2, 4, 6, 1, 3, 5, 7])
    assert worse.time_s > 1.9 * best.time_s
    assert "ring order of nodes: 0-2-4-6-1-3-5-7" in format_collective(worse)


def test_background_traffic_slows_the_collective():
    """A steady flow of 5 of 10 Gbit/s leaves a ring half of one link."""
    flow = [{"from": 0, "to": 1, "rate": "5 Gbit/s"}]
    ring = {"algorithm": "ring", "ring_order": "rank"}
    uncontended = predict("ring", **ring, calls=2)
    contended = predict("ring", **ring, calls=2, changes={"cluster.background": flow}.items())
    assert 1.7 * uncontended.time_s < contended.time_s < 2.2 * uncontended.time_s
    assert contended.network.link_bytes == pytest.approx(uncontended.network.link_bytes)


def test_background_traffic_in_the_opposite_direction_has_no_effect():
    """The ring sends only forward, and the background flow only backward."""
    flow = [{"from": 1, "to": 0, "rate": "5 Gbit/s"}]
    ring = {"algorithm": "ring", "ring_order": "rank"}
    two_patterns = {"pattern": "reduce-scatter + all-gather", "algorithm": "ring + ring"}
    uncontended = predict("ring", **ring | two_patterns, calls=2)
    changes = {"cluster.background": flow}.items()
    contended = predict("ring", **ring | two_patterns, calls=2, changes=changes)
    expected = [part.time_s for part in uncontended.parts]
    assert [part.time_s for part in contended.parts] == pytest.approx(expected)


def test_single_node_collective_reports_and_plots_intra_node_link_utilization():
    node = {"topology": "hybrid-cube-mesh", "pcie": "pcie-3-x16"}
    changes = {
        "cluster.nodes": 1,
        "cluster.network": None,
        "cluster.gpus_per_node": 8,
        "cluster.fabric": "nvlink-2",
        "cluster.node": node,
    }
    plan = make_plan("ring", changes=changes.items())
    result = predict_collective(plan)
    links = result.to_json()["network"]["busiest_links"]
    assert all(link["name"].startswith("node 0: device") for link in links)
    utilization = result.network.utilization(result.time_s)
    figure = plot_network(plan, utilization=utilization)
    assert "utilization over the collective" in figure.axes[1].get_ylabel()


def test_one_rank_sends_nothing():
    result = predict("ring", ranks=1)
    assert (result.time_s, result.algbw, result.network.link_bytes.sum()) == (0, 0, 0)
    assert format_collective(result)
    tree_result = predict("ring", ranks=1, algorithm="double-binary-tree")
    assert tree_result.parts[0].time_s == 0


def test_in_network_reduction_needs_switches_and_auto_avoids_it():
    with pytest.raises(Infeasible, match="in-network reduction needs switches"):
        predict("ring", algorithm="in-network")
    assert predict("ring").parts[0].algorithm != "in-network"
    assert predict("star").parts[0].algorithm != "in-network"


def test_partitioned_network_is_infeasible():
    failed_links = [["host 0", "host 1"], ["host 2", "host 3"]]
    with pytest.raises(Infeasible, match="partitioned by 2 failed links"):
        predict("ring", changes={"cluster.network.failed": failed_links}.items())


def test_report_marks_a_collective_above_the_message_limit_as_approximate(monkeypatch):
    monkeypatch.setattr(traffic, "MAX_EXPANDED_MESSAGES", 1)
    result = predict("ring", nodes=6, algorithm="tree")
    (part,) = result.parts
    assert (part.form, part.is_exact) == ("rounds", False)
    assert "approximate: tree all-reduce: 10 messages" in format_collective(result)
    assert len(result.to_json()["network"]["approximate"]) == 1


def test_non_default_protocol_on_an_explicit_topology_is_rejected():
    changes = {
        "cluster.device": "h100-sxm5-80gb",
        "cluster.fabric": "nvlink-4",
        "cluster.node": {"topology": "switch"},
        "cluster.nodes": 1,
        "cluster.network": None,
        "cluster.gpus_per_node": 8,
    }
    with pytest.raises(PlanError, match="supports only protocol simple"):
        make_plan("ring", protocol="nvls", changes=changes.items())


def test_cli_prints_json_and_plots_the_network(tmp_path, capsys):
    path, plot_path = tmp_path / "plan.toml", tmp_path / "network.svg"
    path.write_text(make_plan("torus").dump(), encoding="utf-8")
    with pytest.raises(SystemExit) as exit_info:
        main([str(path), "--json", "--plot-network", str(plot_path)])
    assert not exit_info.value.code
    content = json.loads(capsys.readouterr().out)
    assert content["parts"][0]["form"] == "fluid"
    assert content["network"]["link_bytes"] > 0
    assert "utilization over the collective" in plot_path.read_text("utf-8")
    with pytest.raises(SystemExit) as exit_info:
        main([str(path), "--trace", str(tmp_path / "trace.json")])
    assert exit_info.value.code == 2
