"""Read what a calibration's suggested run promises, and predict that run as it is printed."""

import shlex
from typing import NamedTuple

from rehearsal import calibrate
from rehearsal.calibration.from_training.result import format_explanations
from rehearsal.simulator.planning.plan_source import to_plan
from rehearsal.simulator.prediction.intervals.sensitivity import profile_with_parameters
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.resolve import resolve_plan


class Promise(NamedTuple):
    """The step time of a suggested run under one explanation.

    Fields:
        overrides: The printed `KEY=VALUE` arguments of the run, and then of the explanation.
        parameters: The explanation's site parameters.
    """

    cause: str
    overrides: list[str]
    parameters: dict[str, float]
    step_time_s: float


def iter_promises(plan, measurement):
    """Calibrate on one run, and yield a promise per leading cause, the most probable first."""
    yield from read_promises(calibrate([(plan, measurement)]))


def read_promises(calibration):
    """Yield the promises of a calibration; none if it suggests no run."""
    if (next_run := calibration.next_run) is None:
        return
    lines = calibration.text().splitlines()
    run_overrides = _read_flags(line for line in lines if f"  {next_run.base} with --set" in line)
    for cause, step_time in next_run.expected_s.items():
        explanation = next(each for each in calibration.explanations if each.cause == cause)
        printed = format_explanations([explanation]) if cause != "slow_node" else ()
        overrides = run_overrides + _read_flags(line for line in printed if "as a plan:" in line)
        yield Promise(cause, overrides, dict(explanation.parameters), step_time)


def predict_as_printed(plan, promise):
    """Return the step time of the user's plan with a promise's overrides and parameters."""
    changed = resolve_plan(to_plan(plan, promise.overrides))
    parameters = {**changed.profile.parameters, **promise.parameters}
    profile = profile_with_parameters(changed, parameters) if promise.parameters else None
    return predict(changed, profile=profile).step_time_s


def _read_flags(lines):
    return [flag for line in lines for flag in shlex.split(line[line.index("--set") :])[1::2]]
