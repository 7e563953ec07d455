"""Tests of the stored step-time errors after `calibrate --from-run`, and of their docs."""

from __future__ import annotations

import re
from statistics import fmean

import pytest

from rehearsal.calibration.score_files.parser import read_score_files
from rehearsal.calibration.scoring.calibrated_errors import load_calibrated_errors
from rehearsal.calibration.scoring.score import score_files
from tests.paths import ROOT
from tools.fitting import after_calibration
from tools.fitting.after_calibration import format_error_table, group_by_site

SCORE_FILE = ROOT / "calibration" / "published" / "flagperf-llama3.toml"
STORED_ROWS = [row for row in load_calibrated_errors() if row.table == SCORE_FILE.stem]


def test_recalibrating_a_published_cluster_reproduces_its_stored_step_time_errors():
    # python -m tools.fitting.after_calibration
    site_runs = group_by_site(read_score_files([SCORE_FILE]))
    errors = [row.error for runs in site_runs for row in after_calibration.evaluate_site(runs)]
    assert errors == pytest.approx([row.error for row in STORED_ROWS], abs=0.02)


def test_calibration_beats_rescaling_in_the_stored_error_table():
    table = format_error_table(load_calibrated_errors())
    uncalibrated, rescaled, calibrated = map(
        float, re.findall(r"([\d.]+) % \|$", table, re.MULTILINE)
    )
    assert calibrated < rescaled < uncalibrated


def test_accuracy_table_has_an_after_calibration_column():
    report = score_files([SCORE_FILE])
    error = fmean(abs(row.error) for row in STORED_ROWS)
    assert report.regimes["all"].calibrated == pytest.approx(error)
    assert "after calibration" in report.regimes_text()
