"""Sweeps give the same results serially, in parallel, on a cluster and on resume."""

import os
import signal
import socket
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager
from importlib.util import find_spec
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pytest

from rehearsal import Plan, scale
from rehearsal.simulator.errors import MissingOptional, PlanError
from rehearsal.simulator.prediction.sweeping import cache, executor, point_evaluation
from rehearsal.simulator.prediction.sweeping.executor import NoCluster, SweepExecutor
from tests.paths import ROOT
from tests.samples.small_plans import make_small_plan

SWEEP_GRID = {"batch.micro": [1, 2], "parallelism.tensor": [1, 2, 3, 4]}
LAYERS = "model.layers"
LONG_SWEEP_SCRIPT = """
import sys
from rehearsal import scale
from rehearsal.simulator.prediction.sweeping import cache
from tests.simulator.prediction.sweeping.test_sweeping import LAYERS, small_plan
cache._MIN_SWEEP_TIME = 0
scale(small_plan(), {LAYERS: list(range(4, 4000, 4))})
"""


def small_plan():
    return make_small_plan(data=4, per_node=4, microbatches=4, heads=4)


@pytest.fixture
def cache_dir(tmp_path, monkeypatch):
    """Use a private cache directory, and make sweeps write to it immediately."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr(cache, "_MIN_SWEEP_TIME", 0)
    return tmp_path


@pytest.fixture
def forbid_prediction(monkeypatch):
    def fail(*_, **__):
        raise AssertionError("this was known")

    return lambda: monkeypatch.setattr(point_evaluation, "predict_metrics", fail)


# -- cache -----------------------------------------------------------------------------


def test_cached_points_are_not_predicted_again(cache_dir, forbid_prediction):
    uncached = scale(small_plan(), SWEEP_GRID)
    forbid_prediction()
    cached = scale(small_plan(), SWEEP_GRID)
    assert cached.points == uncached.points
    assert cached.text() == uncached.text()
    with pytest.raises(AssertionError):
        scale(small_plan(), SWEEP_GRID, fresh=True)
    with pytest.raises(AssertionError):
        scale(small_plan(), SWEEP_GRID, "analytical")
    with pytest.raises(AssertionError):
        scale(small_plan().replace({"model.hidden": 512}), SWEEP_GRID)


def test_fresh_sweep_predicts_a_repeated_point_once(cache_dir, forbid_prediction):
    plan, changes = small_plan(), {"batch.micro": 2}
    request = point_evaluation.PointRequest(plan, changes, changes, "analytical", 4)
    with SweepExecutor() as serial:
        evaluator = point_evaluation.PointEvaluator(plan, serial, is_fresh=True)
        first = list(evaluator.evaluate([request]))
        forbid_prediction()
        assert list(evaluator.evaluate([request])) == first
    assert first[0][1].status == "completed"


def test_cache_restores_automatically_chosen_settings(cache_dir, forbid_prediction):
    unset_keys = {"batch.micro": None, "parallelism.zero": None}
    large = small_plan().replace({**unset_keys, "model.hidden": 8192, "model.layers": 8})
    grid = {"model.heads": [64]}
    uncached = scale(large, grid)
    assert uncached.points[0].plan.parallelism.zero
    forbid_prediction()
    assert scale(large, grid).points == uncached.points


def test_cache_restores_automatic_activation_offload(cache_dir, forbid_prediction):
    plan_data = {
        "model": {"name": "llama3-8b"},
        "batch": {"global": 8, "micro": 1},
        "cluster": {"device": "h100", "gpus_per_node": 8},
    }
    changes = {"training.library": "maxtext", "cluster.device": "tpu-v6e"}
    changes |= {"parallelism.recompute": "all-but-qkv", "batch.micro": 3, "batch.global": 24}
    plan = Plan.from_mapping(plan_data, changes)
    grid = {"batch.global": [24]}
    (uncached,) = scale(plan, grid).points
    forbid_prediction()
    (cached,) = scale(plan, grid).points
    assert cached.plan.training.offload_activations
    assert cached == uncached


def test_cache_files_of_other_code_versions_are_deleted(cache_dir, monkeypatch):
    scale(small_plan(), SWEEP_GRID)
    monkeypatch.setattr(cache, "code_version", lambda: "other")
    scale(small_plan(), SWEEP_GRID)
    (file,) = cache_dir.rglob("*.jsonl")
    assert file.stem.endswith("-other")


def test_quick_sweep_writes_no_cache_file(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    scale(small_plan(), {"batch.micro": [1]})
    assert list(tmp_path.iterdir()) == []


def test_unwritable_cache_directory_does_not_stop_sweep(cache_dir, monkeypatch):
    (cache_dir / "rehearsal").write_text("a file")
    assert len(scale(small_plan(), SWEEP_GRID).points) == 8


def test_killed_sweep_resumes_from_cache(cache_dir):
    program = subprocess.Popen([sys.executable, "-c", LONG_SWEEP_SCRIPT], env=os.environ)
    while not (files := list(cache_dir.rglob("*.jsonl"))) or files[0].stat().st_size < 1e4:
        assert program.poll() is None
        time.sleep(0.01)
    time.sleep(Random().uniform(0, 0.1))
    program.send_signal(signal.SIGKILL)
    program.wait()
    lines = files[0].read_text().splitlines()
    # Truncate the last line at a random position.
    files[0].write_text("\n".join(lines)[: -Random().randrange(1, 200)])
    grid = {LAYERS: list(range(4, 80, 4))}
    resumed, fresh = scale(small_plan(), grid), scale(small_plan(), grid, fresh=True)
    assert resumed.to_csv() == fresh.to_csv()


# -- backends --------------------------------------------------------------------------


def double(number):
    return 2 * number


def test_few_quick_tasks_run_without_starting_worker_processes(monkeypatch):
    monkeypatch.setattr(executor, "local_backend", None)
    with SweepExecutor() as sweep_executor:
        assert list(sweep_executor.map_unordered(double, range(3))) == [(0, 0), (1, 2), (2, 4)]


@pytest.mark.parametrize(
    ("task_times", "num_cores", "starts_workers"),
    [
        ([1.1] + [0.1] * 47, 64, False),  # the first task pays for the imports
        ([0.5] * 28, 2, False),
        ([0.5] * 28, 64, True),
        ([30, 30, 30], 2, True),
    ],
)
def test_workers_start_only_if_they_save_time(monkeypatch, task_times, num_cores, starts_workers):
    spent, requests = [], []
    monkeypatch.setattr(executor, "time", SimpleNamespace(process_time=lambda: sum(spent)))
    monkeypatch.setattr(executor.os, "cpu_count", lambda: num_cores)
    monkeypatch.setattr(SweepExecutor, "_get_backend", lambda _: requests.append("workers"))
    with SweepExecutor() as sweep_executor:
        assert len([*sweep_executor.map_unordered(spent.append, task_times)]) == len(task_times)
    assert bool(requests) == starts_workers


def test_parallel_sweep_equals_serial_sweep(monkeypatch):
    pytest.importorskip("joblib")
    serial = scale(small_plan(), SWEEP_GRID)
    monkeypatch.setattr(executor, "_MIN_SERIAL_TIME", 0)
    monkeypatch.setattr(executor, "_MIN_PARALLEL_WORK", 0)
    assert scale(small_plan(), SWEEP_GRID, fresh=True).points == serial.points


@pytest.mark.parametrize("joblib", [None, SimpleNamespace(__version__="1.4.2")], ids=["no", "old"])
def test_sweep_runs_serially_without_a_usable_joblib(monkeypatch, joblib):
    monkeypatch.setitem(sys.modules, "joblib", joblib)
    with SweepExecutor(start_parallel=True) as executor:
        assert dict(executor.map_unordered(double, range(3))) == {0: 0, 1: 2, 2: 4}


@contextmanager
def dask_process(*arguments):
    """Run a Dask scheduler or worker, and yield its address."""
    script = Path(__file__).with_name("dask_node.py")
    program = subprocess.Popen(
        [sys.executable, str(script), *arguments],
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        text=True,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
    )
    try:
        yield program.stdout.readline().strip()
    finally:
        program.kill()
        program.communicate()


@pytest.fixture
def dask(monkeypatch):
    """Import Dask, patched so that it does not probe for this machine's address."""
    distributed = pytest.importorskip("distributed")
    monkeypatch.setattr(distributed.utils, "_get_ip", lambda *_, **__: "127.0.0.1")
    return pytest.importorskip("dask")


@pytest.mark.extras
@pytest.mark.timeout(120)
def test_dask_sweep_equals_local_sweep(dask):
    local_result = scale(small_plan(), SWEEP_GRID)
    with ExitStack() as processes:
        scheduler = processes.enter_context(dask_process())
        for _ in range(2):
            processes.enter_context(dask_process(scheduler))
        address = scheduler.replace("tcp", "dask")
        dask_result = scale(small_plan(), SWEEP_GRID, on=address, fresh=True)
    assert dask_result.points == local_result.points


@pytest.mark.extras
def test_unreachable_dask_scheduler_is_reported(dask, simulate):
    with socket.socket() as unlistening_socket:  # bound but not listening
        unlistening_socket.bind(("127.0.0.1", 0))
        address = f"dask://127.0.0.1:{unlistening_socket.getsockname()[1]}"
        with (
            dask.config.set({"distributed.comm.timeouts.connect": "200ms"}),
            pytest.raises(NoCluster, match="cannot connect to a Dask scheduler"),
        ):
            scale(small_plan(), SWEEP_GRID, on=address, fresh=True)


def test_ray_backend_returns_all_results_although_it_cannot_stream_them(monkeypatch):
    """A mock Ray: joblib's threading backend, restricted to returning lists."""
    joblib = pytest.importorskip("joblib")
    threading_backend = joblib._parallel_backends.ThreadingBackend

    class ListOnlyBackend(threading_backend):
        supports_return_generator = False

    calls = []
    ray = SimpleNamespace(
        init=lambda **options: calls.append(options["address"]),
        remote=lambda function: SimpleNamespace(remote=function),
        get=lambda value: value,
        exceptions=SimpleNamespace(RayActorError=OSError),
        cluster_resources=lambda: {"CPU": 2.0},
        shutdown=lambda: calls.append("shutdown"),
    )
    register = lambda: joblib.register_parallel_backend("ray", ListOnlyBackend)  # noqa: E731
    monkeypatch.setitem(sys.modules, "ray", ray)
    name = "ray.util.joblib"
    monkeypatch.setitem(sys.modules, name, SimpleNamespace(register_ray=register))
    with SweepExecutor("ray://127.0.0.1:1") as executor:
        results = dict(executor.map_unordered(double, range(40)))
    assert results == {number: 2 * number for number in range(40)}
    assert calls == ["ray://127.0.0.1:1", "shutdown"]


RAY_TASK_SCRIPT = """
import pickle
import ray
from rehearsal.simulator.prediction.sweeping.executor import make_version_task

task = make_version_task(ray)  # only wrapped: `task.remote()` would start a cluster
assert isinstance(task, ray.remote_function.RemoteFunction)
print(pickle.loads(ray.cloudpickle.dumps(task._function))())
assert not ray.is_initialized()
"""


@pytest.mark.extras
@pytest.mark.skipif(find_spec("ray") is None, reason="needs ray[client]")
def test_real_ray_can_wrap_and_pickle_the_code_version_task():
    """Runs in a subprocess, because importing Ray changes `sys.path` and logging."""
    command = [sys.executable, "-c", RAY_TASK_SCRIPT]
    process = subprocess.run(command, capture_output=True, text=True, check=False)
    assert process.stdout.strip() == cache.code_version(), process.stderr
    assert process.returncode == 0


@pytest.mark.parametrize("error_type", [ConnectionError, ValueError, RuntimeError])
def test_ray_connection_error_is_reported(monkeypatch, error_type):
    pytest.importorskip("joblib")

    def init(**options):
        raise error_type("its own reason")

    monkeypatch.setitem(sys.modules, "ray", SimpleNamespace(init=init))
    with pytest.raises(NoCluster, match=r"127\.0\.0\.1:1: its own reason"):
        scale(small_plan(), SWEEP_GRID, on="ray://127.0.0.1:1", fresh=True)


def test_missing_ray_error_suggests_installing_ray_client(monkeypatch):
    monkeypatch.setitem(sys.modules, "ray", None)
    with pytest.raises(MissingOptional, match=r"pip install 'ray\[client\]'"):
        scale(small_plan(), SWEEP_GRID, on="ray://127.0.0.1:1", fresh=True)


def test_invalid_cluster_address_is_rejected_before_connecting(simulate):
    for address in ("dask:8786", "ftp://there:1", "dask://there"):
        with pytest.raises(PlanError, match="use dask://host:port"):
            scale(small_plan(), SWEEP_GRID, on=address)


def test_missing_dask_package_is_reported(monkeypatch):
    monkeypatch.setitem(sys.modules, "distributed", None)
    with pytest.raises(MissingOptional, match="distributed is not installed"):
        scale(small_plan(), SWEEP_GRID, on="dask://127.0.0.1:1", fresh=True)
