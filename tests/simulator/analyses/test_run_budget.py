"""Every duration and cost comes with a budget, and a limit can apply to it."""

import json
import re

import pytest

from rehearsal import Plan, PlanError, calibrate, compare, scale, search, simulate
from rehearsal.simulator.analyses.exploring.figures import predict_figures
from rehearsal.simulator.analyses.search.parallel_layout import LAYOUT_KEYS
from rehearsal.simulator.output.html_page.html_report import predict_variants
from rehearsal.simulator.output.reporting.run_budget import describe_coverage, format_totals
from rehearsal.simulator.prediction.intervals.formula import Shift
from rehearsal.simulator.prediction.intervals.uncertainty import Uncertainty
from rehearsal.simulator.prediction.sweeping import point_ranges
from rehearsal.units import format_dollars, format_duration
from tests.oracles.search_claims import check_search
from tests.oracles.threshold_laws import DAY, Question, fails_beyond, holds

LORA = Plan(
    {
        "model": {"name": "qwen2.5-7b", "sequence_length": 4096, "lora_rank": 16},
        "batch": {"global": 64, "micro": 1},
        "parallelism": {"zero": 3, "recompute": "full"},
        "training": {"library": "hf-fsdp"},
        "cluster": {"device": "a100", "nodes": 2, "gpus_per_node": 8},
        "run": {"steps": 20_000, "price": 2.0},
    }
)
SMALL = LORA.replace({"model.layers": 4})
KEEP = [key for name, key in LAYOUT_KEYS.items() if name not in {"nodes", "data", "shard"}]
BUDGETS = ("duration_budget_s", "cost_budget_usd")


def read(result, **options):
    return " ".join(result.text(**options).split())


def get_budgets(result):
    return [getattr(result, name) for name in BUDGETS]


def test_report_gives_the_cost_a_range_and_a_budget_with_the_direction_of_the_error():
    result = simulate(LORA)
    low, high = (result.cost_usd * end / result.step_time_s for end in result.interval_s)
    cost, low, high = map(format_dollars, (result.cost_usd, low, high))

    assert f"cost {cost} ({low} … {high}) at $2.00 per GPU-hour" in read(result)
    assert (
        f"budget {format_totals(*get_budgets(result))} covers about 4 runs in 5;"
        " most are slower than predicted"
    ) in read(result)
    # Published fine-tuning runs typically take 1.2 times their prediction.
    assert result.duration_budget_s > 1.2 * result.duration_s


def test_budget_lies_between_the_prediction_and_the_slow_end():
    cost = simulate(SMALL).to_json()["cost"]
    assert cost["time_s"] < cost["duration_budget_s"] < cost["duration_high_s"]
    assert cost["money"] < cost["cost_budget_usd"] < cost["cost_high_usd"]


def test_plan_without_a_run_or_a_price_lacks_that_budget():
    stepwise = simulate(SMALL.replace({"run": None}))
    assert get_budgets(stepwise) == [None, None]
    assert "budget" not in stepwise.text()

    unpriced = simulate(SMALL.replace({"run.price": None, "device": "mi350x"}))
    assert (unpriced.cost_usd, unpriced.cost_budget_usd) == (None, None)
    assert f"budget {format_duration(unpriced.duration_budget_s)} " in read(unpriced)


def test_all_data_has_the_same_budget():
    result = simulate(SMALL)
    found = search(SMALL, keep=KEEP)
    records = [
        result.to_json()["cost"],
        scale(SMALL, {"nodes": [1, 2]}).rows[1],
        next(row for row in found.rows if row["is_own"]),
        compare(SMALL, overrides={"nodes": 4}).to_json()["totals"][0],
    ]
    for record in json.loads(json.dumps(records)):
        assert [record[name] for name in BUDGETS] == pytest.approx(get_budgets(result))
        assert record["error_direction"] == "slower"
    winner = found.to_json()["cost"]
    assert [winner[name] for name in BUDGETS] == pytest.approx(get_budgets(simulate(found.best)))


def test_all_reports_have_the_same_budget():
    result = simulate(SMALL)
    found = search(SMALL, keep=KEEP)
    texts = [
        re.sub("<.*?>", "", result._repr_html_()),
        read(scale(SMALL, {"nodes": [1, 2]})),
        read(scale(SMALL, {"nodes": [1, 2], "recompute": ["full"], "micro": [1]})),
        read(compare(SMALL.replace(nodes=1), SMALL)),
        predict_figures(SMALL).facts["budget"],
    ]
    for text in texts:
        assert format_totals(*get_budgets(result)) in text
        assert "covers about 4 runs in 5; most are slower" in text
    assert f"budget row 1: {format_totals(*get_budgets(simulate(found.best)))}" in read(found)
    assert f"cost budget {format_dollars(result.cost_budget_usd)}" in read(result, explain=True)


def test_sliders_have_the_budget_of_each_variant():
    plan = Plan(model="gpt2", global_=8, micro=1, device="l4", gpus_per_node=1)
    plan = plan.replace({"model.layers": 2, "run.steps": 1e6, "run.price": 1.0})
    cells = {cell[-1]: cell[-2] for cell in predict_variants(simulate(plan)).grid.cells}
    assert cells[""] == format_totals(*get_budgets(simulate(plan)))
    assert cells["--set batch.micro=2"] == format_totals(
        *get_budgets(simulate(plan.replace(micro=2)))
    )


def test_calibration_on_the_job_narrows_its_budget(tmp_path):
    before = simulate(SMALL)
    calibrate([(SMALL, f"{1.1 * before.step_time_s} s")]).save(profile := tmp_path / "site.toml")
    after = simulate(SMALL.replace({"cluster.profile": str(profile)}))

    margin_before, margin_after = (r.cost_budget_usd / r.cost_usd - 1 for r in (before, after))
    assert 0 < margin_after < margin_before / 2
    assert after.duration_budget_s > 1.1 * before.duration_s


@pytest.mark.parametrize(
    ("fast", "slow", "words"),
    [(-0.1, 0.3, "most are slower"), (-0.1, 0.1, "either way"), (-0.3, 0.1, "may be much faster")],
)
def test_direction_is_claimed_only_if_the_interval_leans(fast, slow, words):
    assert words in describe_coverage(Uncertainty((Shift("site", fast, slow),)))


def test_limit_on_the_budget_needs_more_nodes_than_one_on_the_prediction():
    days = 1.01 * simulate(SMALL).duration_s / DAY
    predicted, budgeted = (
        search(SMALL, "devices", nodes=[1, 2, 4], keep=KEEP, within={name: days})
        for name in ("days", "days_budget")
    )
    winner = simulate(budgeted.best)

    assert predicted.best.cluster.nodes == 2 < budgeted.best.cluster.nodes
    assert winner.duration_budget_s <= days * DAY
    assert budgeted.thresholds[0].value == budgeted.best.cluster.nodes
    assert budgeted.answer.startswith("threshold: a duration budget of ")
    assert f"its budget is {format_totals(*get_budgets(winner))}" in budgeted.answer
    check_search(budgeted)


def test_search_over_its_cost_budget_names_the_closest_budget():
    best = simulate(search(SMALL, keep=KEEP).best)
    found = search(SMALL, keep=KEEP, within={"cost_budget": 1.01 * best.cost_usd})
    assert found.best is None
    assert f"its budget is {format_totals(*get_budgets(best))}" in found.answer


def test_offer_without_a_price_or_over_the_cost_budget_cannot_win():
    plan = SMALL.replace({"run.price": None, "run.prices": {"a100": 2.0, "h100": 100.0}})
    limit = 1.01 * simulate(plan).cost_budget_usd
    over = {"device": ["a100", "h100", "mi350x"]}
    found = search(plan, over=over, keep=KEEP, within={"cost_budget": limit})
    assert [row["excluded"] for row in found.rows] == ["", "over cost_budget", "no price"]


@pytest.mark.parametrize(
    ("name", "key"), [("days_budget", "run.steps"), ("cost_budget", "run.price")]
)
def test_threshold_of_a_sweep_is_where_the_budget_meets_its_limit(name, key):
    result = simulate(SMALL)
    limit = result.cost_usd if name == "cost_budget" else result.duration_s / DAY
    values = {"run.steps": [1_000, 40_000], "run.price": [0.1, 4.0]}[key]
    question = Question(SMALL, {key: values}, {name: limit}, is_search=False)
    (threshold,) = question.ask().thresholds

    assert holds(question, threshold, threshold.setting)
    assert fails_beyond(question, threshold)


def test_layouts_whose_prediction_misses_the_limit_get_no_budget(monkeypatch):
    calls, run_task = [], point_ranges._run_task
    monkeypatch.setattr(point_ranges, "_run_task", lambda task: calls.append(1) or run_task(task))
    found = search(SMALL, within={"cost_budget": 0.01}, fresh=True)
    assert 0 < len(calls) < found.num_priced


@pytest.mark.parametrize(
    ("changes", "within", "message"),
    [
        ({}, {"days_budget": "soon"}, "write a positive value, such as 30 or '12 h'"),
        ({}, {"cost_budget": "80%"}, "cannot be a percentage"),
        ({}, {"budget": 30}, "days_budget, cost_budget"),
        ({"run": None}, {"days_budget": 30}, "needs the length of the run"),
    ],
)
def test_bad_limit_on_a_budget_is_refused(changes, within, message):
    plan = SMALL.replace(changes)
    with pytest.raises(PlanError, match=re.escape(message)):
        search(plan, within=within)
    with pytest.raises(PlanError, match=re.escape(message)):
        scale(plan, {"nodes": [1, 2]}, within=within)


def test_cost_budget_needs_a_price():
    plan = SMALL.replace({"run.price": None, "device": "mi350x"})
    with pytest.raises(PlanError, match="no price is known"):
        search(plan, within={"cost_budget": 1000})
