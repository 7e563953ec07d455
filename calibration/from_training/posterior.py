"""The posterior over what makes measured runs differ from their predictions.

A hypothesis has three parts:

* at most one *anomalous component* (`SITE_CAUSES`), such as GEMMs or the network, which is much
  slower or faster than predicted, by a factor on a grid;
* at most one *fault* (`iter_faults`), such as a slow data loader, which affects some of the runs
  and has a size on a grid;
* a *background* (`BACKGROUNDS`): a small Gaussian deviation of every parameter, and noise.

Log times are approximated as linear in the background, so it can be marginalized, and each grid
point has a Gaussian likelihood. All points are enumerated.

An *observation* is one measured quantity of one run.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import product
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from rehearsal.calibration.from_training.causes import (
    BACKGROUNDS,
    NO_CAUSE,
    NO_CAUSE_PRIOR,
    SITE_CAUSES,
    WAN_CAUSES,
    Background,
    factor_prior,
)
from rehearsal.calibration.from_training.faults import MIN_EFFECT, Fault, iter_faults
from rehearsal.calibration.from_training.responses import (
    STEP,
    Response,
    calibrated_parameter_names,
    prior_stds,
    stack_log_ratios,
    stack_slopes,
)
from rehearsal.simulator.planning.network.sites import count_sites
from rehearsal.simulator.prediction.results.phased_step import PHASE_LABELS
from rehearsal.simulator.profiles.step_components import PHASE_PARAMETERS
from rehearsal.topologies.graphs.ragged_arrays import FloatArray
from rehearsal.units import Ratio

BoolArray = NDArray[np.bool_]

_NUM_DRAWS = 1000
_FACTOR_STEP = 0.03  # in log factor
_LOG_FACTORS = np.arange(-1.2, 2.4, _FACTOR_STEP) + _FACTOR_STEP / 2
_NEGLIGIBLE_LOG_WEIGHT = 12.0  # log weight below the best, from which grid points are dropped
_SEVERAL_RUNS_PRIOR = 0.1  # of a fault in several runs, relative to one in one run or all
_PROFILER_PRIOR = 0.8  # that the profiler slowed the profiled runs
_PROFILER_SHIFT = 0.3  # mean of that slowdown, in log time
_PROFILER_JITTER = 0.5  # its standard deviation
_BOUND_TOLERANCE: Ratio = 0.15  # by which the curves may put a step above its profiled time
# A component's slowdown varies between jobs, because latency and small shapes matter differently.
_SLOWDOWN_VARIATION: Ratio = 0.08  # of an observation's log error
_IGNORED_STD = 100.0  # a standard deviation at which an observation has no effect
_KERNEL_NOISE: Ratio = 0.03  # an upper limit, as overlap does not affect a kernel class's time
_COMPONENT_NOISE = dict.fromkeys(("collectives", "host", *PHASE_LABELS), 0.08)  # lower limits


class Observations(NamedTuple):
    """The measured quantities of all runs, one array entry each.

    Fields:
        runs: The index of the run.
        errors: log(measured / predicted at the prior values).
        is_upper_bound: Whether a profiler may have lengthened it.
    """

    runs: NDArray[np.int64]
    quantities: list[str]
    errors: FloatArray
    is_upper_bound: BoolArray

    @property
    def is_step(self) -> BoolArray:
        """Whether each observation is a step time."""
        return np.array([name == STEP for name in self.quantities])

    def noise(self, step_noise: Ratio) -> FloatArray:
        """Return the standard deviation of each observation, given that of a step time."""
        floors = {STEP: 0.0, **_COMPONENT_NOISE}
        deviations = [
            max(step_noise, floors[name]) if name in floors else min(step_noise, _KERNEL_NOISE)
            for name in self.quantities
        ]
        # Given the kernel times, a trace's idle time adds no information to its step time.
        is_redundant = self.is_upper_bound & ~self.is_step
        # Nor does the time of an RL step add any to its phases, if generation is among them.
        is_generation = np.isin(self.quantities, ("generation", "sync_and_generation"))
        is_redundant |= self.is_step & np.isin(self.runs, self.runs[is_generation])
        return np.where(is_redundant, _IGNORED_STD, deviations)


class FaultPlacement(NamedTuple):
    """A fault and the set of runs that it affects, or no fault.

    Fields:
        affects_all_runs: Whether it affects every run in which it is possible.
        shifts: The log slowdown, with one row per fault size and one column per observation.
    """

    fault: Fault | None
    prior: float
    affects_all_runs: bool
    shifts: FloatArray


class Draw(NamedTuple):
    """One hypothesis with its probability.

    Fields:
        site_cause: A key of `SITE_CAUSES`, or `NO_CAUSE`.
        log_factor: The log of that component's slowdown.
        size_index: The index of the fault's size.
        has_profiler_overhead: Whether the profiler slowed the profiled runs.
        position: The mean position, including the background.
        covariance: The posterior covariance of the background; many draws share the array.
    """

    weight: float
    site_cause: str
    log_factor: float
    placement: FaultPlacement
    size_index: int
    has_profiler_overhead: bool
    background: Background
    position: FloatArray
    covariance: FloatArray

    @property
    def is_faulty(self) -> BoolArray:
        """Whether the fault changes each observation."""
        return _is_affected(self.placement.shifts[self.size_index])


@dataclass(frozen=True, slots=True, eq=False)
class Posterior:
    """Runs, and a weighted sample of the hypotheses that explain them."""

    responses: Sequence[Response]
    observations: Observations
    draws: Sequence[Draw]

    @property
    def weights(self) -> FloatArray:
        """The probability of each draw."""
        return np.array([draw.weight for draw in self.draws])

    @property
    def positions(self) -> FloatArray:
        """The mean position of each draw, by row."""
        return np.array([draw.position for draw in self.draws])

    @property
    def fault_probabilities(self) -> FloatArray:
        """The probability that a fault changed each observation."""
        return np.asarray(self.weights @ np.array([draw.is_faulty for draw in self.draws]))


class _SiteGrid(NamedTuple):
    """The anomalous component and its slowdown at each grid point. The first point has none."""

    causes: list[str]
    log_factors: FloatArray
    priors: FloatArray
    positions: FloatArray


class _GridBlock(NamedTuple):
    """The grid points that share a covariance, without the negligible ones.

    Fields:
        errors: The log errors that remain after subtracting the fault, one row per fault size.
        gain: The Kalman gain. It maps the errors that the anomalous component does not explain to
            the mean of the background.
        indices: Flat indices into the array of sizes by site grid points.
    """

    placement: FaultPlacement
    has_profiler_overhead: bool
    background: Background
    errors: FloatArray
    gain: FloatArray
    covariance: FloatArray
    indices: NDArray[np.int64]
    log_weights: FloatArray


def infer_posterior(
    responses: Sequence[Response], *, tries_assumptions: bool = False, has_faults: bool = True
) -> Posterior:
    """Weigh all hypotheses by their prior and by how well they explain the runs."""
    observations = _collect_observations(responses)
    grid = _build_site_grid(responses)
    site_shifts = stack_log_ratios(responses, grid.positions)
    faults = list(iter_faults(responses, tries_assumptions=tries_assumptions)) if has_faults else []
    blocks = list(_iter_blocks(responses, observations, faults, grid, site_shifts))
    log_weights = np.concatenate([block.log_weights for block in blocks])
    cumulative = np.exp(log_weights - log_weights.max()).cumsum()
    # Systematic resampling is deterministic, and exact to one draw for each block.
    points = (np.arange(_NUM_DRAWS) + 0.5) / _NUM_DRAWS * cumulative[-1]
    chosen, counts = np.unique(np.searchsorted(cumulative, points), return_counts=True)
    starts = np.cumsum([0, *(len(block.indices) for block in blocks)])
    draws = []
    for index, count in zip(chosen, counts, strict=True):
        block_index = np.searchsorted(starts, index, side="right") - 1
        block = blocks[block_index]
        flat_index = int(block.indices[index - starts[block_index]])
        size_index, point = divmod(flat_index, len(grid.causes))
        background_mean = block.gain @ (block.errors[size_index] - site_shifts[point])
        draws.append(
            Draw(
                weight=count / _NUM_DRAWS,
                site_cause=grid.causes[point],
                log_factor=grid.log_factors[point],
                placement=block.placement,
                size_index=size_index,
                has_profiler_overhead=block.has_profiler_overhead,
                background=block.background,
                position=grid.positions[point] + background_mean,
                covariance=block.covariance,
            )
        )
    return Posterior(responses, observations, draws)


def cause_direction(cause: str) -> FloatArray:
    """Return the position at which a site cause's component is e times slower."""
    parameters = SITE_CAUSES[cause].parameters if cause != NO_CAUSE else ()
    return np.array([float(name in parameters) for name in calibrated_parameter_names()])


def _collect_observations(responses: Sequence[Response]) -> Observations:
    rows = [
        (
            index,
            name,
            bool(response.measurement and response.measurement.is_profiled)
            and name in {STEP, "host"},
        )
        for index, response in enumerate(responses)
        for name in response.quantities
    ]
    runs, quantities, is_upper_bound = zip(*rows, strict=True)
    errors = np.concatenate([np.log(response.measured / response.times) for response in responses])
    return Observations(np.array(runs), list(quantities), errors, np.array(is_upper_bound))


def _build_site_grid(responses: Sequence[Response]) -> _SiteGrid:
    has_wan = any(count_sites(response.plan.cluster) > 1 for response in responses)
    possible = {name: c for name, c in SITE_CAUSES.items() if has_wan or name not in WAN_CAUSES}
    if not responses[0].plan.source.rollout:
        possible = {name: c for name, c in possible.items() if name not in PHASE_PARAMETERS}
    causes = [NO_CAUSE, *(name for name in possible for _ in _LOG_FACTORS)]
    log_factors = np.concatenate([[0.0], *[_LOG_FACTORS] * len(possible)])
    priors = [c.prior * factor_prior(_LOG_FACTORS, c.median_slowdown) for c in possible.values()]
    positions = [np.outer(_LOG_FACTORS, cause_direction(name)) for name in possible]
    return _SiteGrid(
        causes,
        log_factors,
        np.concatenate([[NO_CAUSE_PRIOR], *priors]),
        np.vstack([cause_direction(NO_CAUSE), *positions]),
    )


def _iter_placements(
    responses: Sequence[Response], observations: Observations, faults: Sequence[Fault]
) -> Iterator[FaultPlacement]:
    """Yield the fault-free case, then each fault in one run, in the slowest runs, and in all."""
    no_shifts = np.zeros((1, len(observations.errors)))
    yield FaultPlacement(None, 1.0, affects_all_runs=False, shifts=no_shifts)
    step_errors = observations.errors[observations.is_step]
    for fault in faults:
        # None marks a run that cannot have the fault. A trusted run can differ only by a setting.
        shifts: list[FloatArray | None] = []
        for response in responses:
            is_ruled_out = (
                response.measurement and response.measurement.is_trusted and not fault.setting
            )
            shifts.append(None if is_ruled_out else fault.shifts(response))
        susceptible = [int(k) for k in np.argsort(-step_errors) if shifts[k] is not None]
        if not susceptible:
            continue

        # `susceptible` is sorted by error, so a prefix of it holds the slowest runs.
        if fault.is_persistent or len(susceptible) == 1:
            subsets = [(susceptible, 1.0)]
        else:
            subsets = [(susceptible[:n], _SEVERAL_RUNS_PRIOR) for n in range(2, len(susceptible))]
            subsets += [([run], 0.5) for run in susceptible]
            subsets.append((susceptible, 0.5))
        for runs, prior in subsets:
            # The shifts have one row per size of the fault, and are 0 outside the chosen runs.
            columns = [
                run_shifts
                if run_shifts is not None and k in runs
                else np.zeros((len(fault.size_priors), len(responses[k].quantities)))
                for k, run_shifts in enumerate(shifts)
            ]
            yield FaultPlacement(
                fault, prior * fault.prior, runs == susceptible, np.hstack(columns)
            )


def _is_affected(shifts: FloatArray) -> BoolArray:
    return np.asarray(np.abs(shifts) > MIN_EFFECT / 2)


def _iter_blocks(
    responses: Sequence[Response],
    observations: Observations,
    faults: Sequence[Fault],
    grid: _SiteGrid,
    site_shifts: FloatArray,
) -> Iterator[_GridBlock]:
    slopes = stack_slopes(responses, grid.positions[0])
    variances = prior_stds() ** 2
    is_bound = observations.is_upper_bound
    max_log_weight = -np.inf
    overhead_priors = (
        {False: 1 - _PROFILER_PRIOR, True: _PROFILER_PRIOR} if any(is_bound) else {False: 1}
    )
    # A profiler only slows a run down, so a hypothesis must not exceed a profiled step time.
    excess = (site_shifts - observations.errors)[:, is_bound & observations.is_step].clip(min=0)
    bound_penalties = 0.5 * ((excess / _BOUND_TOLERANCE) ** 2).sum(axis=1)
    has_cause = np.arange(len(grid.causes)) > 0
    log_site_priors = np.log(grid.priors.clip(min=1e-300))
    for placement, has_overhead, background in product(
        _iter_placements(responses, observations, faults), overhead_priors, BACKGROUNDS
    ):
        fault = placement.fault
        is_inflated = is_bound & has_overhead
        is_affected = _is_affected(placement.shifts).any(axis=0)
        jitters = np.where(is_affected, fault.jitter if fault else 0.0, 0.0)
        noise = observations.noise(background.noise) ** 2 + jitters**2
        noise += np.where(is_affected, 0.0, _SLOWDOWN_VARIATION * observations.errors) ** 2
        prior_covariance = np.diag(background.scale**2 * variances)
        covariance = slopes @ prior_covariance @ slopes.T
        covariance += np.diag(noise + np.where(is_inflated, _PROFILER_JITTER**2, 0.0))
        whitening = np.linalg.inv(np.linalg.cholesky(covariance))
        log_scale = np.log(
            placement.prior * overhead_priors[has_overhead] * np.diag(whitening).prod()
        )
        if log_scale < max_log_weight - _NEGLIGIBLE_LOG_WEIGHT:
            continue
        errors = (
            observations.errors - placement.shifts - np.where(is_inflated, _PROFILER_SHIFT, 0.0)
        )
        whitened_errors = errors @ whitening.T
        whitened_shifts = site_shifts @ whitening.T
        # Expand the squared distance between them, so that all pairs take one matrix product.
        log_size_priors = np.log(fault.size_priors if fault else 1.0)
        by_size = log_size_priors - 0.5 * (whitened_errors**2).sum(axis=1)
        by_site = log_site_priors - 0.5 * (whitened_shifts**2).sum(axis=1)
        if has_overhead:
            by_site -= bound_penalties
        by_site += np.log(np.where(has_cause, background.prior_with_cause, background.prior))
        cross_terms = whitened_errors @ whitened_shifts.T
        log_weights = (cross_terms + (by_size + log_scale)[:, None] + by_site).ravel()
        max_log_weight = max(max_log_weight, log_weights.max())
        indices = np.flatnonzero(log_weights > max_log_weight - _NEGLIGIBLE_LOG_WEIGHT)
        gain = prior_covariance @ slopes.T @ whitening.T @ whitening
        yield _GridBlock(
            placement,
            has_overhead,
            background,
            errors,
            gain,
            prior_covariance - gain @ slopes @ prior_covariance,
            indices,
            log_weights[indices],
        )
