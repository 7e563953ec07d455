"""The host of a run waits for its GPU where the prediction does, by torch's sync debug mode."""

import warnings
from functools import partial

import pytest

pytest.importorskip("torch")

import torch

from rehearsal.calibration.backend.execution_options import ExecutionOptions
from rehearsal.calibration.backend.processes.plan_ranks import PlanRanks
from rehearsal.calibration.backend.runner import predict_for_backend
from rehearsal.calibration.backend.training.trainer import build_trainer, select_device
from rehearsal.calibration.backend.training.training_task import build_task
from rehearsal.simulator.prediction.results.prediction import get_resolved_plan
from rehearsal.simulator.prediction.step.job import build_job
from tests.calibration.backend.layout_plans import layout_case
from tests.calibration.backend.small_plans import LLAMA, make_plan

pytestmark = pytest.mark.mock_gpu

OPTIONS = ExecutionOptions(device="cuda")
LAYOUTS = {
    "data": ({}, None),
    "fsdp": ({"zero": 3}, None),
    "tensor": ({"tensor": 2}, None),
    "pipeline": ({"pipeline": 2}, None),
    "megatron's pipeline": ({"pipeline": 2}, "megatron-lm"),
    "hf-ddp": ({}, "hf-ddp"),
    "hf-fsdp": ({"zero": 3}, "hf-fsdp"),
}


def list_waits(task, rank_context):
    """Return the lines at which the third step of a rank waits for its GPU."""
    select_device(task, rank_context, task.plan.world_size)
    trainer = build_trainer(task, rank_context)
    for index in range(2):
        trainer.prepare_step(index)()
    step = trainer.prepare_step(2)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        torch.cuda.set_sync_debug_mode("warn")
        step()
        torch.cuda.set_sync_debug_mode("default")
    trainer.close()
    waits = [each for each in caught if "called a synchronizing" in str(each.message)]
    return [f"{each.filename}:{each.lineno}" for each in waits]


@pytest.mark.parametrize("name", LAYOUTS)
def test_a_step_has_the_predicted_number_of_waits(name):
    layout, library = LAYOUTS[name]
    changes = {"batch__global": 6, "training__library": library, "cluster__device": "h100"}
    text, overrides = layout_case(LLAMA, 2, changes, **layout)
    plan = get_resolved_plan(predict_for_backend(make_plan(text, **overrides), OPTIONS))
    job = build_job(plan)
    task = build_task(job, device="cuda")
    ranks = PlanRanks(plan, OPTIONS)
    waits = ranks.run(partial(list_waits, task), ranks.select_backend(job))[-1]
    last_stage = plan.parallelism.pipeline - 1
    ops = [op for op in job.workload.ops if last_stage in op.ranks]
    # The first pass follows the wait for the loss of the previous step, marked or not.
    assert len(waits) == 1 + sum(op.blocks_host for op in ops if op.name != "0F0"), waits
