"""Explain why one measured run differs from its prediction, without writing a profile."""

from __future__ import annotations

from typing import Any, NamedTuple

from rehearsal.calibration.from_run.explanations import Explanation
from rehearsal.calibration.from_run.measurement import RunMeasurement, make_measured_run
from rehearsal.calibration.from_run.next_run import NextRun, suggest_next_run
from rehearsal.calibration.from_run.probe_runs import scale_up_plan
from rehearsal.calibration.from_run.responses import Response
from rehearsal.calibration.from_run.result import (
    diagnosis_json,
    format_explanations,
    format_next_run,
    join_sections,
)
from rehearsal.calibration.from_run.setting_inference import infer_settings
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.simulation_cost import check_simulation_cost
from rehearsal.simulator.profiles.slowdowns import default_parameter_values


class Diagnosis(NamedTuple):
    """The explanations of one run, and the run that tells them apart, as in `Calibration`.

    Fields:
        target_gpus: None for RL, for which no next run is suggested.
    """

    explanations: tuple[Explanation, ...]
    next_run: NextRun | None
    target_gpus: int | None

    def text(self) -> str:
        """Return the part of the report of `simulate compare` that names causes."""
        return join_sections(
            format_explanations(self.explanations),
            format_next_run(self.next_run, self.target_gpus) if self.target_gpus else (),
        )

    def to_json(self) -> dict[str, Any]:
        """Return the entries that `simulate compare --json` shares with `calibrate --json`."""
        return diagnosis_json(self.explanations, self.next_run)


def diagnose(plan: ResolvedPlan, measurement: RunMeasurement) -> Diagnosis | None:
    """Return what explains a measurement, relative to the plan's own profile.

    Return None for asynchronous workers, which calibration does not accept.
    """
    check_simulation_cost(plan.source)
    if plan.is_run:
        return None
    run = make_measured_run(plan, measurement)
    values = {**default_parameter_values(), **plan.profile.parameters}
    inference = infer_settings([run], values)
    if plan.source.rollout:
        return Diagnosis(inference.explanations, None, None)
    target = scale_up_plan(run.plan)
    networks = [run.record.network] if run.record.network else []
    next_run = suggest_next_run(inference, run.plan, "run 1", Response(target, values), networks)
    return Diagnosis(inference.explanations, next_run, target.world_size)
