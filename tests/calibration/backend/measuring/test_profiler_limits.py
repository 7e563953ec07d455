"""The profiler's memory has a bound, and its failure loses no timed step."""

import os
import resource
import signal
from functools import partial
from unittest import mock

import pytest

pytest.importorskip("torch")

from rehearsal.calibration.backend import runner
from rehearsal.calibration.backend.async_training import worker
from rehearsal.calibration.backend.errors import RankError
from rehearsal.calibration.backend.measuring import step_profiler
from rehearsal.calibration.backend.measuring.execution_report import format_execution_report
from rehearsal.calibration.backend.processes.local_world import LocalWorld
from rehearsal.calibration.backend.training import trainer
from tests.calibration.backend.small_plans import LLAMA, MLP, make_plan

SHORT_RUN = runner.ExecutionOptions(steps=1, warm_up=1)


def wrap_ranks(monkeypatch, wrapper):
    """Make every rank of a run call `wrapper(task, rank_context)` in place of its task."""
    original = LocalWorld.run
    monkeypatch.setattr(
        LocalWorld, "run", lambda world, task, **kw: original(world, partial(wrapper, task), **kw)
    )


def crash(*_, **__):
    os.kill(os.getpid(), signal.SIGKILL)


def fail(*_, **__):
    raise RuntimeError("CUPTI_ERROR_INSUFFICIENT_PRIVILEGES")


def run_with_fault(module_name, name, fault, task, rank_context):
    if rank_context.rank == 0:
        return task(rank_context)
    target = {"profiler": step_profiler, "trainer": trainer.Trainer}[module_name]
    with mock.patch.object(target, name, fault):
        return task(rank_context)


@pytest.mark.parametrize(("fault", "reason"), [(crash, "killed by SIGKILL"), (fail, "CUPTI_ERROR")])
@pytest.mark.parametrize("scheme", ["all-reduce", "parameter-server", "local-sgd"])
def test_a_failed_profiler_leaves_the_timed_steps(monkeypatch, fault, reason, scheme):
    plan = make_plan(MLP, synchronization__scheme=scheme)
    expected = runner.run(plan, SHORT_RUN)
    wrap_ranks(monkeypatch, partial(run_with_fault, "profiler", "profile", fault))
    measured = runner.run(plan, SHORT_RUN)
    assert len(measured.step_times) == 1
    assert measured.comm_table == expected.comm_table
    assert measured.breakdown is None
    assert reason in format_execution_report(measured)


def test_a_failure_before_the_timed_steps_have_ended_is_an_error(monkeypatch):
    wrap_ranks(monkeypatch, partial(run_with_fault, "trainer", "barrier", fail))
    with pytest.raises(RankError, match="CUPTI_ERROR"):
        runner.run(make_plan(MLP), SHORT_RUN)


def record_peak(path, task, rank_context):
    report = task(rank_context)
    if rank_context.rank == 0:
        path.write_text(str(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss))
    return report


@pytest.mark.parametrize(
    ("plan_toml", "changes", "periods"),
    [
        (LLAMA, {"model__layers": 8, "batch__global": 2, "batch__micro": 1}, (1, 3, 10, 30)),
        # Each step's inputs take 16 MiB.
        (MLP, {"model__widths": [2**14, 2], "batch__global": 256, "batch__micro": 128}, (3, 30)),
    ],
    ids=["profile", "batches"],
)
def test_ten_times_the_period_takes_at_most_half_as_much_memory_again(
    monkeypatch, tmp_path, plan_toml, changes, periods
):
    path = tmp_path / "peak"
    wrap_ranks(monkeypatch, partial(record_peak, path))
    peaks = {}
    for period in periods:
        keys = {"synchronization__scheme": "local-sgd", "synchronization__period": period}
        runner.run(
            make_plan(plan_toml, **changes, **keys), runner.ExecutionOptions(steps=1, warm_up=0)
        )
        peaks[period] = int(path.read_text())
    ratios = [peaks[10 * period] / peaks[period] for period in periods if 10 * period in peaks]
    assert max(ratios) <= 1.5


def run_without_preloading(task, rank_context):
    with mock.patch.object(worker, "_MAX_PRELOADED_BYTES", 1):
        return task(rank_context)


def test_a_period_beyond_the_preloaded_batches_reads_the_same_samples(monkeypatch, tmp_path):
    np = pytest.importorskip("numpy")
    path = tmp_path / "tokens.npy"
    np.save(path, np.random.default_rng(0).integers(0, 64, 20_000))
    plan = make_plan(LLAMA, synchronization__scheme="local-sgd", synchronization__period=3)
    options = runner.ExecutionOptions(steps=1, warm_up=0, data=path, is_profiled=False)
    expected = runner.run(plan, options).losses
    wrap_ranks(monkeypatch, run_without_preloading)
    assert runner.run(plan, options).losses == expected
