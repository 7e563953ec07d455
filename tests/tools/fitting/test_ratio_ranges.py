"""The fit of the range of a ratio to published series and pairs."""

from math import log
from statistics import fmean, median

import pytest

from rehearsal.calibration.data_folders import PUBLISHED_DIR
from rehearsal.calibration.score_files.parser import read_score_file
from rehearsal.simulator.prediction.sweeping.ratio_range import (
    FITTED_WEIGHTS,
    Differences,
    SlowdownBound,
)
from tests.golden.hints import REGENERATE_HINT
from tests.paths import ROOT
from tools.fitting.ratio_ranges import (
    MeasuredRatio,
    fit_weights,
    format_ranges_table,
    format_scaling_table,
    load_ratios,
    measure_ratios,
    score_held_out,
)

NO_DIFFERENCES = Differences(*[0] * len(Differences._fields))


def make_ratio(source, error, kind="series"):
    slower, faster = (NO_DIFFERENCES._replace(**{key: 1}) for key in ("more_gpus", "fewer_gpus"))
    bounds = SlowdownBound(slower), SlowdownBound(faster)
    return MeasuredRatio(kind, source, "table", ("a", "b"), error, 1.0, *bounds)


def test_weights_are_the_quantiles_of_each_side():
    errors = [index / 1000 for index in range(-200, 801)]
    weights = fit_weights([make_ratio(str(error), error) for error in errors])
    assert (weights.more_gpus, weights.fewer_gpus) == pytest.approx((0.75, 0.15), abs=0.002)


def test_a_source_does_not_widen_its_own_range():
    ratios = [
        make_ratio(source, error, kind)
        for source, error in (dict.fromkeys("abcdefghijk", 0.1) | {"outlier": 0.5}).items()
        for kind in ("series", "pairs")
    ]
    assert score_held_out(ratios)["series"].inside == pytest.approx(11 / 12)


def test_weights_are_those_of_the_stored_ratios():
    assert fit_weights(load_ratios()) == pytest.approx(FITTED_WEIGHTS, abs=0.002)


def test_manual_states_the_held_out_scores():
    page = ROOT / "docs" / "measurements.md"
    for format_table in (format_ranges_table, format_scaling_table):
        assert format_table(load_ratios()) in page.read_text("utf-8"), REGENERATE_HINT


def test_each_end_of_a_scaling_range_is_exceeded_by_at_most_8_percent_of_the_sizes():
    sizes = [ratio for ratio in load_ratios() if ratio.kind == "sizes"]
    assert fmean(-each.error > each.faster.evaluate() for each in sizes) <= 0.08
    assert fmean(each.error > each.slower.evaluate() for each in sizes) <= 0.08
    assert median(each.slower.evaluate() + each.faster.evaluate() for each in sizes) <= log(1.5)


@pytest.mark.parametrize("table", ["modalities", "horovod-2017", "torchtitan"])
def test_stored_ratios_are_current(table):
    # `python -m tools.fitting.ratio_ranges` rewrites them.
    stored = [ratio for ratio in load_ratios() if ratio.table == table]
    current = measure_ratios(read_score_file(PUBLISHED_DIR / f"{table}.toml"))
    assert stored
    for old, new in zip(stored, current, strict=True):
        assert (old.kind, tuple(old.row_ids)) == (new.kind, new.row_ids)
        assert (old.error, old.slower.evaluate(), old.faster.evaluate()) == pytest.approx(
            (new.error, new.slower.evaluate(), new.faster.evaluate()), abs=0.03
        )
