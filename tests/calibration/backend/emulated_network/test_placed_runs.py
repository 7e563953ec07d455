"""Real runs on emulated networks put their ranks where the prediction does."""

import json

import networkx as nx
import pytest

pytest.importorskip("torch.distributed")

from rehearsal import Plan, simulate
from rehearsal.calibration.backend.emulated_network.emulated_cluster import build_emulated_topology
from rehearsal.calibration.backend.execution_options import ExecutionOptions
from rehearsal.calibration.backend.plan_support.plan_as_run import plan_for_backend
from rehearsal.simulator.prediction.resolve import resolve_plan
from tests.calibration.backend.test_run_and_validate_commands import run_cli
from tests.calibration.backend.timed.timed_plans import make_plan_mapping, needs_emulation


def make_pipeline(tmp_path, ring, rate, width=128):
    """Return a pipeline with one stage on each host of a ring that has these host numbers."""
    graph = nx.empty_graph(len(ring))
    nx.add_cycle(graph, ring)
    path = tmp_path / "ring.json"
    path.write_text(json.dumps(nx.node_link_data(graph, edges="edges")))
    stages = {"pipeline": len(ring)}
    plan = make_plan_mapping("file", len(ring), rate, 128, parallelism=stages, num_microbatches=16)
    plan["cluster"]["network"]["file"] = str(path)
    plan["model"]["widths"] = [width] * (len(ring) + 1)
    return Plan(plan)


def make_diloco(nodes, workers, seed, width=256):
    """Return DiLoCo with workers of several nodes on a sparse random graph."""
    sync = {"scheme": "diloco", "workers": workers, "period": 2}
    plan = make_plan_mapping("random", nodes, "10 Mbit/s", 4, synchronization=sync)
    plan["cluster"]["network"] |= {"probability": 0.35, "seed": seed}
    return Plan(plan).replace(widths=[width] * 5)


# The step times below were measured by `simulate validate --network emulated --compute real`, on
# two cores that other processes shared.
@pytest.mark.parametrize(
    ("rate", "placement", "measured"),
    [("10 Mbit/s", "auto", 2.594), ("5 Mbit/s", "auto", 4.751), ("10 Mbit/s", "rank", 4.929)],
)
def test_pipeline_on_a_renumbered_ring_is_within_15_percent(tmp_path, rate, placement, measured):
    plan = make_pipeline(tmp_path, [0, 3, 6, 1, 4, 7, 2, 5], rate).replace(placement=placement)
    assert simulate(plan).step_time_s == pytest.approx(measured, rel=0.15)


@pytest.mark.parametrize(
    ("workers", "seed", "placement", "measured"),
    [(2, 0, "auto", 1.885), (4, 2, "auto", 1.613), (2, 0, "rank", 3.434), (4, 2, "rank", 3.728)],
)
def test_diloco_on_a_random_graph_is_within_15_percent(workers, seed, placement, measured):
    plan = make_diloco(8, workers, seed).replace(placement=placement)
    assert simulate(plan).step_time_s == pytest.approx(measured, rel=0.15)


@pytest.mark.parametrize("zero", [0, 1])  # torch's own collectives replace `ring_order`
def test_emulated_hosts_are_those_of_the_predicted_placement(tmp_path, zero):
    plan = make_pipeline(tmp_path, [0, 3, 6, 1, 4, 7, 2, 5], "10 Mbit/s")
    plan = plan.replace(pipeline=4, zero=zero)
    backend_plan = plan_for_backend(plan, ExecutionOptions(network="emulated"))
    labels = build_emulated_topology(resolve_plan(backend_plan)).network.labels
    assert list(map(int, labels)) == simulate(backend_plan).to_json()["placement"]


@needs_emulation
@pytest.mark.parametrize("job", ["pipeline", "diloco"])
def test_placed_run_sends_the_predicted_messages_over_its_slow_links(capsys, tmp_path, job):
    if job == "pipeline":
        plan = make_pipeline(tmp_path, [0, 2, 1, 3], "20 Mbit/s", width=64)
    else:
        plan = make_diloco(4, 2, 0, width=128)
    plan.save(tmp_path / "plan.toml")
    flags = ["--network", "emulated", "--compute", "real", "--steps", "2", "--json"]
    code, out, _ = run_cli(capsys, "validate", str(tmp_path / "plan.toml"), *flags)
    (document,) = json.loads(out)["plans"]
    assert code == 0
    assert document["ledger_equal"]
    assert document["predicted"]["placement"]
    # A busy machine only lengthens a step, so the links give a lower bound.
    assert document["measured"]["step_time_s"] > 0.7 * document["predicted"]["step_time_s"]


@pytest.mark.parametrize(("hosts", "multipath"), [(8, "one"), (6, "split")])  # 2 x 4, 2 x 3
def test_emulated_torus_takes_one_way_where_both_are_equally_long(hosts, multipath):
    plan = Plan(make_plan_mapping("torus", hosts)).replace(multipath=None)
    backend_plan = plan_for_backend(plan, ExecutionOptions(network="emulated"))
    assert backend_plan.cluster.network.multipath == multipath
    assert build_emulated_topology(resolve_plan(backend_plan)).num_endpoints == hosts
