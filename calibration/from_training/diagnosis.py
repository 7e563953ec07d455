"""Explain why one measured run differs from its prediction, without writing a profile."""

from __future__ import annotations

from typing import Any, NamedTuple

from rehearsal.calibration.from_training.explanations import Explanation
from rehearsal.calibration.from_training.measurement import TrainingMeasurement, make_measured_plan
from rehearsal.calibration.from_training.next_run import NextRun, suggest_next_run
from rehearsal.calibration.from_training.probe_plans import scale_up_plan
from rehearsal.calibration.from_training.responses import Response
from rehearsal.calibration.from_training.result import (
    diagnosis_json,
    format_explanations,
    format_next_run,
    join_sections,
)
from rehearsal.calibration.from_training.setting_inference import infer_settings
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


def diagnose(plan: ResolvedPlan, measurement: TrainingMeasurement) -> Diagnosis | None:
    """Return what explains a measurement, relative to the plan's own profile.

    Return None for asynchronous workers, which calibration does not accept.
    """
    check_simulation_cost(plan.source)
    if plan.simulates_workers:
        return None
    measured = make_measured_plan(plan, measurement)
    values = {**default_parameter_values(), **plan.profile.parameters}
    inference = infer_settings([measured], values)
    if plan.source.rollout:
        return Diagnosis(inference.explanations, None, None)
    target = scale_up_plan(measured.plan)
    networks = [measured.record.network] if measured.record.network else []
    next_run = suggest_next_run(
        inference, measured.plan, "run 1", Response(target, values), networks
    )
    return Diagnosis(inference.explanations, next_run, target.world_size)
