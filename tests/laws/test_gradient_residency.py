"""ZeRO stages and single devices hold only the gradients that their library does."""

from itertools import pairwise
from typing import get_args

import pytest

from rehearsal import Plan
from rehearsal.simulator.planning.tables.value_types import Library
from rehearsal.simulator.prediction.memory.peak import step_peak
from rehearsal.simulator.prediction.step.job import staged

GIB = 2**30
WITH_ZERO = [None, *sorted(set(get_args(Library)) - {"tensorflow", "mxnet"})]


def memory(library, devices, microbatches, micro=1, model=None, *, foreach=False, **mesh):
    tables = {
        "model": {"name": "llama3-8b", "sequence_length": 2048, **(model or {})},
        "batch": {"global": devices * microbatches * micro, "micro": micro},
        "parallelism": mesh,
        "training": {"foreach": foreach} | ({"library": library} if library else {}),
        "cluster": {"device": "a100-sxm4-80gb", "devices_per_node": devices},
    }
    return step_peak(staged(Plan.model_validate(tables))).parts


@pytest.mark.parametrize("library", WITH_ZERO)
@pytest.mark.parametrize(("devices", "microbatches"), [(2, 1), (8, 4)])
def test_a_higher_zero_stage_needs_no_more_memory(library, devices, microbatches):
    stages = [memory(library, devices, microbatches, zero=zero) for zero in range(4)]
    for lower, higher in pairwise(stages):
        assert higher.states <= lower.states
        assert higher.total <= lower.total * (1 + 1e-12)


@pytest.mark.parametrize("library", [None, "megatron-lm", "torchtitan"])
def test_zero_2_needs_no_more_than_zero_1_in_a_pipeline(library):
    one, two = (memory(library, 8, 4, zero=zero, pipeline=2) for zero in (1, 2))
    assert two.total <= one.total * (1 + 1e-12)


def test_deepspeed_zero_2_holds_buckets_however_many_micro_batches_there_are():
    few, many = (memory("deepspeed", 8, m, zero=2, recompute="full") for m in (1, 8))
    whole = memory("deepspeed", 8, 8, zero=1, recompute="full").gradients
    assert few.gradients == many.gradients == whole / 8
    assert max(few.buffers, many.buffers) < whole / 4


@pytest.mark.parametrize("library", ["ddp", "hf-ddp", "hf-ddp-5"])
def test_one_device_has_no_ddp_buckets(library):
    alone, replicated = (memory(library, devices, 2) for devices in (1, 2))
    assert replicated.gradients == 2 * alone.gradients


def test_ddp_keeps_only_its_buckets_between_steps():
    once, twice = (memory("hf-ddp-5", 2, m, micro=4) for m in (1, 2))
    assert once.gradients == twice.gradients / 2
    assert once.states == twice.states


def test_megatron_keeps_its_gradient_buffer_between_steps():
    once, twice = (memory("megatron-lm", 2, m, micro=4) for m in (1, 2))
    assert once.gradients == twice.gradients


def test_fine_tuning_mistral_7b_fits_one_a100():
    """The benchmarks of fms-acceleration measured 67.5 GiB allocated.

    That is five copies of the weights, in the step of Adam's foreach implementation.
    """
    mistral = {"vocabulary": 32000, "sequence_length": 4096}
    found = memory("hf-ddp-5", 1, 1, micro=8, model=mistral, foreach=True, recompute="full")
    assert found.allocated == pytest.approx(67.5 * GIB, rel=0.01)
    assert found.total < 79 * GIB
