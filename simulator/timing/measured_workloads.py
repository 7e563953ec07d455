"""Let a calibrated profile follow its runs in full only for the workloads that were measured.

If the runs leave their cause open, the profile's parameters are cautious: blaming the wrong
component would harm other jobs. Whatever the cause, it does recur in the same workload, so such
jobs get the factors that reproduce the runs. GPU count, batch size and layout are no part of a
workload, as a search would otherwise favour every layout that was not measured. What a fit
leaves of a job's runs is kept by GPU count, so that larger jobs start from the largest run.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from math import log2

from rehearsal.models.model import Model
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.profiles.calibration_record import CalibrationRecord, StoredMeasurement
from rehearsal.topologies.bus_bandwidths import interpolate_bus_bandwidth
from rehearsal.units import Ratio

SIZE_PARAMETERS = ("site.compute", "site.host")
"""The parameters that `CalibrationRecord.size_factors` scale."""

_SIZE_NAMES = ("parameters", "sequence_length")
_SETTING_NAMES = ("precision", "library", "kernels", "attention", "offload", "lora")
_MAX_DOUBLINGS = 2.0  # of model size and sequence length together, until nothing is followed


def workload_sizes(model: Model) -> dict[str, float]:
    """Return the sizes that define a workload."""
    sizes = (model.parameters, model.tokens_per_sample)
    return {name: float(max(size, 1)) for name, size in zip(_SIZE_NAMES, sizes, strict=True)}


def workload_settings(plan: Plan) -> dict[str, str]:
    """Return the settings that define a workload."""
    training = plan.training
    model = plan.model
    settings = (training.precision, training.library, model.kernels, model.attention)
    flags = (training.offload, bool(model.lora_rank))
    return dict(zip(_SETTING_NAMES, map(str, settings + flags), strict=True))


def workload_similarity(
    sizes: Mapping[str, float],
    settings: Mapping[str, str],
    measurements: Iterable[StoredMeasurement],
) -> Ratio:
    """Return how closely a workload resembles the nearest of some runs, from 0 to 1."""
    distances = (
        sum(
            abs(log2(sizes[name] / measurement.sizes.get(name, sizes[name])))
            for name in _SIZE_NAMES
        )
        for measurement in measurements
        if all(
            settings[name] == measurement.settings.get(name, settings[name])
            for name in _SETTING_NAMES
        )
    )
    return max(1 - min(distances, default=_MAX_DOUBLINGS) / _MAX_DOUBLINGS, 0.0)


def compute_followed_share(plan: Plan, model: Model, calibration: CalibrationRecord) -> Ratio:
    """Return how far a plan moves from the cautious parameters to those that reproduce the runs."""
    followed_runs = (measurement for measurement in calibration.runs if not measurement.fault)
    return workload_similarity(workload_sizes(model), workload_settings(plan), followed_runs)


def workload_factors(
    plan: Plan, model: Model, calibration: CalibrationRecord | None
) -> dict[str, Ratio]:
    """Return the factors on a calibrated profile's parameters for a plan's workload."""
    if calibration is None or not (calibration.workload_factors or calibration.size_factors):
        return {}
    factors = dict(calibration.workload_factors)
    if calibration.size_factors:
        table = sorted(
            (int(num_gpus), factor) for num_gpus, factor in calibration.size_factors.items()
        )
        size_factor = interpolate_bus_bandwidth(tuple(table), plan.world_size)
        for name in SIZE_PARAMETERS:
            factors[name] = size_factor * factors.get(name, 1.0)
    share = compute_followed_share(plan, model, calibration)
    return {name: factor**share for name, factor in factors.items() if share}
