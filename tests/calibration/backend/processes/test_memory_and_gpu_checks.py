"""Memory and GPU requirements are checked before any rank starts."""

from functools import partial
from unittest import mock

import pytest

torch = pytest.importorskip("torch")

from rehearsal.calibration.backend import runner  # noqa: E402
from rehearsal.calibration.backend.errors import UnrunnableError  # noqa: E402
from rehearsal.calibration.backend.processes import (  # noqa: E402
    gpus,
    memory_check,
    plan_ranks,
)
from rehearsal.calibration.backend.processes.local_world import get_fork_client  # noqa: E402
from rehearsal.calibration.backend.processes.rank_placement import LOOPBACK_INTERFACE  # noqa: E402
from rehearsal.simulator.errors import Infeasible  # noqa: E402
from rehearsal.simulator.memory.peak import peak_breakdown_and_rank  # noqa: E402
from rehearsal.simulator.planning.plan import Plan  # noqa: E402
from rehearsal.simulator.prediction.freeze import freeze_plan  # noqa: E402
from rehearsal.simulator.prediction.step.job import build_job  # noqa: E402
from tests.calibration.backend.small_plans import MLP, make_plan  # noqa: E402
from tests.calibration.backend.test_run_and_validate_commands import plan_file, run_cli  # noqa: E402, F401 - a fixture
from tests.calibration.backend.worlds import fail_in_driver, find_no_gpu, find_one_gpu  # noqa: E402

MIB = 2**20


def test_cpu_rank_needs_tensor_memory_plus_process_overhead():
    job = build_job(freeze_plan(make_plan(MLP)))
    breakdown, _ = peak_breakdown_and_rank(job)
    assert (
        memory_check.required_bytes_per_rank(job, "cpu")
        == breakdown.allocated - breakdown.workspace + 127 * MIB
    )


def test_fsdp_rank_needs_memory_only_for_its_shard():
    """Llama 3 70B is 282 GB in fp32; with FSDP on 64 GPUs a rank fits in 80 GB."""
    plan = Plan.load("plans/llama3-8b-128gpu-fsdp.toml")
    plan = plan.replace({"model.name": "llama3-70b"}, nodes=8, micro=1)
    assert memory_check.required_bytes_per_rank(build_job(freeze_plan(plan)), "cuda") < 80e9


def test_ranks_that_exceed_host_memory_are_rejected(capsys, plan_file, monkeypatch):  # noqa: F811
    def fail_on_start(*_):
        raise AssertionError("a rank was started")

    monkeypatch.setattr(plan_ranks, "free_memory", lambda: 200.0 * MIB)
    monkeypatch.setattr(type(get_fork_client()), "start", fail_on_start)
    code, _, err = run_cli(capsys, "run", plan_file)
    assert code == 3
    assert "2 ranks at 1" in err
    assert "in total, but this machine has 200 MiB free" in err


def test_parameter_server_process_counts_towards_the_required_host_memory(monkeypatch):
    """Two ranks and a server exceed the free memory, three times one process's overhead."""
    server_plan = make_plan(MLP, synchronization__scheme="parameter-server")
    monkeypatch.setattr(plan_ranks, "free_memory", lambda: 3 * 127.0 * MIB)
    with pytest.raises(Infeasible, match="2 ranks"):
        runner.run(server_plan)


def test_cpu_only_torch_build_rejects_device_cuda(capsys, plan_file, monkeypatch):  # noqa: F811
    monkeypatch.setattr(gpus, "run_path", lambda _: {"cuda": None, "hip": None})
    code, _, err = run_cli(capsys, "run", plan_file, "--device", "cuda")
    assert code == 2
    assert "the installed torch is a CPU-only build" in err


class StartedError(Exception):
    """Raised with the backend's name instead of starting ranks."""


def selected_backend(monkeypatch, free_bytes_by_gpu, plan, **options):
    """Return the backend that a run selects on GPUs with this much free memory."""

    def raise_backend(_world, _task, backend, **_):
        raise StartedError(backend)

    gpu_infos = [
        gpus.GpuInfo(f"GPU-{index}", free_bytes)
        for index, free_bytes in enumerate(free_bytes_by_gpu)
    ]
    monkeypatch.setattr(gpus, "local_gpus", lambda: gpu_infos)
    monkeypatch.setattr(plan_ranks.LocalWorld, "__enter__", lambda world: world)
    monkeypatch.setattr(plan_ranks.LocalWorld, "run", raise_backend)
    with pytest.raises(StartedError) as caught:
        runner.run(plan, runner.ExecutionOptions(device="cuda", **options))
    return str(caught.value)


def test_gloo_is_used_on_gpus_only_on_request(monkeypatch):
    plan = make_plan(MLP)
    assert selected_backend(monkeypatch, (1e12, 1e12), plan) == "cuda:nccl,cpu:gloo"
    assert selected_backend(monkeypatch, (1e12,), plan, backend="gloo") == "gloo"
    assert selected_backend(monkeypatch, (1e12,), plan) == "cuda:nccl,cpu:gloo"
    with pytest.raises(Infeasible, match=r"a rank needs .*iB, but a GPU has 977 KiB free"):
        selected_backend(monkeypatch, (1e12, 1e6), plan)


def test_point_of_a_sweep_does_not_share_a_gpu(monkeypatch):
    with pytest.raises(UnrunnableError, match="2 ranks would share 1"):
        selected_backend(monkeypatch, (1e12,), make_plan(MLP), is_swept=True)


@pytest.mark.parametrize(("num_gpus", "num_hosts"), [(1, 4), (3, 4), (4, 0)])
def test_nccl_takes_ranks_for_separate_hosts_only_if_they_share_gpus(
    monkeypatch, num_gpus, num_hosts
):
    """Otherwise it would send through sockets in place of NVLink."""
    worlds = []
    create_world = plan_ranks.LocalWorld.__init__

    def record_world(world, *args, **kwargs):
        worlds.append(world)
        create_world(world, *args, **kwargs)

    monkeypatch.setattr(plan_ranks.LocalWorld, "__init__", record_world)

    selected_backend(monkeypatch, (1e12,) * num_gpus, make_plan(MLP, cluster__gpus_per_node=4))

    environments = [slot.build_environment() for slot in worlds[-1].slots]
    assert len({each["NCCL_HOSTID"] for each in environments if "NCCL_HOSTID" in each}) == num_hosts
    assert {each["NCCL_SOCKET_IFNAME"] for each in environments} == {LOOPBACK_INTERFACE}


def test_small_gpu_needs_memory_only_for_its_own_stage(monkeypatch):
    """The first stage needs over 30 GB, and the second under 16 GB."""
    groups = [{"device": "a100", "nodes": 1}, {"device": "v100", "nodes": 1}]
    job = {"model.name": "llama3.2-3b", "model.sequence_length": 512, "precision": "fp16"}
    layout = {"batch.global": 2, "batch.micro": 1, "pipeline": 2, "stages": [26, 2]}
    plan = Plan.from_mapping({}, job | layout | {"cluster.groups": groups, "link": "roce-100"})
    assert selected_backend(monkeypatch, (80e9, 16e9), plan) == gpus.NCCL_BACKEND
    with pytest.raises(Infeasible, match=r"rank 0 needs .* start the nodes in the plan's order"):
        selected_backend(monkeypatch, (16e9, 80e9), plan)


def test_server_process_needs_no_gpu(monkeypatch):
    server_plan = make_plan(MLP, synchronization__scheme="parameter-server")
    worker_backends = []

    def record_partial(function, *args):
        if function is plan_ranks.run_with_servers:
            worker_backends.append(args[:2])
        return partial(function, *args)

    monkeypatch.setattr(plan_ranks, "partial", record_partial)

    assert selected_backend(monkeypatch, (1e12, 1e12), server_plan) == "gloo"  # of all processes
    assert worker_backends == [(2, "cuda:nccl,cpu:gloo")]


def test_nccl_backend_is_rejected_on_cpu(capsys, plan_file):  # noqa: F811
    code, _, err = run_cli(capsys, "run", plan_file, "--backend", "nccl")
    assert (code, "--backend nccl requires --device cuda" in err) == (2, True)


def test_hogwild_is_rejected_on_gpus():
    plan = Plan.load("plans/hogwild-rcv1-10threads.toml")
    with pytest.raises(UnrunnableError, match="share their weights in host memory"):
        runner.run(plan, runner.ExecutionOptions(device="cuda"))


def test_rocm_build_counts_as_a_gpu_build(monkeypatch):
    monkeypatch.setattr(gpus, "run_path", lambda _: {"cuda": None, "hip": "6.4"})
    monkeypatch.setattr(gpus, "query_all", find_one_gpu)
    assert gpus.local_gpus() == [("GPU-0", 1e9)]


@pytest.mark.parametrize(
    ("query", "reason"),
    [(find_no_gpu, "torch finds no GPU"), (fail_in_driver, "driver is too old")],
)
def test_gpu_build_without_a_usable_gpu_gives_the_reason(monkeypatch, query, reason):
    monkeypatch.setattr(gpus, "_require_gpu_build", list)
    monkeypatch.setattr(gpus, "query_all", query)
    with pytest.raises(UnrunnableError, match=f"{reason}; use --device cpu"):
        gpus.local_gpus()


def test_rank_under_a_launcher_queries_only_its_own_gpu(monkeypatch):
    """Under --gpus-per-task every rank sees a GPU 0; UUIDs tell them apart."""
    queries = []
    monkeypatch.setattr(
        gpus, "_query_in_rank", lambda query: queries.append(query) or [gpus.GpuInfo("GPU-b", 1)]
    )
    world = mock.Mock(local_rank=5)
    world.all_gather = lambda own: [gpus.GpuInfo("GPU-a", 1e9), "torch finds no GPU", own]
    assert gpus.ranks_per_gpu(gpus.assign_gpus([0, 2], world)) == 1
    with pytest.raises(UnrunnableError, match="rank 1: torch finds no GPU"):
        gpus.assign_gpus([0, 1], world)
    assert [query.args for query in queries] == [(5,)]
