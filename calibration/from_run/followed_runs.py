"""Decide which runs a profile follows, whatever the diagnosis says about them.

The diagnosis names what to repair. The fit describes the site as it is. One slow run may have been
an accident, so it is fitted with caution. Several runs are all followed, unless they contradict
each other.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import permutations
from math import log
from typing import NamedTuple

from rehearsal.calibration.from_run.causes import NETWORK
from rehearsal.calibration.from_run.faults import CATCH_ALL_FAULTS
from rehearsal.calibration.from_run.network_start import start_from_measured_rate
from rehearsal.calibration.from_run.parameter_fit import ParameterFit, fit_parameters
from rehearsal.calibration.from_run.posterior import Posterior, infer_posterior
from rehearsal.calibration.from_run.responses import Response
from rehearsal.calibration.from_run.setting_inference import Inference
from rehearsal.simulator.prediction.stored_runs import MeasuredRun
from rehearsal.topologies.calibrated_runs import CalibratedRun
from rehearsal.topologies.units import Ratio

_REPRODUCED: Ratio = 0.03  # in log time, like the others
_MAX_DISAGREEMENT: Ratio = 0.2
_SAME_JOB_NOISE: Ratio = 0.01
_OTHER_JOB_NOISE: Ratio = 0.02


class FollowedRuns(NamedTuple):
    """Runs as the profile stores them, and the fit to them."""

    runs: Sequence[MeasuredRun]
    fit: ParameterFit


def fit_runs(inference: Inference) -> FollowedRuns:
    """Fit the parameters to all runs if they can be trusted, and else to those without a fault."""
    records = [run.record for run in inference.runs]
    is_trusted = all(record.is_trusted for record in records)
    # A log and a trace of one plan may be of the same run.
    num_runs = max(
        len({record.plan for record in records}),
        sum(not record.is_profiled for record in records),
    )
    if num_runs == 1 and not is_trusted:
        return FollowedRuns(inference.runs, fit_parameters(inference.posterior))
    attempts = []
    for runs, posterior in _iter_posteriors(inference):
        attempts.append(FollowedRuns(runs, _fit_closely(runs, posterior)))
        if attempts[-1].fit.misfit < _REPRODUCED:
            break
    followed = min(attempts, key=lambda attempt: attempt.fit.misfit)
    contradiction = _describe_contradiction(followed)
    if is_trusted or not contradiction:
        return followed
    fit = fit_parameters(inference.posterior)
    return FollowedRuns(inference.runs, fit._replace(notes=[*fit.notes, contradiction]))


def _fit_closely(runs: Sequence[MeasuredRun], posterior: Posterior) -> ParameterFit:
    """Fit the runs with less noise than the posterior has, if that reproduces them."""
    if len({_describe_job(run.record) for run in runs}) == 1:
        # The model's own error is the same in each run of a job, so none of it is noise.
        return fit_parameters(posterior, _SAME_JOB_NOISE)
    fit = fit_parameters(posterior)
    if fit.misfit < _REPRODUCED:
        return fit
    closer = fit_parameters(posterior, _OTHER_JOB_NOISE)
    return closer if closer.misfit < _REPRODUCED else fit


def _describe_job(run: CalibratedRun) -> frozenset[tuple[str, object]]:
    """Return what stays the same if a job runs on another number of GPUs."""
    sizes = {
        name: size for name, size in run.sizes.items() if name not in {"gpus", "micro_batches"}
    }
    return frozenset([*sizes.items(), *run.settings.items()])


def _iter_posteriors(inference: Inference) -> Iterator[tuple[Sequence[MeasuredRun], Posterior]]:
    """Yield posteriors without faults, around the usual and around the measured network."""
    responses = inference.posterior.responses
    causes = (each.cause for each in inference.explanations if each.cause not in CATCH_ALL_FAULTS)
    is_network_suspected = NETWORK in next(causes, NETWORK)  # also a key of [cluster.network]
    start = start_from_measured_rate(inference.runs, responses)
    if start and start.has_more_nics:  # any other fit would exceed the line rate
        is_network_suspected = True
    if not is_network_suspected:
        yield inference.runs, infer_posterior(responses, has_faults=False)
    if start:
        moved = [Response(run.plan, start.values, run.record) for run in start.runs]
        yield start.runs, infer_posterior(moved, has_faults=False)
    if is_network_suspected:
        yield inference.runs, infer_posterior(responses, has_faults=False)


def _describe_contradiction(followed: FollowedRuns) -> str:
    """Name two runs that no site explains together; empty if there are none.

    A run on more nodes may be slower by any factor, since it crosses switches that the other does
    not.
    """
    runs, fit = followed
    excess = {
        index: log(run.record.step_time_s / fit.times[index][0])
        for index, run in enumerate(runs)
        if not fit.faults[index]
    }
    for slow, fast in permutations(excess, 2):
        is_larger = runs[slow].plan.cluster.nodes > runs[fast].plan.cluster.nodes
        if excess[slow] - excess[fast] > _MAX_DISAGREEMENT and not is_larger:
            return f"runs {slow + 1} and {fast + 1} contradict each other; repeat run {slow + 1}"
    return ""
