"""Leave-one-out fits recover known constants from synthetic step times."""

from dataclasses import replace

import numpy as np
import pytest

from rehearsal.topologies.profile_file import load_profile
from tools.fitting.kernels import leave_one_out_ranges, load_step_dataset


def test_leave_one_out_fits_recover_synthetic_constants():
    truth = {"matrix_efficiency": 0.6, "overlap_slowdown": 0.3}
    config = {
        "on": ["torchtitan"],
        "constants": {"matrix_efficiency": "0.55", "overlap_slowdown": "0.2"},
    }
    profile = load_profile("h100")
    dataset = load_step_dataset(config, profile)
    mask = np.ones(len(dataset.ids), dtype=bool)
    times = dataset.step_times(replace(profile, **truth), 1, mask)[:, 0]
    ranges = leave_one_out_ranges(config, profile, replace(dataset, measured_times=times))
    for name, value in truth.items():
        low, high = ranges[name]
        assert value == pytest.approx(low, rel=1e-3)
        assert value == pytest.approx(high, rel=1e-3)
