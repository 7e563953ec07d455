"""The published runs on mixed GPUs are a test of the model, and stay out of every fit."""

from rehearsal.calibration.data_folders import PUBLISHED_DIR
from rehearsal.calibration.score_files.parser import read_score_file
from tools.fitting.observed_step_times import iter_observations
from tools.fitting.unknowns.runs import list_tables


def test_no_constant_interval_or_range_is_fitted_to_runs_on_mixed_gpus():
    table = read_score_file(PUBLISHED_DIR / "sailor-mixed-rtx.toml")

    assert len(table.rows) == 8
    assert not list(iter_observations(table))
    assert PUBLISHED_DIR / "sailor-mixed-rtx.toml" not in list_tables()
