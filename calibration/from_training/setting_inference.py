"""Explain runs by the alternatives to their plans' assumptions, and adopt those that are clear."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple

from rehearsal.calibration.from_training.causes import NETWORK
from rehearsal.calibration.from_training.explanations import Explanation, list_explanations
from rehearsal.calibration.from_training.phase_responses import PhaseResponse
from rehearsal.calibration.from_training.posterior import Posterior, infer_posterior
from rehearsal.calibration.from_training.probe_plans import vary_plan
from rehearsal.calibration.from_training.responses import Response
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.intervals.calibration_narrowing import job_settings
from rehearsal.simulator.prediction.stored_measurements import MeasuredPlan
from rehearsal.simulator.profiles.calibration_record import CalibratedSetting
from rehearsal.simulator.profiles.slowdowns import ParameterValues

_MIN_ADOPTED_WEIGHT = 0.5


class Inference(NamedTuple):
    """What explains some runs, and what is left for the parameters to fit.

    Fields:
        explanations, given: The explanations and the posterior of the plans as they were given.
        settings: The settings of the user's software that probably explain the runs.
        runs, posterior: The runs with those settings, and what explains their remaining errors.
    """

    explanations: tuple[Explanation, ...]
    given: Posterior
    settings: list[CalibratedSetting]
    plans: Sequence[MeasuredPlan]
    posterior: Posterior


def infer_settings(
    measured_plans: Sequence[MeasuredPlan], prior_values: ParameterValues
) -> Inference:
    """Explain runs that are all RL or all ordinary, adopting one setting after another."""

    def explain(measured_plans: Sequence[MeasuredPlan]) -> Posterior:
        kind = PhaseResponse if measured_plans[0].plan.source.rollout else Response
        responses = [
            kind(measured.plan, prior_values, measured.record) for measured in measured_plans
        ]
        return infer_posterior(responses, tries_assumptions=True)

    first = posterior = explain(measured_plans)
    settings: list[CalibratedSetting] = []
    # The time of a whole RL step cannot tell a setting from any other change of one phase.
    is_decisive = any(
        measured.record.phases_s or not measured.plan.source.rollout for measured in measured_plans
    )
    while is_decisive and (setting := _find_clear_setting(posterior)):
        settings.append(setting)
        measured_plans = [_with_setting(measured, setting) for measured in measured_plans]
        posterior = explain(measured_plans)
    leading = list_explanations(posterior)[0]
    if not (leading.runs and (leading.weight > _MIN_ADOPTED_WEIGHT or leading.cause == NETWORK)):
        # An assumption that stays open recurs in later jobs. Unlike a fault, it must be fitted.
        posterior = infer_posterior(posterior.responses)
    return Inference(list_explanations(first), first, settings, measured_plans, posterior)


def apply_settings(plan: ResolvedPlan, settings: Iterable[CalibratedSetting]) -> ResolvedPlan:
    """Return a plan with the values that a profile with these settings will give to it."""
    for setting in settings:
        if setting.library == plan.training.library and not plan.source.is_written(setting.key):
            with suppress(RehearsalError):
                plan = vary_plan(plan, {setting.key: setting.value})
    return plan


def merge_settings(*groups: Iterable[CalibratedSetting]) -> list[CalibratedSetting]:
    """Return the last setting of each library and key."""
    return list({(each.library, each.key): each for group in groups for each in group}.values())


def _find_clear_setting(posterior: Posterior) -> CalibratedSetting | None:
    """Return the most probable value of a key whose assumed value is probably wrong."""
    weights: dict[CalibratedSetting, float] = defaultdict(float)
    for draw in posterior.draws:
        if (fault := draw.placement.fault) and fault.setting:
            weights[fault.setting] += draw.weight
    if not weights:
        return None
    best = max(weights, key=weights.__getitem__)
    key_weight = sum(weight for each, weight in weights.items() if each.key == best.key)
    return best if key_weight > _MIN_ADOPTED_WEIGHT else None


def _with_setting(measured: MeasuredPlan, setting: CalibratedSetting) -> MeasuredPlan:
    plan = apply_settings(measured.plan, [setting])
    return measured._replace(
        plan=plan, record=measured.record.model_copy(update={"settings": job_settings(plan)})
    )
