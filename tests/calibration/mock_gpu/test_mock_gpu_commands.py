"""The commands run on the mock GPU under every launcher, say so, and calibrate no time."""

import json
import os
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

pytest.importorskip("torch")

import rehearsal
from rehearsal import Plan, PlanError
from rehearsal.calibration import gpu_suite
from rehearsal.calibration.backend.errors import NO_GPU_KERNELS, UnrunnableError
from rehearsal.calibration.devices import Cuda
from rehearsal.calibration.machine import calibrate as machine_calibration
from rehearsal.calibration.machine import host_overheads, link_benchmark, timer
from rehearsal.calibration.machine.benchmark_grids import GRIDS, TOY_GRID, lstm_config
from rehearsal.calibration.mock_gpu import MOCK_NOTE
from rehearsal.calibration.one_rank.launching import JobRunner
from rehearsal.simulator.interop.exporting import one_rank
from tests.calibration.backend.processes.test_launchers import (
    SRUN_ENV,
    free_port,
    run_concurrently,
    torchrun_commands,
)
from tests.calibration.backend.small_plans import GPT, make_plan
from tests.samples import scheme_functions

pytestmark = pytest.mark.mock_gpu

PIPELINE = {
    "model": {"family": "mlp", "widths": [64, 64, 64, 64, 10]},
    "batch": {"global": 8, "micro": 2},
    "parallelism": {"pipeline": 2},
    "training": {"precision": "fp32"},
    "cluster": {"device": "h100", "gpus_per_node": 2},
}
TWO_NODES = {"cluster.nodes": 2, "cluster.gpus_per_node": 1}
COLLECTIVE = {
    "collective": {"pattern": "all-reduce", "size": "4 MiB", "algorithm": "ring"},
    "cluster": {"device": "h100", "gpus_per_node": 2},
}
FSDP_JOB = {
    "model": {"name": "llama3-8b", "sequence_length": 4096},
    "batch": {"global": 32, "micro": 1},
    "parallelism": {"zero": 3, "recompute": "full"},
    "training": {"library": "hf-fsdp"},
    "cluster": {"device": "h100", "nodes": 2, "gpus_per_node": 8},
}
MOCK = ["-m", "rehearsal.calibration.mock_gpu"]


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def short_benchmarks(monkeypatch):
    """Benchmark two GPUs, three message sizes and few repetitions, as the times are made up."""
    monkeypatch.setattr(Cuda, "device_count", lambda _: 2)
    monkeypatch.setattr(link_benchmark, "GPU_MESSAGE_SIZES", link_benchmark.GPU_MESSAGE_SIZES[::5])
    monkeypatch.setattr(host_overheads, "_NUM_ROUNDS", 1)
    monkeypatch.setattr(timer, "_MAX_QUEUED_CALLS", 2)


def save_plan(name, overrides=None):
    Path(name).write_text(Plan.from_mapping(PIPELINE, overrides or {}).dump())
    return name


def test_run_reports_memory_but_no_time_and_cannot_calibrate():
    result = rehearsal.run(PIPELINE, device="cuda", steps=1)

    document = result.to_json()
    assert MOCK_NOTE in result.text()
    assert "step time" not in result.text()
    assert (document["is_mock"], document["losses"]) == (True, [])
    assert 0 < document["memory_allocated_bytes"] <= document["memory_reserved_bytes"]
    # CUPTI records nothing here, as on a machine where profiling is not permitted.
    assert (document["breakdown"], document["failures"]) == (None, {"kernels": NO_GPU_KERNELS})
    Path("run.json").write_text(json.dumps(document))
    with pytest.raises(PlanError, match=MOCK_NOTE):
        rehearsal.calibrate([(PIPELINE, "run.json")])


def test_checkpoint_is_not_overwritten_with_weights_that_mean_nothing():
    Path("state.npz").write_text("trained")
    changes = {"parallelism.pipeline": 1, "synchronization.scheme": "local-sgd"}
    with pytest.raises(UnrunnableError, match="no weights to save"):
        rehearsal.run(PIPELINE, overrides=changes, device="cuda", checkpoint="state.npz")
    assert Path("state.npz").read_text() == "trained"


def test_validate_compares_tensors_with_the_allocated_and_the_cache_with_the_reserved_peak():
    result = rehearsal.validate(PIPELINE, device="cuda", steps=1)

    (plan,) = result.to_json()["plans"]
    predicted = result.details.comparisons[0].predicted.memory
    for name in ("allocated", "reserved"):
        assert plan["memory"][name]["predicted_bytes"] == getattr(predicted, name)
        assert plan["memory"][name]["measured_bytes"] == plan["measured"][f"memory_{name}_bytes"]
        assert f"peak {name} memory" in result.text()
    assert (plan["ledger_equal"], plan["losses_equal"]) == (True, None)
    assert set(plan["error"].values()) == {None}
    assert MOCK_NOTE in result.text()


def test_shrunk_and_collective_plans_say_that_they_ran_on_the_mock():
    result = rehearsal.validate([make_plan(GPT), COLLECTIVE], steps=1, shrink=True)

    assert result.details.is_comm_as_predicted
    assert result.text().count(MOCK_NOTE) == 2
    assert "all_reduce_perf" not in result.text()  # `calibrate` would read such rows


def test_srun_task_uses_one_gpu_for_its_model_and_for_nccl():
    """Each node has eight GPUs and one task, so rank 1 must take GPU 0 and not GPU 1."""
    paths = [
        save_plan("ddp.toml", TWO_NODES | {"parallelism.pipeline": 1}),
        save_plan("pipeline.toml", TWO_NODES),
    ]
    command = [sys.executable, "-m", "rehearsal", "validate", *paths, "--device", "cuda"]
    job = SRUN_ENV | {"SLURM_STEP_NUM_TASKS": "2", "SLURM_LOCALID": "0"}
    job |= {"SLURM_STEP_NODELIST": "127.0.0.1", "MASTER_PORT": free_port()}

    output, _ = run_concurrently(
        (
            [*MOCK, "--node", node, *command, "--steps", "1", "--timeout", "60"],
            job | {"SLURM_PROCID": node, "SLURM_NODEID": node},
        )
        for node in "01"
    )

    header, *rows = output.splitlines()[:3]
    assert "allocated   reserved" in header
    assert [row.split()[-2] for row in rows] == ["equal", "equal"]


def test_torchrun_runs_workers_on_gpus_and_their_servers_on_cpus():
    changes = {"parallelism.pipeline": 1, "synchronization.scheme": "parameter-server"}
    path = save_plan("servers.toml", changes)
    agent = ["-m", "torch.distributed.run", "--nproc-per-node=3", "--master-addr=127.0.0.1"]
    command = ["-m", "rehearsal", "validate", path, "--device", "cuda", "--steps", "1", "--json"]

    (output,) = run_concurrently([([*agent, f"--master-port={free_port()}", *command], {})])

    (plan,) = json.loads(output)["plans"]
    assert (plan["ledger_equal"], plan["measured"]["is_mock"]) == (True, True)


def test_ranks_that_outnumber_the_gpus_share_them_and_gloo_runs_all_but_sends():
    changes = {"parallelism.pipeline": 1, "batch.global": 18, "cluster.gpus_per_node": 9}
    shared = rehearsal.run(PIPELINE, overrides=changes, device="cuda", steps=1)
    assert shared.to_json()["ranks_per_gpu"] == 2
    with pytest.raises(UnrunnableError, match="Gloo cannot send"):
        rehearsal.run(PIPELINE, device="cuda", backend="gloo")
    result = rehearsal.validate(
        PIPELINE, overrides={"parallelism.pipeline": 1}, device="cuda", backend="gloo", steps=1
    )
    assert result.details.is_comm_as_predicted


def test_calibration_runs_every_benchmark_and_stores_none(monkeypatch, short_benchmarks):
    models = (*TOY_GRID.models, (lstm_config(1, 16, 4, 20), (2,)))
    monkeypatch.setitem(GRIDS, "quick-gpu", TOY_GRID._replace(models=models))
    lines = []

    machine_calibration.calibrate(
        Path("machine.toml"), device="cuda", formats=("fp16",), grid="quick-gpu", log=lines.append
    )

    log = "\n".join(lines)
    for part in ("nccl timings", "fp16 convolutions", "operators of lstm", "host times and"):
        assert part in log
    assert "median error" not in log  # of a fit to made-up times
    profile = tomllib.loads(Path("machine.toml").read_text())
    assert MOCK_NOTE in profile["basis"]
    assert not any(map(profile.get, ("kernels", "links", "exchanges", "constants", "parameters")))
    plan = make_plan(GPT, cluster__device="h100", cluster__fabric="nvlink-4")
    calibrated = rehearsal.simulate(plan.replace({"cluster.device": "machine.toml"}))
    assert calibrated.step_time_s == pytest.approx(rehearsal.simulate(plan).step_time_s)


def test_links_of_two_nodes_are_benchmarked_and_not_stored(capfd):
    command = ["-m", "rehearsal", "calibrate", "--links", "--device", "cuda", "--budget", "2"]
    nodes = torchrun_commands(1, *command)

    run_concurrently(
        ([*MOCK, "--node", str(node), sys.executable, *arguments], variables)
        for node, (arguments, variables) in enumerate(nodes)
    )

    log = capfd.readouterr().err
    assert "nccl timings of 2 x 1 h100" in log
    assert log.count(MOCK_NOTE) == 1
    assert "B/s" not in log
    assert tomllib.loads(Path("links.toml").read_text()).keys() == {"format", "basis", "base"}
    plan = Plan.from_mapping(PIPELINE, TWO_NODES)
    calibrated = rehearsal.simulate(plan.replace({"cluster.profile": "links.toml"}))
    assert calibrated.step_time_s == pytest.approx(rehearsal.simulate(plan).step_time_s)


def test_gpu_suite_compares_memory_and_scores_no_time(capsys, short_benchmarks):
    assert gpu_suite.main(["suite", "--grid", "toy", "--budget", "3000"]) == 0

    results = tomllib.loads(Path("suite/results.toml").read_text())
    assert MOCK_NOTE in capsys.readouterr().out
    assert not Path("suite/scores.toml").exists()
    assert {row["mode"] for row in results["steps"]} == {"eager", "graph"}
    assert "fp8 product" in {row["kind"] for row in results["copies"]}
    rows = [*results["splits"], *results["steps"]]
    assert all("peak_error" in row for row in rows)
    # A toy step may fit in a segment that an earlier benchmark has reserved.
    assert all("reserved_error" in row for row in results["splits"])
    rows += results["copies"]
    assert not any({"step", "measured", "error", "time"} & row.keys() for row in rows)


def test_one_rank_job_measures_memory_and_fails_its_kernel_observation(monkeypatch):
    monkeypatch.setattr(one_rank, "build_host_probe", lambda _: None)  # the next test runs one
    Path("one-rank.sh").write_text(rehearsal.export_one_rank(FSDP_JOB))

    process = subprocess.run(
        ["bash", "one-rank.sh", "--steps", "1"],
        env=os.environ | {"PYTHON": sys.executable, "HF_HUB_OFFLINE": "1"},
        capture_output=True,
        text=True,
        check=False,
    )

    assert process.returncode == 0, process.stderr
    assert NO_GPU_KERNELS in process.stderr
    assert MOCK_NOTE in process.stdout
    shallow, deep = json.loads(Path("one-rank.json").read_text())["runs"]
    assert (list(deep["failures"]), deep["kernels_s"]) == (["kernels"], {})
    assert 0 < shallow["passes_peak_bytes"] < deep["passes_peak_bytes"] < deep["reserved_bytes"]
    with pytest.raises(PlanError, match=MOCK_NOTE):
        rehearsal.calibrate([(FSDP_JOB, "one-rank.json")])


def test_host_probe_of_a_one_rank_job_takes_its_steps(tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    job = one_rank.build_one_rank_job(Plan.from_mapping(FSDP_JOB))
    probe = job.description["groups"][-1][0]
    Path(probe["program"]).write_text(job.programs[probe["program"]])
    runner = JobRunner(tmp_path, job.description | {"groups": [[probe]]}, (), Path("probe.json"))

    runner.measure(1, is_sequential=True)

    (run,) = runner.result.runs
    assert run.is_host_probe
    assert run.failures == {}
    assert len(run.step_times_s) == 1


def test_ranks_start_with_the_nccl_settings_of_their_plan():
    keys = {"p2p": False, "nvls": False, "algorithm": "ring", "device": "h100", "fabric": None}
    result = rehearsal.validate(make_plan(GPT).replace(keys), device="cuda", steps=1).to_json()
    assert result["ledger_equal"]
    environment = result["plans"][0]["measured"]["environment"]
    expected = {"NCCL_ALGO": "allreduce:Ring", "NCCL_P2P_DISABLE": "1", "NCCL_NVLS_ENABLE": "0"}
    assert expected.items() <= environment.items()


@pytest.mark.parametrize(("device", "kernel"), [("h100", "cudnn"), ("a100", "efficient")])
def test_latent_attention_is_predicted_with_the_kernel_that_takes_its_heads(device, kernel):
    model = {"name": "deepseek-v2-lite", "layers": 1, "sequence_length": 1024, "vocabulary": 1024}
    Plan(model=model, batch={"global": 1}, cluster={"device": device}).save("plan.toml")
    options = ["validate", "plan.toml", "--device", "cuda", "--steps", "1", "--json"]
    command = [sys.executable, *MOCK, "--device", device, sys.executable, "-m", "rehearsal"]
    (run,) = json.loads(subprocess.check_output([*command, *options]))["plans"]
    assert run["measured"]["environment"]["attention"] == kernel


@pytest.mark.parametrize(
    ("synchronization", "op"),
    [
        ({"scheme": "all-reduce"}, "all-reduce"),
        ({"scheme": "local-sgd"}, "all-reduce"),
        ({"scheme": "gossip"}, "send"),
        ({"scheme": "downpour"}, "push"),
        ({"scheme": scheme_functions.local_sgd}, "all-reduce"),
        ({"scheme": scheme_functions.d_psgd}, "send"),
    ],
    ids=lambda value: (
        value if isinstance(value, str) else getattr(value["scheme"], "__name__", value["scheme"])
    ),
)
def test_validate_logs_every_step_and_message_with_cuda_events(synchronization, op):
    plan = PIPELINE | {"parallelism": {}, "synchronization": synchronization}
    result = rehearsal.validate(plan, device="cuda", steps=3, plot_timeline="workers.svg")

    timeline = result.worker_timeline
    exchanges = [each for each in (*timeline.messages, *timeline.collectives) if each.op == op]
    assert len(exchanges) == (3 if op == "all-reduce" else 2 * 3)
    assert "measured" in Path("workers.svg").read_text("utf-8")
