"""The range of a speedup or an efficiency, in `scale`, `compare` and `search`."""

import csv
import io
import json
import re

import pytest

from rehearsal import Plan, compare, scale
from rehearsal.simulator.prediction.sweeping.ratio_range import (
    NETWORK_COVERAGE,
    error_range,
    is_too_close,
)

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


def test_efficiency_reaches_further_down_than_up_and_may_exceed_linear(scaling):
    baseline, *rows = scaling.rows
    assert [baseline[end] for end in ENDS] == [1, 1, 1, 1]
    for row in rows:
        low, efficiency, high = (row[f"efficiency{end}"] for end in ("_low", "", "_high"))
        assert 0 < low < efficiency
        assert efficiency / low > high / efficiency > 1
        assert row["speedup_low"] == pytest.approx(low * row["devices"] / 8)
        assert row["speedup_high"] == pytest.approx(high * row["devices"] / 8)


def test_a_large_loss_may_be_twice_or_half_as_large():
    over = {"cluster.nodes": [1, 2]}
    row = sweep(FSDP, over, {"cluster.network.link": "roce-10"}, weak=True).rows[-1]
    efficiency = row["efficiency"]
    assert efficiency < 0.3
    assert row["efficiency_low"] < efficiency / 2
    assert row["efficiency_high"] > 1.8 * efficiency


def test_table_gives_whole_per_cent_with_the_range(scaling):
    row = scaling.rows[-1]
    cells = "{efficiency:.0%} {efficiency_low:.0%} … {efficiency_high:.0%}".format(**row)
    assert cells in " ".join(scaling.text().split())
    assert cells.split(" ", 1)[1] in scaling._repr_html_()


def test_table_of_several_keys_gives_each_efficiency_its_range():
    over = {"cluster.nodes": [1, 128], "batch.micro": [1], "parallelism.prefetch": [1, 2]}
    result = sweep(FSDP, over, weak=True, show="efficiency")
    row = result.rows[-1]
    ends = "…".join(f"{100 * row[end]:.0f}" for end in ENDS[2:])
    assert f"{row['efficiency']:.0%} ({ends})" in result.text()
    assert has_fabric_at_low_end(result)


def has_fabric_at_low_end(result):
    return "low end of the range allows for a shared fabric" in result.text(explain=True)


def test_conclusion_names_the_fabric_only_if_it_sets_the_low_end(scaling):
    assert has_fabric_at_low_end(scaling)
    assert not has_fabric_at_low_end(sweep(FSDP, {"cluster.nodes": [1, 2]}, weak=True))
    # Its sentence is about the last doubling, but the table's ranges start at one node.
    short = sweep(FSDP, {"cluster.nodes": [1, 64, 128]}, {"model.sequence_length": 2048}, weak=True)
    assert "stops paying beyond 64 nodes" in short.answer
    assert has_fabric_at_low_end(short)


def test_a_curve_of_efficiency_has_a_band_for_its_range():
    result = sweep(FSDP, {"cluster.nodes": [1, 16]}, weak=True, show="efficiency")
    (band,) = result.plot().axes[0].collections
    ends = sorted({y for x, y in band.get_paths()[0].vertices if x == 16})
    assert ends == pytest.approx([100 * result.rows[-1][end] for end in ENDS[2:]])


def test_range_between_schemes_holds_autodists_measurement():
    """On four nodes, AutoDist measured one server within 10 % of Horovod."""
    cluster = {"device": "t4", "nodes": 4, "gpus_per_node": 4, "network": {"link": "ethernet-50"}}
    plan = {"model": {"name": "resnet101"}, "batch": {"global": 512, "micro": 32}}
    ring = Plan.from_mapping(
        plan | {"cluster": cluster, "training": {"library": "horovod", "precision": "fp32"}}
    )
    servers = ring.replace(
        {"training.library": "tensorflow", "synchronization.scheme": "parameter-server"}
        | {"synchronization.servers": 1, "synchronization.whole_variables": True}
    )
    data = compare(ring, servers, "analytical").to_json()
    assert data["speedup_low"] < 0.94 < data["speedup_high"]


def test_range_reaches_a_shared_fabric_unless_the_plan_states_its_own(scaling):
    def predict_efficiency(ring_step, bus_bandwidth):
        network = {"ring_step": ring_step, "bus_bandwidth": bus_bandwidth}
        return sweep(FSDP, {"cluster.nodes": [1, 128]}, {"cluster.network": network}, weak=True)

    unknown = scaling.rows[-1]
    shared = predict_efficiency("16 us", {"64": "33 GB/s"}).rows[-1]
    assert unknown["efficiency_low"] <= shared["efficiency"] < 0.5 * unknown["efficiency"]
    assert "for a shared fabric" in scaling.text()
    tuned = predict_efficiency("5 us", {"64": "350 GB/s"})
    assert tuned.rows[-1]["efficiency_low"] > 0.7 * tuned.rows[-1]["efficiency"]
    assert "shared fabric" not in tuned.text(explain=True)


def test_compare_reaches_the_shared_fabric_as_scale_does(scaling):
    first, last = (scaling.points[index].plan for index in (0, -1))
    data = compare(first, last, "analytical").to_json()
    assert [data[end] for end in ENDS] == pytest.approx([scaling.rows[-1][end] for end in ENDS])


def test_ranges_between_networks_say_what_they_hold(scaling):
    links = sweep(DDP, {"cluster.network.link": ["ethernet-10", "infiniband-ndr"]})
    assert NETWORK_COVERAGE.text in links.text()
    assert NETWORK_COVERAGE.text in compare(*(point.plan for point in links.points)).text()
    assert NETWORK_COVERAGE.text not in scaling.text()


def test_every_format_has_the_range(scaling):
    row = scaling.rows[-1]
    cell = f"{row['efficiency_low']:.0%} … {row['efficiency_high']:.0%}"
    assert cell in scaling.text(explain=True)
    ends = re.search(r"\(likely range: (\S+) to (\S+)\)", scaling.answer).groups()
    assert [*map(float, ends)] == pytest.approx([row[end] for end in ENDS[:2]], rel=5e-3)
    assert scaling.findings[0].text in scaling._repr_html_()
    point = json.loads(json.dumps(scaling.to_json()))["points"][-1]
    *_, record = csv.DictReader(io.StringIO(scaling.to_csv()))
    for end in ENDS:
        assert point[end] == row[end] == pytest.approx(float(record[end]))


def test_a_curve_has_a_band_for_its_prediction_interval(scaling):
    (band,) = scaling.plot().axes[0].collections
    ends = {y for x, y in band.get_paths()[0].vertices if x == 128}
    row = scaling.rows[-1]
    assert sorted(ends) == pytest.approx(
        [1e3 * row["interval_low_s"], 1e3 * row["interval_high_s"]]
    )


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
    assert 0.95 < row["speedup_low"] <= row["speedup_high"] < 1.05  # as two runs of one plan


def test_a_faster_link_is_never_slower_within_its_range():
    over = {"cluster.network.bandwidth": ["10 Gbit/s", "10.5 Gbit/s", "40 Gbit/s"]}
    scaling = sweep(DDP, over, {"cluster.network.link": "ethernet-100"})
    assert [row["speedup_low"] >= 1 - 1e-12 for row in scaling.rows] == [True] * 3
    slow, similar, fast = scaling.points
    assert is_too_close(error_range(similar, slow), 1, scaling.rows[1]["speedup"])
    assert not is_too_close(error_range(fast, slow), 1, scaling.rows[2]["speedup"])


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
    for end in ("speedup_low", "speedup_high"):  # a sweep's efficiency has another baseline
        assert data[end] == pytest.approx(row[end])
    for text in (comparison.text(), comparison._repr_html_()):
        assert f"{row['speedup_low']:#.3g} to {row['speedup_high']:#.3g}" in " ".join(text.split())
    assert (row["speedup_low"] <= 1 <= row["speedup_high"]) == is_close
