"""Approximate the predicted times of all runs as a function of the components' changes.

A time is the longest of many paths, each linear in a component's time, so a few predictions for
each component give its whole curve.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from math import exp
from typing import Any, NamedTuple

import numpy as np

from rehearsal.calibration.from_training.components import LINKS, Component
from rehearsal.calibration.from_training.measured_times import MeasuredTimes
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.sections.slowdowns import MAX_SLOWDOWN, MIN_SLOWDOWN
from rehearsal.topologies.graphs.ragged_arrays import FloatArray
from rehearsal.units import Ratio

_FLAT: Ratio = 1e-6
_MAX_CURVE_ERROR: Ratio = 0.02
_MIN_SPACING = 0.6  # between the changes that are predicted
_MIN_RATIO: Ratio = 0.02  # a floor, since a curve is extrapolated to faster components


class Curve(NamedTuple):
    """The factor on each time, with one row for each of some factors on a component's time."""

    factors: FloatArray
    ratios: FloatArray

    def interpolate(self, change: float) -> FloatArray:
        """Return the factor on each time at a change."""
        factor = exp(change)
        index = min(max(int(self.factors.searchsorted(factor)), 1), len(self.factors) - 1)
        low, high = self.factors[index - 1 : index + 1]
        first, second = self.ratios[index - 1 : index + 1]
        return np.asarray(first + (factor - low) / (high - low) * (second - first))


class ResponseCurves:
    """The times of all runs in one vector, relative to their uncalibrated predictions.

    Attributes:
        components: Those that change any time.
        times: The predictions at no change [s].
    """

    def __init__(
        self, runs: Sequence[MeasuredTimes], components: Sequence[Component], *, reaches_far: bool
    ) -> None:
        """Predict the runs along each component, up to its bound if the fit `reaches_far`."""
        self._runs = runs
        self._all_components = components
        self.times = self._predict({}, ())
        self.components: list[Component] = []
        self._curves: list[Curve] = []
        for component in components:
            furthest = component.bounds[1] if reaches_far else 2 * component.slow
            if curve := self._trace(component, furthest):
                self.components.append(component)
                self._curves.append(curve)

    def approximate(self, changes: Iterable[float]) -> FloatArray:
        """Return the log ratios of the times at a change of each of `components`."""
        ratios = np.ones(len(self.times))
        delays = np.zeros(len(self.times))
        for component, curve, change in zip(self.components, self._curves, changes, strict=True):
            if component.name in LINKS:  # a wait for a link does not grow with the kernels
                delays += curve.interpolate(change) - 1
            else:
                ratios *= np.maximum(curve.interpolate(change), _MIN_RATIO)
        return np.log(np.maximum(ratios + delays, _MIN_RATIO * ratios))

    def simulate(self, changes: Iterable[float]) -> FloatArray:
        """Return what `approximate` approximates."""
        names = (component.name for component in self.components)
        times = self._predict(dict(zip(names, changes, strict=True)), range(len(self._runs)))
        return np.log(times / self.times)

    def to_slowdowns(self, changes: Mapping[str, float]) -> dict[str, Ratio]:
        """Return the keys of `[cluster.slowdowns]` at the changes of some components, by name."""
        slowdowns: dict[str, Ratio] = {}
        for component in self._all_components:
            value = component.to_slowdown(changes.get(component.name, 0.0))
            for key in component.keys:
                slowdowns[key] = float(f"{value * slowdowns.get(key, 1.0):.4g}")
        return {key: value for key, value in slowdowns.items() if value != 1}

    def _predict(self, changes: Mapping[str, float], indices: Collection[int]) -> FloatArray:
        """Predict all runs, of which only some get the changes."""
        times = []
        for index, run in enumerate(self._runs):
            slowdowns = self.to_slowdowns(changes if index in indices else {})
            times.append(run.predict(format_slowdowns(run.plan, slowdowns)))
        return np.concatenate(times)

    def _trace(self, component: Component, furthest: float) -> Curve | None:
        """Return a component's curve, with more points where it bends; None if it is flat."""

        def predict(change: float) -> FloatArray:
            return self._predict({component.name: change}, component.runs) / self.times

        points = {0.0: np.ones(len(self.times)), furthest: predict(furthest)}
        if np.allclose(points[furthest], 1, rtol=_FLAT):
            return None
        segments = [(0.0, furthest)]
        while segments:
            low, high = segments.pop()
            middle = (low + high) / 2
            expected = _to_curve(points).interpolate(middle)
            points[middle] = predict(middle)
            is_bent = not np.allclose(points[middle], expected, rtol=_MAX_CURVE_ERROR)
            if is_bent and middle - low > _MIN_SPACING:
                segments += [(low, middle), (middle, high)]
        points[-component.fast] = predict(-component.fast)
        return _to_curve(points)


def format_slowdowns(plan: ResolvedPlan, slowdowns: Mapping[str, Ratio]) -> dict[str, Any]:
    """Return the overrides that multiply a plan's own `[cluster.slowdowns]` by others."""
    own = dict(plan.cluster.slowdowns or ())
    return {
        f"cluster.slowdowns.{key}": min(max(value * own.get(key, 1.0), MIN_SLOWDOWN), MAX_SLOWDOWN)
        for key, value in slowdowns.items()
    }


def _to_curve(points: Mapping[float, FloatArray]) -> Curve:
    changes = sorted(points)
    return Curve(np.exp(changes), np.array([points[change] for change in changes]))
