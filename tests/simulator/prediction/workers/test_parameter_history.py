"""The log of parameter updates is extrapolated only once its recent cycles repeat."""

from itertools import accumulate

import pytest

from rehearsal.simulator.prediction.workers.parameter_history import (
    ParameterEvent,
    ParameterHistory,
)

TARGET_STEPS = 100


def extrapolate_history(step_times):
    history = ParameterHistory(num_workers=1, target_steps=TARGET_STEPS)
    for steps, time in enumerate(accumulate(step_times), start=1):
        history.add(ParameterEvent(time, "add", 0, steps))
    history.extrapolate(cycle_steps=1)
    return history


def test_irregular_warmup_does_not_prevent_extrapolation():
    history = extrapolate_history([3.0, 1.0, 4.0, 1.0, 5.0, 9.0, 2.0, 2.0, 2.0, 2.0])

    # The last two cycles are left to the simulation.
    assert [event.steps for event in history.events] == list(range(1, TARGET_STEPS - 1))
    assert history.events[-1].time == 31.0 + 88 * 2.0


@pytest.mark.parametrize("slow_step", [-1, -2, -3])
def test_irregular_recent_cycle_prevents_extrapolation(slow_step):
    step_times = [2.0] * 6
    step_times[slow_step] = 3.0

    assert len(extrapolate_history(step_times).events) == len(step_times)
