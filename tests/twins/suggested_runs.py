"""Read what a calibration's suggested run promises, and predict that run as it is printed."""

import shlex
from typing import NamedTuple

from rehearsal import calibrate, simulate
from rehearsal.calibration.from_training.diagnosis import Diagnosis
from rehearsal.simulator.planning.plan_source import to_plan
from rehearsal.simulator.planning.text.overrides import format_set_options


class Promise(NamedTuple):
    """The step time of a suggested run under one explanation.

    Fields:
        overrides: The printed `KEY=VALUE` arguments of the explanation, and then of the run.
    """

    cause: str
    overrides: list[str]
    step_time_s: float


def iter_promises(plan, measurement):
    """Calibrate on one run, and yield a promise per cause, the best fit first."""
    yield from read_promises(calibrate([(plan, measurement)]))


def read_promises(calibration):
    """Yield the promises of a calibration; none if it suggests no run."""
    if (next_run := calibration.next_run) is None:
        return
    text = calibration.text(explain=True)
    lines = [line for line in Diagnosis((), next_run).format_next_run() if "--set" in line]
    assert "\n".join(lines) in text
    run_overrides = shlex.split("\n".join(lines).replace("\\\n", ""))[1::2]
    for explanation in calibration.explanations:
        if (step_time := next_run.expected_s.get(explanation.cause)) is None:
            continue
        options = format_set_options(explanation.plan_changes)
        assert options in " ".join(text.replace("\\\n", "").split())
        yield Promise(explanation.cause, shlex.split(options)[1::2] + run_overrides, step_time)


def predict_as_printed(plan, promise):
    """Return the step time of the user's plan with a promise's overrides."""
    return simulate(to_plan(plan, promise.overrides)).step_time_s
