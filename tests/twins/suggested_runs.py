"""Read what a calibration's suggested run promises, and predict that run as it is printed."""

import shlex
from typing import NamedTuple

from rehearsal import calibrate, simulate
from rehearsal.simulator.planning.plan_source import to_plan
from rehearsal.simulator.planning.text.overrides import format_assignments, format_set_options
from tests.findings import select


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
    printed = " ".join(text.replace("\\\n", "").split())
    commands = [each.command for each in select(calibration, "next step") if each.overrides]
    assert all(command in printed for command in commands)
    # The last option names the profile that the run is added to.
    run_overrides = shlex.split("".join(commands).partition(" TIME ")[2])[1:-2:2]
    for explanation in calibration.explanations:
        if (step_time := next_run.expected_s.get(explanation.cause)) is None:
            continue
        options = format_set_options(explanation.plan_changes)
        assert all(
            f"--set {word}" in printed for word in format_assignments(explanation.plan_changes)
        )
        yield Promise(explanation.cause, shlex.split(options)[1::2] + run_overrides, step_time)


def predict_as_printed(plan, promise):
    """Return the step time of the user's plan with a promise's overrides."""
    return simulate(to_plan(plan, promise.overrides)).step_time_s
