"""Pipeline schedule throughput matches the Zero Bubble paper (arXiv:2401.10241)."""

from collections import defaultdict
from itertools import permutations
from pathlib import Path

import pytest

from rehearsal.calibration.scoring.score import score_files

SCORE_FILE = Path(__file__).parents[2] / "calibration" / "published" / "zero-bubble.toml"
TIE_TOLERANCE = 0.005  # relative; the paper prints throughputs with three digits


@pytest.fixture(scope="module")
def rows():
    """((paper table and schedule, model, micro-batches), measured, predicted) per run."""
    (score,) = score_files([SCORE_FILE]).files
    return [
        (row.row.id.rsplit("-", 2), row.main.measured, row.main.predicted)
        for row in score.rows
        if not row.row.id.startswith("t7")
    ]


def test_predicted_throughput_ranks_pipeline_schedules_as_the_paper_measured(rows):
    groups = defaultdict(list)
    for (schedule, model, microbatches), measured, predicted in rows:
        groups[schedule[:2], model, microbatches].append((measured, predicted))
    assert len(groups) == 9 + 9
    for group in groups.values():
        for (measured_a, predicted_a), (measured_b, predicted_b) in permutations(group, 2):
            if measured_a > (1 + TIE_TOLERANCE) * measured_b:
                assert predicted_a > predicted_b


@pytest.mark.parametrize("model", ["1.5b", "6.2b", "14.6b"])
def test_mean_throughput_error_on_zero_bubble_paper_table_4_is_within_2_5_percent(rows, model):
    errors = [
        abs(predicted / measured - 1)
        for (schedule, name, _), measured, predicted in rows
        if name == model and schedule.startswith("t4")
    ]
    assert len(errors) == 12
    assert sum(errors) / len(errors) <= 0.025
