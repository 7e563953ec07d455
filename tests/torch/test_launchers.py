"""Runs and calibration under real torchrun, and under the variables of Slurm's srun.

All processes are on this machine and connect over loopback. Each torchrun agent stands
for a node. No Slurm is installed: its variables are set as its manual gives them.
"""

import json
import os
import socket
import subprocess
import sys
import time
import tomllib
from pathlib import Path
from types import SimpleNamespace

import pytest

pytest.importorskip("torch")

from small_plans import MLP, plan_of
from worlds import launch

from rehearsal.calibration.torch_engine.apart.lines import make_line
from rehearsal.calibration.torch_engine.errors import UnrunnableError
from rehearsal.calibration.torch_engine.groups import Groups
from rehearsal.calibration.torch_engine.launched_runs import rank_order, require_shared_files
from rehearsal.calibration.torch_engine.processes.launch import launch_of
from rehearsal.calibration.torch_engine.processes.world import Limits
from rehearsal.simulator.planning.plan import Plan
from rehearsal.topologies.profile_file import load_profile

TIMEOUT = 2
ROOT = Path(__file__).parents[2]
TWO_NODES = {"cluster__nodes": 2, "cluster__network__link": "ethernet-10"}
SRUN = {
    "SLURM_JOB_ID": "4711",
    "SLURM_STEP_ID": "0",
    "SLURM_STEP_NUM_TASKS": "16",
    "SLURM_STEP_NODELIST": "gpu[07-08]",
    "SLURM_PROCID": "11",
    "SLURM_NODEID": "1",
    "SLURM_LOCALID": "3",
}
TORCHRUN = {"RANK": "1", "WORLD_SIZE": "4", "MASTER_ADDR": "head", "MASTER_PORT": "5"}


def test_the_variables_of_srun():
    found = launch_of(SRUN)
    assert found[:5] == (11, 16, "1", 3, "gpu07")
    assert found.port != launch_of(SRUN | {"SLURM_STEP_ID": "1"}).port


def test_a_batch_script_is_not_a_distributed_job():
    assert launch_of({"SLURM_PROCID": "0", "SLURM_NTASKS": "8"}) is None
    assert launch_of(SRUN | {"SLURM_STEP_NUM_TASKS": "1"}) is None


def test_torchrun_inside_srun_takes_precedence():
    assert launch_of(SRUN | TORCHRUN)[:2] == (1, 4)


@pytest.mark.parametrize(
    ("change", "message"),
    [({"MASTER_ADDR": ""}, "MASTER_ADDR is not set"), ({"RANK": "x"}, "whole number")],
)
def test_an_incomplete_environment_is_refused(change, message):
    with pytest.raises(UnrunnableError, match=message):
        launch_of(TORCHRUN | change)


def test_servers_stay_on_their_nodes():
    served = plan_of(MLP, synchronization__scheme="parameter-server", **TWO_NODES)
    assert rank_order(served, "aaabbb") == [0, 1, 3, 4, 2, 5]
    assert rank_order(served, "ababab") == [0, 2, 1, 3, 4, 5]
    assert rank_order(served, "aaaaaa") == list(range(6))
    with pytest.raises(UnrunnableError, match=r"6 ranks \(4 workers and 2 for"):
        rank_order(served, "aabb")


def test_shared_weights_need_one_node():
    plan = plan_of(
        MLP,
        synchronization__scheme="hogwild",
        cluster__device="xeon-e5-2670",
        cluster__fabric="qpi",
        cluster__cores=1,
    )
    with pytest.raises(UnrunnableError, match="start them on one node"):
        rank_order(plan, "ab")


def test_checkpoints_need_a_shared_file_system(tmp_path):
    def world(other):
        """Rank 0, beside a rank that answers so."""
        return SimpleNamespace(
            launch=SimpleNamespace(rank=0), all_gather=lambda own: [own, other(own)]
        )

    path = tmp_path / "state.npz"
    path.write_text("saved")
    require_shared_files(world(lambda own: own), path, path)
    for files in ((path, None), (None, path)):
        with pytest.raises(UnrunnableError, match="that all nodes share"):
            require_shared_files(world(lambda _: ""), *files)
    assert list(tmp_path.iterdir()) == [path]


def slow_peer(member):
    """Rank 0 is slower than the timeout, twice; what rank 1 makes of it."""
    groups = Groups(plan_of(MLP).parallelism.degrees, member.rank, "cpu")
    line = make_line((0, 1), groups)
    if member.rank == 0:
        time.sleep(1.5 * TIMEOUT)
        line.say(7)
        answer = line.listen(1)
        time.sleep(1.5 * TIMEOUT)
        return answer
    request = line.listen(1)
    line.say(8)
    with pytest.raises(RuntimeError, match=f"Timed out waiting {TIMEOUT}000ms"):
        line.hear(1)
    return request


@pytest.mark.slow
def test_the_timeout_applies_to_answers_but_not_to_an_idle_server():
    assert launch(slow_peer, 2, limits=Limits(waiting=TIMEOUT)) == [[8], [7]]


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        return str(server.getsockname()[1])


def outputs_of(commands):
    """Standard outputs of Python commands, given with their variables, run together."""
    common = {**os.environ, "PYTHONPATH": str(ROOT), "GLOO_SOCKET_IFNAME": "lo"}
    started = [
        subprocess.Popen(
            [sys.executable, *words], env=common | own, stdout=subprocess.PIPE, text=True
        )
        for words, own in commands
    ]
    try:
        outputs = [process.communicate(timeout=280)[0] for process in started]
    finally:
        for process in started:
            process.terminate()
    assert [process.returncode for process in started] == [0] * len(started)
    return outputs


def torchrun(processes, *words):
    """Commands for two nodes."""
    job = ["--nnodes=2", f"--nproc-per-node={processes}", f"--master-port={free_port()}"]
    agent = ["-m", "torch.distributed.run", *job, "--master-addr=127.0.0.1"]
    return [([*agent, f"--node-rank={node}", *words], {}) for node in range(2)]


@pytest.mark.slow
def test_srun_validates_several_plans_and_one_rank_prints(tmp_path):
    paths = [tmp_path / "ddp.toml", tmp_path / "pipeline.toml"]
    for path, stages in zip(paths, (1, 2), strict=True):
        path.write_text(plan_of(MLP, parallelism__pipeline=stages).dump())
    words = ["-m", "rehearsal", "validate", *map(str, paths), "--steps", "1", "--json"]
    job = SRUN | {"SLURM_STEP_NUM_TASKS": "2", "MASTER_PORT": free_port()}
    job |= {"SLURM_STEP_NODELIST": "127.0.0.1"}
    first, second = outputs_of(
        (words, job | {"SLURM_PROCID": rank, "SLURM_LOCALID": rank}) for rank in "01"
    )
    assert [plan["ledger_equal"] for plan in json.loads(first)["plans"]] == [True, True]
    assert not second


@pytest.mark.slow
def test_calibration_under_torchrun_measures_links_within_and_between_nodes(tmp_path):
    script, out = tmp_path / "toy.py", tmp_path / "machine.toml"
    script.write_text(
        "from pathlib import Path\n"
        "from rehearsal.calibration.machine.calibrate import calibrate\n"
        f"calibrate(Path({str(out)!r}), grid='toy',"
        " changes=['cluster.network.link=roce-200'])"
    )
    outputs_of(torchrun(2, str(script)))
    rows = tomllib.loads(out.read_text())["exchanges"]
    assert {(row["ranks"], row["nodes"]) for row in rows} == {(2, 1), (4, 2)}
    assert {"loopback", "roce-200"} <= load_profile(str(out)).links.keys()
    tables = tomllib.loads(MLP) | {"cluster": {"device": str(out), "nodes": 2}}
    assert Plan.from_mapping(tables).build_cluster().network.name == "roce-200"
