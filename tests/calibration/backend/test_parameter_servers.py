"""Synchronous parameter servers: training results, traffic and host failures."""

from functools import partial

import pytest

torch = pytest.importorskip("torch")

from rehearsal import simulate  # noqa: E402
from rehearsal.calibration.backend.errors import RankError  # noqa: E402
from rehearsal.calibration.backend.models import StageModule, build_module  # noqa: E402
from rehearsal.calibration.backend.parameter_servers.process_layout import (  # noqa: E402
    build_process_layout,
    num_processes,
)
from rehearsal.calibration.backend.parameter_servers.tensor_slices import assign_tensor_owners  # noqa: E402
from rehearsal.calibration.backend.processes.local_world import LocalWorld  # noqa: E402
from rehearsal.calibration.backend.processes.rank_placement import host_slots, local_slots  # noqa: E402
from rehearsal.calibration.backend.training.training_task import build_comm_table, build_task  # noqa: E402
from rehearsal.simulator.prediction.freeze import freeze_plan  # noqa: E402
from rehearsal.simulator.prediction.step.job import build_job  # noqa: E402
from rehearsal.simulator.timing.parameter_servers import effective_num_servers, variable_sizes  # noqa: E402
from tests.calibration.backend.small_plans import GPT, LLAMA, MLP, MOE, make_plan  # noqa: E402
from tests.calibration.backend.worlds import train_with_killed_rank  # noqa: E402
from tests.oracles.reference_training import max_relative_error  # noqa: E402

TOLERANCE = 5e-6  # fp32 sums in a different order
SERVER_SCHEME = {"synchronization__scheme": "parameter-server"}
TWO_NODES = {
    "cluster__nodes": 2,
    "cluster__gpus_per_node": 1,
    "cluster__network": {"link": "ethernet-10"},
}
DEDICATED = {"synchronization__dedicated_servers": True}
LEAF_SPINE = {
    **TWO_NODES,
    **DEDICATED,
    "synchronization__servers": 1,
    "cluster__network": {
        "link": "ethernet-10",
        "topology": "leaf-spine",
        "leaves": 2,
        "spines": 1,
        "hosts_per_leaf": 2,
    },
}

CASES = {
    "one host": (GPT, {"synchronization__bucket": "20 kB"}, 3),
    "one device and its host": (MLP, {"cluster__gpus_per_node": 1}, 2),
    "no overlap": (MLP, {"synchronization__overlap": False}, 3),
    "pulled layer by layer": (
        GPT,
        {"synchronization__pull": "before-use", "synchronization__bucket": "20 kB"},
        3,
    ),
    "pulled before the forward": (MLP, {"synchronization__pull": "before-forward"}, 3),
    "two nodes": (MLP, {**TWO_NODES, "synchronization__bucket": "4 kB"}, 4),
    "dedicated servers": (MLP, {**TWO_NODES, **DEDICATED, "synchronization__servers": 1}, 5),
    "dedicated servers, device reduction": (
        MLP,
        {**DEDICATED, "synchronization__servers": 2, "synchronization__sum_on": "device"},
        4,
    ),
    "a dedicated server on a leaf-spine network": (MLP, LEAF_SPINE, 5),
    "two nodes, one server, whole variables": (
        MLP,
        {**TWO_NODES, "synchronization__servers": 1, "synchronization__whole_variables": True},
        4,
    ),
    "two nodes, whole variables, pulled before use": (
        MLP,
        {
            **TWO_NODES,
            "synchronization__whole_variables": True,
            "synchronization__pull": "before-use",
            "synchronization__bucket": "4 kB",
        },
        4,
    ),
    "device reduction": (
        GPT,
        {"synchronization__sum_on": "device", "synchronization__bucket": "20 kB"},
        2,
    ),
    "device reduction of 3, pulled before use": (
        MLP,
        {
            "batch__global": 18,
            "cluster__gpus_per_node": 3,
            "synchronization__sum_on": "device",
            "synchronization__pull": "before-use",
            "synchronization__bucket": "4 kB",
        },
        3,
    ),
    "device reduction on two nodes": (
        MLP,
        {
            **TWO_NODES,
            "cluster__gpus_per_node": 2,
            "synchronization__sum_on": "device",
            "synchronization__servers": 1,
            "synchronization__bucket": "4 kB",
        },
        5,
    ),
    "TP on two nodes, pulled before use": (
        MLP,
        {
            **TWO_NODES,
            "cluster__gpus_per_node": 2,
            "parallelism__tensor": 2,
            "synchronization__sum_on": "device",
            "synchronization__servers": 1,
            "synchronization__pull": "before-use",
            "synchronization__bucket": "2 kB",
        },
        5,
    ),
    "TP, experts": (MOE, {"parallelism__tensor": 2, "batch__global": 2}, 3),
    "CP": (LLAMA, {"parallelism__context": 2, "batch__global": 2}, 3),
}


def make_server_plan(plan_toml, **overrides):
    return make_plan(plan_toml, **SERVER_SCHEME, **overrides)


@pytest.mark.parametrize("case", CASES)
def test_parameter_servers_match_one_process_and_predicted_communication(
    worlds, case, stored_ledger
):
    plan_toml, overrides, expected_processes = CASES[case]
    plan = make_server_plan(plan_toml, **overrides)
    assert num_processes(freeze_plan(plan)) == expected_processes
    reports, expected = worlds.train_with_reference(plan)
    for report in reports[: plan.world_size]:
        assert set(expected) - set(report.trained_parameters) <= {"layers.5.logits.weight"}
        assert max_relative_error(report.trained_parameters, expected) < TOLERANCE
    assert simulate(plan).ledger == build_comm_table(reports)
    stored_ledger.check(plan, build_comm_table(reports))


def total_transport_bytes(reports):
    return sum(report.transport_bytes for report in reports)


def test_bytes_sent_by_pushes_and_pulls_match_a_manual_count(worlds):
    """Count the transfers of S = 11,944 bytes in a push and a pull.

    * One node, two devices: 2 S to the host and back, 4 S in total.
    * Two nodes, one device and server each: 2 S to the hosts, half of each sum to the other server,
      and the same back: 2 (2 + 1) S.
    * Two devices that sum: each sends the other's half, and back: 2 S.
    * Two such nodes and one server: 2 S within nodes, S from each node to the server, and back: 2
      (2 + 2) S.
    """
    model_bytes = 2986 * 4
    sum_on_devices = {"synchronization__sum_on": "device"}
    cases = [
        ({}, 4),
        (TWO_NODES, 6),
        (sum_on_devices, 2),
        (
            {
                **TWO_NODES,
                **sum_on_devices,
                "cluster__gpus_per_node": 2,
                "synchronization__servers": 1,
            },
            8,
        ),
    ]
    for overrides, num_transfers in cases:
        reports, _ = worlds.train_with_reference(make_server_plan(MLP, **overrides))
        assert num_transfers * model_bytes == total_transport_bytes(reports)


def test_parameters_are_pulled_in_the_compute_dtype():
    """2986 gradients are pushed in fp32, and as many parameters are pulled in fp16."""
    plan = make_server_plan(MLP, training__precision="fp16", training__gradient_precision="fp32")
    for overlap in (True, False):
        comm_table = simulate(plan.replace({"synchronization.overlap": overlap})).ledger
        bytes_by_op = {row.op: row.bytes for row in comm_table}
        assert bytes_by_op == {"pull": 2 * 2986, "push": 4 * 2986}


@pytest.mark.parametrize("plan_toml", [MLP, GPT])
def test_assigning_whole_tensors_to_servers_gives_the_predicted_load_balance(plan_toml):
    model = make_plan(plan_toml).build_model()
    network = build_module(model)
    chunk = StageModule(network, range(len(network.layers)))
    tensors = list(chunk.parameters())
    owners = assign_tensor_owners(
        chunk, {id(parameter): k for k, parameter in enumerate(tensors)}, 3
    )
    loads = [0] * 3
    for tensor, owner in zip(tensors, owners, strict=True):
        loads[owner] += tensor.numel()
    assert effective_num_servers(variable_sizes(model), 3) == pytest.approx(sum(loads) / max(loads))


def test_error_names_the_parameter_server_process_that_was_killed():
    plan = make_server_plan(MLP, **TWO_NODES)
    task = build_task(build_job(freeze_plan(plan)))
    rank_slots = (
        *local_slots(plan.world_size),
        *host_slots(build_process_layout(freeze_plan(plan)).num_hosts),
    )
    with (
        LocalWorld(rank_slots) as world,
        pytest.raises(RankError, match=r"rank 3 \(host of node 1\): was killed by"),
    ):
        world.run(partial(train_with_killed_rank, task=task, victim=3))
