"""Fit the device constants that only whole steps reveal (`[steps]` in a config).

These are the in-step kernel slowdown, the slowdown from overlapped communication, and the GEMM
efficiency where no benchmark was published. The fit is least squares on log(predicted / measured),
over the rows with `fit = true`.

Limits: only a handful of rows determine them; see `leave_one_out_ranges`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from scipy.optimize import least_squares

from rehearsal.calibration.fitting.dataset import FitDataset, RowMask, build_dataset
from rehearsal.calibration.fitting.retiming import FloatArray
from rehearsal.calibration.score_files.parser import read_score_files
from rehearsal.topologies.profile import Profile

_PUBLISHED_DIR = Path(__file__).parents[1] / "published"
_LOSS_SCALE = 0.02  # larger residuals count linearly
_DIFF_STEP = 2e-3  # relative; large because the longest path has kinks


def load_step_dataset(config: Mapping[str, Any], profile: Profile) -> FitDataset:
    """Lower the fitted rows of the score files that a `[steps]` config lists."""
    paths = [_PUBLISHED_DIR / f"{name}.toml" for name in config["on"]]
    return build_dataset(read_score_files(paths), profile)


def fit_steps(
    config: Mapping[str, Any], profile: Profile, rows: FitDataset, mask: RowMask | None = None
) -> dict[str, float]:
    """Fit the constants that `config` lists, keeping the others fixed.

    Args:
        config: Its `constants` table holds the initial guesses.
        profile: The base profile.
        rows: The measured steps.
        mask: The rows to use. Defaults to all.
    """
    selected = np.ones(len(rows.ids), dtype=bool) if mask is None else mask
    names = list(config["constants"])

    def residuals(log_values: FloatArray) -> FloatArray:
        trial_values = dict(zip(names, map(float, np.exp(log_values)), strict=True))
        times = rows.step_times(replace(profile, **trial_values), 1, selected)[:, 0]
        return np.asarray(np.log(times / rows.measured_times[selected]))

    initial = np.log([float(config["constants"][name]) for name in names])
    solution = least_squares(
        residuals, initial, loss="soft_l1", f_scale=_LOSS_SCALE, diff_step=_DIFF_STEP
    )
    return dict(zip(names, map(float, np.exp(solution.x)), strict=True))


def leave_one_out_ranges(
    config: Mapping[str, Any], profile: Profile, rows: FitDataset
) -> dict[str, tuple[float, float]]:
    """Return each constant's range over leave-one-out fits; empty for one row."""
    if len(rows.ids) == 1:
        return {}
    fits = [
        fit_steps(config, profile, rows, np.arange(len(rows.ids)) != row)
        for row in range(len(rows.ids))
    ]
    return {
        name: (min(fit[name] for fit in fits), max(fit[name] for fit in fits))
        for name in config["constants"]
    }
