"""A sweep outlives its worker processes, which the system kills when memory runs out."""

import os
import signal
from pathlib import Path

import pytest

from rehearsal import scale
from rehearsal.simulator.prediction.sweeping import executor
from rehearsal.simulator.prediction.sweeping.executor import SweepExecutor
from tests.samples.small_plans import make_small_plan

joblib = pytest.importorskip("joblib")

pytestmark = pytest.mark.skipif(joblib.cpu_count() < 2, reason="needs two cores")

LOST = "a worker process was lost"


def double_or_die(task):
    """Kill this worker at the number 5, unless a file shows that an earlier one has died."""
    number, marker, parent = task
    assert os.getpid() != parent
    if number == 5 and not (marker and Path(marker).exists()):
        if marker:
            Path(marker).touch()
        os.kill(os.getpid(), signal.SIGKILL)
    return 2 * number


def test_each_result_arrives_once_although_a_worker_is_killed(tmp_path, capsys):
    tasks = [(number, tmp_path / "died", os.getpid()) for number in range(12)]
    with SweepExecutor(start_parallel=True) as pool:
        results = sorted(pool.map_unordered(double_or_die, tasks))
    assert results == [(number, 2 * number) for number in range(12)]
    assert capsys.readouterr().err.count(LOST) == 1


def test_a_task_that_kills_every_worker_ends_the_work_like_ctrl_c(capsys):
    tasks = [(number, None, os.getpid()) for number in range(6)]
    results = {}
    with SweepExecutor(start_parallel=True) as pool, pytest.raises(KeyboardInterrupt):
        results.update(pool.map_unordered(double_or_die, tasks))
    assert results
    assert results.items() <= {number: 2 * number for number in range(5)}.items()
    assert capsys.readouterr().err.count(LOST) == 3


def test_a_sweep_whose_workers_keep_dying_has_its_finished_points(monkeypatch, capsys):
    def finish_one_task(_self, backend, function, tasks):
        index, task = tasks[0]
        yield index, function(task)
        raise backend.lost_worker_errors[0]

    monkeypatch.setattr(executor, "needs_workers", lambda *_: True)
    monkeypatch.setattr(SweepExecutor, "_run_parallel", finish_one_task)
    result = scale(make_small_plan(), {"model.layers": range(1, 9)}, fresh=True)
    assert result.is_interrupted
    assert len(result.points) == 4
    assert LOST in capsys.readouterr().err
