"""The range of a speedup or an efficiency, in `scale`, `compare` and `search`."""

import csv
import io
import json

import pytest

from rehearsal import Plan, compare, scale
from rehearsal.simulator.analyses.ratio_range import error_range, is_too_close
from rehearsal.simulator.analyses.scaling.scaling_summary import format_curve_conclusion
from tests.simulator.test_scaling import make_point

ENDS = ("speedup_low", "speedup_high", "efficiency_low", "efficiency_high")
FSDP = {
    "model": {"name": "llama3-8b", "sequence_length": 4096},
    "batch": {"global": 8, "micro": 1},
    "training": {"library": "fsdp"},
    "parallelism": {"recompute": "none"},
    "cluster": {"device": "h100", "nodes": 1, "gpus_per_node": 8},
}
DDP = {
    "model": {"name": "gpt2"},
    "batch": {"global": 16, "micro": 4},
    "training": {"library": "ddp"},
    "cluster": {"device": "h100", "nodes": 2, "gpus_per_node": 2},
}


def sweep(plan, over, overrides=None, **options):
    return scale(Plan.from_mapping(plan, overrides or {}), over, "analytical", **options)


@pytest.fixture(scope="module")
def scaling():
    return sweep(FSDP, {"cluster.nodes": [1, 16, 128]}, weak=True)


def test_efficiency_reaches_further_down_than_up_and_never_above_linear(scaling):
    baseline, *rows = scaling.rows
    assert [baseline[end] for end in ENDS] == [1, 1, 1, 1]
    for row in rows:
        low, efficiency, high = (row[f"efficiency{end}"] for end in ("_low", "", "_high"))
        assert 0 < low < efficiency < high <= 1 + 1e-12
        assert efficiency - low > high - efficiency
        assert row["speedup_low"] == pytest.approx(low * row["devices"] / 8)
        assert row["speedup_high"] == pytest.approx(high * row["devices"] / 8)


def test_range_reaches_a_shared_fabric_unless_the_plan_states_its_own(scaling):
    def predict_efficiency(ring_step, bus_bandwidth):
        network = {"ring_step": ring_step, "bus_bandwidth": bus_bandwidth}
        return sweep(FSDP, {"cluster.nodes": [1, 128]}, {"cluster.network": network}, weak=True)

    unknown = scaling.rows[-1]
    shared = predict_efficiency("16 us", {"64": "33 GB/s"}).rows[-1]
    assert unknown["efficiency_low"] <= shared["efficiency"] < 0.5 * unknown["efficiency"]
    assert scaling.answer.startswith("May scale to the largest size")
    assert "cluster.network.ring_step" in scaling.notes[-1]
    tuned = predict_efficiency("5 us", {"64": "350 GB/s"})
    assert tuned.rows[-1]["efficiency_low"] > 0.7 * tuned.rows[-1]["efficiency"]
    assert "shared fabric" not in tuned.text()
    assert tuned.answer.startswith("Scales to the largest size")


def test_compare_reaches_the_shared_fabric_as_scale_does(scaling):
    first, last = (scaling.points[index].plan for index in (0, -1))
    data = compare(first, last, "analytical").to_json()
    assert [data[end] for end in ENDS] == pytest.approx([scaling.rows[-1][end] for end in ENDS])


def test_every_format_has_the_range(scaling):
    row = scaling.rows[-1]
    cell = f"{row['efficiency_low']:.0%} … {row['efficiency_high']:.0%}"
    assert cell in scaling.answer
    assert any("1,024" in line and cell in line for line in scaling.text().splitlines())
    assert f"<td>{cell}</td>" in scaling._repr_html_()
    point = json.loads(json.dumps(scaling.to_json()))["points"][-1]
    *_, record = csv.DictReader(io.StringIO(scaling.to_csv()))
    for end in ENDS:
        assert point[end] == row[end] == pytest.approx(float(record[end]))


@pytest.mark.slow
def test_plots_shade_the_range(scaling):
    study = scale([scaling.plan] * 2, {"cluster.nodes": [1, 16, 128]}, "analytical", weak=True)
    for axes in (scaling.plot().axes[1], *study.plot().axes):
        (band,) = axes.collections
        ends = {y for x, y in band.get_paths()[0].vertices if x == 1024}
        expected = [100 * scaling.rows[-1][end] for end in ENDS[2:]]
        assert sorted(ends) == pytest.approx(expected)


def test_conclusion_is_no_more_confident_than_the_range():
    def conclude(rate):
        larger = make_point(16, rate, exposed_communication=16 / rate - 0.08)
        return format_curve_conclusion([make_point(8, 100.0), larger])

    assert conclude(198).startswith("Scales to the largest size")
    assert conclude(155).startswith("May scale to the largest size")
    assert "It may stop paying off beyond 8:" in conclude(155)
    assert "though the range reaches the threshold" in conclude(145)
    assert "though" not in conclude(100)


@pytest.mark.parametrize(
    "over",
    [
        {"cluster.nodes": [1, 2]},
        {"batch.micro": [1, 4]},
        {"cluster.gpu": ["h100", "mi300x"]},
        {"cluster.network.link": ["ethernet-10", "infiniband-ndr"]},
    ],
)
def test_exchanging_two_plans_inverts_their_range(over):
    first, second = sweep(DDP, over).points
    low, high = error_range(first, second)
    assert low < 1 < high
    assert error_range(second, first) == pytest.approx((1 / high, 1 / low))


@pytest.mark.parametrize(
    ("over", "overrides"),
    [
        ({"cluster.network.link": ["ethernet-10", "infiniband-ndr"]}, {"cluster.nodes": 1}),
        ({"cluster.network.latency": ["5 us", "5.01 us"]}, {}),
        ({"training.precision": ["bf16", "fp16"]}, {}),
    ],
)
def test_a_change_that_does_not_matter_has_a_tight_range(over, overrides):
    _, row = sweep(DDP, over, overrides).rows
    assert 0.98 < row["speedup_low"] <= row["speedup_high"] < 1.02


def test_a_faster_link_is_never_slower_within_its_range():
    over = {"cluster.network.bandwidth": ["10 Gbit/s", "10.5 Gbit/s", "40 Gbit/s"]}
    scaling = sweep(DDP, over, {"cluster.network.link": "ethernet-100"})
    assert [row["speedup_low"] >= 1 - 1e-12 for row in scaling.rows] == [True] * 3
    slow, similar, fast = scaling.points
    assert is_too_close(similar, slow, 1, scaling.rows[1]["speedup"])
    assert not is_too_close(fast, slow, 1, scaling.rows[2]["speedup"])


@pytest.mark.parametrize(
    ("key", "values", "is_close"),
    [
        ("cluster.gpu", ["h100", "h200"], True),
        ("cluster.network.link", ["infiniband-ndr", "ethernet-10"], False),
    ],
)
def test_compare_and_scale_agree_on_the_range_and_the_verdict(key, values, is_close):
    scaling = sweep(DDP, {key: values})
    plans = (Plan.from_mapping(DDP, {key: value}) for value in values)
    comparison = compare(*plans, "analytical")
    data, row = comparison.to_json(), scaling.rows[1]
    assert [data[end] for end in ENDS] == pytest.approx([row[end] for end in ENDS])
    for text in (comparison.text(), comparison._repr_html_()):
        assert f"{row['speedup_low']:.2f} … {row['speedup_high']:.2f}" in text
    for text in (comparison.text(), scaling.answer):
        assert ("too close to call" in text) == is_close
