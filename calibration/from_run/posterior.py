"""The Bayesian update of the software and site parameters by a few step times.

Each parameter's logarithm has a normal prior around its usual value, with the standard
deviation `between` of its layer. The error of a run is Student-t, so that one odd run
does not decide the fit. Gauss-Newton steps on true predictions find the mode.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import exp
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from rehearsal.simulator.api import simulate
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.intervals.calibrated import settings_of, sizes_of
from rehearsal.simulator.prediction.intervals.probing import Timer, effects, profile_at, time_at
from rehearsal.topologies.calibrated_runs import CalibratedRun, CalibratedRuns
from rehearsal.topologies.layers import Values, default_values, parameters
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.units import Ratio, Seconds

Numbers = NDArray[np.float64]

NOISE: Ratio = 0.02
"""Scale of log(measured / predicted) at the site's true parameters."""

_FREEDOM = 4  # degrees of freedom of the Student-t distribution
_REWEIGHTINGS = 9
_STEPS = 16
_LONGEST_STEP = 1.5  # in standard deviations between sites, as are the next two
_STALE = 0.7  # distance after which the effects are probed again
_SETTLED = 0.02
_UNDAMPED = 5  # steps; later ones shrink, since a kink can make them oscillate
_DIGITS = 4


class Run(NamedTuple):
    """A plan and its measurement."""

    plan: Plan
    record: CalibratedRun


@dataclass(frozen=True, slots=True)
class Posterior:
    """The result of an update.

    Fields:
        values: of the parameters that the runs depend on.
        runs: with the uncertainty that they leave.
        before, after: predicted step time of each run [s].
    """

    values: Values
    runs: CalibratedRuns
    before: tuple[Seconds, ...]
    after: tuple[Seconds, ...]


def measured_run(
    plan: Plan,
    step_time: Seconds,
    origin: str = "",
    *,
    reserved: float | None = None,
    used: float | None = None,
) -> Run:
    """A run, with the record that a profile keeps of it."""
    record = CalibratedRun(
        origin=origin,
        step_time_s=step_time,
        reserved_bytes=reserved,
        used_bytes=used,
        sizes=sizes_of(plan),
        settings=settings_of(plan),
        plan=plan.replace({"cluster.profile": None}).dump(),
    )
    return Run(plan, record)


def update(runs: Sequence[Run], start: Values) -> Posterior:
    """Most probable parameters given some runs on one kind of device.

    Args:
        runs: at least one.
        start: centres of the priors, where they differ from the defaults.
    """
    usual = {**default_values(), **start}
    names = [name for name, each in parameters().items() if each.between]
    plans = [run.plan for run in runs]

    def values_at(position: Numbers) -> dict[str, float]:
        return usual | {
            name: float(f"{usual[name] * exp(parameters()[name].between * x):.4g}")
            for name, x in zip(names, position, strict=True)
        }

    position = probed = np.zeros(len(names))
    times, slopes = _probe(plans, usual, names)
    before, measured = times, np.array([run.record.step_time_s for run in runs])
    covariance: Numbers = np.eye(len(names))
    for count in range(_STEPS):
        wanted = np.log(measured / times) + slopes @ position
        mode, covariance = _linear_update(slopes, wanted)
        length = np.abs(mode - position).max()
        if length < _SETTLED:
            break
        share = min(1, _LONGEST_STEP / length, _UNDAMPED / (count + 1))
        position = position + share * (mode - position)
        values = values_at(position)
        if np.abs(position - probed).max() > _STALE:
            probed, (times, slopes) = position, _probe(plans, values, names)
        else:
            times = np.array([_time(plan, values) for plan in plans])
    kept = np.flatnonzero(slopes.any(axis=0) | (position != 0))
    record = CalibratedRuns(
        device=plans[0].build_cluster().device.name,
        misfit=round(float(np.mean(np.log(measured / times) ** 2)) ** 0.5, _DIGITS),
        names=[names[k] for k in kept],
        covariance=covariance[np.ix_(kept, kept)].round(_DIGITS).tolist(),
        start=dict(start),
        runs=[run.record for run in runs],
    )
    found = values_at(position)
    return Posterior(
        {name: found[name] for name in record.names},
        record,
        tuple(before.tolist()),
        tuple(times.tolist()),
    )


def with_run(runs: CalibratedRuns, run: Run, own: Mapping[str, Ratio]) -> CalibratedRuns:
    """The uncertainty after one more run, which does not depend on its step time.

    Args:
        runs: so far.
        run: to add.
        own: effects of the parameters on it.
    """
    names = [*dict.fromkeys([*runs.names, *own])]
    covariance, known = np.eye(len(names)), len(runs.names)
    covariance[:known, :known] = runs.covariance
    slopes = np.array([own.get(name, 0.0) for name in names])
    gain = covariance @ slopes
    covariance -= np.outer(gain, gain) / (slopes @ gain + NOISE**2)
    changes = {"names": names, "covariance": covariance.tolist()}
    return runs.model_copy(update=changes | {"runs": [*runs.runs, run.record]})


def _probe(plans: Sequence[Plan], values: Values, names: Sequence[str]) -> tuple[Numbers, Numbers]:
    """Step times, and the matrix of the parameters' effects on them."""
    found = [effects(plan, values, _timer(plan)) for plan in plans]
    slopes = [[own.get(name, 0.0) for name in names] for _, own in found]
    return np.array([time for time, _ in found]), np.array(slopes)


def _time(plan: Plan, values: Values) -> Seconds:
    return _timer(plan)(plan, profile_at(plan, values))


def _timer(plan: Plan) -> Timer:
    """The analytical engine, unless flows share links, which it would ignore."""
    return _event_time if plan.cluster.has_graph else time_at


def _event_time(plan: Plan, profile: Profile) -> Seconds:
    return simulate(plan, profile=profile).step_time_s


def _linear_update(slopes: Numbers, wanted: Numbers) -> tuple[Numbers, Numbers]:
    """Mean and covariance of x, where wanted = slopes x + noise.

    A Student-t variable is a normal one with an unknown variance; each pass estimates
    these variances from the one before (variational Bayes).
    """
    noise = np.ones(len(wanted))
    mean: Numbers = np.zeros(slopes.shape[1])
    covariance: Numbers = np.eye(len(mean))
    for _ in range(_REWEIGHTINGS):
        weighted = slopes.T / (noise * NOISE**2)
        covariance = np.asarray(np.linalg.inv(np.eye(len(mean)) + weighted @ slopes))
        mean = covariance @ weighted @ wanted
        squares = (wanted - slopes @ mean) ** 2 + np.diag(slopes @ covariance @ slopes.T)
        noise = (_FREEDOM + squares / NOISE**2) / (_FREEDOM + 1)
        # A run is odd only beside others; an unusual site must not discredit them all.
        noise /= max(noise.min(), 1.0)
    return mean, covariance
