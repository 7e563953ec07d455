"""A GPU run uses NCCL's own all-reduce where that is predicted, and Gloo is predicted as TCP."""

import json

import pytest

from rehearsal.calibration.backend.async_training.step_timing import list_averaging_specs
from rehearsal.calibration.backend.execution_options import ExecutionOptions
from rehearsal.calibration.backend.plan_support.all_reduce_choice import select_python_sends
from rehearsal.calibration.backend.plan_support.plan_as_run import plan_for_backend
from rehearsal.calibration.backend.plan_support.plan_key_support import iter_gloo_changes
from rehearsal.calibration.backend.training.training_task import build_task
from rehearsal.calibration.from_training.backend_measurement import measure_execution
from rehearsal.simulator.api import simulate
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.sections.synchronization_schemes import SCHEME_SPECS
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.step.job import build_job
from tests.paths import TESTS_DIR

ON_GPUS = ExecutionOptions(device="cuda")
LINK, NICS = "cluster.network.link", "cluster.network.nics_per_node"
SCHEME, TOPOLOGY = "synchronization.scheme", "cluster.network.topology"
ALGORITHM, WORKERS = "synchronization.algorithm", "synchronization.workers"
AD_PSGD = {SCHEME: "gossip", "synchronization.exchange": "ad-psgd"}
EASGD_NEIGHBORS = {SCHEME: "elastic-averaging", "synchronization.centre": "neighbors"}
ONE_NODE = {"cluster.nodes": 1, "cluster.gpus_per_node": 4}
TWO_BY_TWO = {"cluster.nodes": 2, "cluster.gpus_per_node": 2}
NODE_FILE = str(TESTS_DIR / "oracles" / "nodes" / "nv18-4.txt")
SITES = {"cluster.sites": {"count": 2, "bandwidth": "100 Gbit/s", "latency": "1 ms"}}


def build_plan(overrides):
    tables = {
        "model": {"name": "llama3.2-1b", "sequence_length": 2048},
        "batch": {"global": 8, "micro": 2},
        "synchronization": {"scheme": "parameter-server"},
        "cluster": {
            "device": "h100",
            "nodes": 4,
            "gpus_per_node": 1,
            "network": {"link": "infiniband-ndr"},
        },
    }
    return Plan.from_mapping(tables).replace(overrides)


def list_changes(overrides, backend=None):
    return {change.key: change for change in iter_gloo_changes(build_plan(overrides), backend)}


def predict(overrides, options=ON_GPUS):
    return simulate(plan_for_backend(build_plan(overrides), options)).step_time_s


def test_servers_on_infiniband_are_predicted_as_tcp():
    assert predict({}, ExecutionOptions()) == pytest.approx(1.03, abs=0.005)
    assert predict({}) == pytest.approx(2.48, abs=0.005)
    assert predict({}) == pytest.approx(
        predict({LINK: "ethernet-100"}, ExecutionOptions()), rel=0.001
    )
    assert [*map(str, list_changes({}).values())] == [
        'cluster.network.link: "infiniband-ndr" → "ethernet-400" (Gloo uses TCP on one NIC)'
    ]


@pytest.mark.parametrize("scheme", sorted(set(SCHEME_SPECS) - {"hogwild", "project-adam"}))
def test_a_built_in_scheme_uses_gloo_if_it_has_servers(scheme):
    assert (LINK in list_changes({SCHEME: scheme})) == SCHEME_SPECS[scheme].has_servers


@pytest.mark.parametrize(
    ("overrides", "used"),
    [
        (AD_PSGD, {LINK: "ethernet-400"}),
        (EASGD_NEIGHBORS | {LINK: "roce-25"}, {LINK: "ethernet-25"}),
        (AD_PSGD | ONE_NODE, {"cluster.fabric": "loopback"}),
        (ONE_NODE, {"cluster.fabric": "loopback"}),
        (TWO_BY_TWO, {"cluster.fabric": "loopback", LINK: "ethernet-400", NICS: 1}),
        (TWO_BY_TWO | {SCHEME: "downpour", WORKERS: 2}, {LINK: "ethernet-400", NICS: 1}),
        (
            ONE_NODE | {"cluster.peer_to_peer": False},
            {"cluster.fabric": "loopback", "cluster.peer_to_peer": None},
        ),
        (
            {"cluster.nodes": 1, "cluster.gpus_per_node": None, "cluster.topology_file": NODE_FILE},
            {
                "cluster.fabric": "loopback",
                "cluster.topology_file": None,
                "cluster.gpus_per_node": 4,
            },
        ),
        ({LINK: "ethernet-10"}, {}),
        (
            {LINK: "ethernet-100", "cluster.network.sockets": 16, NICS: 2},
            {"cluster.network.sockets": None, NICS: 1},
        ),
        (
            {"cluster.network.bus_bandwidth": "40 GB/s"},
            {LINK: "ethernet-400", "cluster.network.bus_bandwidth": None},
        ),
        (
            {SCHEME: "downpour", "synchronization.bandwidth": "1 Gbit/s"},
            {LINK: "ethernet-400"},
        ),
    ],
)
def test_only_the_links_that_gloo_uses_are_changed(overrides, used):
    changes = list_changes(overrides)
    assert {key: change.used for key, change in changes.items()} == used
    json.dumps([change._asdict() for change in changes.values()])
    assert predict(overrides) >= 0.999 * predict(overrides, ExecutionOptions())


@pytest.mark.parametrize("scheme", [{}, {SCHEME: "asynchronous"}, EASGD_NEIGHBORS])
def test_gloo_within_one_node_is_slower_than_pcie_and_nvlink(scheme):
    assert predict(ONE_NODE | scheme) > 1.1 * predict(ONE_NODE | scheme, ExecutionOptions())


def test_backend_gloo_is_predicted_as_tcp_on_all_links():
    changes = list_changes(TWO_BY_TWO | {SCHEME: "all-reduce"}, "gloo")
    assert set(changes) == {"cluster.fabric", LINK, NICS}


@pytest.mark.parametrize("nccl", [{"parallelism.tensor": 2}, {"synchronization.sum_on": "device"}])
def test_nccl_keeps_the_fabric_beside_servers(nccl):
    change = list_changes(TWO_BY_TWO | nccl)["cluster.fabric"]
    assert change.used == change.planned
    assert str(change).startswith(f'cluster.fabric: "{change.used}" (kept for NCCL;')


def test_nccl_keeps_the_network_within_a_worker_of_several_nodes():
    overrides = {SCHEME: "asynchronous", WORKERS: 2}
    (change,) = list_changes(overrides).values()
    assert (change.key, change.used) == ("synchronization.bandwidth", "3.20 GB/s")
    all_tcp = predict(overrides | {LINK: "ethernet-400"}, ExecutionOptions())
    assert predict(overrides, ExecutionOptions()) < predict(overrides) < all_tcp
    # Sites have no such key, and the report says what that implies.
    assert "NCCL between nodes is predicted so too" in list_changes(overrides | SITES)[LINK].reason


def test_calibration_fits_a_server_run_to_the_links_that_it_used():
    changes = [change._asdict() for change in list_changes({}).values()]
    run = {"engine": "torch", "step_time_s": 2.5, "step_times_s": [2.5], "changed_keys": changes}
    run |= {"world_size": 4, "samples_per_s": 3.2}
    fitted = measure_execution(run, resolve_plan(build_plan({}))).plan
    assert fitted.built_cluster.network.uses_sockets


@pytest.mark.parametrize(
    ("overrides", "has_sends"),
    [
        *(({TOPOLOGY: name}, False) for name in ("star", "leaf-spine", "fat-tree", "dragonfly")),
        ({TOPOLOGY: "rail-optimized"} | TWO_BY_TWO, False),
        ({TOPOLOGY: "ring", ALGORITHM: "library"}, False),
        ({TOPOLOGY: "ring"}, False),
        ({TOPOLOGY: "ring", ALGORITHM: "fastest"}, True),
        ({TOPOLOGY: "star", ALGORITHM: "tree"}, True),
        ({TOPOLOGY: "star", "synchronization.ring_order": [0, 2, 1, 3]}, True),
        (SITES, True),
    ],
)
def test_python_sends_run_only_what_nccl_would_not_choose(overrides, has_sends):
    job = build_job(resolve_plan(build_plan(overrides | {SCHEME: "all-reduce"})))
    assert build_task(job).all_reduce_specs
    assert bool(build_task(job, device="cuda").all_reduce_specs) == has_sends


def test_diloco_calls_nccl_within_switched_sites_but_not_between_them():
    plan = resolve_plan(build_plan(SITES | {SCHEME: "diloco", TOPOLOGY: "star"}))
    layouts = list_averaging_specs(plan, 0)
    on_gpus = select_python_sends(layouts, plan, "cuda")
    assert (0, 1) in {each.groups[0] for each in layouts}
    assert {each.groups[0] for each in on_gpus} == {(0, 2), (1, 3)}
