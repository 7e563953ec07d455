"""Prediction intervals have their nominal coverage and match the stored errors."""

import json

import numpy as np
import pytest

from rehearsal.calibration.scoring import predictions
from rehearsal.calibration.scoring.conformal import (
    central_interval,
    fit_bounds,
    shortest_interval,
)
from rehearsal.calibration.scoring.coverage import pooled_errors
from rehearsal.calibration.scoring.first_score_errors import first_score_bounds, reconstruct_errors
from rehearsal.calibration.scoring.score import score_files
from rehearsal.simulator.prediction.intervals.first_scores import load_first_scores
from rehearsal.simulator.prediction.intervals.kinds import WORDS
from rehearsal.simulator.prediction.intervals.published import (
    FORMAT_VERSION,
    INTERVALS_FILE,
    parse_intervals,
    published,
)
from rehearsal.simulator.prediction.intervals.rollout import rollout_interval
from rehearsal.simulator.prediction.intervals.workload_categories import REGIMES
from tests.golden.hints import REGENERATE_HINT
from tests.paths import ROOT
from tools.fitting.intervals import collect_errors, format_intervals_table, held_out_coverage

STORED = json.loads(INTERVALS_FILE.read_text("utf-8"))
KINDS = [kind for kind in WORDS if kind not in {"profile", "calibrated"}]


def sample_errors_by_source(rng, num_sources, *, bias=0.1, spread=0.05):
    """Sample normal errors per organisation, each with a random bias and sample count."""
    return {
        str(i): rng.normal(rng.normal(0.05, bias), spread, num_rows)
        for i, num_rows in enumerate(rng.integers(1, 80, num_sources))
    }


@pytest.mark.parametrize("num_sources", [12, 40])
def test_interval_covers_90_percent_of_errors_from_unseen_organisations(num_sources):
    rng = np.random.default_rng(0)
    coverages = []
    for _ in range(200):
        low, high = central_interval(sample_errors_by_source(rng, num_sources).values())
        new_errors = np.concatenate([*sample_errors_by_source(rng, 50).values()])
        coverages.append(np.mean((low <= new_errors) & (new_errors <= high)))
    assert 0.85 <= np.mean(coverages) <= 0.95


def test_central_interval_matches_normal_quantiles():
    rng = np.random.default_rng(1)
    low, high = central_interval(sample_errors_by_source(rng, 4000).values())
    std = np.hypot(0.1, 0.05)
    exact = 0.05 - 1.645 * std, 0.05 + 1.645 * std
    assert (low, high) == pytest.approx(exact, abs=0.01)


def test_shortest_interval_matches_exponential_quantiles():
    errors = np.random.default_rng(3).exponential(1.0, (2000, 5))
    skewed = {str(i): list(source_errors) for i, source_errors in enumerate(errors)}
    assert shortest_interval(skewed, skewed) == pytest.approx((0, np.log(10)), abs=0.08)


def test_interval_from_one_organisation_is_widened_by_the_pooled_errors():
    rng = np.random.default_rng(4)
    pool = sample_errors_by_source(rng, 40)
    low, high = shortest_interval({"only": [0.0, 0.01]}, pool)
    assert high - low > 0.25


def test_transformer_intervals_cover_90_percent_of_held_out_organisations_runs():
    stored = published()
    coverages = [(stored.covered[name], len(stored.errors[name])) for name in REGIMES]
    covered, weights = zip(*coverages, strict=True)
    assert np.average(covered, weights=weights) >= 0.9


@pytest.mark.parametrize("kind", load_first_scores(), ids=lambda kind: kind.title)
def test_intervals_cover_the_first_scores_of_their_kind_of_job(kind):
    errors = np.concatenate([*reconstruct_errors(kind).values()])
    for regime in kind.regimes:
        interval = rollout_interval() if regime == "rollout" else published().intervals[regime]
        is_inside = (interval.low <= errors) & (errors <= interval.high)
        # Not 0.9: a kind with few tables gives part of its weight to those of other kinds.
        assert is_inside.mean() >= 0.85


@pytest.mark.parametrize(
    ("regime", "interval_then"),
    [
        ("dense", (-0.216, 0.416)),
        ("fine-tuning", (-0.409, 0.593)),
        ("other-vendor", (-0.325, 0.515)),
    ],
)
def test_reconstructed_errors_give_the_coverage_that_was_measured(regime, interval_then):
    # For these kinds the reconstruction does not use the coverage, so this checks it
    # independently. The tolerance is one standard error of a coverage measured on 30 runs.
    (kind,) = (kind for kind in load_first_scores() if regime in kind.regimes)
    errors, (low, high) = np.concatenate([*reconstruct_errors(kind).values()]), interval_then
    assert np.mean((low <= errors) & (errors <= high)) == pytest.approx(kind.coverage, abs=0.08)


def test_repeating_one_organisations_errors_does_not_change_the_interval():
    rng = np.random.default_rng(2)
    original = [*sample_errors_by_source(rng, 30).values()]
    with_repeated_rows = [np.repeat(original[0], 100), *original[1:]]
    assert central_interval(with_repeated_rows) == pytest.approx(
        central_interval(original), abs=0.01
    )


def test_interval_of_only_four_errors_spans_their_full_range():
    assert central_interval([[0.1, 0.2], [-0.1, 0.0]]) == (-0.1, 0.2)


def test_coverage_tests_each_organisation_against_the_interval_of_the_others():
    near, far = [0.0] * 9, [1.0]
    assert held_out_coverage({"near": near, "far": far}, pool={}) == 0
    assert held_out_coverage({"near": near, "as near": near, "far": far}, pool={}) == 2 / 3
    assert fit_bounds({"only": far}, pool={}, held_out="only") == (1.0, 1.0)


@pytest.mark.parametrize("kind", KINDS)
def test_stored_interval_bounds_and_coverage_follow_from_the_stored_errors(kind):
    stored_interval = STORED["kinds"][kind]
    assert stored_interval.keys() - {"twice_at"} == {"low", "high", "covered", "errors"}
    pool = pooled_errors(kind, published().errors)
    errors, min_bounds = stored_interval["errors"], first_score_bounds(kind)
    assert fit_bounds(errors, pool, min_bounds) == pytest.approx(
        (stored_interval["low"], stored_interval["high"]), abs=0.000501
    )
    assert stored_interval["covered"] == pytest.approx(
        held_out_coverage(errors or pool, pool, min_bounds), abs=0.0006
    )
    # One source can shift a kind with five or six sources by a sixth.
    assert stored_interval["covered"] >= 0.75


def test_stored_intervals_file_has_the_expected_schema():
    assert STORED.keys() == {"format", "fitted", "kinds"}
    assert list(STORED["kinds"]) == KINDS
    assert published().intervals.keys() == set(KINDS)
    assert "generic" not in set().union(*published().fitted.values())
    with pytest.raises(ValueError, match="rewrite it with"):
        parse_intervals({**STORED, "format": FORMAT_VERSION + 1})


def test_collected_errors_are_divided_by_the_exposed_communication_widening_factor(monkeypatch):
    path = ROOT / "calibration" / "published" / "pytorch-ddp-v100.toml"
    (file_score,) = score_files([path]).files

    def fail_if_called(*_):
        raise AssertionError("intervals are measured without those that are stored")

    monkeypatch.setattr(predictions, "step_interval", fail_if_called)
    errors = collect_errors([file_score.file], published().fitted)
    ((actual),) = errors["measured-step"].values()
    row_scores = [row for row in file_score.rows if row.interval.kind == "measured-step"]
    expected = [row.time_error / row.interval.widening for row in row_scores]
    assert max(row.interval.widening for row in row_scores) > 1
    assert sorted(actual) == pytest.approx(sorted(expected))


def test_fallback_interval_is_much_narrower_than_that_for_pre_2016_gpus():
    assumed, unknown = (published().intervals[kind] for kind in ("assumed", "early-device"))
    assert assumed.high - assumed.low <= 0.6 * (unknown.high - unknown.low)


def test_accuracy_docs_contain_the_stored_intervals():
    page = ROOT / "docs" / "measurements.md"
    assert format_intervals_table() in page.read_text("utf-8"), REGENERATE_HINT
