"""Runs and calibration under real torchrun, and under the variables of Slurm's srun.

All processes are on this machine and connect over loopback. Each torchrun agent stands for a node.
Slurm is not installed; its variables are set as its manual describes.
"""

import json
import socket
import subprocess
import sys
import time
import tomllib
from types import SimpleNamespace

import pytest

pytest.importorskip("torch")

from rehearsal.calibration.backend.async_training.connections import create_connection
from rehearsal.calibration.backend.communication.process_groups import ProcessGroups
from rehearsal.calibration.backend.errors import UnrunnableError
from rehearsal.calibration.backend.processes.launch import detect_launch
from rehearsal.calibration.backend.processes.local_world import WorldTimeouts
from rehearsal.calibration.backend.processes.plan_ranks import (
    compute_rank_order,
    require_shared_files,
)
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.profiles.profile_file import load_profile
from tests.calibration.backend.small_plans import MLP, make_plan
from tests.calibration.backend.worlds import build_child_environment, launch

TIMEOUT = 2
TWO_NODES = {"cluster__nodes": 2, "cluster__network__link": "ethernet-10"}
SRUN_ENV = {
    "SLURM_JOB_ID": "4711",
    "SLURM_STEP_ID": "0",
    "SLURM_STEP_NUM_TASKS": "16",
    "SLURM_STEP_NODELIST": "gpu[07-08]",
    "SLURM_PROCID": "11",
    "SLURM_NODEID": "1",
    "SLURM_LOCALID": "3",
}
TORCHRUN_ENV = {"RANK": "1", "WORLD_SIZE": "4", "MASTER_ADDR": "head", "MASTER_PORT": "5"}


def test_rank_world_size_and_address_are_read_from_srun_variables():
    launch_info = detect_launch(SRUN_ENV)
    assert launch_info[:5] == (11, 16, "1", 3, "gpu07")
    assert launch_info.port != detect_launch(SRUN_ENV | {"SLURM_STEP_ID": "1"}).port


def test_sbatch_script_without_srun_is_not_detected_as_a_distributed_job():
    assert detect_launch({"SLURM_PROCID": "0", "SLURM_NTASKS": "8"}) is None
    assert detect_launch(SRUN_ENV | {"SLURM_STEP_NUM_TASKS": "1"}) is None


def test_torchrun_variables_take_precedence_over_those_of_srun():
    assert detect_launch(SRUN_ENV | TORCHRUN_ENV)[:2] == (1, 4)


@pytest.mark.parametrize(
    ("env_override", "message"),
    [({"MASTER_ADDR": ""}, "MASTER_ADDR is not set"), ({"RANK": "x"}, "whole number")],
)
def test_incomplete_launcher_environment_is_rejected(env_override, message):
    with pytest.raises(UnrunnableError, match=message):
        detect_launch(TORCHRUN_ENV | env_override)


def test_rank_order_keeps_servers_on_their_nodes():
    server_plan = make_plan(MLP, synchronization__scheme="parameter-server", **TWO_NODES)
    assert compute_rank_order(freeze_plan(server_plan), "aaabbb") == [0, 1, 3, 4, 2, 5]
    assert compute_rank_order(freeze_plan(server_plan), "ababab") == [0, 2, 1, 3, 4, 5]
    assert compute_rank_order(freeze_plan(server_plan), "aaaaaa") == list(range(6))
    assert compute_rank_order(freeze_plan(server_plan), "aabb") == [0, 1, 2, 3, 0, 2]
    for nodes in ("aab", "aaaabbbb"):
        with pytest.raises(UnrunnableError, match=r"6 ranks \(4 workers and 2 for"):
            compute_rank_order(freeze_plan(server_plan), nodes)


def test_a_point_of_a_sweep_takes_the_first_ranks_of_the_first_nodes():
    plan = freeze_plan(make_plan(MLP, **TWO_NODES))
    assert compute_rank_order(plan, "aaaabbbbcccc", is_swept=True) == [0, 1, 4, 5]
    assert compute_rank_order(plan, "abcabc", is_swept=True) == [0, 3, 1, 4]
    with pytest.raises(UnrunnableError, match="2 nodes of 2 ranks, but the job has 1 node of 4"):
        compute_rank_order(plan, "aaaa", is_swept=True)


@pytest.mark.parametrize(
    "names",
    [
        ("OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_LOCAL_RANK"),
        ("PMI_RANK", "PMI_SIZE", "MPI_LOCALRANKID"),
    ],
)
def test_mpirun_joins_with_an_address_and_refuses_without(names):
    environment = dict(zip(names, ("3", "4", "1"), strict=True))
    with pytest.raises(UnrunnableError, match="mpirun -x MASTER_ADDR"):
        detect_launch(environment)
    # Within an allocation, the ranks inherit the variables of their daemon's job step.
    launch_info = detect_launch(SRUN_ENV | environment | {"MASTER_ADDR": "head"})
    assert (*launch_info[:2], *launch_info[3:]) == (3, 4, 1, "head", 29500)
    assert detect_launch(environment | {names[0]: "0", names[1]: "1"}) is None


def test_srun_with_pmi_is_not_mpirun():
    assert detect_launch(SRUN_ENV | {"PMI_RANK": "11", "PMI_SIZE": "16"}) == detect_launch(SRUN_ENV)


def test_hogwild_requires_a_single_node():
    plan = make_plan(
        MLP,
        synchronization__scheme="hogwild",
        cluster__device="xeon-e5-2670",
        cluster__fabric="qpi",
        cluster__cores=1,
    )
    with pytest.raises(UnrunnableError, match="start them on one node"):
        compute_rank_order(freeze_plan(plan), "ab")


def test_checkpoints_need_a_shared_file_system(tmp_path):
    def fake_world(peer_reply):
        """Fake rank 0 of a world whose other rank replies with `peer_reply(value)`."""
        return SimpleNamespace(
            launch=SimpleNamespace(rank=0), all_gather=lambda value: [value, peer_reply(value)]
        )

    path = tmp_path / "state.npz"
    path.write_text("saved")
    require_shared_files(fake_world(lambda own: own), path, path)
    for files in ((path, None), (None, path)):
        with pytest.raises(UnrunnableError, match="that all nodes share"):
            require_shared_files(fake_world(lambda _: ""), *files)
    assert list(tmp_path.iterdir()) == [path]


def run_slow_peer(rank_context):
    """Delay rank 0 past the timeout twice; only rank 1's wait for a reply must time out."""
    groups = ProcessGroups(make_plan(MLP).parallelism.parallel_dims, rank_context.rank, "cpu")
    connection = create_connection((0, 1), groups)
    if rank_context.rank == 0:
        time.sleep(1.5 * TIMEOUT)
        connection.send_control(7)
        reply = connection.recv_request(1)
        time.sleep(1.5 * TIMEOUT)
        return reply
    request = connection.recv_request(1)
    connection.send_control(8)
    with pytest.raises(RuntimeError, match=f"Timed out waiting {TIMEOUT}000ms"):
        connection.recv_control(1)
    return request


def test_timeout_applies_to_replies_but_not_to_an_idle_server():
    assert launch(run_slow_peer, 2, timeouts=WorldTimeouts(collective=TIMEOUT)) == [[8], [7]]


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        return str(server.getsockname()[1])


def run_concurrently(commands):
    """Run `(Python arguments, environment)` commands together; return their stdout."""
    base_env = build_child_environment()
    processes = [
        subprocess.Popen(
            [sys.executable, *args], env=base_env | extra_env, stdout=subprocess.PIPE, text=True
        )
        for args, extra_env in commands
    ]
    try:
        outputs = [process.communicate(timeout=280)[0] for process in processes]
    finally:
        for process in processes:
            process.terminate()
    assert [process.returncode for process in processes] == [0] * len(processes)
    return outputs


def torchrun_commands(processes_per_node, *args):
    """Build the torchrun commands of two nodes."""
    job_flags = [
        "--nnodes=2",
        f"--nproc-per-node={processes_per_node}",
        f"--master-port={free_port()}",
    ]
    agent_args = ["-m", "torch.distributed.run", *job_flags, "--master-addr=127.0.0.1"]
    return [([*agent_args, f"--node-rank={node}", *args], {}) for node in range(2)]


def test_srun_validates_several_plans_and_only_rank_0_prints(tmp_path):
    paths = [tmp_path / "ddp.toml", tmp_path / "pipeline.toml"]
    for path, pp_size in zip(paths, (1, 2), strict=True):
        path.write_text(make_plan(MLP, parallelism__pipeline=pp_size).dump())
    args = ["-m", "rehearsal", "validate", *map(str, paths), "--steps", "1", "--json"]
    job_env = SRUN_ENV | {"SLURM_STEP_NUM_TASKS": "2", "MASTER_PORT": free_port()}
    job_env |= {"SLURM_STEP_NODELIST": "127.0.0.1"}
    rank0_output, rank1_output = run_concurrently(
        (args, job_env | {"SLURM_PROCID": rank, "SLURM_LOCALID": rank}) for rank in "01"
    )
    assert [plan["ledger_equal"] for plan in json.loads(rank0_output)["plans"]] == [True, True]
    assert not rank1_output


@pytest.mark.parametrize(
    ("ranks_per_node", "groups", "links"),
    [(1, {(2, 2)}, {"roce-200"}), (2, {(2, 1), (4, 2)}, {"loopback", "roce-200"})],
    ids=["between nodes", "also within nodes"],
)
def test_calibration_under_torchrun_measures_links(tmp_path, ranks_per_node, groups, links):
    script, profile_path = tmp_path / "toy.py", tmp_path / "machine.toml"
    script.write_text(
        "from pathlib import Path\n"
        "from rehearsal.calibration.machine.calibrate import calibrate\n"
        f"calibrate(Path({str(profile_path)!r}), grid='toy',"
        " changes=['cluster.network.link=roce-200'])"
    )
    run_concurrently(torchrun_commands(ranks_per_node, str(script)))
    link_timings = tomllib.loads(profile_path.read_text())["exchanges"]
    assert {(row["ranks"], row["nodes"]) for row in link_timings} == groups
    assert [
        network.link for network in load_profile(str(profile_path)).networks if network.is_absolute
    ] == ["roce-200"]
    assert links <= load_profile(str(profile_path)).links.keys()
    sections = tomllib.loads(MLP) | {"cluster": {"device": str(profile_path), "nodes": 2}}
    assert Plan.from_mapping(sections).build_cluster().network.name == "roce-200"
