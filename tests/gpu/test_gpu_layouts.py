"""On a real GPU, each layout has the predicted ledger and the losses of a single process.

Ranks share the GPUs if they outnumber them, so one GPU runs every case with the real NCCL. That
cannot show times, or a fault of NCCL's transports for NVLink and InfiniBand.
"""

import math

import pytest

pytest.importorskip("torch")

from rehearsal.calibration.backend.execution_options import ExecutionOptions
from rehearsal.calibration.backend.validating.loss_check import find_inexact_feature
from rehearsal.calibration.backend.validating.validation import validate_training
from rehearsal.calibration.machine.plan_validation import built_in_plans
from rehearsal.simulator.prediction.freeze import freeze_plan
from tests.calibration.backend.layout_plans import PLANS, build_named_plan

pytestmark = pytest.mark.gpu

# DDP rebuilds its buckets in the second step.
OPTIONS = ExecutionOptions(device="cuda", warm_up=2, steps=1, timeout=60.0)

# On an H200, a GEMM of this model takes longer than the launches up to the next collective.
BUSY_SIZES = {
    "model.layers": 4,
    "model.hidden": 1024,
    "model.heads": 8,
    "model.sequence_length": 16384,
    "model.vocabulary": 2048,
}
BUSY_LAYOUTS = [
    "data",
    "zero 1",
    "zero 2",
    "FSDP",
    "hybrid FSDP",
    "tensor",
    "sequence",
    "pipeline",
    "pipeline, zb-h1",
    "context, ring",
    "context, all-gather",
    "context, Ulysses",
    "expert",
    "parameter servers",
]


def check_on_gpu(name, plan):
    comparison = validate_training(name, plan, OPTIONS)

    assert "nccl" in comparison.measured.environment["backend"]
    assert comparison.comm_mismatches == []
    is_exact = not find_inexact_feature(freeze_plan(plan))
    assert comparison.losses.is_equal is (True if is_exact else None), comparison.losses.to_json()
    assert not any(map(math.isnan, comparison.measured.losses))
    assert comparison.measured.failures == {}


@pytest.mark.parametrize("name", PLANS)
def test_small_plan_has_the_predicted_ledger_and_the_losses_of_a_single_process(name):
    check_on_gpu(name, build_named_plan(name))


@pytest.mark.parametrize("name", BUSY_LAYOUTS)
def test_losses_are_equal_while_kernels_still_run_when_their_collectives_start(name):
    """Only then does a missing wait on a stream send, or read, unfinished data."""
    plan = dict(built_in_plans("cuda", is_toy=False))[name]
    sizes = BUSY_SIZES | ({"model.feed_forward": 1024} if name == "expert" else {})
    check_on_gpu(name, plan.replace(sizes))
