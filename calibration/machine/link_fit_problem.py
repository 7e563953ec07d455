"""Fit link constants to measured collective times.

The config of a fit is a calibration profile that holds initial guesses. Its `[bounds]` table gives
each constant to fit either (low, high) or the name of another constant to copy. The fit is least
squares on log(predicted / measured).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass
from functools import reduce
from operator import getitem
from typing import Any

import numpy as np
from scipy.optimize import least_squares

from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.profiles.profile_file import parse_profile
from rehearsal.simulator.profiles.profile_schema import LINK_UNITS, OPTIONAL_LINK_UNITS
from rehearsal.topologies.graphs.ragged_arrays import FloatArray
from rehearsal.units import format_quantity, parse_quantity

DEFAULT_LOSS_SCALE = 0.02  # larger residuals count linearly
_FULL_DIGITS = 15  # during the fit
_LINK_CONSTANT_UNITS = {**LINK_UNITS, **OPTIONAL_LINK_UNITS}


@dataclass(frozen=True, slots=True, eq=False)
class LinkFitProblem:
    """The inputs for fitting link constants: a config and measured collective times [s]."""

    profile_name: str
    config: Mapping[str, Any]
    plans: tuple[CollectivePlan, ...]
    measured_times: FloatArray

    @property
    def bounds(self) -> dict[str, tuple[float, float]]:
        """The bounds of each free constant, in SI units."""
        return {
            name: (_parse_value(name, bound[0]), _parse_value(name, bound[1]))
            for name, bound in self.config["bounds"].items()
            if not isinstance(bound, str)
        }

    def fill_template(self, values: Sequence[float], digits: int = _FULL_DIGITS) -> dict[str, Any]:
        """Return a copy of the config with `values` for the free constants."""
        filled_config = deepcopy(dict(self.config))
        value_by_name = dict(zip(self.bounds, values, strict=True))
        for name, bound in self.config["bounds"].items():
            value = value_by_name[bound if isinstance(bound, str) else name]
            *path, constant = name.split(".")
            section = reduce(getitem, path, filled_config)
            section[constant] = format_quantity(value, _LINK_CONSTANT_UNITS[constant], digits)
        return filled_config

    def build_profile(self, values: Sequence[float]) -> Profile:
        """Build a calibration profile with `values` for the free link constants."""
        return parse_profile(self.profile_name, self.fill_template(values))

    def predict_times(self, values: Sequence[float]) -> FloatArray:
        """Predict the time of every collective [s]."""
        profile = self.build_profile(values)
        return np.array([predict_collective(plan, profile).time_s for plan in self.plans])


def fit_links(problem: LinkFitProblem) -> list[float]:
    """Return the best-fitting values of the free constants."""
    low, high = np.log(list(problem.bounds.values())).T
    initial = [
        _parse_value(name, str(reduce(getitem, name.split("."), problem.config)))
        for name in problem.bounds
    ]

    def residuals(log_values: FloatArray) -> FloatArray:
        return np.log(problem.predict_times(np.exp(log_values).tolist()) / problem.measured_times)

    solution = least_squares(
        residuals,
        np.clip(np.log(initial), low, high),
        bounds=(low, high),
        loss="soft_l1",
        f_scale=problem.config.get("loss_scale", DEFAULT_LOSS_SCALE),
    )
    return [float(value) for value in np.exp(solution.x)]


def _parse_value(name: str, text: str) -> float:
    return parse_quantity(text, _LINK_CONSTANT_UNITS[name.rsplit(".", maxsplit=1)[-1]])
