"""Gradient memory follows each library, at every ZeRO stage and on one GPU."""

from itertools import pairwise

import pytest

from rehearsal import Plan
from rehearsal.simulator.planning.libraries.registry import LIBRARIES
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.peak_memory import find_step_peak
from rehearsal.simulator.prediction.step.partitioning import partition_plan

GIB = 2**30
LIBRARIES_WITH_ZERO = [None, *sorted(set(LIBRARIES) - {"tensorflow", "mxnet"})]


def peak_breakdown(
    library, devices, microbatches, micro=1, model=None, *, foreach=False, **parallelism
):
    sections = {
        "model": {"name": "llama3-8b", "sequence_length": 2048, **(model or {})},
        "batch": {"global": devices * microbatches * micro, "micro": micro},
        "parallelism": parallelism,
        "training": {"foreach": foreach} | ({"library": library} if library else {}),
        "cluster": {"device": "a100-sxm4-80gb", "gpus_per_node": devices},
    }
    return find_step_peak(partition_plan(freeze_plan(Plan.model_validate(sections)))).breakdown


@pytest.mark.parametrize("library", LIBRARIES_WITH_ZERO)
@pytest.mark.parametrize(("devices", "microbatches"), [(2, 1), (8, 4)])
def test_a_higher_zero_stage_needs_no_more_memory(library, devices, microbatches):
    memory_by_zero_stage = [
        peak_breakdown(library, devices, microbatches, zero=zero) for zero in range(4)
    ]
    for lower, higher in pairwise(memory_by_zero_stage):
        assert higher.states <= lower.states
        assert higher.total <= lower.total * (1 + 1e-12)


@pytest.mark.parametrize("library", [None, "megatron-lm", "torchtitan"])
def test_zero2_needs_no_more_memory_than_zero1_in_a_pipeline(library):
    zero1, zero2 = (peak_breakdown(library, 8, 4, zero=zero, pipeline=2) for zero in (1, 2))
    assert zero2.total <= zero1.total * (1 + 1e-12)


def test_deepspeed_zero2_keeps_gradients_sharded_with_or_without_accumulation():
    one_microbatch, eight_microbatches = (
        peak_breakdown("deepspeed", 8, m, zero=2, recompute="full") for m in (1, 8)
    )
    unsharded_grads = peak_breakdown("deepspeed", 8, 8, zero=1, recompute="full").gradients
    assert one_microbatch.gradients == eight_microbatches.gradients == unsharded_grads / 8
    assert max(one_microbatch.buffers, eight_microbatches.buffers) < unsharded_grads / 4


@pytest.mark.parametrize("library", ["ddp", "hf-ddp", "hf-ddp-5"])
def test_ddp_on_one_gpu_has_half_the_gradient_memory_because_it_has_no_buckets(library):
    single_gpu, replicated = (peak_breakdown(library, devices, 2) for devices in (1, 2))
    assert replicated.gradients == 2 * single_gpu.gradients


def test_ddp_keeps_only_its_buckets_between_steps():
    one_microbatch, two_microbatches = (peak_breakdown("hf-ddp-5", 2, m, micro=4) for m in (1, 2))
    assert one_microbatch.gradients == two_microbatches.gradients / 2
    assert one_microbatch.states == two_microbatches.states


def test_megatron_keeps_its_gradient_buffer_between_steps():
    one_microbatch, two_microbatches = (
        peak_breakdown("megatron-lm", 2, m, micro=4) for m in (1, 2)
    )
    assert one_microbatch.gradients == two_microbatches.gradients


def test_mistral_7b_fine_tuning_memory_matches_the_67_gib_measured_on_an_a100():
    """The benchmarks of fms-acceleration measured 67.5 GiB allocated.

    That is five copies of the weights, in the step of Adam's foreach implementation.
    """
    mistral = {"vocabulary": 32000, "sequence_length": 4096}
    memory_breakdown = peak_breakdown(
        "hf-ddp-5", 1, 1, micro=8, model=mistral, foreach=True, recompute="full"
    )
    assert memory_breakdown.allocated == pytest.approx(67.5 * GIB, rel=0.01)
    assert memory_breakdown.total < 79 * GIB
