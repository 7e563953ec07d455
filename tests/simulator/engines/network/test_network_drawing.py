"""Every topology family is drawn deterministically, with link loads as colours."""

from itertools import combinations

import numpy as np
import pytest

from rehearsal.simulator.api import simulate
from rehearsal.simulator.output.plot.network_plot import (
    NoNetwork,
    draw_network,
    node_positions,
    plot_network,
    plot_topologies,
)
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.results.prediction import get_link_load
from rehearsal.topologies.graphs import build_topology, compute_routes

LINK = {"bandwidth": 12.5e9, "latency": 5e-7}
FAMILIES = [
    ("ring", {"hosts": 8}),
    ("wheel", {"hosts": 9}),
    ("random-regular", {"hosts": 80, "degree": 3}),
    ("torus", {"shape": [4, 4]}),
    ("torus", {"shape": [3, 3, 3]}),
    ("fat-tree", {"k": 4}),
    ("dragonfly", {"a": 2, "h": 1, "p": 1, "g": 3}),
]


@pytest.mark.parametrize(("family", "parameters"), FAMILIES)
@pytest.mark.parametrize("suffix", ["svg", "png"])
def test_drawing_is_byte_identical_across_runs(tmp_path, family, parameters, suffix):
    network = build_topology(family, **parameters, **LINK)
    load = compute_routes(network, [(0, 1), (2, 0)]).link_loads(1.0, network.num_links)
    paths = [tmp_path / f"{name}.{suffix}" for name in "ab"]
    for path in paths:
        draw_network(network, load, path)
    assert paths[0].read_bytes() == paths[1].read_bytes()


@pytest.mark.parametrize(("family", "parameters"), FAMILIES)
def test_drawn_hosts_and_switches_have_distinct_positions(family, parameters):
    network = build_topology(family, **parameters, **LINK)
    coordinates = np.round(node_positions(network), 6)
    assert coordinates.shape == (network.num_nodes, 2)
    assert len(np.unique(coordinates, axis=0)) == network.num_nodes


@pytest.mark.parametrize(
    ("family", "parameters"),
    [*FAMILIES, ("fat-tree", {"k": 8}), ("star", {"hosts": 60}), ("ring", {"hosts": 64})],
)
def test_network_drawing_shows_labels_that_do_not_overlap(family, parameters):
    (axes,) = draw_network(build_topology(family, **parameters, **LINK)).axes
    boxes = [text.get_window_extent() for text in axes.texts]
    assert len(boxes) >= 3
    assert not any(a.overlaps(b) for a, b in combinations(boxes, 2))


def test_colour_bar_appears_only_with_loads():
    network = build_topology("ring", hosts=4, **LINK)
    assert len(draw_network(network).axes) == 1
    assert len(draw_network(network, np.zeros(8)).axes) == 2


def test_bad_file_type_or_load_length_is_rejected(tmp_path):
    network = build_topology("ring", hosts=4, **LINK)
    with pytest.raises(ValueError, match=r"\.svg or \.png"):
        draw_network(network, path=tmp_path / "net.gif")
    with pytest.raises(ValueError, match="8 links"):
        draw_network(network, [1.0])


PLAN = {
    "model": {"name": "alexnet"},
    "batch": {"global": 16, "micro": 1},
    "cluster": {"device": "a100-sxm4-80gb", "nodes": 16, "network": {"link": "ethernet-10"}},
}


@pytest.mark.parametrize("family", ["ring", "torus", "star", "fat-tree", "random"])
def test_plan_network_is_drawn_with_its_ring_load(tmp_path, family):
    plan = Plan.from_mapping(PLAN, {"cluster.network.topology": family})
    path = tmp_path / "network.svg"
    figure = plot_network(plan, path)
    assert "ring over all nodes" in figure.axes[1].get_ylabel()
    assert path.stat().st_size > 0


def test_topologies_side_by_side_have_one_line_per_cable():
    ring, wheel = (
        Plan.from_mapping(PLAN, {"cluster.network.topology": name}) for name in ("ring", "wheel")
    )
    nodes = ring.cluster.nodes
    figure = plot_topologies([ring, wheel])
    cables = [len(axes.collections[0].get_segments()) for axes in figure.axes]
    assert cables == [nodes, 2 * (nodes - 1)]


@pytest.mark.parametrize("overrides", [{}, {"cluster.nodes": 1}])
def test_topologies_side_by_side_need_a_graph_between_nodes(overrides):
    with pytest.raises(NoNetwork):
        plot_topologies([Plan.from_mapping(PLAN, overrides)])


def test_inter_node_plot_accepts_utilization_that_includes_intra_node_links():
    plan = Plan.from_mapping(PLAN, {"cluster.network.topology": "ring"})
    figure = plot_network(plan, utilization=np.linspace(0, 0.5, 100))
    assert "utilization" in figure.axes[1].get_ylabel()


def test_disconnected_network_is_drawn_without_loads():
    overrides = {"topology": "star", "failed": [["host 3", "switch 0"]]}
    plan = Plan.from_mapping(
        PLAN, {f"cluster.network.{key}": value for key, value in overrides.items()}
    )
    assert len(plot_network(plan).axes) == 1


def test_plotting_a_plan_without_a_topology_raises_and_suggests_one():
    with pytest.raises(NoNetwork, match=r"try --set cluster\.network\.topology=star"):
        plot_network(Plan.from_mapping(PLAN))
    overrides = {"cluster.nodes": 1, "cluster.network.topology": "ring"}
    with pytest.raises(NoNetwork, match=r"one node.*cluster\.node\.topology"):
        plot_network(Plan.from_mapping(PLAN, overrides))


def single_node_plan():
    cluster = {
        "device": "v100-sxm2-16gb",
        "gpus_per_node": 8,
        "fabric": "nvlink-2",
        "node": {"topology": "hybrid-cube-mesh", "pcie": "pcie-3-x16"},
    }
    batch, training = {"global": 8, "micro": 1}, {"precision": "fp32"}
    sections = {"cluster": cluster, "batch": batch, "training": training}
    return Plan.from_mapping(PLAN | sections)


def test_single_node_plan_draws_the_intra_node_topology(tmp_path):
    path = tmp_path / "node.svg"
    plan = single_node_plan()
    assert "ring over all devices" in plot_network(plan).axes[1].get_ylabel()
    result = simulate(plan)
    utilization = get_link_load(result).utilization(result.step_time_s)
    figure = plot_network(plan, path, utilization=utilization)
    assert figure.axes[0].get_title(loc="left") == "hybrid-cube-mesh of 8"
    assert "utilization over the step" in figure.axes[1].get_ylabel()
    assert figure.axes[1].get_ylim()[1] == pytest.approx(utilization.max())
    assert "PCIe switch 0" in path.read_text("utf-8")
