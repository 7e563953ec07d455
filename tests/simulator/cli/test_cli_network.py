"""The command line's topology listings, network notes and network plots."""

import json

from tests.paths import ROOT

RESNET_PLAN = str(ROOT / "plans" / "resnet50-16gpu-ethernet.toml")
TOPOLOGY_KEY = "cluster.network.topology"


def test_list_topologies_reports_diameter_bisection_and_oversubscription(simulate):
    code, out, _ = simulate("list", "topologies", "--json")
    assert code == 0
    topologies_by_name = {
        topology["name"]: topology
        for topology in json.loads(out)["topologies"]
        if topology["where"] == "between nodes"
    }
    torus, fat_tree, leaf_spine = (
        topologies_by_name["torus"],
        topologies_by_name["fat-tree"],
        topologies_by_name["leaf-spine"],
    )
    assert (torus["hosts"], torus["cables"], torus["bisection"]) == (16, 32, 8)
    assert (torus["diameter"], torus["oversubscription"]) == (4, None)
    assert (fat_tree["switches"], fat_tree["diameter"], fat_tree["oversubscription"]) == (20, 6, 1)
    assert (leaf_spine["bisection"], leaf_spine["oversubscription"]) == (8, 1)
    assert "shape = [4, 4]" in simulate("list", "topologies")[1]


def test_ineffective_topology_is_noted_in_the_report_and_in_json(simulate):
    overrides = ("--set", f"{TOPOLOGY_KEY}=ring", "--set", "cluster.nodes=1")
    code, out, err = simulate(RESNET_PLAN, "--json", *overrides)
    assert code == 0
    topology_note, link_note = json.loads(out)["notes"]
    assert "there is only one node" in topology_note
    assert link_note == "cluster.network.link has no effect: there is one node"
    unused = [each["key"] for each in json.loads(out)["findings"] if each["kind"] == "unused"]
    assert (unused, err) == ([TOPOLOGY_KEY, "cluster.network.link"], "")
    assert f"  unused       {topology_note}\n" in simulate(RESNET_PLAN, *overrides)[1]


def test_default_non_blocking_network_prints_no_notes(simulate):
    without_tcp = ("--set", "cluster.network.link=roce-25")
    code, out, err = simulate(RESNET_PLAN, "--json", *without_tcp)
    assert (code, err) == (0, "")
    assert json.loads(out)["notes"] == []


def test_plot_network_exits_with_2_unless_the_plan_sets_a_topology(simulate, tmp_path):
    path = tmp_path / "network.svg"
    arguments = (RESNET_PLAN, "--plot-network", str(path))
    code, out, err = simulate(*arguments)
    assert (code, out) == (2, "")
    assert "try --set cluster.network.topology=star" in err
    code, _, err = simulate(*arguments, "--set", f"{TOPOLOGY_KEY}=star")
    assert code == 0
    assert err.endswith(f"wrote {path}\n")
    assert "utilization" in path.read_text("utf-8")


def test_scale_command_completes_one_point_per_topology(simulate):
    sweep_args = ("--over", f"{TOPOLOGY_KEY}=switch,ring,wheel,random", "--json")
    code, out, _ = simulate("scale", RESNET_PLAN, *sweep_args)
    assert code == 0
    points = json.loads(out)["points"]
    assert [point["status"] for point in points] == ["completed"] * 4
