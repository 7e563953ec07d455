"""Peak GPU memory equals a brute-force replay of the schedule and obeys basic bounds."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal.simulator.memory.peak import find_peak, peak_breakdown_and_rank
from rehearsal.simulator.memory.tracker import estimate_memory_by_layer
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.step.partitioning import schedule_plan
from tests.samples.cp_ep_plans import random_cp_ep_plans
from tests.samples.small_plans import make_small_plan, random_plans

HYPOTHESIS_SETTINGS = settings(derandomize=True, deadline=None, max_examples=20)


# The optimizer then copies no gradients, so the peak is in a pass.
FP32_GRADS = {"training.gradient_precision": "fp32"}


def reference_peak_bytes(job, rank):
    """Return a rank's peak beyond model states and buffers, by brute force.

    Each layer of each in-flight micro-batch has its own entry.
    """
    memory_by_layer = estimate_memory_by_layer(job.resolved, job.stages)
    saved_by_key = {}
    peak_bytes = 0.0
    for stage, kind, microbatch in job.schedule[rank]:
        layers = job.stages[stage].stage.layers
        layer_indices = range(len(layers)) if kind == "F" else reversed(range(len(layers)))
        for index in layer_indices:
            layer_memory = memory_by_layer[layers[index]]
            activation_key = (stage, microbatch, index)
            transient_bytes = {
                "F": 0.0,
                "B": layer_memory.recomputed + layer_memory.backward_peak,
                "I": layer_memory.recomputed + layer_memory.activation_grads,
                "W": layer_memory.weight_grad,
            }
            peak_bytes = max(peak_bytes, sum(saved_by_key.values()) + transient_bytes[kind])
            if kind == "F":
                saved_by_key[activation_key] = layer_memory.saved
            elif kind == "I":
                saved_by_key[activation_key] = layer_memory.saved_for_wgrad
            else:
                del saved_by_key[activation_key]
            peak_bytes = max(peak_bytes, sum(saved_by_key.values()))
    assert not saved_by_key
    return peak_bytes


@given(random_plans())
@HYPOTHESIS_SETTINGS
def test_peak_memory_matches_a_brute_force_replay_of_the_schedule(plan):
    job = schedule_plan(freeze_plan(plan.replace(FP32_GRADS)))
    memory_breakdown = find_peak(job).breakdown
    transient_bytes = memory_breakdown.activations + memory_breakdown.working
    assert memory_breakdown.workspace == 0
    ranks = range(plan.parallelism.pipeline)
    assert max(reference_peak_bytes(job, rank) for rank in ranks) >= transient_bytes * (1 - 1e-12)
    rank = find_peak(job).rank
    assert transient_bytes == pytest.approx(reference_peak_bytes(job, rank), rel=1e-12)


@given(random_cp_ep_plans())
@HYPOTHESIS_SETTINGS
def test_peak_memory_matches_brute_force_with_context_and_expert_parallelism(plan):
    job = schedule_plan(freeze_plan(plan.replace(FP32_GRADS)))
    memory_breakdown, rank, _ = find_peak(job)
    expected = reference_peak_bytes(job, rank)
    assert memory_breakdown.activations + memory_breakdown.working == pytest.approx(
        expected, rel=1e-12
    )


@pytest.mark.parametrize("schedule", ["zb-v", "dualpipe"])
def test_peak_memory_matches_brute_force_with_two_stages_per_rank(schedule):
    plan = make_small_plan(pipeline=4, schedule=schedule, microbatches=8, layers=8)
    job = schedule_plan(freeze_plan(plan.replace(FP32_GRADS)))
    memory_breakdown, rank, _ = find_peak(job)
    expected = reference_peak_bytes(job, rank)
    assert memory_breakdown.activations + memory_breakdown.working == pytest.approx(
        expected, rel=1e-12
    )


@given(st.sampled_from(["gpipe", "1f1b", "zb-h1", "zb-h2"]), st.integers(1, 12))
@HYPOTHESIS_SETTINGS
def test_more_microbatches_never_need_less_memory(schedule, microbatches):
    smaller_peak, larger_peak = (
        peak_breakdown_and_rank(
            schedule_plan(
                freeze_plan(make_small_plan(pipeline=4, schedule=schedule, microbatches=m))
            )
        )[0].total
        for m in (microbatches, microbatches + 1)
    )
    assert smaller_peak <= larger_peak


@given(random_plans())
@HYPOTHESIS_SETTINGS
def test_memory_increases_from_model_states_to_allocated_to_reserved_to_total(plan):
    memory_breakdown = peak_breakdown_and_rank(schedule_plan(freeze_plan(plan)))[0]
    assert (
        0
        < memory_breakdown.states
        <= memory_breakdown.allocated
        <= memory_breakdown.reserved
        <= memory_breakdown.total
    )
    assert memory_breakdown.total == pytest.approx(
        memory_breakdown.reserved + memory_breakdown.overhead, rel=1e-12
    )
