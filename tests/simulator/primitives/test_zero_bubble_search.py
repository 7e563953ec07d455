"""The automatic zero-bubble schedule, against the tables of arXiv:2401.10241."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal.simulator.engines.longest_path import compute_longest_path
from rehearsal.simulator.engines.op_graph import build_op_graph
from rehearsal.simulator.primitives.schedules.registry import build_schedule
from rehearsal.simulator.primitives.schedules.zero_bubble_search import (
    PassTimes,
    max_rank_span,
    search_zero_bubble_schedule,
)
from tests.oracles.schedule_checks import check_schedule
from tests.oracles.schedule_formulas import build_schedule_workload

# Times are from table 6 (ms), and bubbles from table 5, which the authors computed from it. A
# micro-batch saves 34 h + 5 a s, of which 32 h stay from I to W (table 1).
MODELS = {  # model: p, heads, width
    "1.5B": (8, 24, 2304),
    "6.2B": (8, 32, 4096),
    "14.6B": (16, 40, 5120),
}
PUBLISHED_ROWS = [  # model, m, F, I, W, transfer; bubbles of 1F1B, ZB-H1 and ZB-1p, ZB-H2, ZB-2p
    ("1.5B", 24, 18.522, 18.086, 9.337, 0.601, (0.2431, 0.1585, 0.1083, 0.0433)),
    ("1.5B", 32, 18.513, 18.086, 9.331, 0.626, (0.1985, 0.1242, 0.0837, 0.0039)),
    ("1.5B", 64, 18.546, 18.097, 9.321, 0.762, (0.1240, 0.0674, 0.0444, 0.0026)),
    ("6.2B", 24, 29.718, 29.444, 19.927, 0.527, (0.2347, 0.1323, 0.0698, 0.0029)),
    ("6.2B", 32, 29.802, 29.428, 19.530, 0.577, (0.1898, 0.1045, 0.0559, 0.0022)),
    ("6.2B", 64, 29.935, 29.621, 19.388, 0.535, (0.1091, 0.0554, 0.0294, 0.0010)),
    ("14.6B", 48, 11.347, 11.248, 8.132, 0.377, (0.2552, 0.1397, 0.0672, 0.0066)),
    ("14.6B", 64, 11.307, 11.254, 8.101, 0.379, (0.2082, 0.1088, 0.0516, 0.0054)),
    ("14.6B", 128, 11.325, 11.308, 8.109, 0.378, (0.1251, 0.0576, 0.0266, 0.0028)),
]
SEQ_LEN = 1024


def bubble_ratio(ideal, time):
    return round(1 - ideal / time, 4)


@pytest.mark.parametrize("row", PUBLISHED_ROWS, ids=lambda row: f"{row[0]}-m{row[1]}")
def test_bubble_ratios_match_table_5_of_the_zero_bubble_paper(row):
    model, m, *pass_times, (bubble_1f1b, bubble_h1, bubble_h2, bubble_2p) = row
    p, heads, hidden_size = MODELS[model]
    wgrad_memory_fraction = 32 * hidden_size / (34 * hidden_size + 5 * heads * SEQ_LEN)
    times = PassTimes(*pass_times, wgrad_memory_fraction)
    ideal = m * sum(pass_times[:3])
    assert (
        bubble_ratio(ideal, max_rank_span(search_zero_bubble_schedule(p, m, times, p), times))
        == bubble_h1
    )
    assert (
        bubble_ratio(ideal, max_rank_span(search_zero_bubble_schedule(p, m, times, 2 * p), times))
        == bubble_2p
    )
    assert bubble_ratio(ideal, max_rank_span(build_schedule("zb-h1", p, m), times)) == bubble_h1
    assert bubble_ratio(ideal, max_rank_span(build_schedule("zb-h2", p, m), times)) == bubble_h2
    costs = dict(zip("FIW", pass_times[:3], strict=True))
    step_workload, timings = build_schedule_workload(
        build_schedule("1f1b", p, m), costs, pass_times[3]
    )
    assert (
        bubble_ratio(ideal, max(compute_longest_path(build_op_graph(step_workload, timings)).end))
        == bubble_1f1b
    )


@given(
    st.integers(2, 16),
    st.integers(1, 64),
    st.tuples(*[st.integers(4, 40)] * 3, st.integers(0, 3)),
    st.sampled_from([0.25, 0.5, 1.0]),
    st.sampled_from([1.0, 1.25, 2.0]),
)
@settings(derandomize=True, deadline=None, max_examples=100)
def test_searched_schedule_respects_the_memory_limit_and_matches_or_beats_zb_h1(
    p, m, costs, wgrad_memory_fraction, memory_factor
):
    times = PassTimes(*map(float, costs), wgrad_memory_fraction)
    searched = search_zero_bubble_schedule(p, m, times, memory_factor * p)
    check_schedule(searched)
    memory_delta = {"F": 1.0, "I": wgrad_memory_fraction - 1.0, "W": -wgrad_memory_fraction}
    for rank_schedule in searched:
        memory = 0.0
        for action in rank_schedule:
            memory += memory_delta[action.kind]
            assert memory <= memory_factor * p + 1e-6
    zb_h1_time = max_rank_span(build_schedule("zb-h1", p, m), times)
    assert max_rank_span(searched, times) <= zb_h1_time


def test_doubling_the_activation_memory_removes_the_pipeline_bubble():
    times = PassTimes()
    step_times = [
        max_rank_span(search_zero_bubble_schedule(8, 32, times, memory_factor * 8), times)
        for memory_factor in (1, 2)
    ]
    assert step_times[1] < step_times[0]
    assert step_times[1] == 3 * 32  # no bubble at all
