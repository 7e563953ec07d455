"""Workers apart whose kernels are timed: how long each step takes, and when it begins.

Gradients are real, but those of a small network on this machine; a worker that has one
waits until its step should be over.
"""

from __future__ import annotations

import time
from dataclasses import replace
from itertools import islice

from rehearsal.calibration.torch_engine.task import Assignment
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.runs.schemes.asynchronous_diloco import own_periods
from rehearsal.simulator.prediction.runs.simulate import setting_of
from rehearsal.simulator.prediction.runs.step_times import own_time
from rehearsal.topologies.units import Count, Seconds

_OTHER_SEED = 1  # so that a run has not the very noise of its prediction


def step_paces(
    plan: Plan, seed: int, steps: Count, *, has_messages: bool = True
) -> tuple[tuple[Seconds, ...], ...]:
    """Times of every worker's steps, as the simulator prices and draws them [s].

    Args:
        plan: of all workers.
        seed: of unlike times.
        steps: that each worker does at most [1].
        has_messages: whether a step's own messages are part of its time.
    """
    setting = setting_of(plan, engine="event", seed=seed, profile=None)
    setting = replace(setting, seed=seed + _OTHER_SEED)
    count = int(steps) if setting.is_random else 1
    step = setting.step
    sent = 0.0 if has_messages else step.step_time_s - own_time(step)
    return tuple(
        tuple(time - sent for time in islice(setting.times(number), count))
        for number in range(setting.workers.count)
    )


def unlike_periods(plan: Plan, seed: int) -> tuple[int, ...]:
    """Steps of each worker between exchanges; none if all do as many [1].

    Args:
        plan: of all workers.
        seed: of unlike times.
    """
    if not plan.synchronization.dynamic_steps:
        return ()
    return own_periods(setting_of(plan, engine="event", seed=seed, profile=None))


def begin_later(whole: Assignment, number: int) -> None:
    """Let workers that wait for nobody begin one after the other, as is predicted.

    They would need many periods to get out of a common step by themselves.

    Args:
        whole: task of all workers.
        number: of this one.
    """
    keys = whole.plan.synchronization
    if keys.spec.never_waits(keys):
        time.sleep(number * whole.pace[0][0] / len(whole.pace))
