"""Validity and bubble of pipeline schedules that overlap a forward and a backward pass."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal.simulator.engines.event import simulate_events
from rehearsal.simulator.engines.longest_path import compute_longest_path
from rehearsal.simulator.engines.op_graph import build_op_graph
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.primitives.schedules.registry import SCHEDULES, ScheduleConfig
from tests.oracles.reference_engine import simulate_reference
from tests.oracles.schedule_checks import check_schedule, max_in_flight
from tests.oracles.schedule_formulas import build_schedule_workload
from tests.samples.small_plans import make_small_plan

PAIRED_SCHEDULES = [name for name, design in SCHEDULES.items() if design.find_pairs]


@st.composite
def paired_schedules(draw, name, max_pp=16, max_microbatches=64):
    """Draw a valid schedule config, its schedule and its overlapped pairs of passes."""
    pp, num_microbatches = draw(st.integers(2, max_pp)), draw(st.integers(1, max_microbatches))
    num_chunks = 1
    if name == "interleaved":
        num_chunks = draw(st.sampled_from([2, 4]))
        num_microbatches = max(num_microbatches // pp, 1) * pp
    elif name == "1f1b":
        pp = 1
    elif name == "dualpipe-v":
        num_microbatches = max(num_microbatches, 2 * pp)
    else:
        pp += pp % 2
        num_microbatches = max(num_microbatches + num_microbatches % 2, 2 * pp)
    config = ScheduleConfig(pp, num_microbatches, num_chunks, is_overlapped=True)
    schedule = SCHEDULES[name].build(config)
    return config, schedule, SCHEDULES[name].find_pairs(schedule)


def test_only_1f1b_interleaved_and_dualpipe_can_overlap_forward_and_backward():
    assert {"1f1b", "dualpipe", "dualpipe-v", "interleaved"} == set(PAIRED_SCHEDULES)


@pytest.mark.parametrize("name", PAIRED_SCHEDULES)
@given(data=st.data())
@settings(derandomize=True, deadline=None, max_examples=40)
def test_overlapped_passes_are_deadlock_free_and_use_different_microbatches(name, data):
    _, schedule, pairs = data.draw(paired_schedules(name))
    check_schedule(schedule, pairs)
    for forward, backward in pairs.items():
        assert (forward.kind, backward.kind) == ("F", "B")
        assert forward.microbatch != backward.microbatch


@pytest.mark.parametrize("name", PAIRED_SCHEDULES)
@given(data=st.data())
@settings(derandomize=True, deadline=None, max_examples=8)
def test_both_engines_match_reference_end_times_with_overlapped_passes(name, data):
    _, schedule, pairs = data.draw(paired_schedules(name, max_pp=8, max_microbatches=24))
    step_workload, timings = build_schedule_workload(
        schedule, {"F": 3.0, "I": 3.0, "W": 2.0}, 0.5, pairs
    )
    graph = build_op_graph(step_workload, timings)
    expected = simulate_reference(step_workload, timings)
    assert None not in expected
    assert expected == compute_longest_path(graph).end
    assert expected == simulate_events(graph).end


@given(paired_schedules("dualpipe"), st.sampled_from([(1.0, 1.0), (3.0, 2.0), (4.0, 0.25)]))
@settings(derandomize=True, deadline=None, max_examples=20)
def test_dualpipe_bubble_matches_the_published_formula(case, pass_times):
    """The bubble is (p / 2 - 1) (F&B + B - 3 W), per the deepseek-ai/DualPipe README.

    F&B is the time of a pair, here F + B. B = I + W, and F = I.
    """
    config, schedule, pairs = case
    forward, wgrad = pass_times
    times = {"F": forward, "I": forward, "W": wgrad}
    step_workload, timings = build_schedule_workload(schedule, times, pairs=pairs)
    end = max(compute_longest_path(build_op_graph(step_workload, timings)).end)
    backward = forward + wgrad
    busy_time = config.num_microbatches * (forward + backward)
    expected = (config.pp_size // 2 - 1) * (forward + backward + backward - 3 * wgrad)
    assert expected == end - busy_time


@given(paired_schedules("dualpipe-v"), st.sampled_from([(1.0, 1.0), (3.0, 2.0), (4.0, 0.25)]))
@settings(derandomize=True, deadline=None, max_examples=20)
def test_dualpipe_v_has_the_published_bubble_and_activations(case, pass_times):
    """The bubble is (PP / 2 - 1) (F&B + B - 3 W), with PP + 1 chunks in flight at most."""
    config, schedule, pairs = case
    forward, wgrad = pass_times
    step_workload, timings = build_schedule_workload(
        schedule, {"F": forward, "I": forward, "W": wgrad}, pairs=pairs
    )
    end = max(compute_longest_path(build_op_graph(step_workload, timings)).end)
    num_stages, backward = 2 * config.pp_size, forward + wgrad
    bubble = (num_stages // 2 - 1) * (forward + backward + backward - 3 * wgrad)
    assert end - 2 * config.num_microbatches * (forward + backward) == bubble
    assert max(map(max_in_flight, schedule)) == num_stages + 1


@given(paired_schedules("interleaved"))
@settings(derandomize=True, deadline=None, max_examples=10)
def test_interleaved_overlap_keeps_the_bubble_and_holds_one_more_chunk_in_flight(case):
    """The bubble stays (p - 1) (F + B) per chunk, with one more warm-up forward pass."""
    config, schedule, pairs = case
    times = {"F": 1.0, "I": 1.0, "W": 1.0}
    step_workload, timings = build_schedule_workload(schedule, times, pairs=pairs)
    end = max(compute_longest_path(build_op_graph(step_workload, timings)).end)
    num_passes = config.num_microbatches * config.num_chunks
    assert 3.0 * (num_passes + config.pp_size - 1) == end
    unpaired = SCHEDULES["interleaved"].build(config._replace(is_overlapped=False))
    for rank_schedule, unpaired_rank_schedule in zip(schedule, unpaired, strict=True):
        assert max_in_flight(rank_schedule) == min(
            max_in_flight(unpaired_rank_schedule) + 1, num_passes
        )


def test_dualpipe_middle_rank_does_not_overlap_its_first_steady_state_forward():
    """Check step 4 of four ranks and eight micro-batches against the golden file.

    Rank 0 pairs all passes, from 0F3 3B5. Rank 1 runs 1F2 and 2B4 separately, then pairs 2F6 with
    1B0.
    """
    schedule = SCHEDULES["dualpipe"].build(ScheduleConfig(4, 8))
    pairs = {
        str(forward): str(backward)
        for forward, backward in SCHEDULES["dualpipe"].find_pairs(schedule).items()
    }
    assert (pairs["0F3"], pairs["2F6"]) == ("3B5", "1B0")
    assert "1F2" not in pairs


@pytest.mark.parametrize("name", sorted(set(SCHEDULES) - set(PAIRED_SCHEDULES)))
def test_overlap_passes_raises_plan_error_on_schedules_that_cannot_overlap(name):
    with pytest.raises(PlanError, match="cannot overlap a forward with a backward"):
        make_small_plan(pipeline=4, microbatches=8, layers=8, schedule=name).replace(
            {"parallelism.overlap_passes": True}
        )
