"""Sweeps, searches and comparisons answer in days and dollars."""

import csv
import json
import re
import tomllib
from dataclasses import replace

import pytest

from rehearsal import Plan, PlanError, compare, export_plan, scale, search
from rehearsal import simulate as predict
from rehearsal.simulator.analyses.scaling.multi_plan_scaling import run_study
from rehearsal.simulator.analyses.search.parallel_layout import LAYOUT_KEYS
from rehearsal.simulator.prediction.sweeping.ratio_range import error_range
from rehearsal.simulator.prediction.workers import worker_simulation
from tests.simulator.output.label_overlap import find_overlaps

DAY = 86_400
RUN_COLUMNS = ("duration_s", "cost_usd", "goodput")
KEEP_LAYOUT = [key for name, key in LAYOUT_KEYS.items() if name not in {"nodes", "data", "shard"}]
SMALL_PLAN = """
model = { name = "gpt2" }
batch = { global = 256, micro = 8 }
cluster = { gpu = "h100", nodes = 1, gpus_per_node = 8 }
run = { tokens = 1e12 }
"""
FAILING_PLAN = """
model = { name = "llama3-70b" }
batch = { global = 2048, micro = 1 }
parallelism = { tensor = 4, pipeline = 4, schedule = "interleaved", virtual_stages = 5 }
training = { library = "megatron-bridge" }
cluster = { gpu = "h200", nodes = 512, gpus_per_node = 8 }
run = { tokens = 15e12, restart = "20 min", checkpoint_pause = "3 s" }
"""
NICS_PLAN = """
model = { name = "qwen3-235b-a22b" }
batch = { global = 4096, micro = 1 }
parallelism = { pipeline = 8, expert = 32, balance = "time" }
training = { library = "megatron-bridge", moe_dispatcher = "deepep" }
cluster = { gpu = "h200", nodes = 32, gpus_per_node = 8, network = { nics_per_node = 4 } }
"""
MOE_PLAN = """
model = { name = "openai/gpt-oss-120b", sequence_length = 8192 }
batch = { global = 512 }
training = { library = "megatron-bridge" }
cluster = { gpu = "h200", gpus_per_node = 8 }
run = { tokens = 200e9 }
"""


def small_plan(changes=None):
    return Plan.from_mapping(tomllib.loads(SMALL_PLAN), changes or {})


def run_totals(plan, engine="event"):
    cost = predict(plan, engine=engine).cost
    return pytest.approx([cost.time_s, cost.money, cost.goodput])


def run_columns(row):
    return [row[name] for name in RUN_COLUMNS]


def test_prices_by_gpu_precede_the_common_price_and_the_catalogue():
    def price(gpu, **run):
        changes = {"cluster.gpu": gpu} | {f"run.{key}": value for key, value in run.items()}
        return predict(small_plan(changes)).cost.price

    assert price("h100-sxm5-80gb", prices={"H100": 1.5}, price=9) == 1.5
    assert price("b200", prices={"h100": 1.5}, price=9) == 9
    assert price("b200", prices={"h100": 1.5}) == price("b200")
    plan = small_plan({"run.prices.h100": 1.5})
    assert Plan.from_mapping(plan.model_dump(by_alias=True, exclude_unset=True)) == plan


@pytest.mark.parametrize(
    ("prices", "message"),
    [
        ({"h1000": 2}, "unknown device"),
        ({"h100": -1}, "dollars per GPU-hour"),
        ({"h100": "2"}, "dollars per GPU-hour"),
        ({"h100": 2, "h100-sxm5-80gb": 3}, "the same GPU"),
        ({"mine.toml": 2}, "set run.price"),
        (2.5, "expected a table"),
    ],
)
def test_invalid_prices_are_refused(prices, message):
    with pytest.raises(PlanError, match=message):
        small_plan({"run.prices": prices})


def test_sweep_over_failure_rates_is_not_a_tie(simulate, tmp_path):
    path, table = tmp_path / "plan.toml", tmp_path / "table.csv"
    path.write_text(FAILING_PLAN, "utf-8")
    arguments = ("scale", str(path), "--over", "run.node_mtbf=264d,15d", "--energy")
    code, text, _ = simulate(*arguments, "--csv", str(table))
    assert code == 0
    assert "tied" not in text
    assert "best         a node MTBF of 264d: goodput" in text
    assert "Wh" in text
    calm, failing = (
        [*map(float, run_columns(row))] for row in csv.DictReader(table.read_text().splitlines())
    )
    assert calm == run_totals(Plan.load(path), "analytical")
    assert (calm[2], failing[2]) == pytest.approx((0.96, 0.65), abs=0.01)
    assert failing[0] / calm[0] == pytest.approx(70 / 47, rel=0.02)
    cached_points = json.loads(simulate(*arguments, "--json")[1])["points"]
    assert run_columns(cached_points[1]) == failing


def test_sweep_says_why_a_cost_or_duration_is_missing():
    unpriced = scale(small_plan(), {"cluster.gpu": ["h100", "mi350x"], "cluster.nodes": [1, 2]})
    assert [row["cost_usd"] is None for row in unpriced.rows] == [False, False, True, True]
    assert "no price is known for mi350x" in scale(small_plan(), {"gpu": ["h100", "mi350x"]}).text()
    endless = scale(small_plan({"run.checkpoint_interval": "1 d"}), {"run.node_mtbf": ["1 min"]})
    assert endless.rows[0]["duration_s"] is None
    assert "never ends" in endless.text()


def test_only_plans_with_a_run_fill_its_columns():
    study = run_study([small_plan({"run": None}), small_plan()], {"cluster.nodes": [1]})
    without_run, with_run = csv.DictReader(study.to_csv().splitlines())
    assert (without_run["fits"], without_run["duration_s"]) == ("yes", "")
    bounds = [float(with_run[f"duration_{name}"]) for name in ("low_s", "s", "high_s")]
    assert bounds == sorted(set(bounds))


def test_a_study_keeps_the_order_of_columns_that_only_a_later_plan_has():
    relaxed = small_plan({"scheme": "local-sgd", "period": 4})
    study = run_study([small_plan(), relaxed], {"cluster.nodes": [1]})
    first, second = (scaling.rows[0] for scaling in study.scalings)
    assert second.keys() > first.keys()
    assert list(study.rows[0]) == ["plan", *second]


def test_layout_search_has_the_run_of_every_layout():
    result = search(small_plan(), "cost", keep=KEEP_LAYOUT, nodes=[1, 2])
    assert result.rows == search(small_plan(), "money", keep=KEEP_LAYOUT, nodes=[1, 2]).rows
    assert run_columns(result.rows[0]) == run_totals(result.best)
    assert run_columns(result.to_json()["plans"][0]) == run_totals(result.best)
    assert "duration" in result._repr_html_()
    assert "goodput" in result.text(explain=True)


def test_comparison_splits_duration_cost_and_goodput():
    before, after = small_plan(), small_plan({"cluster.nodes": 2, "run.node_mtbf": "1 d"})
    comparison = compare(before, after)
    first, second = map(run_columns, comparison.to_json()["totals"])
    assert (first, second) == (run_totals(before), run_totals(after))
    changes = [sum(column) for column in zip(*map(run_columns, comparison.rows), strict=True)]
    assert changes == pytest.approx([new - old for old, new in zip(first, second, strict=True)])
    old, new = (total["energy_j"] for total in comparison.to_json()["totals"])
    assert sum(row["energy_j"] for row in comparison.rows) == pytest.approx(new - old)
    assert len(comparison.plot().axes) == 3
    unpriced = compare(before, small_plan({"cluster.gpu": "mi350x"}))
    assert unpriced.rows[0]["cost_usd"] is None
    assert "no price is known for mi350x" in unpriced.text()


def test_cluster_search_keeps_rows_that_cannot_win():
    plan = small_plan({"run.prices": {"h100": 2, "h200": 20}})
    one_node = predict(plan).cost
    within = {"days": 0.9 * one_node.time_s / DAY, "cost": 3 * one_node.money}
    over = {"cluster.gpu": ["h100", "h200", "mi350x"], "cluster.nodes": [1, 2]}
    result = search(plan, "cost", over=over, within=within, keep=KEEP_LAYOUT)
    rows = result.rows
    assert [row["excluded"] for row in rows[:2]] == ["over days", ""]
    assert [row["excluded"] for row in rows[3:]] == ["over cost", "no price", "no price"]
    assert [row["is_on_front"] for row in rows] == [True, True, False, True, False, False]
    assert run_columns(rows[1]) == run_totals(result.best)
    assert "--micro-batch-size 8" in export_plan(result.best, "megatron-lm")
    assert "no price is known for mi350x" in result.answer
    assert max(map(len, result.text(energy=True).splitlines())) <= 100
    assert json.loads(json.dumps(result.to_json()))["rows"][1]["is_best"]
    figure = result.plot()
    legend = " ".join(text.get_text() for text in figure.legends[0].texts)
    assert re.search("a deadline of .* a cost limit of ", legend)
    assert find_overlaps(figure) == []


def test_cluster_search_without_any_price_asks_for_one():
    with pytest.raises(PlanError, match="no price is known for mi350x"):
        search(small_plan(), "cost", over={"cluster.gpu": ["mi350x"]})


def test_equal_rows_follow_the_error_of_a_difference():
    sweep = scale(
        small_plan(), {"cluster.gpu": ["h100", "h200", "mi350x"], "cluster.nodes": [1, 2]}
    )
    base, larger, other_type, _, other_vendor, _ = sweep.points
    errors = [error_range(base, point).high for point in (base, larger, other_type, other_vendor)]
    assert errors == sorted(set(errors))
    noisy = replace(larger.measures, standard_error_s=0.08 * larger.measures.step_time_s)
    assert error_range(base, replace(larger, measures=noisy)).low < error_range(base, larger).low
    # Intervals of 20 % overlap, but a price that is 2 % higher is certainly worse.
    prices = search(small_plan(), "cost", over={"run.price": [2, 2.04]}, keep=KEEP_LAYOUT)
    assert not prices.equal
    ratio = sweep.rows[0]["duration_s"] / sweep.rows[2]["duration_s"]
    offers = {
        ("cluster.gpu", "run.price"): [("h100", 2), ("h200", 2.1 * ratio), ("h200", 3 * ratio)]
    }
    rows = search(small_plan(), "cost", over=offers, keep=KEEP_LAYOUT).rows
    assert [row["is_equal_to_best"] for row in rows] == [False, True, False]


def test_hardware_without_measured_rates_is_marked_in_the_table():
    plan = small_plan({"run": None, "training.precision": "fp16"})
    result = search(plan, over={"cluster.gpu": ["h100", "v100-sxm2-32gb"]}, keep=KEEP_LAYOUT)
    assert [row["has_measured_rates"] for row in result.rows] == [True, False]
    assert re.search(r"\n2 +V100", result.text())
    assert "measured rates" in result.text(explain=True)
    assert len(result.plot().axes[0].get_yticklabels()) == 2


@pytest.fixture
def short_runs(monkeypatch):
    """Simulate a tenth of the usual steps, which are only needed for a precise step time."""
    monkeypatch.setattr(worker_simulation, "_MAX_STEPS_WITH_NOISE", 2000)


def test_asynchronous_rows_have_a_standard_error(short_runs):
    plan = small_plan({"cluster.nodes": 4, "cluster.gpus_per_node": 1, "batch.global": 32})
    plan = plan.replace({"synchronization.scheme": "asynchronous"})
    result = search(plan, over={"cluster.jitter": [0.05, 0.5]}, keep=KEEP_LAYOUT)
    for row in result.rows:
        assert 0 < row["standard_error_s"] < 0.2 * row["step_time_s"]
    assert "std. error" in result.text(explain=True)


def test_command_writes_the_plot_and_the_winner(simulate, tmp_path):
    path, plot, best = (tmp_path / name for name in ("plan.toml", "plot.svg", "best.toml"))
    path.write_text(SMALL_PLAN, "utf-8")
    options = ["--for", "cost", "--over", "cluster.gpu=h100,b200", "--set", "run.prices.b200=0.1"]
    options += [f"--keep={key}" for key in KEEP_LAYOUT]
    code, text, _ = simulate("search", str(path), *options, f"--plot={plot}", f"--write={best}")
    assert code == 0
    assert "the cheapest is B200" in text
    assert predict(best).cost.price == 0.1
    assert "B200" in plot.read_text("utf-8")
    code, text, _ = simulate("search", str(path), *options, "--within", "cost=0.01")
    assert code == 3
    assert "no row is within the limits" in text


def test_search_for_money_prints_the_days_and_dollars_of_each_gpu(simulate, tmp_path):
    path, table = tmp_path / "plan.toml", tmp_path / "table.csv"
    path.write_text(MOE_PLAN, "utf-8")
    options = "--for money --within days=14 --nodes 4,8 --over cluster.device=h200,b200"
    for name in ("pipeline", "context", "tensor"):  # the full search takes minutes
        options += f" --keep parallelism.{name}"
    code, text, _ = simulate("search", str(path), *options.split(), "--csv", str(table))
    assert code == 0
    rows = list(csv.DictReader(table.read_text().splitlines()))
    for row, price in zip(rows, (3.59, 5.98), strict=True):
        duration, cost, _ = map(float, run_columns(row))
        assert cost == pytest.approx(price * int(row["devices"]) * duration / 3600)
        assert f"{duration / DAY:.3g} d" in text
        assert f"${cost:,.0f}" in text


def test_asynchronous_runs_have_a_standard_error_in_every_table(short_runs):
    plan = small_plan({"nodes": 4, "gpus_per_node": 1, "gbs": 32, "scheme": "asynchronous"})
    noisy = plan.replace(jitter=0.5)
    sweep = scale(noisy, {"scheme": ["asynchronous", "all-reduce"], "jitter": [0.5]})
    layouts = search(noisy, keep=KEEP_LAYOUT)
    comparison = compare(plan, noisy)
    error = sweep.rows[0]["standard_error_s"]
    assert 0 < error < 0.2 * sweep.rows[0]["step_time_s"]
    assert layouts.rows[0]["standard_error_s"] == pytest.approx(error)
    assert comparison.to_json()["totals"][1]["standard_error_s"] == pytest.approx(error)
    assert "std. error" in sweep.text()
    assert "std. error" in layouts.text(explain=True)


def test_nics_without_a_link_are_those_of_the_gpu():
    plan = Plan.from_mapping(tomllib.loads(NICS_PLAN))
    network = plan.cluster.network
    assert (network.link, network.nics_per_node) == ("infiniband-ndr", 4)
    assert plan.build_cluster() == plan.replace(link="infiniband-ndr").build_cluster()
    # The link follows the GPU, also after a dump.
    dumped = Plan.from_mapping(tomllib.loads(plan.dump()))
    assert dumped == plan
    assert dumped.replace(gpu="a100").cluster.network.link == "infiniband-hdr"
    assert small_plan({"nodes": 2, "network.latency": "9 us"}).build_cluster().nics_per_node == 8
    with pytest.raises(PlanError, match="link: is missing, and rtx-4090 has no usual network"):
        small_plan({"gpu": "rtx-4090", "nodes": 2, "nics_per_node": 2})


def test_clusters_with_different_batches_are_ranked_by_throughput():
    result = search(small_plan({"nodes": 2}), over={"gbs": [128, 4096]}, keep=KEEP_LAYOUT)
    small, large = result.rows
    assert small["step_time_s"] < large["step_time_s"]
    assert large["duration_s"] < small["duration_s"]
    assert large["is_best"]


def test_deadline_takes_a_unit():
    limits = (
        search(small_plan(), within={"days": days}, keep=KEEP_LAYOUT) for days in (0.5, "12 h")
    )
    assert [result.request.limits["days"] for result in limits] == [DAY / 2] * 2
