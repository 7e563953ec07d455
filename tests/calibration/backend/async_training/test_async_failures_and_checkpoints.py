"""Worker failures, checkpoints and resumption in asynchronous schemes."""

import os
import signal
from dataclasses import replace
from functools import partial

import numpy as np
import pytest

torch = pytest.importorskip("torch")

import torch.distributed as dist  # noqa: E402

from rehearsal.calibration.backend.async_training.checkpoint import (  # noqa: E402
    FORMAT_VERSION,
    TrainingCheckpoint,
    load_checkpoint,
    save_checkpoint,
)
from rehearsal.calibration.backend.async_training.parameter_server import (  # noqa: E402
    SandblasterCoordinator,
)
from rehearsal.calibration.backend.async_training.rank_main import train_async  # noqa: E402
from rehearsal.calibration.backend.async_training.worker_plans import (  # noqa: E402
    build_local_plan,
    expendable_ranks,
)
from rehearsal.calibration.backend.errors import RankError, UnrunnableError  # noqa: E402
from rehearsal.calibration.backend.execution_options import ExecutionOptions  # noqa: E402
from rehearsal.calibration.backend.measuring.execution_report import format_execution_report  # noqa: E402
from rehearsal.calibration.backend.measuring.measurement import aggregate_reports  # noqa: E402
from rehearsal.calibration.backend.parameter_servers.process_layout import num_processes  # noqa: E402
from rehearsal.calibration.backend.processes.failures import WorkerExit  # noqa: E402
from rehearsal.calibration.backend.processes.local_world import LocalWorld  # noqa: E402
from rehearsal.calibration.backend.processes.rank_placement import host_slots, local_slots  # noqa: E402
from rehearsal.calibration.backend.runner import run  # noqa: E402
from rehearsal.calibration.backend.training.training_task import build_task  # noqa: E402
from rehearsal.simulator.prediction.freeze import freeze_plan  # noqa: E402
from rehearsal.simulator.prediction.step.job import build_job  # noqa: E402
from tests.calibration.backend.small_plans import MLP, make_plan  # noqa: E402
from tests.oracles.reference_training import max_relative_error  # noqa: E402

TOLERANCE = 5e-6
BACKUP_WORKER_KEYS = {"synchronization__scheme": "backup-workers", "training__optimizer": "sgd"}
BACKUP_WORKER_PLAN = make_plan(
    MLP, **BACKUP_WORKER_KEYS, cluster__gpus_per_node=3, batch__global=18
)
STALE_SYNCHRONOUS_KEYS = {"synchronization__scheme": "stale-synchronous"}
STALE_SYNCHRONOUS_PLAN = make_plan(MLP, **BACKUP_WORKER_KEYS | STALE_SYNCHRONOUS_KEYS)


def train_and_kill(rank_context, task, plan, victim):
    """Train while worker 0 kills the process of rank `victim` in step 3."""
    pids = [None] * rank_context.world_size
    dist.all_gather_object(pids, os.getpid())

    def kill_at_step_3(progress):
        rank_context.report_progress(progress)
        if rank_context.rank == 0 and progress == "step 3":
            os.kill(pids[victim], signal.SIGKILL)

    return train_async(
        task, freeze_plan(plan), replace(rank_context, report_progress=kill_at_step_3)
    )


def run_with_killed_rank(victim, plan=BACKUP_WORKER_PLAN, **task_fields):
    """Run three workers and any servers, kill `victim`, and return the results."""
    task = build_task(
        build_job(build_local_plan(freeze_plan(plan))), warm_up=1, steps=4, **task_fields
    )
    with LocalWorld(
        (*local_slots(3), *host_slots(num_processes(freeze_plan(plan)) - 3, "server on"))
    ) as world:
        rank_fn = partial(train_and_kill, task=task, plan=plan, victim=victim)
        return world.run(rank_fn, expendable=expendable_ranks(freeze_plan(plan)))


def test_run_survives_a_killed_worker_and_reports_it():
    results = run_with_killed_rank(1)
    assert results[1] == WorkerExit(1, "was killed by SIGKILL")
    measured = aggregate_reports(freeze_plan(BACKUP_WORKER_PLAN), 1, results)
    assert len(measured.step_times) == 4
    assert measured.to_json()["deaths"] == [{"rank": 1, "how": results[1].how}]
    assert "rank 1 was killed by SIGKILL; the other ranks continued" in format_execution_report(
        measured
    )


@pytest.mark.parametrize(
    "sync_keys",
    [
        {"scheme": "sandblaster", "portions": 9, "n_push": 2, "backup_portions": 0},
        {"scheme": "gossip", "exchange": "ad-psgd", "neighbors": "complete"},
    ],
)
def test_surviving_workers_finish_after_a_worker_is_killed(sync_keys):
    plan = BACKUP_WORKER_PLAN.replace({"synchronization": sync_keys})
    results = run_with_killed_rank(2, plan)
    assert results[2] == WorkerExit(2, "was killed by SIGKILL")
    assert [len(result.times) for result in results[:2]] == [4, 4]


def test_sandblaster_coordinator_reassigns_unpushed_work_of_a_disconnected_worker():
    coordinator = SandblasterCoordinator(num_items=3, num_backups=0)
    assert [coordinator.assign_work_item(0, worker) for worker in (0, 0, 1)] == [0, 1, 2]
    assert coordinator.claim_result(0, 0, 0)
    coordinator.confirm_push(0)
    assert coordinator.assign_work_item(0, 1) is None
    coordinator.remove_worker(1)
    assert coordinator.assign_work_item(0, 0) == 2


def test_checkpoint_is_loadable_after_the_parameter_server_is_killed(tmp_path):
    path = tmp_path / "learnt.npz"
    with pytest.raises(RankError, match=r"rank 3 \(server on node 0\): was killed by"):
        run_with_killed_rank(3, checkpoint_path=path)
    assert 1 <= load_checkpoint(path, freeze_plan(BACKUP_WORKER_PLAN)).steps <= 4


@pytest.mark.parametrize(
    ("scheme", "optimizer", "num_workers"),
    [
        ("stale-synchronous", "sgd", 2),
        ("backup-workers", "adam", 2),  # optimizer state on the servers
        ("diloco", "sgd", 2),  # outer optimizer state
        ("asynchronous-diloco", "adagrad", 1),  # inner and outer optimizer state
        ("local-sgd", "adam", 1),
    ],
)
def test_resumed_run_learns_the_same_parameters_as_an_uninterrupted_run(
    tmp_path, worlds, scheme, optimizer, num_workers
):
    path, device_override = tmp_path / "learnt.npz", {"cluster.gpus_per_node": num_workers}
    overrides = {"synchronization.scheme": scheme, "training.optimizer": optimizer}
    plan = make_plan(MLP).replace(overrides | device_override)

    def train_steps(steps, **task_fields):
        job = build_job(build_local_plan(freeze_plan(plan)))
        task = build_task(job, warm_up=0, steps=steps, return_parameters=True, **task_fields)
        rank_fn = partial(train_async, task, freeze_plan(plan))
        return worlds.run(rank_fn, num_processes(freeze_plan(plan)))[0].trained_parameters

    uninterrupted = train_steps(3)
    train_steps(1, checkpoint_path=path)
    resumed = train_steps(1, resume_checkpoint=load_checkpoint(path, freeze_plan(plan)))
    assert max_relative_error(resumed, uninterrupted) < TOLERANCE


def test_format_1_checkpoint_loads_without_optimizer_state(tmp_path):
    path = tmp_path / "learnt.npz"
    weights = np.ones(STALE_SYNCHRONOUS_PLAN.build_model().parameters, np.float32)
    np.savez(path, format=1, steps=3, weights=weights)
    assert load_checkpoint(path, freeze_plan(STALE_SYNCHRONOUS_PLAN)).steps == 3
    assert not load_checkpoint(path, freeze_plan(STALE_SYNCHRONOUS_PLAN)).optimizer_states


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (None, "No such file"),
        (b"not an archive", "not a checkpoint file"),
        ({"format": FORMAT_VERSION, "steps": 1}, "checkpoint has 0 parameters"),
        ({"format": FORMAT_VERSION + 1, "steps": 1}, f"this version reads format {FORMAT_VERSION}"),
        ({"weights": np.ones(3)}, "not a checkpoint file"),
        ({"format": FORMAT_VERSION, "steps": 1, "states/adam": 1}, "not a checkpoint file"),
    ],
)
def test_invalid_checkpoint_is_rejected_with_a_clear_message(tmp_path, content, message):
    path = tmp_path / "learnt.npz"
    if isinstance(content, bytes):
        path.write_bytes(content)
    elif content is not None:
        np.savez(path, **content)
    with pytest.raises(UnrunnableError, match=message):
        run(STALE_SYNCHRONOUS_PLAN, ExecutionOptions(resume=path))


def test_failed_checkpoint_write_leaves_the_previous_checkpoint_intact(tmp_path):
    path = tmp_path / "learnt.npz"
    weights = {"a.weight": np.ones(STALE_SYNCHRONOUS_PLAN.build_model().parameters, np.float32)}
    save_checkpoint(path, TrainingCheckpoint(2, weights))
    with pytest.raises(ValueError, match="no number"):
        save_checkpoint(path, TrainingCheckpoint(3, {"a.weight": UnwritableArray()}))
    assert load_checkpoint(path, freeze_plan(STALE_SYNCHRONOUS_PLAN)).steps == 2
    assert list(tmp_path.iterdir()) == [path]


class UnwritableArray:
    def __array__(self, *args, **kwargs):
        raise ValueError("no number")


def test_checkpoint_option_is_rejected_for_all_reduce(tmp_path):
    plan = make_plan(MLP)
    with pytest.raises(UnrunnableError, match=r"--checkpoint requires a scheme"):
        run(plan, ExecutionOptions(checkpoint=tmp_path / "learnt.npz"))
