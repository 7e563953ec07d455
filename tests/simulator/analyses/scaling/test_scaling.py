"""Scaling sweeps: speedup, invalid points, the scaling limit and output formats."""

import csv
import io
import json
import sys
from dataclasses import astuple
from html import escape

import pytest

from rehearsal import Plan, scale, simulate
from rehearsal.simulator.analyses.scaling.quantities import list_quantities
from rehearsal.simulator.analyses.scaling.scaling_limit import (
    TIME_COMPONENTS,
    fastest_per_size,
    find_scaling_limit,
    size_increases,
)
from rehearsal.simulator.analyses.scaling.sweep_axes import build_grid
from rehearsal.simulator.analyses.scaling.sweep_view import SweepView
from rehearsal.simulator.cli.sweep_arguments import parse_over_options
from rehearsal.simulator.errors import MissingOptional, PlanError
from rehearsal.simulator.output.findings.answer import Answer
from rehearsal.simulator.prediction.intervals.formula import Shift
from rehearsal.simulator.prediction.intervals.uncertainty import Uncertainty
from rehearsal.simulator.prediction.results.step_breakdown import Breakdown
from rehearsal.simulator.prediction.sweeping import point_evaluation
from rehearsal.simulator.prediction.sweeping.methods import predict_metrics
from rehearsal.simulator.prediction.sweeping.points import PointMetrics, SweepPoint, short_names
from tests.paths import ROOT
from tests.samples.small_plans import make_small_plan

NODES_KEY = "cluster.nodes"
LINKS = ["ethernet-10", "infiniband-hdr"]


@pytest.fixture(scope="module")
def resnet() -> Plan:
    return Plan.load(ROOT / "plans" / "resnet50-16gpu-ethernet.toml")


@pytest.fixture(scope="module")
def gpt() -> Plan:
    return Plan.load(ROOT / "plans" / "gpt-175b-512gpu.toml")


def make_point(devices, samples_per_s, *, status="completed", **seconds_per_sample) -> SweepPoint:
    """Build a sweep point from each time component's device-seconds per sample."""
    costs = {f"{name}_s": cost for name, cost in seconds_per_sample.items()}
    total_cost = devices / samples_per_s
    costs["compute_s"] = total_cost - sum(costs.values())
    breakdown = Breakdown(
        **{component: costs.get(component, 0.0) / total_cost for component in TIME_COMPONENTS}
    )
    metrics = PointMetrics(
        devices=devices,
        step_time_s=1.0,  # so that fractions equal seconds
        uncertainty=Uncertainty((Shift("allocation", -0.1, 0.1, str(devices)),)),
        samples_per_s=samples_per_s,
        tokens_per_s=None,
        sample_flop=1.0,
        mfu=0.5,
        breakdown=breakdown,
        memory_peak_bytes=1.0,
        memory_capacity_bytes=2.0,
    )
    return SweepPoint(
        settings={NODES_KEY: devices}, devices=devices, plan=None, status=status, measures=metrics
    )


def format_curve_conclusion(points):
    grid = build_grid([(point.settings, point) for point in points], [(NODES_KEY,)], {NODES_KEY})
    view = SweepView("", grid, list_quantities([])["step_time"])
    return Answer("", [], view.list_answers()).conclusion


def test_sweeping_the_zero_stage_drops_inapplicable_options(gpt):
    changes = {
        "parallelism.pipeline": 1,
        "parallelism.data": None,
        "parallelism.shard": 8,
        "parallelism.zero": 3,
        "parallelism.reshard": False,
        "parallelism.prefetch": 2,
        "parallelism.layers": [
            {"match": "block", "blocks": ":2", "zero": 2, "recompute": "none"},
            {"match": "block", "reshard": True},
        ],
    }
    scaling = scale(gpt.replace(changes), {"parallelism.zero": [0, 1, 2, 3]})
    assert all(point.reason == "" for point in scaling.points)
    sections = [point.plan.parallelism for point in scaling.points]
    assert [section.shard for section in sections] == [64, 8, 8, 8]
    assert [section.reshard for section in sections] == [True, True, True, False]
    assert [section.prefetch for section in sections] == [1, 1, 1, 2]
    assert [len(section.layers) for section in sections] == [1, 1, 1, 2]
    assert [section.layers[0].zero for section in sections] == [None, None, 2, 2]
    suffix = "is ignored where it does not apply, at zero ="
    assert {
        f"the plan's parallelism.shard {suffix} 0",
        f"the plan's parallelism.prefetch {suffix} 0, 1, 2",
        f"the plan's parallelism.reshard {suffix} 0, 1, 2",
        f"the plan's parallelism.layers {suffix} 0, 1, 2",
    } <= set(scaling.notes)


# -- speedup and efficiency ------------------------------------------------------------


@pytest.mark.parametrize("engine", ["analytical", "event"])
def test_each_sweep_point_has_the_step_time_of_a_direct_simulation(resnet, engine):
    scaling = scale(resnet, {NODES_KEY: [1, 2]}, engine)
    for point in scaling.points:
        direct = simulate(resnet.replace(point.settings), engine=engine)
        assert point.measures.step_time_s == direct.step_time_s
        assert point.measures.breakdown == direct.breakdown
        assert point.plan == direct.job.plan


def test_speedup_and_efficiency_are_relative_to_the_first_point(resnet):
    scaling = scale(resnet, {NODES_KEY: [1, 2, 4]})
    first_row, *other_rows = scaling.rows
    assert (first_row["speedup"], first_row["efficiency"]) == (1.0, 1.0)
    for row in other_rows:
        # The batch is the same, so the ratio of rates is the ratio of times.
        assert row["speedup"] == pytest.approx(first_row["step_time_s"] / row["step_time_s"])
        ratio = row["devices"] / first_row["devices"]
        assert row["efficiency"] == pytest.approx(row["speedup"] / ratio)


def test_strong_scaling_keeps_the_batch_and_weak_scaling_the_batch_per_device(resnet):
    strong = scale(resnet, {NODES_KEY: [1, 2, 4]})
    assert {row["batch_global"] for row in strong.rows} == {resnet.batch.global_}
    weak = scale(resnet, {NODES_KEY: [1, 2, 4]}, weak=True)
    batch_per_device = resnet.batch.global_ / resnet.world_size
    for row in weak.rows:
        assert row["batch_global"] / row["devices"] == batch_per_device
    assert "weak scaling" in weak.text()


def test_weak_scaling_is_more_efficient_than_strong_scaling_at_the_largest_size(gpt):
    # Strong scaling leaves a replica fewer micro-batches, and so a larger bubble.
    over = {NODES_KEY: [16, 64, 256]}
    strong, weak = scale(gpt, over).rows, scale(gpt, over, weak=True).rows
    assert weak[-1]["efficiency"] > strong[-1]["efficiency"]
    assert strong[-1]["bubble_share"] > strong[0]["bubble_share"]


def test_sweep_covers_all_combinations_with_the_last_key_varying_fastest(gpt):
    over = {"parallelism.tensor": [4, 8], "parallelism.pipeline": [8, 16]}
    scaling = scale(gpt, over)
    assert [tuple(point.settings.values()) for point in scaling.points] == [
        *((4, 8), (4, 16)),
        *((8, 8), (8, 16)),
    ]
    assert all(point.plan.world_size == gpt.world_size for point in scaling.points)


# -- derived DP size -------------------------------------------------------------------


def test_unset_dp_size_is_derived_at_each_point(gpt):
    scaling = scale(gpt, {NODES_KEY: [16, 32]})
    assert [row["data"] for row in scaling.rows] == [2, 4]


def test_explicit_dp_size_is_ignored_with_a_note(gpt):
    explicit = gpt.replace({"parallelism.data": 8})
    scaling = scale(explicit, {NODES_KEY: [16, 32]})
    assert [row["data"] for row in scaling.rows] == [2, 4]
    assert "parallelism.data = 8 is ignored" in scaling.text(explain=True)


def test_explicit_dp_size_is_kept_at_a_fixed_device_count(gpt):
    explicit = gpt.replace({"parallelism.data": 8})
    scaling = scale(explicit, {"batch.micro": [1, 2]})
    assert all("data" in point.plan.parallelism.model_fields_set for point in scaling.points)
    assert scaling.notes == ()


def test_sweeping_only_the_dp_size_suggests_sweeping_nodes(gpt):
    scaling = scale(gpt, {"parallelism.data": [4, 8]})
    assert [point.status for point in scaling.points] == ["invalid", "completed"]
    assert "sweep cluster.nodes" in " ".join(scaling.notes)


def test_efficiency_is_relative_to_fewest_devices_on_the_same_link(resnet):
    link_key = "cluster.network.link"
    links = ["ethernet-10", "infiniband-hdr"]
    scaling = scale(resnet, {NODES_KEY: [2, 4], link_key: links}, weak=True)
    rows = {(row[NODES_KEY], row[link_key]): row for row in scaling.rows}
    for link in links:
        assert rows[2, link]["efficiency"] == 1.0
        speedup = rows[4, link]["samples_per_s"] / rows[2, link]["samples_per_s"]
        assert rows[4, link]["efficiency"] == pytest.approx(speedup / 2)


# -- invalid points --------------------------------------------------------------------


def test_an_invalid_point_stays_in_the_table_with_its_reason(gpt):
    scaling = scale(gpt, {NODES_KEY: [4, 8]})
    invalid, valid = scaling.points
    assert (invalid.status, invalid.measures, invalid.plan) == ("invalid", None, None)
    assert invalid.reason.startswith("parallelism.data: the GPU count 4 x 8 = 32 is not")
    assert invalid.reason in " ".join(scaling.text().split())
    assert valid.is_feasible
    assert scaling.reference is valid.measures


def test_values_of_the_wrong_type_give_invalid_points(resnet):
    scaling = scale(resnet, {NODES_KEY: ["many", 0, 4]})
    assert [point.status for point in scaling.points] == ["invalid", "invalid", "completed"]
    assert [point.devices for point in scaling.points] == [None, None, 16]


def test_fractional_weak_scaling_batch_gives_an_invalid_point(gpt):
    plan = gpt.replace({"batch.global": 48})  # on 512 devices
    (point,) = scale(plan, {NODES_KEY: [1]}, weak=True).points
    assert point.status == "invalid"
    assert point.reason == "batch.global: 3/32 samples per GPU x 8 GPUs is not an integer"


def test_oom_point_is_listed_but_is_not_the_speedup_baseline(gpt):
    over = {"parallelism.tensor": [2, 8]}
    scaling = scale(gpt, over)
    assert [point.status for point in scaling.points] == ["out_of_memory", "completed"]
    assert scaling.rows[0]["step_time_s"] > 0
    assert scaling.rows[1]["speedup"] == 1.0
    assert " OOM\n" in scaling.text()


def test_conclusion_says_when_no_point_can_run(gpt):
    scaling = scale(gpt, {NODES_KEY: [1, 3]})
    assert scaling.answer == "verdict: no point can run"
    assert scaling.reference is None
    assert scaling.to_json()["stops_paying"] is None


@pytest.mark.parametrize(
    ("over", "message"),
    [
        ({}, "has no key to sweep"),
        ({"cluster.nods": [1]}, "did you mean cluster.nodes?"),
        ({NODES_KEY: []}, "has no values"),
        ({NODES_KEY: "1,,2"}, "has no values"),
        ({NODES_KEY: 8}, "must be a list of values, got 8"),
    ],
)
def test_invalid_sweep_is_rejected(resnet, over, message):
    with pytest.raises(PlanError) as exc_info:
        scale(resnet, over)
    assert message in str(exc_info.value)


def test_weak_scaling_over_the_batch_size_is_rejected(resnet):
    with pytest.raises(PlanError, match=r"turn off weak scaling"):
        scale(resnet, {"batch.global": [64, 128]}, weak=True)


# -- scaling limit ---------------------------------------------------------------------


def test_speedup_of_exactly_1_5_per_doubling_is_not_a_scaling_limit():
    assert find_scaling_limit([make_point(8, 100.0), make_point(16, 150.0)]) is None
    assert find_scaling_limit([make_point(8, 100.0), make_point(16, 149.0)]) is not None


def test_speedup_over_four_times_the_devices_is_normalized_to_two_doublings():
    # 2.25 = 1.5 ** 2
    (increase,) = size_increases([make_point(8, 100.0), make_point(32, 225.0)])
    assert increase.gain == 2.25
    assert increase.gain_per_doubling == pytest.approx(1.5)


def test_scaling_limit_is_the_last_device_count_before_speedup_per_doubling_drops():
    points = [
        make_point(8, 100.0),
        make_point(16, 190.0),
        make_point(32, 250.0),
        make_point(64, 480.0),
    ]
    limit = find_scaling_limit(points[:3])
    assert (limit.before.devices, limit.after.devices) == (16, 32)
    # The last doubling makes up for the one before it, so scaling does not stop.
    assert find_scaling_limit(points) is None
    conclusion = format_curve_conclusion(points)
    assert conclusion.startswith(
        "scaling: with 64 nodes, it has 4.80 times the throughput of 8 nodes ("
    )
    assert (
        "with 32 nodes, it has 1.32 times the throughput of 16 nodes, which is under" in conclusion
    )
    assert format_curve_conclusion(points[:3]).startswith(
        "scaling: scaling stops paying beyond 16 nodes\n"
        "scaling: with 32 nodes, it has 1.32 times the throughput of 16 nodes ("
    )


def test_an_efficient_doubling_that_stays_below_an_earlier_size_does_not_move_the_limit():
    rates = {1: 100.0, 2: 4.0, 4: 8.0, 8: 8.0}
    conclusion = format_curve_conclusion([make_point(*pair) for pair in rates.items()])
    assert conclusion.startswith("scaling: scaling stops paying beyond 1 node\n")


def test_a_tenfold_fall_is_the_limit_although_later_doublings_are_perfect():
    points = [make_point(1, 100.0), *(make_point(2**n, 5.0 * 2**n) for n in range(1, 7))]
    assert points[-1].measures.samples_per_s > 100
    assert find_scaling_limit(points).before.devices == 1
    assert format_curve_conclusion(points).startswith("scaling: scaling stops paying beyond 1 node")


SLOW_FSDP = {"model": "llama3.2-1b", "global_": 8, "micro": 1, "zero": 3, "device": "h100"}


def test_the_table_marks_a_curve_that_falls_on_leaving_its_node():
    plan = Plan(**SLOW_FSDP, nodes=1, gpus_per_node=8, nics_per_node=1)
    over = {"link": "ethernet-25,ethernet-100,infiniband-ndr", "nodes": "1..64"}
    sweep = scale(plan, over, weak=True)
    rates = [row["samples_per_s"] for row in sweep.rows]
    assert rates[1] < rates[0] / 2
    assert rates[6] > rates[0]
    row = next(line for line in sweep.text().splitlines() if line.startswith("ethernet-25"))
    assert row.endswith("at 1")
    # InfiniBand makes up for its own fall, so no cell marks that one.
    (note,) = (line for line in sweep.text().splitlines() if "the throughput falls" in line)
    assert "infiniband-ndr: " in note


def test_a_fall_is_a_note_where_no_column_marks_it():
    plan = Plan(**SLOW_FSDP, nodes=1, gpus_per_node=8, nics_per_node=1)
    sweep = scale(plan, {"link": "ethernet-25,infiniband-ndr", "nodes": "1,2"}, weak=True)
    (note,) = (each for each in sweep.findings if each.key == NODES_KEY and each.kind == "note")
    rates = [row["samples_per_s"] for row in sweep.rows]
    assert note.figures["ratio"] == pytest.approx(rates[0] / rates[1])
    assert note.rows[0] == 1
    assert "ethernet-25: the throughput falls by a factor of" in sweep.text()


def test_keys_swept_together_with_the_node_count_form_one_scaling_curve(resnet):
    scaling = scale(resnet, {(NODES_KEY, "batch.global"): [(1, 256), (2, 512)]})
    small, large = (row["samples_per_s"] for row in scaling.rows)
    assert scaling.rows[1]["efficiency"] == pytest.approx(large / small / 2)
    assert "times the throughput" in scaling.answer


def test_scaling_plot_legend_names_one_curve_per_link(resnet):
    links = ["ethernet-100", "infiniband-hdr"]
    figure = scale(resnet, {NODES_KEY: [1, 2, 4], "cluster.network.link": links}).plot()
    (legend,), (axes,) = figure.legends, figure.axes
    assert [text.get_text() for text in legend.get_texts()][:2] == links
    for handle in legend.legend_handles[:2]:
        lines = [line for line in axes.lines if line.get_color() == handle.get_color()]
        assert [list(line.get_xdata()) for line in lines] == [[1, 2, 4]]


def test_scaling_conclusion_does_not_depend_on_the_order_of_points():
    points = [make_point(8, 100.0), make_point(16, 190.0), make_point(32, 250.0)]
    assert format_curve_conclusion(points[::-1]) == format_curve_conclusion(points)


def test_only_the_fastest_point_of_each_device_count_is_on_the_scaling_curve():
    slow, fast = make_point(16, 120.0), make_point(16, 190.0)
    assert [point for point, _ in fastest_per_size([slow, fast, make_point(8, 100.0)])][1] is fast


def test_oom_points_do_not_affect_the_scaling_limit():
    points = [
        make_point(8, 100.0),
        make_point(16, 50.0, status="out_of_memory"),
        make_point(32, 390.0),
    ]
    assert find_scaling_limit(points) is None


def test_bottleneck_is_the_component_whose_cost_per_sample_grew_most():
    points = [
        make_point(8, 8.0, schedule_bubble=0.1, exposed_communication=0.2),
        make_point(16, 8.0, schedule_bubble=0.7, exposed_communication=0.5),
    ]
    # The cost doubles to 2 device-seconds per sample; 0.6 of the increase is bubble.
    limit = find_scaling_limit(points)
    assert limit.bottleneck == "schedule_bubble_s"
    assert (limit.cost_before, limit.cost_after) == pytest.approx((0.1, 0.7))
    assert limit.loss_fraction == pytest.approx(0.6)
    assert "reason: the largest loss is the pipeline bubble" in format_curve_conclusion(points)


def test_component_device_seconds_per_sample_sum_to_devices_over_throughput(resnet):
    for point in scale(resnet, {NODES_KEY: [1, 2, 4]}).points:
        metrics = point.measures
        costs = sum(metrics.device_seconds_per_sample(component) for component in TIME_COMPONENTS)
        assert costs == pytest.approx(metrics.devices / metrics.samples_per_s)


def test_linear_scaling_reports_no_bottleneck():
    conclusion = format_curve_conclusion([make_point(8, 100.0), make_point(16, 200.0)])
    assert conclusion.startswith("scaling: it scales to 16 nodes, with 2.00 times the throughput")
    assert "reason: little is lost" in conclusion


def test_conclusion_at_a_fixed_device_count_names_the_fastest_point(gpt):
    scaling = scale(gpt, {"parallelism.tensor": [4, 8], "parallelism.pipeline": [8, 16]})
    feasible = [point for point in scaling.points if point.is_feasible]
    best = max(feasible, key=lambda point: point.measures.samples_per_s)
    tensor, pipeline = best.settings.values()
    assert f"best: of those that fit, TP {tensor} and PP {pipeline}: " in scaling.answer
    assert scaling.stop is None


# -- output formats --------------------------------------------------------------------


def test_csv_has_one_row_per_point_with_empty_cells_for_invalid_ones(gpt):
    scaling = scale(gpt, {NODES_KEY: [4, 8]})
    invalid, valid = csv.DictReader(io.StringIO(scaling.to_csv()))
    assert (invalid[NODES_KEY], invalid["status"], invalid["step_time_s"]) == ("4", "invalid", "")
    assert float(valid["step_time_s"]) == scaling.rows[1]["step_time_s"]


def test_json_is_serializable_and_contains_the_scaling_limit(gpt):
    scaling = scale(gpt, {NODES_KEY: [64, 128, 256, 512, 768]})
    document = json.loads(json.dumps(scaling.to_json(), allow_nan=False))
    assert document["answer"] == scaling.answer
    first = document["points"][0]
    assert first["set"] == {NODES_KEY: 64}
    assert sum(first["breakdown"].values()) == pytest.approx(first["step_time_s"])
    if scaling.stop:  # depends on the calibration; only check consistency
        assert document["stops_paying"]["devices"] == scaling.stop.before.devices
        assert document["stops_paying"]["gain_per_doubling"] < 1.5


def test_the_table_is_aligned_and_shows_tokens_only_for_sequences(resnet, gpt):
    text = scale(resnet, {NODES_KEY: [1, 2]}).text()
    assert "tokens/s" not in text
    assert "tokens/s" in scale(gpt, {NODES_KEY: [8, 16]})._repr_html_()
    heading, *rows = text.split("\n\n")[2].splitlines()
    assert {len(row) for row in rows} == {len(heading)}


def test_html_is_escaped_and_contains_the_conclusion(resnet):
    scaling = scale(resnet.replace({"title": "<b>bold</b>"}), {NODES_KEY: [1, 3]})
    html = scaling._repr_html_()
    assert "&lt;b&gt;bold" in html
    assert "<b>bold" not in html
    assert all(escape(finding.text) in html for finding in scaling.findings[:2])


def test_scaling_result_repr_is_under_200_characters(resnet):
    assert len(repr(scale(resnet, {NODES_KEY: [1]}))) < 200


def test_to_pandas_without_pandas_raises_missing_optional(resnet, monkeypatch):
    monkeypatch.setitem(sys.modules, "pandas", None)
    with pytest.raises(MissingOptional, match="pandas"):
        scale(resnet, {NODES_KEY: [1]}).to_pandas()


def test_short_key_names_keep_the_dotted_prefix_when_ambiguous():
    assert short_names(("cluster.nodes", "batch.micro")) == {
        "cluster.nodes": "nodes",
        "batch.micro": "micro",
    }
    ambiguous = ("model.name", "cluster.name")
    assert short_names(ambiguous) == dict(zip(ambiguous, ambiguous, strict=True))


def test_scaling_report_fits_100_columns_and_lists_each_failure_reason_once(resnet):
    over = {NODES_KEY: [1, 3], "parallelism.tensor": [1, 2], "cluster.network.link": LINKS}
    text = scale(resnet, over).text(explain=True)
    assert max(map(len, text.splitlines())) <= 100
    assert " ".join(text.split()).count("has no layer that") == 1


def test_scaling_the_times_of_a_point_scales_its_interval_and_divides_its_rates():
    plan = make_small_plan(data=2)
    metrics = scale(plan, {"batch.micro": [1]}).points[0].measures
    scaled = metrics.scale_times(3.0)
    times = (metrics.step_time_s, *metrics.interval_s, *astuple(metrics.breakdown))
    assert (scaled.step_time_s, *scaled.interval_s, *astuple(scaled.breakdown)) == pytest.approx(
        [3 * time for time in times]
    )
    rates = (metrics.samples_per_s, metrics.tokens_per_s, metrics.mfu)
    assert (scaled.samples_per_s, scaled.tokens_per_s, scaled.mfu) == pytest.approx(
        [rate / 3 for rate in rates]
    )


# -- several curves and joined keys ----------------------------------------------------


def test_conclusion_compares_links_at_the_largest_size(resnet):
    conclusion = scale(resnet, {"cluster.network.link": LINKS, NODES_KEY: [4, 1, 2]}).answer
    assert conclusion.startswith("best: at 4 nodes, infiniband-hdr: step time ")
    assert "runner-up: infiniband-hdr is faster than ethernet-10: " in conclusion


def test_keys_without_an_effect_have_no_winner(resnet):
    conclusion = scale(resnet, {"training.loss_copies": [1, 2]}).answer
    assert conclusion.startswith("best: all settings tie within 1 %: ")


def test_keys_given_as_a_tuple_are_swept_together(resnet):
    joined_keys = ("cluster.network.link", "cluster.network.nics_per_node")
    scaling = scale(resnet, {joined_keys: [(LINKS[0], 1), (LINKS[1], 4)]})
    assert scaling.keys == joined_keys
    assert [tuple(point.settings.values()) for point in scaling.points] == [
        (LINKS[0], 1),
        (LINKS[1], 4),
    ]
    with pytest.raises(PlanError, match="needs 2 values per point"):
        scale(resnet, {joined_keys: [LINKS]} | {NODES_KEY: [1]} | {joined_keys: [(1,)]})


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("batch.micro=4..20", {"batch.micro": [4, 8, 16]}),
        ("network.seed=0..7", {"network.seed": [*range(8)]}),
        ("network.seed=1..4", {"network.seed": [1, 2, 3, 4]}),
        ("network.seed=1..5:2", {"network.seed": [1, 3, 5]}),
        ("zero_stage=1..3", {"zero_stage": [1, 2, 3]}),
        ("synchronization.bound=0..2", {"synchronization.bound": [0, 1, 2]}),
        ("batch.micro=1,4..12:4", {"batch.micro": [1, 4, 8, 12]}),
        ("batch.micro+model.name=1+a,2+b", {("batch.micro", "model.name"): [(1, "a"), (2, "b")]}),
    ],
)
def test_over_option_parses_ranges_and_joined_keys(text, expected):
    assert parse_over_options([text], allow_joined_keys=True) == expected


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("batch.micro=9..4", "4..64 means"),
        ("batch.micro=4..9:0", "empty or too long range"),
        ("batch.micro+batch.global=1,2", "needs 2 values per point"),
        ("batch.micro+batch.micro=1+2", "is given twice"),
    ],
)
def test_invalid_over_option_is_rejected(text, message):
    with pytest.raises(PlanError, match=message):
        parse_over_options([text], allow_joined_keys=True)


# -- interruption ----------------------------------------------------------------------


def test_interrupt_keeps_the_finished_points(resnet, monkeypatch):
    calls = []

    def interrupt_third_call(plan, engine, **options):
        calls.append(plan)
        if len(calls) == 3:
            raise KeyboardInterrupt
        return predict_metrics(plan, engine, **options)

    monkeypatch.setattr(point_evaluation, "predict_metrics", interrupt_third_call)
    scaling = scale(resnet, {NODES_KEY: [1, 2, 4, 8]})
    assert scaling.is_interrupted
    assert [point.settings[NODES_KEY] for point in scaling.points] == [1, 2]
    assert "the sweep was interrupted" in scaling.text()
    assert "interrupted after 2 of 4 points" in scaling.notes
    assert scaling.to_json()["is_interrupted"] is True


def test_sweep_interrupted_before_its_first_point_gives_an_empty_report(resnet, monkeypatch):
    def interrupt(plan, engine, **options):
        raise KeyboardInterrupt

    monkeypatch.setattr(point_evaluation, "predict_metrics", interrupt)
    scaling = scale(resnet, {NODES_KEY: [1]})
    assert scaling.points == ()
    assert scaling.to_csv() == ""
    assert "the sweep was interrupted" in scaling.text()


def test_sweep_prints_nothing_without_a_terminal(resnet, capsys):
    scale(resnet, {NODES_KEY: [1, 2]})
    assert capsys.readouterr() == ("", "")


# -- different models ------------------------------------------------------------------


def test_sweep_gives_no_speedup_between_models_with_different_flops_per_sample(resnet):
    names = ["resnet50", "vgg16"]
    scaling = scale(resnet, {"model.name": names, NODES_KEY: [1, 2]})
    assert [row["speedup"] for row in scaling.rows][::2] == [1.0, 1.0]
    assert scaling.answer.startswith("best: at 2 nodes, resnet50: efficiency ")
    assert scaling.stop is None
    at_one_size = scale(resnet, {"model.name": names})
    assert [row["speedup"] for row in at_one_size.rows] == [None, None]
    best = max(at_one_size.points, key=lambda point: point.measures.mfu)
    assert f"best: {best.settings['model.name']}: MFU " in at_one_size.answer


def test_sweep_gives_a_speedup_between_precisions_of_the_same_model(resnet):
    scaling = scale(resnet, {"training.precision": ["fp16", "fp32"]})
    assert scaling.rows[1]["speedup"] < 1
    assert scaling.answer.startswith("best: fp16: step time ")


@pytest.mark.parametrize(
    ("key", "message"),
    [
        ("tp_size", "did you mean parallelism.tensor?"),
        ("nodse", "did you mean cluster.nodes?"),
        ("cluster.network", "use one of its keys: cluster.network.topology"),
        ("parallelism.pp_size", "did you mean parallelism.pipeline?"),
        ("parallel.lr", "remove it"),
        ("xyz.xyz", "`simulate schema --markdown` lists all keys"),
    ],
)
def test_unknown_sweep_key_gets_a_hint(resnet, key, message):
    with pytest.raises(PlanError) as exc_info:
        scale(resnet, {key: [1, 2]})
    assert message in str(exc_info.value)
