"""Constants fitted to whole steps are recovered in every leave-one-out fit."""

from dataclasses import replace

import numpy as np
import pytest

from rehearsal.calibration.fitting.kernels import leave_one_out_ranges, load_step_dataset
from rehearsal.topologies.profile_file import load_profile


def test_leave_one_out_fits_recover_synthetic_constants():
    truth = {"matrix_efficiency": 0.6, "overlap_slowdown": 0.3}
    config = {
        "on": ["torchtitan"],
        "constants": {"matrix_efficiency": "0.55", "overlap_slowdown": "0.2"},
    }
    profile = load_profile("h100")
    rows = load_step_dataset(config, profile)
    mask = np.ones(len(rows.ids), dtype=bool)
    times = rows.step_times(replace(profile, **truth), 1, mask)[:, 0]
    ranges = leave_one_out_ranges(config, profile, replace(rows, measured_times=times))
    for name, value in truth.items():
        low, high = ranges[name]
        assert value == pytest.approx(low, rel=1e-3)
        assert value == pytest.approx(high, rel=1e-3)
