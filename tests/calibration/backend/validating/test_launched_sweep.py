"""`validate --over` in a launched job, whose processes all run on this machine over loopback."""

import csv
import json
import os
import signal
import subprocess
import sys
import time
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

pytest.importorskip("torch")

from tests.calibration.backend.processes.test_launchers import (
    SRUN_ENV,
    free_port,
    torchrun_commands,
)
from tests.calibration.backend.small_plans import MLP, make_plan
from tests.calibration.backend.test_run_and_validate_commands import CPU_PROFILE, run_cli
from tests.calibration.backend.worlds import build_child_environment, descendant_pids

PLAN = make_plan(
    MLP,
    cluster__device=str(CPU_PROFILE),
    cluster__fabric=None,
    cluster__gpus_per_node=1,
    cluster__nodes=2,
    cluster__network__link="ethernet-10",
)
VALIDATE = ["-m", "rehearsal", "validate", "plan.toml"]


def srun_commands(*args):
    """Build the commands of two nodes with one task each."""
    job = SRUN_ENV | {"SLURM_STEP_NUM_TASKS": "2", "SLURM_STEP_NODELIST": "127.0.0.1"}
    job |= {"MASTER_PORT": free_port(), "SLURM_LOCALID": "0"}
    return [(args, job | {"SLURM_PROCID": rank, "SLURM_NODEID": rank}) for rank in "01"]


@contextmanager
def start_job(commands, folder):
    (folder / "plan.toml").write_text(PLAN.dump())
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True, "cwd": folder}
    processes = [
        subprocess.Popen([sys.executable, *args], env=build_child_environment() | env, **pipes)
        for args, env in commands
    ]
    try:
        yield processes
    finally:
        for process in processes:
            process.terminate()
            process.communicate()


def read_validation(folder):
    return json.loads((folder / "validation.json").read_text())


@pytest.mark.parametrize(
    ("scheme", "calibrated_sizes"), [("parameter-server", [1, 1, 2, 2]), ("local-sgd", [1, 2])]
)
def test_one_torchrun_job_validates_sizes_and_schemes_and_calibrates(
    tmp_path, capsys, monkeypatch, scheme, calibrated_sizes
):
    sweep = ["--over", "nodes=1,2,4", "--over", f"scheme=all-reduce,{scheme}"]
    outputs = ["--csv", "table.csv", "--plot", "curve.svg", "--steps", "1"]
    with start_job(torchrun_commands(1, *VALIDATE, *sweep, *outputs), tmp_path) as processes:
        (out, err), (other_out, other_err) = (each.communicate(timeout=280) for each in processes)
    # Steps of microseconds may run in any order, which fails the job.
    assert processes[1].returncode == 0, other_err
    assert (processes[0].returncode == 0) != ("ran in the other order" in err)
    assert not other_out

    log = [line for line in err.splitlines() if line.startswith(("skipping", "expected", "[1"))]
    assert [line.split()[0] for line in log[:3]] == ["skipping"] * 2 + ["expected"]
    assert "it needs 4 nodes of 1 rank, but the job has 2 nodes of 1 rank" in log[0]
    document = read_validation(tmp_path)
    assert [point["skipped"] for point in document["points"]] == [False] * 4 + [True] * 2
    assert [run["measured"]["nodes"] for run in document["plans"]] == [1, 1, 2, 2]
    assert [run["measured"]["cores"]["needed"] for run in document["plans"]] == [1, 1, 2, 2]
    assert document["ledger_equal"]
    assert document["losses_equal"]
    assert not document["is_interrupted"]
    rows = list(csv.DictReader((tmp_path / "table.csv").read_text().splitlines()))
    times = [float(row["measured_s"]) for row in rows[:4]]
    baseline = next(row for row in rows if row["predicted_speedup"] == "1.0")
    speedups = [float(baseline["measured_s"]) / time for time in times]
    assert [float(row["measured_speedup"]) for row in rows[:4]] == pytest.approx(speedups)
    assert "measured" in (tmp_path / "curve.svg").read_text()

    monkeypatch.chdir(tmp_path)
    command = "calibrate --from-run plan.toml validation.json"
    if all(point["got_cores"] for point in document["points"][:4]):  # other tests run beside it
        assert f"simulate {command}" in out
    for run in document["plans"]:
        run["measured"]["cores"] = None  # or calibration would leave out the busy ones
    (tmp_path / "validation.json").write_text(json.dumps(document))
    code, out, _ = run_cli(capsys, *command.split(), "--json")
    assert code == 0
    assert [run["gpus"] for run in json.loads(out)["runs"]] == calibrated_sizes


def test_replayed_kernels_run_on_one_and_on_two_launched_nodes(tmp_path):
    sweep = ["--over", "nodes=1,2", "--over", "parallelism=data,pipeline", "--compute", "timed"]
    options = ["--steps", "1", "--set", "overlap_sends=false", "--set", "framework=megatron"]
    options += ["--plot-timeline", "workers.svg"]
    with start_job(srun_commands(*VALIDATE, *sweep, *options), tmp_path) as processes:
        for process in processes:
            process.communicate(timeout=280)
    document = read_validation(tmp_path)
    assert [point["run"] for point in document["points"]] == [0, 0, 1, 2]
    assert [len(run["measured"]["ledger"]) > 0 for run in document["plans"]] == [False, True, True]
    assert "measured: 1 all-reduce per step" in (tmp_path / "workers.svg").read_text()
    assert document["ledger_equal"]


def is_running(pid):
    with suppress(OSError):
        return "zombie" not in Path(f"/proc/{pid}/status").read_text()
    return False


def wait_for_rank(process):
    """Return the rank that a launched process has forked from its server."""
    while not (ranks := set().union(*map(descendant_pids, descendant_pids(process.pid)))):
        time.sleep(0.05)
    return ranks.pop()


@pytest.mark.parametrize("victim", ["rank", "launched process", "allocation"])
def test_two_points_and_no_process_survive_a_kill_in_the_third(tmp_path, victim):
    # The third point has thousands of micro-batches, so it is still running when it is hit.
    sweep = ["--over", "global=16,32,40000,64", "--steps", "1", "--set", "compression=bf16"]
    with start_job(srun_commands(*VALIDATE, *sweep), tmp_path) as processes:
        next(line for line in processes[0].stderr if "point 3 of 4" in line)
        rank = wait_for_rank(processes[1])
        wait_for_rank(processes[0])
        pids = set().union(*(descendant_pids(process.pid) for process in processes))
        assert len(read_validation(tmp_path)["plans"]) == 2
        if victim == "allocation":
            for process in processes:
                process.terminate()
        else:
            os.kill(rank if victim == "rank" else processes[1].pid, signal.SIGKILL)
        out, err = processes[0].communicate(timeout=120)
        processes[1].wait(timeout=120)
    finished = [point["run"] is not None for point in read_validation(tmp_path)["points"]]
    assert finished == [True, True, False, victim == "rank"]
    assert processes[0].returncode != 0
    assert "predicted and measured step time" in out
    if victim == "rank":
        assert "rank 1 (node 1): was killed by SIGKILL" in " ".join(out.split())
    elif victim == "launched process":
        assert "the job has ended early: rank 1 has exited" in err
    deadline = time.monotonic() + 10
    while any(map(is_running, pids)) and time.monotonic() < deadline:
        time.sleep(0.1)
    assert not any(map(is_running, pids))


def test_processes_of_mpirun_join_one_job(tmp_path):
    job = {"OMPI_COMM_WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": free_port()}
    args = ["-m", "rehearsal", "run", "plan.toml", "--steps", "1", "--json"]
    commands = [(args, job | {"OMPI_COMM_WORLD_RANK": rank}) for rank in "01"]
    with start_job(commands, tmp_path) as processes:
        outputs = [process.communicate(timeout=280)[0] for process in processes]
    assert json.loads(outputs[0])["world_size"] == 2
    assert not outputs[1]
