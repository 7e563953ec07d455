"""Ranges of swept values, which the command line and Python read alike."""

import pytest

from rehearsal import load_example, scale, search
from rehearsal.simulator.analyses.scaling.scaling_report import arrange_points
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.text.swept_values import parse_swept_values

PLAN_FILE = "plans/scaling-gpt-1.3b.toml"


def with_unit(unit, *numbers):
    return [f"{number} {unit}" for number in numbers]


@pytest.fixture(scope="module")
def plan():
    return load_example("scaling-gpt-1.3b").replace(nodes=4, global_=32)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("25 Gbit/s..800 Gbit/s", with_unit("Gbit/s", 25, 50, 100, 200, 400, 800)),
        ("25..800 Gbit/s", with_unit("Gbit/s", 25, 50, 100, 200, 400, 800)),
        ("25Gbit/s .. 100", with_unit("Gbit/s", 25, 50, 100)),
        ("10..800 Gbit/s", with_unit("Gbit/s", 10, 20, 50, 100, 200, 500, 800)),
        ("100..450 Gbit/s:100", with_unit("Gbit/s", 100, 200, 300, 400, 450)),
        ("0.1 ms..100 ms", with_unit("ms", 0.1, 0.3, 1, 3, 10, 30, 100)),
        ("0..100 ms", with_unit("ms", 0, 1, 2, 5, 10, 20, 50, 100)),
        ("500 us..5 ms", ["500 us", *with_unit("ms", 1, 2, 5)]),
        ("30 min..2 h:30 min", ["30 min", *with_unit("h", 1, 1.5, 2)]),
        ("1 MiB..1 GiB", [*with_unit("MiB", 1, 4, 16, 64, 256), "1 GiB"]),
        ("1e9..1e12", [1e9, 3e9, 1e10, 3e10, 1e11, 3e11, 1e12]),
        ("1e6..1e12", [1e6, 1e7, 1e8, 1e9, 1e10, 1e11, 1e12]),
        ("100e9..800e9", [100e9, 200e9, 400e9, 800e9]),
        ("0.5..4", [0.5, 1.0, 2.0, 4.0]),
        ("0.1..0.4:0.1", [0.1, 0.2, 0.3, 0.4]),
        ("2.5..2.5", [2.5]),
        ("4..20", [4, 8, 16]),
        ("1,4..13:4", [1, 4, 8, 12]),
        ("../a.json,1/../b.json", ["../a.json", "1/../b.json"]),
    ],
)
def test_range_has_round_values_in_the_unit_as_written(text, expected):
    values = parse_swept_values({"key": text})["key"]
    assert [*map(repr, values)] == [*map(repr, expected)]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("1 ms..8 Gbit/s", "'8 Gbit/s' is a data rate, expected a time"),
        ("1..8 Gbit/s:1 s", "'1 s' is a time, expected a data rate"),
        ("800..25 Gbit/s", "empty or too long range"),
        ("1 GB/s..1 Gbit/s", "empty or too long range"),
        ("1..800 Gbit/s:1 kbit/s", "empty or too long range"),
        ("0.5..4:0", "empty or too long range"),
        ("25..800 Gb/s", "may mean bits or bytes"),
        ("1..1e999", "not finite"),
        ("1e-300..1e300", "empty or too long range"),
        ("-1..4", "is negative"),
        ("4..", "does not begin with a number"),
    ],
)
def test_bad_range_gets_one_message(simulate, plan, text, message):
    code, _, err = simulate("scale", PLAN_FILE, "--over", f"network.bandwidth={text}")
    assert (code, err.count(message)) == (2, 1)
    with pytest.raises(PlanError, match=message):
        scale(plan, {"network.bandwidth": text})


def test_functions_take_the_text_of_the_command_line(plan):
    over, values = {"network.bandwidth": "25..100 Gbit/s"}, with_unit("Gbit/s", 25, 50, 100)
    keep = ["pipeline", "tensor", "context", "zero", "recompute", "micro"]
    for result in (scale(plan, over), search(plan, over=over, keep=keep)):
        assert sorted(row["cluster.network.bandwidth"] for row in result.rows) == sorted(values)
    assert search(plan, nodes="2..4", keep=keep).request.nodes == (2, 4)


def test_seeds_are_labels_and_not_a_numeric_axis(plan):
    result = scale(plan.replace({"network.topology": "random"}), {"network.seed": "1..3"})
    assert len(result.points) == 3
    assert arrange_points([result]).numeric_axis is None
    assert result.plot().axes


def test_staleness_is_shown_where_nothing_else_varies(plan):
    downpour = plan.replace(scheme="downpour", link="infiniband-ndr")
    result = scale(downpour, {"n_fetch": [8, 16]}, show="staleness")
    low, high = (row["staleness"] for row in result.rows)
    assert low < high
    assert f"{low:.1f}" in result.answer
    assert "staleness by" in scale(downpour, {"n_fetch": [8, 16]}).title
