"""Sweeps: the same table here, on all cores, on a cluster and after a kill."""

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

from rehearsal import scale
from rehearsal.simulator.errors import MissingOptional, PlanError
from rehearsal.simulator.prediction.sweeping import cores, kept, predicting
from rehearsal.simulator.prediction.sweeping.clusters import NoCluster
from rehearsal.simulator.prediction.sweeping.cores import Cores
from tests.laws.small_plans import plan

OVER = {"batch.micro": [1, 2], "parallelism.tensor": [1, 2, 3, 4]}
LAYERS = "model.layers"
KILLED = """""
import sys
from rehearsal import scale
from rehearsal.simulator.prediction.sweeping import predicting
from rehearsal.simulator.prediction.sweeping import kept
from tests.simulator.test_sweeping import LAYERS, small
kept._PATIENCE = 0
scale(small(), {LAYERS: list(range(4, 4000, 4))})
"""


def small():
    return plan(data=4, per_node=4, microbatches=4, heads=4)


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """A cache of its own, in which sweeps keep everything at once."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr(kept, "_PATIENCE", 0)
    return tmp_path


@pytest.fixture
def never_predicted(monkeypatch):
    def refuse(*_, **__):
        raise AssertionError("this was known")

    return lambda: monkeypatch.setattr(predicting, "measured", refuse)


# -- what is kept ----------------------------------------------------------------------


def test_what_is_known_is_not_predicted_again(folder, never_predicted):
    first = scale(small(), OVER)
    never_predicted()
    again = scale(small(), OVER)
    assert again.points == first.points
    assert again.text() == first.text()
    with pytest.raises(AssertionError):
        scale(small(), OVER, fresh=True)
    with pytest.raises(AssertionError):
        scale(small(), OVER, "event")
    with pytest.raises(AssertionError):
        scale(small().replace({"model.hidden": 512}), OVER)


def test_what_a_plan_leaves_open_is_kept_with_its_point(folder, never_predicted):
    open_ = {"batch.micro": None, "parallelism.zero": None}
    large = small().replace({**open_, "model.hidden": 8192, "model.layers": 8})
    over = {"model.heads": [64]}
    first = scale(large, over)
    assert first.points[0].plan.parallelism.zero
    never_predicted()
    assert scale(large, over).points == first.points


def test_other_versions_of_the_code_leave_nothing(folder, monkeypatch):
    scale(small(), OVER)
    monkeypatch.setattr(kept, "code_version", lambda: "other")
    scale(small(), OVER)
    (file,) = folder.rglob("*.jsonl")
    assert file.stem.endswith("-other")


def test_quick_sweeps_write_nothing(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    scale(small(), {"batch.micro": [1]})
    assert list(tmp_path.iterdir()) == []


def test_a_folder_that_cannot_be_written_stops_nobody(folder, monkeypatch):
    (folder / "rehearsal").write_text("a file")
    assert len(scale(small(), OVER).points) == 8


def test_a_sweep_that_was_killed_goes_on_where_it_was(folder):
    program = subprocess.Popen([sys.executable, "-c", KILLED], env=os.environ)
    while not (files := list(folder.rglob("*.jsonl"))) or files[0].stat().st_size < 1e4:
        assert program.poll() is None
        time.sleep(0.01)
    time.sleep(Random().uniform(0, 0.1))
    program.send_signal(signal.SIGKILL)
    program.wait()
    found = files[0].read_text().splitlines()
    # As if the last line had been cut off, wherever it was.
    files[0].write_text("\n".join(found)[: -Random().randrange(1, 200)])
    over = {LAYERS: list(range(4, 80, 4))}
    again, unbroken = scale(small(), over), scale(small(), over, fresh=True)
    assert again.to_csv() == unbroken.to_csv()


# -- where it runs ---------------------------------------------------------------------


def double(number):
    return 2 * number


def test_few_quick_tasks_start_no_process(monkeypatch):
    monkeypatch.setattr(cores, "local", None)
    with Cores() as here:
        assert list(here.each(double, range(3))) == [(0, 0), (1, 2), (2, 4)]


def test_work_that_is_worth_it_goes_to_all_cores(monkeypatch):
    pytest.importorskip("joblib")
    here = scale(small(), OVER)
    monkeypatch.setattr(cores, "_PATIENCE", 0)
    monkeypatch.setattr(cores, "_WORTH", 0)
    assert scale(small(), OVER, fresh=True).points == here.points


def test_without_joblib_one_core_does_it_all(monkeypatch):
    monkeypatch.setitem(sys.modules, "joblib", None)
    with Cores(are_long=True) as here:
        assert dict(here.each(double, range(3))) == {0: 0, 1: 2, 2: 4}


@contextmanager
def node(*arguments):
    """Address of a scheduler or worker that runs meanwhile."""
    script = Path(__file__).with_name("dask_node.py")
    program = subprocess.Popen(
        [sys.executable, str(script), *arguments],
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        text=True,
        env={**os.environ, "PYTHONPATH": str(Path(__file__).parents[2])},
    )
    try:
        yield program.stdout.readline().strip()
    finally:
        program.kill()
        program.communicate()


@pytest.fixture
def dask(monkeypatch):
    """Dask, which asks nobody for the address of this machine."""
    distributed = pytest.importorskip("distributed")
    monkeypatch.setattr(distributed.utils, "_get_ip", lambda *_, **__: "127.0.0.1")
    return pytest.importorskip("dask")


@pytest.mark.timeout(120)
def test_two_workers_of_dask_have_the_same_answer(dask):
    here = scale(small(), OVER)
    with ExitStack() as nodes:
        scheduler = nodes.enter_context(node())
        for _ in range(2):
            nodes.enter_context(node(scheduler))
        address = scheduler.replace("tcp", "dask")
        there = scale(small(), OVER, on=address, fresh=True)
    assert there.points == here.points


def test_nobody_at_an_address_is_said(dask, simulate):
    with socket.socket() as silent:  # ours, and deaf
        silent.bind(("127.0.0.1", 0))
        address = f"dask://127.0.0.1:{silent.getsockname()[1]}"
        with (
            dask.config.set({"distributed.comm.timeouts.connect": "200ms"}),
            pytest.raises(NoCluster, match="cannot connect to a Dask scheduler"),
        ):
            scale(small(), OVER, on=address, fresh=True)


def test_ray_gets_short_rounds_as_it_returns_lists(monkeypatch):
    """A stand-in: joblib's own processes under Ray's name, lists only."""
    joblib = pytest.importorskip("joblib")
    threads = joblib._parallel_backends.ThreadingBackend

    class Lists(threads):
        supports_return_generator = False

    calls = []
    ray = SimpleNamespace(
        init=lambda **options: calls.append(options["address"]),
        remote=lambda function: SimpleNamespace(remote=function),
        get=lambda answer: answer,
        cluster_resources=lambda: {"CPU": 2.0},
        shutdown=lambda: calls.append("shutdown"),
    )
    register = lambda: joblib.register_parallel_backend("ray", Lists)  # noqa: E731
    monkeypatch.setitem(sys.modules, "ray", ray)
    name = "ray.util.joblib"
    monkeypatch.setitem(sys.modules, name, SimpleNamespace(register_ray=register))
    with Cores("ray://127.0.0.1:1") as there:
        found = dict(there.each(double, range(40)))
    assert found == {number: 2 * number for number in range(40)}
    assert calls == ["ray://127.0.0.1:1", "shutdown"]


RAY_TASK = """
import pickle
import ray
from rehearsal.simulator.prediction.sweeping.clusters import version_task

task = version_task(ray)  # only wrapped: `task.remote()` would start a cluster
assert isinstance(task, ray.remote_function.RemoteFunction)
print(pickle.loads(ray.cloudpickle.dumps(task._function))())
assert not ray.is_initialized()
"""


@pytest.mark.skipif(find_spec("ray") is None, reason="needs ray[client]")
def test_the_real_ray_remote_accepts_the_version_task():
    """In a process of its own, since importing Ray changes `sys.path` and logging."""
    command = [sys.executable, "-c", RAY_TASK]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.stdout.strip() == kept.code_version(), done.stderr
    assert done.returncode == 0


@pytest.mark.parametrize("kind", [ConnectionError, ValueError, RuntimeError])
def test_rays_reason_for_not_connecting_is_shown(monkeypatch, kind):
    pytest.importorskip("joblib")

    def init(**options):
        raise kind("its own reason")

    monkeypatch.setitem(sys.modules, "ray", SimpleNamespace(init=init))
    with pytest.raises(NoCluster, match=r"127\.0\.0\.1:1: its own reason"):
        scale(small(), OVER, on="ray://127.0.0.1:1", fresh=True)


def test_without_ray_the_client_extra_is_advised(monkeypatch):
    monkeypatch.setitem(sys.modules, "ray", None)
    with pytest.raises(MissingOptional, match=r"pip install 'ray\[client\]'"):
        scale(small(), OVER, on="ray://127.0.0.1:1", fresh=True)


def test_addresses_are_checked_before_anyone_is_asked(simulate):
    for address in ("dask:8786", "ftp://there:1", "dask://there"):
        with pytest.raises(PlanError, match="use dask://host:port"):
            scale(small(), OVER, on=address)


def test_what_a_cluster_needs_is_said(monkeypatch):
    monkeypatch.setitem(sys.modules, "distributed", None)
    with pytest.raises(MissingOptional, match="distributed is not installed"):
        scale(small(), OVER, on="dask://127.0.0.1:1", fresh=True)
