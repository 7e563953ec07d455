"""Whether ranks fit on a machine is said before any of them starts."""

from types import SimpleNamespace

import pytest

torch = pytest.importorskip("torch")

from small_plans import MLP, plan_of  # noqa: E402
from test_verbs import called, plan_file  # noqa: E402, F401 - a fixture

from rehearsal.calibration.torch_engine import running  # noqa: E402
from rehearsal.calibration.torch_engine.errors import UnrunnableError  # noqa: E402
from rehearsal.calibration.torch_engine.processes import gpus, resources  # noqa: E402
from rehearsal.calibration.torch_engine.processes.fork_client import fork_client  # noqa: E402
from rehearsal.simulator.errors import Infeasible  # noqa: E402
from rehearsal.simulator.planning.plan import Plan  # noqa: E402
from rehearsal.simulator.prediction.memory.peak import memory  # noqa: E402
from rehearsal.simulator.prediction.step.job import prepare  # noqa: E402

MIB = 2**20


def test_a_rank_needs_its_tensors_and_its_process():
    job = prepare(plan_of(MLP))
    parts, _ = memory(job)
    assert resources.needs(job, "cpu") == parts.allocated - parts.workspace + 127 * MIB


def test_a_rank_needs_only_its_shard():
    """Llama 3 70B is 282 GB in fp32; with FSDP on 64 GPUs a rank fits in 80 GB."""
    plan = Plan.load("plans/llama3-8b-128gpu-fsdp.toml")
    plan = plan.replace({"model.name": "llama3-70b"}, nodes=8, micro=1)
    assert resources.needs(prepare(plan), "cuda") < 80e9


def test_ranks_that_do_not_fit_are_refused(capsys, plan_file, monkeypatch):  # noqa: F811
    def start(*_):
        raise AssertionError("a rank was started")

    monkeypatch.setattr(running, "free_memory", lambda: 200.0 * MIB)
    monkeypatch.setattr(type(fork_client()), "start", start)
    code, _, err = called(capsys, "run", plan_file)
    assert code == 3
    assert "2 ranks at 1" in err
    assert "in total, but this machine has 210 MB free" in err


def test_hosts_of_servers_count(monkeypatch):
    """Two ranks and their host need more than 3 x 127 MiB."""
    served = plan_of(MLP, synchronization__scheme="parameter-server")
    monkeypatch.setattr(running, "free_memory", lambda: 3 * 127.0 * MIB)
    with pytest.raises(Infeasible, match="2 ranks"):
        running.run(served)


@pytest.mark.skipif(torch.version.cuda is not None, reason="torch has CUDA")
def test_a_torch_for_cpus_is_no_torch_for_gpus(capsys, plan_file):  # noqa: F811
    code, _, err = called(capsys, "run", plan_file, "--device", "cuda")
    assert code == 2
    assert "the installed torch is a CPU-only build" in err


class StartedError(Exception):
    """Raised with the backend, in place of starting ranks."""


def backend_on(monkeypatch, free, plan, **options):
    """The backend that a run chooses on GPUs with so much free memory."""

    def start(_world, _task, backend, **_):
        raise StartedError(backend)

    found = [gpus.Gpu(f"GPU-{number}", each) for number, each in enumerate(free)]
    monkeypatch.setattr(gpus, "local_gpus", lambda: found)
    monkeypatch.setattr(running.World, "__enter__", lambda world: world)
    monkeypatch.setattr(running.World, "run", start)
    with pytest.raises(StartedError) as started:
        running.run(plan, running.Options(device="cuda", **options))
    return str(started.value)


def test_gloo_carries_gpu_tensors_only_on_request(monkeypatch):
    plan = plan_of(MLP)
    assert backend_on(monkeypatch, (1e12, 1e12), plan) == "cuda:nccl,cpu:gloo"
    assert backend_on(monkeypatch, (1e12,), plan, backend="gloo") == "gloo"
    with pytest.raises(UnrunnableError, match=r"2 ranks would share 1.*--backend gloo"):
        backend_on(monkeypatch, (1e12,), plan)
    with pytest.raises(Infeasible, match="a GPU has"):
        backend_on(monkeypatch, (1e12, 1e6), plan)


def test_a_server_process_needs_no_gpu(monkeypatch):
    served = plan_of(MLP, synchronization__scheme="parameter-server")
    assert backend_on(monkeypatch, (1e12, 1e12), served) == "cuda:nccl,cpu:gloo"


def test_nccl_is_refused_on_a_cpu(capsys, plan_file):  # noqa: F811
    code, _, err = called(capsys, "run", plan_file, "--backend", "nccl")
    assert (code, "--backend nccl requires --device cuda" in err) == (2, True)


def test_hogwild_is_refused_on_gpus():
    plan = Plan.load("plans/hogwild-rcv1-10threads.toml")
    with pytest.raises(UnrunnableError, match="share their weights in host memory"):
        running.run(plan, running.Options(device="cuda"))


def test_a_rocm_build_counts_as_a_gpu_build(monkeypatch):
    monkeypatch.setattr(gpus, "run_path", lambda _: {"cuda": None, "hip": "6.4"})
    answer = SimpleNamespace(returncode=0, stdout='[["GPU-0", 1e9]]\n')
    monkeypatch.setattr(gpus.subprocess, "run", lambda *_, **__: answer)
    assert gpus.local_gpus() == [("GPU-0", 1e9)]


def test_a_launched_rank_queries_only_its_own_gpu(monkeypatch):
    """Under --gpus-per-task every rank sees a GPU 0; UUIDs tell them apart."""
    asked, other = [], gpus.Gpu("GPU-a", 1e9)
    monkeypatch.setattr(gpus, "_require_gpu_build", list)
    monkeypatch.setattr(gpus, "query", lambda n: asked.append(n) or gpus.Gpu("GPU-b", 1))
    world = SimpleNamespace(
        launch=SimpleNamespace(rank=2), local_rank=5, all_gather=lambda own: [other, None, own]
    )
    assert gpus.gpu_backend(gpus.gpus_of_ranks([0, 2], world)) == gpus.NCCL
    assert asked == [5]
    with pytest.raises(UnrunnableError, match="no GPU on rank 1"):
        gpus.gpus_of_ranks([0, 1], world)
