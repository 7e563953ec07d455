"""The fit of the unknowns can be repeated, uses the product's formula, and holds when left out."""

from itertools import combinations
from statistics import median

import numpy as np
import pytest

from rehearsal import compare, simulate
from rehearsal.simulator.prediction.intervals.table import load_table
from rehearsal.simulator.prediction.sweeping.ratio_range import NETWORK_COVERAGE
from tests.paths import ROOT
from tools.fitting.unknowns.fit import fit_budget_share, fit_ends
from tools.fitting.unknowns.observations import Observations, get_table_ends
from tools.fitting.unknowns.pairs import find_pairs
from tools.fitting.unknowns.runs import TABLES_DIR, list_tables, predict_tables
from tools.fitting.unknowns.scores import (
    BUDGET,
    apply_table,
    format_orders,
    format_scores,
    leave_out_sources,
    name_ratios,
    score_orders,
    score_ranges,
)

REFIT_HINT = "run `python -m tools.fitting.unknowns`, and copy its scores to docs/accuracy.md"


@pytest.mark.parametrize("name", ["finisterrae-bert", "gcp-resnet-tcp", "azure-vit"])
def test_arrays_give_the_ranges_of_the_product(name):
    runs = predict_tables([TABLES_DIR / f"{name}.toml"])
    expected = []
    for run in runs:
        result = simulate(run.plan)
        expected.append([end / result.step_time_s for end in result.interval_s])
    for _, first, second in find_pairs(runs):
        data = compare(first.plan, second.plan).to_json()
        expected.append([data["speedup"] / data[end] for end in ("speedup_high", "speedup_low")])
    assert len(expected) > len(runs)
    ranges = np.exp(Observations(runs).find_ranges(get_table_ends())).T
    assert ranges == pytest.approx(np.array(expected), rel=0.02)


def test_each_table_counts_once_whatever_its_size():
    paths = [TABLES_DIR / f"{name}.toml" for name in ("nemo-b200", "daint-horovod")]
    observations = Observations(predict_tables(paths))
    weights = observations.weigh_tables(observations.groups == "times")
    assert [weights[observations.tables == path.stem].sum() for path in paths] == pytest.approx(
        [1, 1]
    )


def test_one_published_miss_over_nodes_is_allowed_but_not_two():
    """Against 48 nodes, this job had an efficiency of 123 % on 96 nodes, and of 89 % on 192."""
    observations = Observations(predict_tables([TABLES_DIR / "juwels-175b.toml"]))
    low, high = observations.find_ranges(get_table_ends())
    is_outside = (observations.errors < low) | (observations.errors > high)
    assert (observations.groups == "numbers of nodes").sum() == 3
    assert is_outside.sum() <= 1


def test_errors_are_those_of_the_published_times():
    """The job of 175B is in weak scaling, so a guess without a model has equal step times."""
    step_times = [6.7236, 5.4529, 7.5163]
    runs = predict_tables([TABLES_DIR / "juwels-175b.toml"])[:3]
    observations = Observations(runs)
    scores = score_ranges(observations, apply_table(observations, get_table_ends(), 0.5))
    predicted = [run.plan.batch.global_ / run.samples_per_s for run in runs]
    errors = [abs(own / time - 1) for own, time in zip(predicted, step_times, strict=True)]
    assert scores["step times"].error == pytest.approx(median(errors))
    naive_errors = [abs(first / second - 1) for first, second in combinations(step_times, 2)]
    ratios = scores[name_ratios("numbers of nodes")]
    assert ratios.naive_error == pytest.approx(median(naive_errors))


@pytest.mark.timeout(1800)
def test_table_is_the_fit_and_holds_on_sources_that_are_left_out():
    observations = Observations(predict_tables(list_tables()))
    weights = observations.weigh_tables()
    ends = fit_ends(observations, weights)
    for name, stored in get_table_ends().items():
        assert ends[name] == pytest.approx(stored, abs=0.011), REFIT_HINT
    share = fit_budget_share(observations, weights, ends)
    assert share == pytest.approx(load_table().budget_share, abs=0.011), REFIT_HINT

    ranges = leave_out_sources(observations)
    scores = score_ranges(observations, ranges)
    assert 0.87 <= scores["step times"].inside <= 0.93
    assert scores["step times"].width <= 2.7
    assert scores["… of dense pretraining"].width <= 2.2
    assert scores["… of MoE"].inside >= 0.8
    assert scores["… of launch-bound jobs"].inside >= 0.8
    assert scores[name_ratios("numbers of nodes")].inside >= 0.87
    assert scores[name_ratios("numbers of nodes")].width <= 1.8
    assert scores[name_ratios("layouts")].inside >= 0.83
    assert scores[name_ratios("schemes")].inside >= 0.85
    assert 0.75 <= scores[BUDGET].inside <= 0.85
    orders = score_orders(observations, ranges)
    assert orders["clear"] >= 0.9
    assert orders["probable"] >= 0.8 > orders["too close"]
    assert f"{100 * scores[name_ratios('networks')].inside:.0f} %" in NETWORK_COVERAGE.text
    manual = (ROOT / "docs" / "accuracy.md").read_text("utf-8")
    assert format_scores(scores) in manual, REFIT_HINT
    assert format_orders(orders) in manual, REFIT_HINT
