"""Faults of runs, which say nothing about the site, and the plan keys that express them.

A setting that differs from the plan is weighed like a fault. `iter_candidates` lists the settings.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

from rehearsal.calibration.from_training.causes import NETWORK, slowdown_prior
from rehearsal.calibration.from_training.responses import STEP, Response
from rehearsal.simulator.planning.import_guesses import LINK_KEY, NICS_KEY
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.assumptions.candidates import Candidate, CandidateKind
from rehearsal.simulator.prediction.assumptions.listing import list_assumptions
from rehearsal.simulator.profiles.calibration_record import CalibratedSetting
from rehearsal.topologies.graphs.ragged_arrays import FloatArray
from rehearsal.units import Ratio

PlanChanges = dict[str, Any]

MIN_EFFECT: Ratio = 0.05
"""The smallest log slowdown that counts as a fault."""

FAULT_DESCRIPTIONS = {
    "input_stalls": "waits for its data loader",
    "slow_node": "waits for one slow rank or node (a throttled GPU, or a busy host)",
    NETWORK: "probably uses a slower link, fewer NICs or TCP (NCCL_DEBUG=INFO shows which)",
    "no_nvlink": "uses PCIe, not NVLink (check NCCL_P2P_DISABLE, nvidia-smi topo -m)",
    "profiler": "is slowed by the profiler (an unprofiled log would settle it)",
    "other_job": "is not the job of its plan (another model, precision or sample length, or the"
    " time of a micro-batch)",
}
"""The words that follow "run N" in the description of each fault."""

CATCH_ALL_FAULTS = frozenset({"input_stalls", "slow_node", "other_job"})
"""The faults that fit a slowdown of any size, and so lead whenever nothing else explains it."""

_GRID_STEP = 0.03  # in log slowdown
_LOG_SLOWDOWNS = np.arange(2 * _GRID_STEP, 2.5, _GRID_STEP)
_TYPICAL_SLOWDOWN: Ratio = 1.45
_READ_RATE_RANGE = 3.0  # width of the uniform prior on the log of a loader's rate
# The prior of each halving of the network's rate. A stated network may be misconfigured, and a
# default or guessed one may also not be there: rented GPUs come with anything from 10 GbE upwards.
_STATED_NETWORK_PRIOR = 0.02
_ASSUMED_NETWORK_PRIOR = 0.04
_NETWORK_KEYS = (LINK_KEY, NICS_KEY)
_SITE_RATE_SHARE = 0.1  # of these priors, at rates that the site's parameters describe too
_NODE_PARAMETERS = ("site.compute", "site.host", "site.cpu_optimizer")
_PCIE = {"cluster.fabric": "pcie-4-x16"}
_PLAN_JITTER: Ratio = 0.05
_MISCONFIGURATION_PRIOR = 0.004
_SETTING_PRIORS: dict[CandidateKind, float] = {
    "software": 0.02,
    "job": 0.01,
    "mistake": _MISCONFIGURATION_PRIOR,
}
# A setting with a large effect makes another component the bottleneck, which has its own error.
_EFFECT_ERROR: Ratio = 0.15  # of the log slowdown; assumed, like the priors
# A setting that multiplies the time is a slow path, whose cost may be known only in its magnitude.
_SLOW_PATH_EFFECT = 1.0
_SLOW_PATH_ERROR = 0.5


class Fault(NamedTuple):
    """A problem that can slow some of the runs, with a grid of possible sizes.

    Fields:
        prior: The probability that it affects one run, or all runs.
        size_priors: The probability of each size.
        jitter: The standard deviation of its log slowdown at a given size.
        shifts: Returns the log slowdown of a plan by size and quantity; None if the plan cannot
            have this fault.
        changes: Returns the plan keys that express it in a run, at the index of a size.
        is_persistent: Whether it is present in all runs or in none.
        description: The words that follow "run N", unless `FAULT_DESCRIPTIONS` has them.
        setting: What a profile stores, if this is a setting of the software rather than a fault.
    """

    cause: str
    prior: float
    size_priors: FloatArray
    jitter: Ratio
    shifts: Callable[[Response], FloatArray | None]
    changes: Callable[[Response, int], PlanChanges] = lambda *_: {}
    is_persistent: bool = False
    description: str = ""
    setting: CalibratedSetting | None = None


def iter_faults(responses: Sequence[Response], *, tries_assumptions: bool) -> Iterator[Fault]:
    """Yield the faults to consider for some runs, and optionally their plans' assumptions."""
    yield Fault("other_job", 0.01, np.ones(1), 0.7, _other_job_shifts)
    errors = np.concatenate([np.log(r.measured / r.times)[r.is_wall_time] for r in responses])
    if tries_assumptions and np.ptp([0.0, *errors]) >= MIN_EFFECT:
        yield from _iter_setting_faults(responses, ("software", "job"))
    if max(errors) - min(*errors, 0.0) < MIN_EFFECT:
        return  # no run is slow, so the simulations below would be wasted
    if not responses[0].plan.source.rollout:  # RL has no loader, and no plan key for a slow node
        yield from _iter_waits(responses)
    if tries_assumptions:  # the rate of the network is one
        yield from _iter_slow_network(responses)
    prior = _MISCONFIGURATION_PRIOR
    yield Fault("no_nvlink", prior, np.ones(1), _PLAN_JITTER, _pcie_shifts, lambda *_: _PCIE)
    yield from _iter_setting_faults(responses, ("mistake",))


def _iter_waits(responses: Sequence[Response]) -> Iterator[Fault]:
    sizes = slowdown_prior(_LOG_SLOWDOWNS, _TYPICAL_SLOWDOWN)
    yield Fault("input_stalls", 0.05, sizes, 0.03, _stall_shifts, stall_changes)
    if len(responses) > 1:
        yield _slow_loader(responses)
    yield Fault("slow_node", 0.05, sizes, 0.02, _slow_node_shifts, _slow_node_changes)
    yield Fault("slow_node", 0.005, sizes, 0.02, _slow_gpu_shifts, _slow_node_changes)


def find_network_measurement(responses: Sequence[Response]) -> Response | None:
    """Return the run with a network that exceeds its predicted time by the largest factor."""
    by_slowdown = sorted(responses, key=lambda response: response.times[0] / response.measured[0])
    return next((response for response in by_slowdown if response.network_curve), None)


def _iter_slow_network(responses: Sequence[Response]) -> Iterator[Fault]:
    """Yield the fault whose sizes are all the bus bandwidths that would slow a run."""
    if not (measured := find_network_measurement(responses)) or not (
        curve := measured.network_curve
    ):
        return
    shortest, longest = np.log(curve.factors[[0, -1]])
    times_per_byte = np.exp(np.arange(shortest, longest, _GRID_STEP))
    effects = curve.log_ratios(times_per_byte)[:, measured.is_wall_time].max(axis=1)
    times_per_byte = times_per_byte[effects >= MIN_EFFECT]

    def shifts(response: Response) -> FloatArray | None:
        curve = response.network_curve
        return curve.log_ratios(times_per_byte).clip(min=0) if curve else None

    is_assumed = any(each.key == LINK_KEY for each in list_assumptions(measured.prediction))
    prior = (_ASSUMED_NETWORK_PRIOR if is_assumed else _STATED_NETWORK_PRIOR) / np.log(2)
    weights = np.where(1 / times_per_byte > measured.slowed_node_bandwidth(), _SITE_RATE_SHARE, 1.0)
    if total := weights.sum():
        yield Fault(NETWORK, prior * total * _GRID_STEP, weights / total, 0.02, shifts)


def _iter_setting_faults(
    responses: Sequence[Response], kinds: Sequence[CandidateKind]
) -> Iterator[Fault]:
    """Yield each candidate setting of the runs once, or once per library if it is of software."""
    candidates = {}
    for response in responses:
        # These jobs are generated from their plans, so they have the plans' settings.
        if response.measurement and (
            response.measurement.is_one_rank or response.measurement.is_backend
        ):
            continue
        for candidate in response.candidates:
            library = response.plan.training.library if candidate.kind == "software" else None
            # The rate of a slower network is solved for, but a guessed one may also be too slow.
            is_slow = response.measured[0] > response.times[0]
            if candidate.kind in kinds and not (is_slow and candidate.cause in _NETWORK_KEYS):
                candidates[candidate.variant.key, candidate.kind, library] = candidate, library
    for candidate, library in candidates.values():
        yield from _iter_sizes_of_setting(candidate, library, responses)


def _iter_sizes_of_setting(
    candidate: Candidate, library: str | None, responses: Sequence[Response]
) -> Iterator[Fault]:
    changes = dict(candidate.variant.changes)
    setting = None
    if candidate.kind == "software":
        key, value = next(iter(changes.items()))
        setting = CalibratedSetting(library=library, key=key, value=value)

    def shifts(response: Response) -> FloatArray | None:
        is_other_library = setting and response.plan.training.library != library
        if is_other_library or candidate not in response.candidates:
            return None
        return _simulate_shifts(response, changes, may_be_faster=candidate.kind != "mistake")

    effects = (abs(shift[0, 0]) for shift in map(shifts, responses) if shift is not None)
    effect = 0.0 if candidate.kind == "mistake" else max(effects, default=0.0)
    fault = Fault(
        candidate.cause,
        _SETTING_PRIORS[candidate.kind],
        np.ones(1),
        max(_PLAN_JITTER, _EFFECT_ERROR * effect),
        shifts,
        lambda *_: changes,
        is_persistent=setting is not None,
        description=candidate.variant.label,
        setting=setting,
    )
    yield fault
    if setting and effect > _SLOW_PATH_EFFECT:
        yield fault._replace(jitter=_SLOW_PATH_ERROR * effect)


def stall_changes(response: Response, _size: int = 0) -> PlanChanges:
    """Return the plan key of a data loader that is just slow enough to explain a run."""
    assert response.measurement is not None
    rate = _samples_per_node(response.plan) / response.measurement.step_time_s
    return {"cluster.read_rate": float(f"{rate:.3g}")}


def straggler_changes(slowdown: Ratio) -> PlanChanges:
    """Return the plan key that makes one node `slowdown` times slower."""
    return {"cluster.stragglers": [{"nodes": [0], "slowdown": round(float(slowdown), 2)}]}


def _samples_per_node(plan: ResolvedPlan) -> float:
    return plan.batch.global_ / plan.cluster.nodes


def _idle_shifts(response: Response, step_shifts: FloatArray, *, is_host: bool) -> FloatArray:
    """Return the shifts of all quantities if the step grows by time in which no kernel runs."""
    extra_times = response.times[0] * np.expm1(step_shifts)
    grows = [name == STEP or (is_host and name == "host") for name in response.quantities]
    return np.log1p(np.outer(extra_times, grows / response.times))


def _other_job_shifts(response: Response) -> FloatArray:
    # Another job may be faster or slower. The small shift only marks where the jitter applies.
    if response.plan.source.rollout:
        return np.full((1, len(response.quantities)), MIN_EFFECT)
    return _idle_shifts(response, np.array([MIN_EFFECT]), is_host=True)


def _stall_shifts(response: Response) -> FloatArray:
    return _idle_shifts(response, _LOG_SLOWDOWNS, is_host=True)


def _slow_loader(responses: Sequence[Response]) -> Fault:
    """Return the fault of a data loader with a fixed rate, which stalls only the fast runs."""
    fastest = max(_samples_per_node(response.plan) / response.times[0] for response in responses)
    num_rates = round(_READ_RATE_RANGE / _GRID_STEP)
    log_rates = np.log(fastest) - _LOG_SLOWDOWNS[0] - _GRID_STEP * np.arange(num_rates)

    def shifts(response: Response) -> FloatArray:
        log_demand = np.log(_samples_per_node(response.plan) / response.times[0])
        return _idle_shifts(response, (log_demand - log_rates).clip(min=0), is_host=True)

    size_priors = np.full(num_rates, 1 / num_rates)
    return Fault("input_stalls", 0.02, size_priors, 0.02, shifts, stall_changes, is_persistent=True)


def _slow_node_shifts(response: Response) -> FloatArray | None:
    return _slow_gpu_shifts(response) if response.plan.cluster.nodes > 1 else None


def _slow_gpu_shifts(response: Response) -> FloatArray | None:
    """Return the shifts if all ranks wait for one whose kernels and host are slower."""
    if response.plan.world_size == 1:
        return None
    values = response.prior_values
    slowed = {**values, **{name: _TYPICAL_SLOWDOWN * values[name] for name in _NODE_PARAMETERS}}
    share = (response.simulate(slowed)[0] / response.times[0] - 1) / (_TYPICAL_SLOWDOWN - 1)
    return _idle_shifts(response, np.log1p(share * np.expm1(_LOG_SLOWDOWNS)), is_host=False)


def _slow_node_changes(_response: Response, size: int) -> PlanChanges:
    return straggler_changes(np.exp(_LOG_SLOWDOWNS[size]))


def _pcie_shifts(response: Response) -> FloatArray | None:
    cluster = response.plan.built_cluster
    has_nvlink = cluster.gpus_per_node > 1 and cluster.fabric.kind == "nvlink"
    return _simulate_shifts(response, _PCIE) if has_nvlink else None


def _simulate_shifts(
    response: Response, changes: PlanChanges, *, may_be_faster: bool = False
) -> FloatArray | None:
    """Return the shifts by other plan keys; None if the job refuses or hardly notices them."""
    shifts = response.simulate_changes(changes)
    if shifts is None:
        return None
    effects = (np.abs(shifts) if may_be_faster else shifts)[response.is_wall_time]
    return shifts[None] if effects.max() >= MIN_EFFECT else None
