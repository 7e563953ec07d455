"""Real runs write the predicted bytes to their sockets, whatever the data types."""

from functools import partial
from pathlib import Path

import pytest

pytest.importorskip("torch")

from rehearsal import simulate
from rehearsal.calibration.backend.async_training.rank_main import train_async
from rehearsal.calibration.backend.async_training.worker_plans import build_local_plan
from rehearsal.calibration.backend.measuring.measurement import aggregate_reports
from rehearsal.calibration.backend.parameter_servers.process_layout import num_processes
from rehearsal.calibration.backend.plan_support.plan_checks import check_runnable
from rehearsal.calibration.backend.training.trainer import train
from rehearsal.calibration.backend.training.training_task import build_task
from rehearsal.calibration.backend.validating.validation import ExecutionComparison
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.step.job import build_job
from tests.calibration.backend.small_plans import MLP, make_plan
from tests.calibration.backend.socket_bytes import count_written_bytes

pytestmark = pytest.mark.skipif(
    not Path("/proc/self/io").exists(), reason="needs Linux's I/O counters"
)

NUM_STEPS = 4  # two to warm up, a recorded one and a timed one
AUTOCAST = {"training__parameter_precision": "fp32", "training__gradient_precision": "fp32"}
MASTER_WEIGHTS = {"training__gradient_precision": "fp32"}


@pytest.mark.parametrize(
    ("scheme", "changes", "bytes_per_parameter"),
    [
        # Each of two workers sends the model once.
        ("all-reduce", AUTOCAST, 2 * 4),
        ("local-sgd", AUTOCAST, 2 * 4),
        ("local-sgd", MASTER_WEIGHTS, 2 * 2),
        ("gossip", AUTOCAST, 2 * 4),
        # Each of two workers pushes and pulls it.
        ("parameter-server", AUTOCAST, 2 * (4 + 4)),
        ("asynchronous", AUTOCAST, 2 * (4 + 4)),
        ("asynchronous", MASTER_WEIGHTS, 2 * (4 + 2)),
        ("asynchronous-diloco", MASTER_WEIGHTS, 2 * (2 + 2)),
        ("elastic-averaging", MASTER_WEIGHTS, 2 * (2 + 2)),
    ],
)
def test_sockets_carry_gradients_and_parameters_in_their_own_types(
    worlds, scheme, changes, bytes_per_parameter
):
    plan = make_plan(
        MLP,
        model__widths=[16, 512, 256, 10],
        batch__global=4,
        cluster__device="a100",
        training__precision="bf16",
        synchronization__scheme=scheme,
        **changes,
    )
    resolved = freeze_plan(plan)
    check_runnable(resolved)
    job = build_job(build_local_plan(resolved) if resolved.simulates_workers else resolved)
    task = build_task(job, warm_up=2, steps=1)
    run = (
        partial(train_async, task, resolved) if resolved.simulates_workers else partial(train, task)
    )
    results = worlds.run(partial(count_written_bytes, run), num_processes(resolved))
    reports, written_bytes = zip(*results, strict=True)
    bytes_per_step = sum(written_bytes) / NUM_STEPS
    assert bytes_per_step / job.model.parameters == pytest.approx(bytes_per_parameter, rel=0.02)
    measured = aggregate_reports(resolved, 2, reports)
    assert not ExecutionComparison("", simulate(plan), measured).comm_mismatches
