"""Pipeline schedules: invariants, and closed forms for bubble and memory."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal.simulator.engines.event import simulate_events
from rehearsal.simulator.engines.longest_path import compute_longest_path
from rehearsal.simulator.engines.op_graph import build_op_graph
from rehearsal.simulator.primitives.schedules.actions import Action
from rehearsal.simulator.primitives.schedules.registry import (
    SCHEDULES,
    ScheduleConfig,
    build_schedule,
)
from tests.oracles.reference_engine import simulate_reference
from tests.oracles.schedule_checks import check_schedule, max_in_flight
from tests.oracles.schedule_formulas import (
    build_schedule_workload,
    expected_bubble,
    expected_in_flight,
)
from tests.oracles.schedule_text import format_schedule, parse_schedule

SCHEDULE_NAMES = list(SCHEDULES)
# Times of F, I and W in multiples of 0.25 s, so that sums are exact. B is I + W.
PASS_TIMES = [(1.0, 1.0, 1.0), (3.0, 3.0, 2.0), (5.0, 4.0, 3.0), (6.0, 5.0, 0.25)]


@st.composite
def random_schedule_shapes(draw, names=SCHEDULE_NAMES, max_ranks=16, max_microbatches=64):
    """Draw a schedule name and a valid number of ranks, micro-batches and chunks."""
    name = draw(st.sampled_from(names))
    num_ranks = draw(st.integers(2, max_ranks))
    chunks = draw(st.sampled_from([1, 2, 4])) if name == "interleaved" else 1
    num_microbatches = draw(st.integers(1, max_microbatches))
    if name == "interleaved":
        num_microbatches = max(num_microbatches // num_ranks, 1) * num_ranks
    if name in {"zb-v", "dualpipe-v"}:
        num_microbatches = max(num_microbatches, 2 * num_ranks)
    if name == "dualpipe":
        num_ranks += num_ranks % 2
        num_microbatches = max(num_microbatches + num_microbatches % 2, 2 * num_ranks)
    memory_limit = draw(st.sampled_from([1.0, 1.5, 2.0]))
    schedule_config = ScheduleConfig(num_ranks, num_microbatches, chunks, memory_limit=memory_limit)
    assert SCHEDULES[name].validate(schedule_config) == ""
    return name, schedule_config


def pass_times(pass_costs, chunks=1):
    return {kind: time / chunks for kind, time in zip("FIW", pass_costs, strict=True)}


def stages_by_rank(name, shape):
    """Return each rank's stages, from the schedule's placement."""
    placement = SCHEDULES[name].placement(shape.pp_size, shape.num_chunks)
    return [
        {stage for stage, ranks in enumerate(placement) if rank in ranks}
        for rank in range(shape.pp_size)
    ]


def measure_bubble(pipeline_schedule, ops, ends, timings):
    """Return the pipeline bubble over the whole step, and between a rank's first and last op."""
    busy_times = [0.0] * len(pipeline_schedule)
    first_start, last_end = [None] * len(pipeline_schedule), [0.0] * len(pipeline_schedule)
    for op, end in zip(ops, ends, strict=True):
        if op.stream == "compute":
            (rank,), time = op.ranks, timings[op.sequence].device_time
            busy_times[rank] += time
            if first_start[rank] is None:
                first_start[rank] = end - time
            last_end[rank] = end
    active_durations = [end - start for start, end in zip(first_start, last_end, strict=True)]
    max_busy = max(busy_times)
    return max(last_end) - max_busy, max(active_durations) - max_busy


@given(random_schedule_shapes())
@settings(derandomize=True, deadline=None, max_examples=150)
def test_every_schedule_runs_each_pass_once_without_deadlock(case):
    name, shape = case
    pipeline_schedule = SCHEDULES[name].build(shape)
    check_schedule(pipeline_schedule)
    passes = [action for rank_schedule in pipeline_schedule for action in rank_schedule]
    assert len(passes) == len(set(passes))
    assert {action.microbatch for action in passes} == set(range(shape.num_microbatches))
    stages = stages_by_rank(name, shape)
    assert [
        {action.stage for action in rank_schedule} for rank_schedule in pipeline_schedule
    ] == stages


@pytest.mark.parametrize("name", SCHEDULE_NAMES)
@given(st.data(), st.sampled_from(PASS_TIMES), st.sampled_from([0.0, 0.5]))
@settings(derandomize=True, deadline=None, max_examples=4)
def test_op_end_times_of_every_schedule_equal_the_reference_engine(
    name, data, pass_costs, transfer
):
    _, shape = data.draw(random_schedule_shapes([name]))
    pipeline_schedule = SCHEDULES[name].build(shape)
    step_workload, timings = build_schedule_workload(
        pipeline_schedule, pass_times(pass_costs, shape.num_chunks), transfer
    )
    graph = build_op_graph(step_workload, timings)
    expected = simulate_reference(step_workload, timings)
    assert expected == compute_longest_path(graph).end
    assert expected == simulate_events(graph).end


@pytest.mark.parametrize("pass_costs", PASS_TIMES, ids=str)
@pytest.mark.parametrize("name", [name for name in SCHEDULE_NAMES if name != "zb-auto"])
@given(data=st.data())
@settings(derandomize=True, deadline=None, max_examples=5)
def test_bubbles_match_the_published_formulas(name, pass_costs, data):
    _, shape = data.draw(random_schedule_shapes([name]))
    pipeline_schedule = SCHEDULES[name].build(shape)
    formula_args = (name, shape.pp_size, shape.num_microbatches, shape.num_chunks)
    expected = expected_bubble(*formula_args, pass_times(pass_costs))
    if expected is None:
        return
    chunks = SCHEDULES[name].num_chunks or shape.num_chunks
    step_workload, timings = build_schedule_workload(
        pipeline_schedule, pass_times(pass_costs, chunks)
    )
    ends = compute_longest_path(build_op_graph(step_workload, timings)).end
    step_bubble, rank_bubble = measure_bubble(pipeline_schedule, step_workload.ops, ends, timings)
    is_overlapping = name in {"zb-h2", "zb-v"}
    assert expected == (rank_bubble if is_overlapping else step_bubble)


@given(random_schedule_shapes())
@settings(derandomize=True, deadline=None, max_examples=150)
def test_in_flight_activations_match_the_published_formulas(case):
    name, shape = case
    for rank, rank_schedule in enumerate(SCHEDULES[name].build(shape)):
        expected = expected_in_flight(
            name, rank, shape.pp_size, shape.num_microbatches, shape.num_chunks
        )
        if name == "zb-auto":
            assert max_in_flight(rank_schedule) <= shape.memory_limit * shape.pp_size
        else:
            assert expected == max_in_flight(rank_schedule)


@given(random_schedule_shapes())
@settings(derandomize=True, deadline=None, max_examples=40)
def test_schedule_survives_a_text_round_trip(case):
    name, shape = case
    pipeline_schedule = SCHEDULES[name].build(shape)
    assert parse_schedule(format_schedule(pipeline_schedule)) == pipeline_schedule


def test_interleaving_one_chunk_takes_as_long_as_1f1b():
    times = pass_times(PASS_TIMES[1])
    for ranks in range(2, 9):
        ends = []
        for name in ("1f1b", "interleaved"):
            step_workload, timings = build_schedule_workload(
                build_schedule(name, ranks, 2 * ranks), times
            )
            ends.append(max(compute_longest_path(build_op_graph(step_workload, timings)).end))
        assert ends[0] == ends[1]


@pytest.mark.parametrize(
    ("name", "shape", "problem"),
    [
        ("interleaved", ScheduleConfig(1, 2, 2), "at least 2"),
        ("interleaved", ScheduleConfig(4, 6, 2), "divisible by the PP size"),
        ("zb-v", ScheduleConfig(4, 7), "at least 2 x 4 = 8"),
        ("dualpipe", ScheduleConfig(3, 8), "even PP size"),
        ("dualpipe", ScheduleConfig(4, 9), "even number"),
        ("dualpipe", ScheduleConfig(4, 6), "at least 2 x 4 = 8"),
    ],
)
def test_validation_names_the_problem_with_an_invalid_pp_size_or_microbatch_count(
    name, shape, problem
):
    assert problem in SCHEDULES[name].validate(shape)


def test_every_rank_runs_as_many_backward_as_forward_passes():
    for pipeline_schedule in (build_schedule("1f1b", 4, 8), build_schedule("interleaved", 4, 8, 2)):
        for rank_schedule in pipeline_schedule:
            kinds = [action.kind for action in rank_schedule]
            assert kinds.count("F") == kinds.count("B")


def test_deadlock_error_marks_where_each_rank_stops():
    # Rank 1 wants the gradient of micro-batch 1 first, rank 0 that of 0.
    pipeline_schedule = parse_schedule("0F0,0B0,0F1,0B1\n1F0,1F1,1B1,1B0\n")
    with pytest.raises(ValueError, match="cannot run") as caught:
        check_schedule(pipeline_schedule)
    assert str(caught.value) == (
        "the schedule cannot run; each rank stops at the arrow:\n"
        "rank 0: 0F0 -> 0B0 0F1 0B1\n"
        "rank 1: 1F0 -> 1F1 1B1 1B0"
    )


@pytest.mark.parametrize(
    "text",
    [
        "0B0,0F0\n",  # a backward before its forward
        "0F0,0F0,0B0\n",  # a pass twice
        "0F0,0B0\n1B0,1F0\n",  # the same, on the last stage
        "0F0,0W0,0I0\n",  # weights before inputs
        "0F0,0B0,0I0,0W0\n",  # whole and in parts
        "0F0,0I0,0W0\n1F0,1W0,1I0\n",  # weights before inputs, on the last stage
    ],
)
def test_schedule_check_raises_on_repeated_or_misordered_passes(text):
    with pytest.raises(ValueError, match="cannot run"):
        check_schedule(parse_schedule(text))


@pytest.mark.parametrize(
    ("text", "missing_pass"),
    [("0F0\n", "0B0"), ("0F0,0I0\n", "0W0"), ("0F0,0I0,0W0\n1F0,1I0\n", "1W0")],
)
def test_schedule_check_names_the_missing_pass(text, missing_pass):
    with pytest.raises(ValueError, match=f"lacks {missing_pass}\nrank 0: 0F0"):
        check_schedule(parse_schedule(text))


def test_stages_can_mix_full_and_split_backward_passes():
    check_schedule(parse_schedule("0F0,0B0\n1F0,1I0,1W0\n"))


def test_deadlock_error_does_not_mark_a_rank_that_has_finished():
    pipeline_schedule = parse_schedule("0F0\n1B0,1F0\n")
    with pytest.raises(ValueError, match="rank 0: 0F0\nrank 1: -> 1B0 1F0"):
        check_schedule(pipeline_schedule)


@pytest.mark.parametrize("text", ["", "F0", "0f0", "0F", "0V0", "-1F0", "0F0F"])
def test_action_parse_rejects_malformed_text(text):
    with pytest.raises(ValueError, match="is no action; write such as '2F0'"):
        Action.parse(text)
