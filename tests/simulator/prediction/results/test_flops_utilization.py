"""The FLOP count behind HFU, compared with the sum over a step's kernels."""

import pytest
from hypothesis import given, settings

from rehearsal.models.kernel_work import KernelWork
from rehearsal.simulator.api import simulate
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.results.flops_utilization import hardware_flop, model_flop
from rehearsal.simulator.prediction.step.job import build_job
from rehearsal.simulator.primitives.workload import OverlappedMessage, flatten_items
from tests.samples.small_plans import make_small_plan, random_plans


def executed_flop(job):
    """Return the FLOP of all kernels in the workload, over all real ranks."""
    total_flop = 0.0
    for op in job.workload.ops:
        num_ranks = sum(job.workload.sim_ranks[rank].multiplicity for rank in op.ranks)
        for item, _ in flatten_items(op.sequence.items, op.sequence.phase):
            kernels = item.kernels if isinstance(item, OverlappedMessage) else (item,)
            total_flop += num_ranks * sum(
                kernel.flop for kernel in kernels if isinstance(kernel, KernelWork)
            )
    return total_flop


@given(random_plans())
@settings(derandomize=True, deadline=None, max_examples=40)
def test_hardware_flop_equals_sum_over_kernels(small_plan):
    job = build_job(freeze_plan(small_plan))
    assert hardware_flop(job) == pytest.approx(executed_flop(job), rel=1e-12)


def test_hfu_equals_mfu_without_recomputation():
    result = simulate(make_small_plan())
    assert result.hfu == result.mfu


def test_full_recomputation_executes_the_blocks_forward_twice():
    # Each block and the head cost F + 2 F. Recomputation adds another F per block.
    small_plan = make_small_plan(recompute="full", layers=4)
    job, result = build_job(freeze_plan(small_plan)), simulate(small_plan)
    blocks = [layer for layer in job.model.layers if layer.role == "block"]
    recomputed_flop = small_plan.batch.global_ * sum(layer.forward_flop() for layer in blocks)
    expected = (model_flop(job) + recomputed_flop) / model_flop(job)
    assert result.hfu / result.mfu == pytest.approx(expected, rel=1e-12)
    assert result.to_json()["hfu"] == result.hfu
