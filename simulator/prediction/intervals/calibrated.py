"""How much the user's own runs narrow the interval of a plan.

The error of a prediction has three parts: the site's parameters, which the runs
determine as far as they depend on them; an error of the model that similar jobs share;
and scatter. An interval shrinks with the standard deviation of their sum.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import exp, log2, sqrt
from operator import mul

from rehearsal.simulator.planning.plan import Plan
from rehearsal.topologies.calibrated_runs import CalibratedRun, CalibratedRuns
from rehearsal.topologies.hardware import Device
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.units import Ratio

# Chosen for the coverage of published runs; `fitting.after_calibration` measures it.
_SCATTER: Ratio = 0.04
_SHARED: Ratio = 0.08
_REACH = 2.0  # doublings of a size, over which the shared error decorrelates
_SETTING = 2.0  # doublings that another setting counts as
_MISFIT = 3.0  # variance on other jobs over that which the fit leaves on its own


def runs_on(profile: Profile, device: Device) -> CalibratedRuns | None:
    """The runs that a profile was calibrated on, if they ran on this device."""
    runs = profile.calibration
    return runs if runs and runs.device == device.name else None


def sizes_of(plan: Plan) -> dict[str, float]:
    """Sizes of a job, which are compared by their ratios."""
    model, mesh = plan.build_model(), plan.parallelism
    sizes = {
        "gpus": plan.world_size,
        "parameters": model.parameters,
        "sequence_length": model.tokens_per_sample,
        "micro_batch": plan.batch.micro,
        "micro_batches": plan.num_microbatches,
        "tensor": mesh.tensor,
        "pipeline": mesh.pipeline,
        "context": mesh.context,
        "expert": mesh.expert,
    }
    return {name: float(max(size, 1)) for name, size in sizes.items()}


def settings_of(plan: Plan) -> dict[str, str]:
    """Settings of a job, which are equal or not."""
    settings = {
        "zero": plan.parallelism.zero,
        "recompute": plan.parallelism.recompute,
        "precision": plan.training.precision,
        "library": plan.training.library,
        "kernels": plan.model.kernels,
        "attention": plan.model.attention,
    }
    return {name: str(value) for name, value in settings.items()}


def narrowing(plan: Plan, effects: Mapping[str, Ratio], runs: CalibratedRuns) -> Ratio:
    """Standard deviation of a plan's error after the runs, over that before [1].

    Args:
        plan: to predict.
        effects: of the parameters on it, from `probing.effects`.
        runs: of its profile.
    """
    site = sum(site_variances(effects, runs).values())
    distance = min(_distance(plan, run) for run in runs.runs)
    unshared = _SHARED**2 * (1 - exp(-distance / _REACH))
    after = max(site, 0.0) + unshared + _MISFIT * runs.misfit**2 + _SCATTER**2
    before = sum(effect**2 for effect in effects.values()) + _SHARED**2 + _SCATTER**2
    return sqrt(after / before)


def site_variances(effects: Mapping[str, Ratio], runs: CalibratedRuns) -> dict[str, float]:
    """Each parameter's part of the variance of a log step time, after the runs [1]."""
    own = [effects.get(name, 0.0) for name in runs.names]
    fitted = {
        name: effect * sum(map(mul, row, own))
        for name, effect, row in zip(runs.names, own, runs.covariance, strict=True)
    }
    return {name: fitted.get(name, effect**2) for name, effect in effects.items()}


def _distance(plan: Plan, run: CalibratedRun) -> float:
    sizes, settings = sizes_of(plan).items(), settings_of(plan).items()
    doublings = sum(abs(log2(size / run.sizes.get(name, size))) for name, size in sizes)
    others = sum(value != run.settings.get(name, value) for name, value in settings)
    return doublings + _SETTING * others
