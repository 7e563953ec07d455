"""What the workers of a real run learn, and when.

Every process notes the parameters that it has after each period, or as a server after
each update. Kernels are replaced by waiting, and real gradients computed meanwhile.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import cycle
from typing import Any, NamedTuple

import numpy as np
import torch

from rehearsal.calibration.torch_engine.apart.exchange import read
from rehearsal.calibration.torch_engine.apart.plans import own_plan
from rehearsal.calibration.torch_engine.apart.servers import Server
from rehearsal.calibration.torch_engine.apart.timing import step_paces
from rehearsal.calibration.torch_engine.apart.training import member_of
from rehearsal.calibration.torch_engine.parameter_servers.host import Host
from rehearsal.calibration.torch_engine.processes.rank import Member
from rehearsal.calibration.torch_engine.processes.world import World
from rehearsal.calibration.torch_engine.task import Assignment, assign
from rehearsal.calibration.torch_engine.training import choose_device, runner_of
from rehearsal.simulator.analyses.learning.batches import Batches
from rehearsal.simulator.analyses.learning.problems.digits import read_digits
from rehearsal.simulator.analyses.learning.problems.problem import Problem
from rehearsal.simulator.planning.node_devices import EVEN
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.step.job import prepare
from rehearsal.topologies.graphs.arrays import Floats, Integers
from rehearsal.topologies.units import Count, Seconds


class Moment(NamedTuple):
    """Parameters that a process had.

    Fields:
        time: of the machine's clock, which all its processes share [s].
        parameters: at that time.
    """

    time: Seconds
    parameters: Floats


class Point(NamedTuple):
    """Loss of what workers share.

    Fields:
        time: since all began [s].
        loss: over all samples [1].
    """

    time: Seconds
    loss: float


@dataclass(frozen=True)
class Digits:
    """Samples of a real run, at the places where the simulator has them.

    Fields:
        order: numbers of the samples, batch after batch.
    """

    order: Integers

    def inputs(self, places: Sequence[int]) -> Any:
        """Images."""
        return read_digits()[0][self.order[places]].astype(np.float32)

    def targets(self, places: Sequence[int]) -> Any:
        """What they show."""
        return read_digits()[1][self.order[places]]


def real_curve(  # noqa: PLR0913, PLR0917 - a run, and what it is of
    plan: Plan, problem: Problem, batches: Batches, seed: int, steps: Count, world: World
) -> list[Point]:
    """Loss against time of a real run.

    Args:
        plan: of all workers.
        problem: that they learn.
        batches: of its samples.
        seed: of first parameters, and of unlike times.
        steps: of each worker, or batches of all where they take portions [1].
        world: that runs it.
    """
    is_apart, count = plan.synchronization.spec.is_relaxed, int(steps)
    parts = plan.synchronization.portions or plan.world_size
    each = [batches.of(k % parts, k // parts) for k in range((count + 1) * parts)]
    task = assign(
        prepare(own_plan(plan) if is_apart else plan.replace(EVEN)),
        seed=seed,
        samples=Digits(np.concatenate(each)),
        pace=step_paces(plan, seed, 2 * steps, has_messages=is_apart),
    )
    periods = -(-count // plan.synchronization.cycle_steps)
    work = _apart if is_apart else _in_step
    found = world.run(partial(_noted, work, task, plan, periods))
    return list(_points(plan, problem, found))


def _noted(
    work: Callable[..., list[Moment]], task: Assignment, whole: Plan, periods: int, member: Member
) -> list[Moment]:
    """Moments of a process."""
    choose_device(task, member, whole.world_size)
    read_digits()  # which takes as long as some steps
    return work(task, whole, periods, member)


def _apart(task: Assignment, whole: Plan, periods: int, member: Member) -> list[Moment]:
    """Moments of a worker that does not wait for all others, or of its server."""
    own = member_of(task, whole, member)
    found: list[Moment] = []
    if isinstance(own, Server):
        own.watch = lambda numbers: found.append(_now(numbers))
        own.serve()
        return found
    parameters = list(own.parameters.values())
    own.meet()
    found.append(_now(read(parameters)))
    for number in range(periods):
        own.ready(number)()
        found.append(_now(read(parameters)))
    own.close()
    return found


def _in_step(task: Assignment, _: Plan, periods: int, member: Member) -> list[Moment]:
    """Moments of a worker that waits for all others, or of a host's servers.

    It waits before it computes, as its messages follow its gradients at once.
    """
    own = runner_of(task, member)
    own.meet()
    if isinstance(own, Host):
        for number in range(periods):
            own.ready(number)()
        return []
    parameters = list(own.parameters.values())
    found = [_now(read(parameters))]
    pace = cycle(task.pace[member.rank])
    for number in range(periods):
        step = own.ready(number)
        time.sleep(next(pace))
        step()
        found.append(_now(read(parameters)))
    own.close()
    return found


def _now(numbers: torch.Tensor) -> Moment:
    moment = time.monotonic()
    return Moment(moment, numbers.detach().double().numpy().copy())


def _points(plan: Plan, problem: Problem, found: Sequence[Sequence[Moment]]) -> Iterator[Point]:
    """Loss of what servers have, of threads' common weights, or of workers' mean."""
    workers, servers = found[: plan.world_size], found[plan.world_size :]
    begin = min(moments[0].time for moments in workers)
    yield Point(0.0, problem.loss(problem.start))
    keys = plan.synchronization
    if keys.has_central_servers or keys.spec.shares_memory:
        common = servers or [moments[1:] for moments in workers]
        merged = [moment for moments in common for moment in moments]
        for moment in sorted(merged, key=lambda moment: moment.time):
            yield Point(moment.time - begin, problem.loss(moment.parameters))
        return
    for moments in list(zip(*workers, strict=True))[1:]:
        last = max(moment.time for moment in moments)
        mean = np.mean([moment.parameters for moment in moments], axis=0)
        yield Point(last - begin, problem.loss(mean))
