"""Fit the speed of a site's components to measured times, by least squares.

The log error of each time is the sum of the components' effects, an offset of its job, an offset
of its run, and noise. Either all these *variables* are within their priors, or one is far off and
the others are nearly as predicted, as with a network on the wrong interface or a stalled data
loader. The fit solves each such *hypothesis*, and averages them by how well they explain the runs.
Unlike the best of them, that mean moves smoothly from "noise" to "a slow network". The offsets are
not stored: they keep the components from learning what only one job has shown.

If the step times of one job are all that is known, the components take what a usual site may have,
and the offset only the rest. A slower run therefore never gives a faster site.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import compress
from math import exp, expm1, inf, log, sqrt, tau
from typing import NamedTuple

import numpy as np
from scipy.optimize import least_squares
from scipy.special import softmax

from rehearsal.calibration.from_training.components import LINKS, NETWORKS, Component
from rehearsal.calibration.from_training.measured_times import STEP, MeasuredTimes
from rehearsal.calibration.from_training.response_curves import ResponseCurves
from rehearsal.simulator.prediction.job_identity import describe_job
from rehearsal.simulator.profiles.calibration_record import CalibratedSetting
from rehearsal.topologies.graphs.ragged_arrays import FloatArray
from rehearsal.units import Ratio


class _Tail(NamedTuple):
    """The odds of a variable far from its prior: `rate` · exp(-change / `length`) per unit."""

    rate: float
    length: float

    def compute_density(self, change: float) -> float:
        """Return the odds per unit of change."""
        share = 1.0 if change > 0 else _FASTER_SHARE
        return share * self.rate * exp(-abs(change) / self.length)


# The odds are assumed. At Alibaba, congestion slowed 40 % of multi-node jobs, and a GPU or CPU
# under 2 % of jobs (Wu et al., "Greyhound", ATC 2025).
_JOB_TAIL = _Tail(1.5, 0.6)
_RUN_TAIL = _Tail(0.01, 0.6)
_LINK_TAIL = _Tail(0.1, 4.0)
_COMPONENT_TAIL = _Tail(0.03, 2.0)
_SETTING_ODDS = 0.02
_FASTER_SHARE = 0.1
_OPEN_LINKS = (*NETWORKS, "fabric")
_HEALTHY_SHARE = 0.5  # of the deviation of those links in the table, which includes their tail
_BACKGROUND_SHARE = 0.5  # of each deviation, beside a variable that is far off
_SHARPNESS = 2  # the exponent of the odds, since the middle of two hypotheses fits neither
_MIN_WEIGHT = 0.01
_MIN_LOCAL_SHARE = 0.05
_JOB_DEVIATION = 0.07
_RUN_DEVIATION = 0.02  # beside the noise, since each run gets other nodes
_MAX_USUAL_ERROR = log(1.25)  # most sites are within it
_MAX_ERROR_WITHOUT_LINKS = log(1.5)  # beyond it, the network is the commonest cause
_FREE_DEVIATION = 30.0
_MAX_OFFSET = 30.0  # beyond any mistake in a unit, which the components would otherwise take
_MAX_WIDTH = 1.0
_FAR_START = 3.0  # from here, a search also finds a network that overlap hides at first
_GOOD_COST = 3.0  # half a sum of squares; above it, a further variable is far off
_MAX_FAR_VARIABLES = 3
_MAX_REFINEMENTS = 4
_TOLERANCE = 0.003
_SLOPE_STEP = 0.02

SettingEffects = Mapping[CalibratedSetting, FloatArray]
"""The log factor that each setting has on every time."""


class SiteFit(NamedTuple):
    """What runs show of their site.

    Fields:
        slowdowns: The keys of `[cluster.slowdowns]` that describe it.
        components: Those that any run depends on.
        deviations: The standard deviation of each one's change after the fit, by name.
        slopes: For each run, how its log step time moves with each change.
        bounded: The names of the components that would have to change more than they can.
        offsets: The log factor that each run has of its own and of its job.
    """

    slowdowns: dict[str, Ratio]
    components: Sequence[Component]
    deviations: dict[str, float]
    slopes: list[dict[str, float]]
    bounded: list[str]
    offsets: list[float]


class _Prior(NamedTuple):
    """The most probable value of each variable, and its standard deviation on each side."""

    centers: FloatArray
    fast: FloatArray
    slow: FloatArray

    def free(self, index: int) -> _Prior:
        """Return the prior with any value of one variable, and the others near their centers."""
        is_free = np.arange(len(self.centers)) == index
        fast = np.where(is_free, _FREE_DEVIATION, _BACKGROUND_SHARE * self.fast)
        slow = np.where(is_free, _FREE_DEVIATION, _BACKGROUND_SHARE * self.slow)
        return _Prior(self.centers, fast, slow)


class _Solution(NamedTuple):
    """The best values of all variables, half their sum of squares, and their deviations."""

    values: FloatArray
    cost: float
    deviations: FloatArray


class _Hypothesis(NamedTuple):
    """The solution under a prior, and its log odds against that with no variable far off."""

    prior: _Prior
    solution: _Solution
    log_odds: float = 0.0

    @property
    def far_values(self) -> FloatArray:
        """The centers of the prior, with the value of the variable that is far off."""
        is_free = self.prior.slow == _FREE_DEVIATION
        return np.where(is_free, self.solution.values, self.prior.centers)


class SiteProblem:
    """The measured times of some runs, and the variables that can explain them."""

    def __init__(self, runs: Sequence[MeasuredTimes], components: Sequence[Component]) -> None:
        """Predict how the times respond to each component."""
        self._noise = np.concatenate([run.noise for run in runs])
        self._is_step = np.array([name == STEP for run in runs for name in run.names])
        # One step time cannot tell a slow network or slow kernels from a fault of its job.
        num_times = len({(run.record.plan, name) for run in runs for name in run.names})
        reaches_far = num_times > 1 or any(run.record.is_trusted for run in runs)
        self._curves = ResponseCurves(runs, components, reaches_far=reaches_far)
        measured = np.concatenate([run.measured for run in runs])
        self._errors = np.log(measured / self._curves.times)

        self._tails: list[_Tail | None] = []
        deviations = []
        bounds = []
        for component in self._curves.components:
            is_open_link = component.name in _OPEN_LINKS
            tail = _LINK_TAIL if is_open_link or component.name == "wan" else _COMPONENT_TAIL
            self._tails.append(tail if reaches_far else None)
            share = _HEALTHY_SHARE if is_open_link else 1.0
            deviations.append((share * component.fast, share * component.slow))
            bounds.append(component.bounds)
        self._reaches_far = reaches_far
        has_one_job = len(_group_jobs(runs)) == 1 and not any(run.record.is_trusted for run in runs)
        self._is_one_job = has_one_job and bool(self._is_step.all())
        columns = []
        owners = np.array([index for index, run in enumerate(runs) for _ in run.names])
        local_shares = self._find_local_shares()
        for indices, deviation, tail in _iter_offsets(runs):
            columns.append(self._is_step & np.isin(owners, indices))
            # A step that mostly waits for a link hardly notices a fault of its nodes.
            share = max(local_shares[index] for index in indices)
            self._tails.append(tail._replace(rate=share * tail.rate))
            deviations.append((deviation, deviation))
            bounds.append((-_MAX_OFFSET, _MAX_OFFSET))
        self._offset_matrix = np.array(columns, dtype=float).reshape(-1, len(owners)).T
        self._bounds = np.array(bounds).reshape(-1, 2).T
        self._prior = _Prior(np.zeros(len(bounds)), *np.array(deviations).reshape(-1, 2).T)

    def is_explained(self) -> bool:
        """Return whether the runs need no variable far from its prior."""
        return self._solve(self._prior, self._errors).cost < _GOOD_COST / 2

    def choose_setting(self, effects: SettingEffects) -> CalibratedSetting | None:
        """Return the best setting, if its key is more probable than all other explanations."""
        usual = self._solve(self._prior, self._errors)
        log_odds = []
        for effect in effects.values():
            solution = self._solve(self._prior, self._errors - effect)
            log_odds.append(_compare(usual, solution, _SETTING_ODDS))
        log_odds += [0.0, *(each.log_odds for each in self._iter_alternatives(self._prior, usual))]
        shares = dict(zip(effects, softmax(log_odds), strict=False))
        if not shares:
            return None
        best = max(shares, key=shares.__getitem__)
        key_share = sum(share for setting, share in shares.items() if setting.key == best.key)
        return best if key_share > 1 / 2 else None

    def fit(self) -> SiteFit:
        """Return the mean over all explanations."""
        hypotheses = self._list_hypotheses()
        weights = _weigh(hypotheses)
        likely = weights > _MIN_WEIGHT
        refined = [self._refine(self._limit_site(each)) for each in compress(hypotheses, likely)]
        values = np.average(refined, axis=0, weights=weights[likely])
        if not self._reaches_far:
            values = self._share_with_network(self._limit_nodes(values))

        # What is far off is uncertain by as much, so a job with a large offset shows little.
        components = self._curves.components
        count = len(components)
        widest = [max(component.fast, component.slow) for component in components]
        far_values = weights @ np.array([each.far_values for each in hypotheses])
        deviations = np.hypot([*widest, *self._prior.slow[count:]], far_values)
        wide = self._solve(_Prior(values, deviations, deviations), self._predict(values))
        names = [component.name for component in components]
        changes = np.where(np.abs(values) < _TOLERANCE, 0.0, values)[:count]
        offsets = self._offset_matrix @ values[count:]
        return SiteFit(
            slowdowns=self._curves.to_slowdowns(dict(zip(names, changes.tolist(), strict=True))),
            components=components,
            deviations=dict(zip(names, wide.deviations.tolist(), strict=False)),
            slopes=[dict(zip(names, row, strict=True)) for row in self._find_slopes(changes)],
            bounded=list(compress(names, changes > self._bounds[1, :count] - _TOLERANCE)),
            offsets=offsets[self._is_step].tolist(),
        )

    def _list_hypotheses(self) -> list[_Hypothesis]:
        """Return the hypotheses. If none suffices, they start from the best of an earlier round."""
        prior = self._prior
        hypotheses: list[_Hypothesis] = []
        for _ in range(_MAX_FAR_VARIABLES):
            usual = self._solve(prior, self._errors)
            hypotheses = [_Hypothesis(prior, usual), *self._iter_alternatives(prior, usual)]
            weights = _weigh(hypotheses)
            if weights @ [each.solution.cost for each in hypotheses] < _GOOD_COST:
                break
            centers = weights @ np.array([each.far_values for each in hypotheses])
            prior = prior._replace(centers=centers)
        return hypotheses

    def _limit_site(self, hypothesis: _Hypothesis) -> _Hypothesis:
        """Give a lone job's offset what all its runs have beyond a usual site, and no more."""
        job = len(self._curves.components)
        is_far = hypothesis.far_values != 0
        if not self._is_one_job or is_far[:job].any():
            return hypothesis
        # The error nearest to 0, or 0 if some runs are too slow and others too fast.
        common = np.clip(0.0, self._errors.min(), self._errors.max())
        centers = self._prior.centers.copy()
        centers[job] = common - np.clip(common, -_MAX_USUAL_ERROR, _MAX_USUAL_ERROR)
        is_far[job] = False
        fast = np.where(is_far, _FREE_DEVIATION, self._prior.fast)
        slow = np.where(is_far, _FREE_DEVIATION, self._prior.slow)
        prior = _Prior(centers, fast, slow)
        return _Hypothesis(prior, self._solve(prior, self._errors))

    def _limit_nodes(self, values: FloatArray) -> FloatArray:
        """Keep a lone run from slowing a node by more than it may slow its own step."""
        limit = _MAX_USUAL_ERROR - _TOLERANCE
        limits = [inf if each.name in LINKS else limit for each in self._curves.components]
        count = len(limits)
        return np.r_[np.minimum(values[:count], limits), values[count:]]

    def _share_with_network(self, values: FloatArray) -> FloatArray:
        """Slow the network of a lone run as much as that run is beyond any healthy site.

        A network that the run hides would need far more to explain it. That would ruin the jobs
        which wait for it, should the cause be another.
        """
        components = self._curves.components
        is_network = [component.name in (*NETWORKS, "wan") for component in components]
        excess = np.median(self._errors) - _MAX_ERROR_WITHOUT_LINKS
        if excess <= 0 or not any(is_network):
            return values
        count = len(components)
        changes = (values[:count] + excess * np.array(is_network)).clip(*self._bounds[:, :count])
        gain = self._curves.simulate(changes) - self._curves.simulate(values[:count])
        return np.r_[changes, values[count] - gain.mean(), values[count + 1 :]]

    def _refine(self, hypothesis: _Hypothesis) -> FloatArray:
        """Return a hypothesis's values, corrected for the error of the curves."""
        values = hypothesis.solution.values
        bias = np.zeros(len(self._errors))
        for _ in range(_MAX_REFINEMENTS):
            changes = values[: len(self._curves.components)]
            last_bias = bias
            bias = self._curves.simulate(changes) - self._curves.approximate(changes)
            if np.abs(bias - last_bias).max() < _TOLERANCE:
                break
            values = self._solve(hypothesis.prior, self._errors - bias, values).values
        return values

    def _iter_alternatives(self, prior: _Prior, usual: _Solution) -> Iterator[_Hypothesis]:
        for index, tail in enumerate(self._tails):
            if tail is None:
                continue
            free = prior.free(index)
            solution = self._solve(free, self._errors, usual.values)
            if index < len(self._curves.components):
                start = usual.values.copy()
                start[index] = _FAR_START
                solution = min(solution, self._solve(free, self._errors, start), key=_get_cost)
            width = sqrt(tau) * min(solution.deviations[index], _MAX_WIDTH)
            density = tail.compute_density(solution.values[index])
            yield _Hypothesis(free, solution, _compare(usual, solution, density * width))

    def _predict(self, values: FloatArray) -> FloatArray:
        count = len(self._curves.components)
        offsets: FloatArray = self._offset_matrix @ values[count:]
        return self._curves.approximate(values[:count]) + offsets

    def _solve(
        self, prior: _Prior, errors: FloatArray, start: FloatArray | None = None
    ) -> _Solution:
        def compute_residuals(values: FloatArray) -> FloatArray:
            moves = values - prior.centers
            deviations = np.where(moves < 0, prior.fast, prior.slow)
            misses = (self._predict(values) - errors) / self._noise
            return np.concatenate([misses, moves / deviations])

        first = (prior.centers if start is None else start).clip(*self._bounds)
        if not len(first):
            return _Solution(first, float(np.sum(compute_residuals(first) ** 2)) / 2, first)
        result = least_squares(
            compute_residuals, first, bounds=self._bounds, method="dogbox", ftol=1e-4, xtol=1e-4
        )
        covariance = np.linalg.inv(result.jac.T @ result.jac)
        return _Solution(result.x, result.cost, np.sqrt(np.diag(covariance)))

    def _find_local_shares(self) -> list[Ratio]:
        """Return the share of each run's step that does not wait for a link."""
        is_link = [component.name in LINKS for component in self._curves.components]
        slopes = self._find_slopes(np.zeros(len(is_link)))
        return [max(1 - sum(compress(row, is_link)), _MIN_LOCAL_SHARE) for row in slopes]

    def _find_slopes(self, changes: FloatArray) -> list[list[float]]:
        """Return the slope of each run's log step time in each change."""
        base = self._curves.approximate(changes)
        steps = _SLOPE_STEP * np.eye(len(changes))
        rises = [self._curves.approximate(changes + step) - base for step in steps]
        slopes = np.array(rises).reshape(-1, len(base)).T / _SLOPE_STEP
        return list(slopes[self._is_step].tolist())


def _group_jobs(runs: Sequence[MeasuredTimes]) -> list[list[int]]:
    """Return the indices of each job's runs, without the trusted ones."""
    jobs: dict[object, list[int]] = {}
    for index, run in enumerate(runs):
        if not run.record.is_trusted:
            jobs.setdefault(describe_job(run.record.sizes, run.record.settings), []).append(index)
    return list(jobs.values())


def _iter_offsets(runs: Sequence[MeasuredTimes]) -> Iterator[tuple[list[int], float, _Tail]]:
    """Yield the runs of each offset, its deviation and its tail. A trusted run has none."""
    for indices in _group_jobs(runs):
        yield indices, _JOB_DEVIATION, _JOB_TAIL
        if indices[1:]:
            yield from (([index], _RUN_DEVIATION, _RUN_TAIL) for index in indices)


def _compare(usual: _Solution, other: _Solution, prior_odds: float) -> float:
    """Return the log odds of a solution.

    Only what it gains counts, so that a run at its predicted time moves nothing.
    """
    gain = usual.cost - other.cost
    if gain <= 0:
        return -inf
    return log(prior_odds) + gain + log(-expm1(-gain))


def _weigh(hypotheses: Sequence[_Hypothesis]) -> FloatArray:
    return np.asarray(softmax([_SHARPNESS * each.log_odds for each in hypotheses]))


def _get_cost(solution: _Solution) -> float:
    return solution.cost
