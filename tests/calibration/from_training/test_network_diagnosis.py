"""A diagnosis solves for the bandwidth between nodes, and suggests a run that tests it."""

import pytest

from rehearsal import Plan, calibrate
from rehearsal.calibration.from_training.diagnosis import diagnose
from rehearsal.calibration.from_training.measurement import TrainingMeasurement
from rehearsal.calibration.from_training.probe_plans import (
    iter_first_designs,
    list_layouts,
    make_probe,
)
from rehearsal.simulator.prediction.resolve import automatic_values, resolve_plan
from rehearsal.units import parse_quantity
from tests.calibration.from_training.calibration_helpers import (
    plan_on_nodes,
    step_time,
    with_profile,
)
from tests.twins.suggested_runs import predict_as_printed, read_promises

RATE_KEY = "cluster.network.bus_bandwidth"
UNSTATED_NETWORK = Plan.from_mapping(
    {
        "model": {"name": "llama3-8b"},
        "batch": {"global": 32, "micro": 1},
        "parallelism": {"zero": 3},
        "training": {"library": "torchtitan-compiled"},
        "cluster": {"device": "h100", "nodes": 4, "gpus_per_node": 8},
    }
)
# pytorch/torchtitan#676
LLAMA_ON_EFA = Plan.from_mapping(
    {
        "model": {"name": "llama3-70b", "sequence_length": 8192},
        "batch": {"global": 32, "micro": 8},
        "parallelism": {"tensor": 8, "recompute": "full"},
        "training": {"library": "torchtitan"},
        "cluster": {"device": "h200", "nodes": 4, "gpus_per_node": 8},
    },
    {"link": "efa-400", "nics_per_node": 8},
)
# horovod/horovod#2581, whose author saw about 10 Gbit/s on the wire
VGG_ON_TCP = Plan.from_mapping(
    {
        "model": {"name": "vgg16"},
        "batch": {"global": 512, "micro": 32},
        "training": {"library": "horovod", "precision": "fp32"},
        "cluster": {"device": "v100-sxm2-32gb", "nodes": 2, "gpus_per_node": 8},
    },
    {"link": "ethernet-100"},
)


def named_rate(explanation):
    assert explanation.cause == "network"
    return parse_quantity(explanation.plan_changes[RATE_KEY], "B/s")


def list_probes(plan):
    designs = iter_first_designs(plan, list_layouts(plan, max_nodes=2))
    return [probe for design in designs if (probe := make_probe(plan, design))]


def explain(plan, seconds):
    return diagnose(resolve_plan(plan), TrainingMeasurement(step_time=seconds)).explanations


@pytest.mark.parametrize(
    ("plan", "seconds", "rate"),
    [
        (UNSTATED_NETWORK, 3.29, 20e9),  # two NICs of 100 Gbit/s
        (UNSTATED_NETWORK, 6.52, 10e9),  # one of them
        (LLAMA_ON_EFA, 41.0, 11e9),
    ],
    ids=["two-nics", "one-nic", "efa"],
)
def test_a_slow_network_leads_with_the_rate_that_gives_the_measured_time(plan, seconds, rate):
    first, *_ = explain(plan, seconds)
    assert named_rate(first) == pytest.approx(rate, rel=0.1)
    assert step_time(plan.replace(first.plan_changes)) == pytest.approx(seconds, rel=0.02)


@pytest.mark.parametrize("has_one_node_run", [False, True], ids=["alone", "with-one-node"])
def test_slow_tcp_is_named_as_the_network_and_stored(has_one_node_run, tmp_path):
    one_node = VGG_ON_TCP.replace({"cluster.nodes": 1, "batch.global": 256})
    calibration = calibrate([(VGG_ON_TCP, "936 ms"), *[(one_node, "167 ms")] * has_one_node_run])
    calibration.save(site := tmp_path / "site.toml")
    assert named_rate(calibration.explanations[0]) == pytest.approx(10e9 / 8, rel=0.15)
    assert "Gbit/s" in calibration.explanations[0].description
    assert step_time(with_profile(VGG_ON_TCP, site)) == pytest.approx(0.936, rel=0.02)


@pytest.mark.parametrize(
    ("cluster", "truth"),
    [
        ({RATE_KEY: "100 GB/s"}, {RATE_KEY: "9 GB/s"}),
        ({"cluster.network.topology": "leaf-spine"}, {"cluster.network.bandwidth": "1 GB/s"}),
        (
            {"cluster.device": "gb200", "cluster.gpus_per_node": 4, "cluster.nvlink_domain": 8},
            {"cluster.network.bandwidth": "1 GB/s"},
        ),
    ],
    ids=["stated-rate", "graph", "nvlink-domains"],
)
def test_the_printed_rate_reproduces_the_run_on_other_clusters(cluster, truth):
    plan = plan_on_nodes(4).replace(cluster)
    measured = step_time(plan.replace(truth))
    calibration = calibrate([(plan, measured)])
    network = calibration.explanations[-1 if RATE_KEY in cluster else 0]
    assert network.cause == "network"
    assert (RATE_KEY in network.contradicts) == (RATE_KEY in cluster)
    assert step_time(plan.replace(network.plan_changes)) == pytest.approx(measured, rel=0.02)
    promise = next(read_promises(calibration), None)
    if promise:
        assert predict_as_printed(plan, promise) == pytest.approx(promise.step_time_s)
    else:  # no other cause is left to strike out
        assert calibration.explanations == (network,)


def test_no_rate_is_named_if_every_node_is_a_site():
    sites = {"count": 2, "bandwidth": "100 Gbit/s", "latency": "1 ms"}
    plan = plan_on_nodes(2).replace({"cluster.sites": sites})
    causes = [each.cause for each in explain(plan, 2 * step_time(plan))]
    assert causes[0] == "wan"
    assert "network" not in causes


def test_runs_suggested_for_a_stored_run_state_the_choices_that_its_file_leaves_open():
    plan = plan_on_nodes(1, 4).replace(
        {"model.layers": 32, "batch.micro": None, "parallelism.zero": None}
    )
    resolved = resolve_plan(plan)
    assert resolved.parallelism.zero == 3
    stored = resolve_plan(plan.replace(automatic_values(resolved)))
    probes = list_probes(stored)
    assert probes
    for _, changes, probe in probes:
        assert resolve_plan(plan.replace(changes)).source == probe.source


def test_runs_suggested_for_a_stored_run_reset_no_default():
    defaults = {"tensor": 1, "pipeline": 1, "expert": 1, "async_tensor": False, "schedule": "1f1b"}
    written = {f"parallelism.{key}": value for key, value in defaults.items()}
    stored = resolve_plan(plan_on_nodes(1, 4).replace(written))
    probes = list_probes(stored)
    assert probes
    for _, changes, _ in probes:
        reset_keys = {key for key, value in changes.items() if value is None}
        assert reset_keys.isdisjoint(written)
