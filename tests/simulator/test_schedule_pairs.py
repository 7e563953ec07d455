"""Schedules that overlap a forward with a backward pass: validity and bubble."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal.simulator.engines.event import simulate_events
from rehearsal.simulator.engines.graph import build_graph
from rehearsal.simulator.engines.longest_path import longest_path
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.primitives.schedules.registry import SCHEDULES, ScheduleConfig
from tests.laws.small_plans import make_small_plan
from tests.oracles.reference_engine import simulate_reference
from tests.oracles.schedule_checks import check_schedule, max_in_flight
from tests.oracles.schedule_formulas import build_schedule_workload

PAIRED_SCHEDULES = [name for name, design in SCHEDULES.items() if design.find_pairs]


@st.composite
def paired_schedules(draw, name, max_pp=16, max_microbatches=64):
    """Draw a valid shape, with its schedule and its forward-backward pairs."""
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
    shape = ScheduleConfig(pp, num_microbatches, num_chunks, is_overlapped=True)
    schedule = SCHEDULES[name].build(shape)
    return shape, schedule, SCHEDULES[name].find_pairs(schedule)


def test_which_schedules_support_overlapped_passes():
    assert {"1f1b", "dualpipe", "dualpipe-v", "interleaved"} == set(PAIRED_SCHEDULES)


@pytest.mark.parametrize("name", PAIRED_SCHEDULES)
@given(data=st.data())
@settings(derandomize=True, deadline=None, max_examples=40)
def test_pairs_are_deadlock_free_and_use_different_microbatches(name, data):
    _, schedule, pairs = data.draw(paired_schedules(name))
    check_schedule(schedule, pairs)
    for forward, backward in pairs.items():
        assert (forward.kind, backward.kind) == ("F", "B")
        assert forward.microbatch != backward.microbatch


@pytest.mark.parametrize("name", PAIRED_SCHEDULES)
@given(data=st.data())
@settings(derandomize=True, deadline=None, max_examples=8)
def test_both_engines_match_the_reference_on_paired_schedules(name, data):
    _, schedule, pairs = data.draw(paired_schedules(name, max_pp=8, max_microbatches=24))
    step_workload, timings = build_schedule_workload(
        schedule, {"F": 3.0, "I": 3.0, "W": 2.0}, 0.5, pairs
    )
    graph = build_graph(step_workload, timings)
    expected = simulate_reference(step_workload, timings)
    assert None not in expected
    assert expected == longest_path(graph).end
    assert expected == simulate_events(graph).end


@given(paired_schedules("dualpipe"), st.sampled_from([(1.0, 1.0), (3.0, 2.0), (4.0, 0.25)]))
@settings(derandomize=True, deadline=None, max_examples=20)
def test_dualpipe_bubble_matches_the_published_formula(case, pass_times):
    """The bubble is (p / 2 - 1) (F&B + B - 3 W), per the deepseek-ai/DualPipe README.

    F&B is the time of a pair, here F + B. B = I + W, and F = I.
    """
    shape, schedule, pairs = case
    forward, wgrad = pass_times
    times = {"F": forward, "I": forward, "W": wgrad}
    step_workload, timings = build_schedule_workload(schedule, times, pairs=pairs)
    end = max(longest_path(build_graph(step_workload, timings)).end)
    backward = forward + wgrad
    busy_time = shape.num_microbatches * (forward + backward)
    expected = (shape.pp_size // 2 - 1) * (forward + backward + backward - 3 * wgrad)
    assert expected == end - busy_time


@given(paired_schedules("dualpipe-v"), st.sampled_from([(1.0, 1.0), (3.0, 2.0), (4.0, 0.25)]))
@settings(derandomize=True, deadline=None, max_examples=20)
def test_dualpipe_v_has_the_published_bubble_and_activations(case, pass_times):
    """(PP / 2 - 1) (F&B + B - 3 W) and PP + 1 chunks; PP stages on PP / 2 ranks."""
    shape, schedule, pairs = case
    forward, wgrad = pass_times
    step_workload, timings = build_schedule_workload(
        schedule, {"F": forward, "I": forward, "W": wgrad}, pairs=pairs
    )
    end = max(longest_path(build_graph(step_workload, timings)).end)
    stages, backward = 2 * shape.pp_size, forward + wgrad
    bubble = (stages // 2 - 1) * (forward + backward + backward - 3 * wgrad)
    assert end - 2 * shape.num_microbatches * (forward + backward) == bubble
    assert max(map(max_in_flight, schedule)) == stages + 1


@given(paired_schedules("interleaved"))
@settings(derandomize=True, deadline=None, max_examples=10)
def test_interleaved_pairs_keep_the_bubble_and_hold_one_more_chunk(case):
    """(p - 1) (F + B) of one chunk; one more forward before the first backward."""
    shape, schedule, pairs = case
    times = {"F": 1.0, "I": 1.0, "W": 1.0}
    step_workload, timings = build_schedule_workload(schedule, times, pairs=pairs)
    end = max(longest_path(build_graph(step_workload, timings)).end)
    chunks = shape.num_microbatches * shape.num_chunks
    assert 3.0 * (chunks + shape.pp_size - 1) == end
    unpaired = SCHEDULES["interleaved"].build(shape._replace(is_overlapped=False))
    for rank_schedule, unpaired_rank_schedule in zip(schedule, unpaired, strict=True):
        assert max_in_flight(rank_schedule) == min(
            max_in_flight(unpaired_rank_schedule) + 1, chunks
        )


def test_dualpipe_middle_ranks_start_with_an_unpaired_pass():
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
def test_other_schedules_reject_overlap_passes(name):
    with pytest.raises(PlanError, match="cannot overlap a forward with a backward"):
        make_small_plan(pipeline=4, microbatches=8, layers=8, schedule=name).replace(
            {"parallelism.overlap_passes": True}
        )
