"""Leave-one-out fits recover known constants from synthetic step times."""

from dataclasses import replace

import numpy as np
import pytest

from rehearsal.simulator.profiles.profile_file import (
    UnknownProfileError,
    load_profile,
    rebase_profile,
)
from tools.fitting.kernels import leave_one_out_ranges, load_step_dataset


def test_leave_one_out_fits_recover_synthetic_constants():
    truth = {"matrix_efficiency": 0.6, "overlap_slowdown": 0.3}
    config = {
        "on": ["torchtitan"],
        "constants": {"matrix_efficiency": "0.55", "overlap_slowdown": "0.2"},
    }
    profile = load_profile("h100")
    dataset = load_step_dataset(config)
    mask = np.ones(len(dataset.ids), dtype=bool)
    times = dataset.step_times(replace(profile, **truth), mask)
    ranges = leave_one_out_ranges(config, profile, replace(dataset, measured_times=times))
    for name, value in truth.items():
        low, high = ranges[name]
        assert value == pytest.approx(low, rel=1e-3)
        assert value == pytest.approx(high, rel=1e-3)


def test_derived_profile_takes_refitted_base_constants_but_keeps_its_overrides():
    fitted = replace(load_profile("h100"), attention_efficiency=0.4, host_pass=0.5)
    rebased_profile = rebase_profile("h100-llm-foundry", fitted)
    assert rebased_profile.host_pass == 0.5
    assert rebased_profile.software == load_profile("h100-llm-foundry").software != fitted.software
    with pytest.raises(UnknownProfileError, match="is not based on 'h100'"):
        rebase_profile("a100", fitted)
