"""Intervals hold as many new rows as they say; the stored ones follow from errors."""

import json
from pathlib import Path

import numpy as np
import pytest

from rehearsal.calibration.scoring import predictions
from rehearsal.calibration.scoring.conformal import coverage, ends, interval, left_out, shortest
from rehearsal.calibration.scoring.coverage import pool_of
from rehearsal.calibration.scoring.intervals import measured_errors, table_text
from rehearsal.calibration.scoring.score import score_files
from rehearsal.simulator.prediction.intervals.kinds import WORDS
from rehearsal.simulator.prediction.intervals.published import FILE, FORMAT, parse, published
from rehearsal.simulator.prediction.intervals.regimes import REGIMES

ROOT = Path(__file__).parents[2]
STORED = json.loads(FILE.read_text("utf-8"))
KINDS = [kind for kind in WORDS if kind not in {"profile", "calibrated"}]


def sources(random, count, *, bias=0.1, spread=0.05):
    """Errors of sources whose biases and rows follow normal laws, unlike in number."""
    return {
        str(number): random.normal(random.normal(0.05, bias), spread, rows)
        for number, rows in enumerate(random.integers(1, 80, count))
    }


@pytest.mark.parametrize("count", [12, 40])
def test_nine_in_ten_rows_of_new_sources_are_inside(count):
    random = np.random.default_rng(0)
    shares = []
    for _ in range(200):
        low, high = interval(sources(random, count).values())
        new = np.concatenate([*sources(random, 50).values()])
        shares.append(np.mean((low <= new) & (new <= high)))
    assert 0.85 <= np.mean(shares) <= 0.95


def test_the_interval_is_that_of_the_known_law():
    random = np.random.default_rng(1)
    low, high = interval(sources(random, 4000).values())
    deviation = np.hypot(0.1, 0.05)
    exact = 0.05 - 1.645 * deviation, 0.05 + 1.645 * deviation
    assert (low, high) == pytest.approx(exact, abs=0.01)


def test_the_shortest_interval_of_skewed_errors_is_that_of_the_known_law():
    errors = np.random.default_rng(3).exponential(1.0, (2000, 5))
    skewed = {str(number): list(own) for number, own in enumerate(errors)}
    assert shortest(skewed, skewed) == pytest.approx((0, np.log(10)), abs=0.08)


def test_a_regime_with_few_sources_borrows_from_the_others():
    random = np.random.default_rng(4)
    pool = sources(random, 40)
    low, high = shortest({"only": [0.0, 0.01]}, pool)
    assert high - low > 0.25


def test_regimes_hold_nine_in_ten_rows_of_a_source_left_out():
    stored = published()
    shares = [(stored.covered[name], len(stored.errors[name])) for name in REGIMES]
    covered, weights = zip(*shares, strict=True)
    assert 0.85 <= np.average(covered, weights=weights) <= 0.95


def test_a_source_counts_once_however_many_rows_it_has():
    random = np.random.default_rng(2)
    few = [*sources(random, 30).values()]
    many = [np.repeat(few[0], 100), *few[1:]]
    assert interval(many) == pytest.approx(interval(few), abs=0.01)


def test_few_rows_have_an_interval_as_wide_as_they_are():
    assert interval([[0.1, 0.2], [-0.1, 0.0]]) == (-0.1, 0.2)


def test_coverage_is_counted_on_sources_left_out():
    near, far = [0.0] * 9, [1.0]
    assert coverage({"near": near, "far": far}) == 0
    assert coverage({"near": near, "as near": near, "far": far}) == 2 / 3
    assert left_out({"only": near}, "only") == [near]


@pytest.mark.parametrize("kind", KINDS)
def test_stored_intervals_follow_from_the_stored_errors(kind):
    table = STORED["kinds"][kind]
    assert table.keys() - {"twice_at"} == {"low", "high", "covered", "errors"}
    pool = pool_of(kind, published().errors)
    assert ends(table["errors"], pool) == pytest.approx((table["low"], table["high"]), abs=0.000501)
    assert table["covered"] == pytest.approx(coverage(table["errors"], pool), abs=0.0006)
    # Between 0.85 and 0.95 is what is aimed at; new rows may move a kind a little,
    # and one source moves a regime of five or six by a sixth.
    assert (0.75 if kind in REGIMES else 0.8) <= table["covered"] <= 0.98


def test_the_stored_file_has_its_format():
    assert STORED.keys() == {"format", "fitted", "kinds"}
    assert list(STORED["kinds"]) == KINDS
    assert published().intervals.keys() == set(KINDS)
    assert "generic" not in set().union(*published().fitted.values())
    with pytest.raises(ValueError, match="rewrite it with"):
        parse({**STORED, "format": FORMAT + 1})


def test_errors_of_measured_steps_are_taken_for_what_they_wait_for(monkeypatch):
    path = ROOT / "calibration" / "published" / "pytorch-ddp-v100.toml"
    (scored,) = score_files([path]).files

    def unread(*_):
        raise AssertionError("intervals are measured without those that are stored")

    monkeypatch.setattr(predictions, "step_interval", unread)
    errors = measured_errors([scored.file], published().fitted)
    ((found),) = errors["measured-step"].values()
    rows = [row for row in scored.rows if row.interval.kind == "measured-step"]
    expected = [row.time_error / row.interval.widening for row in rows]
    assert max(row.interval.widening for row in rows) > 1
    assert sorted(found) == pytest.approx(sorted(expected))


def test_what_is_assumed_is_half_as_wide_as_what_is_not_known_at_all():
    assumed, unknown = (published().intervals[k] for k in ("assumed", "early-device"))
    assert assumed.high - assumed.low <= 0.5 * (unknown.high - unknown.low)


def test_the_page_on_accuracy_has_the_stored_intervals():
    # After `python -m rehearsal.calibration.scoring.intervals`, which prints it.
    page = ROOT / "docs" / "accuracy.md"
    assert table_text() in page.read_text("utf-8")
