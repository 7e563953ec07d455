"""Sandblaster: one batch in many portions, which replicas take as they become free.

    coordinator:  cuts the batch into portions; a free replica gets the next one; at the
                  end it gets one that is still out, and the first answer counts
    replica:      pulls parameters once a batch; pushes the sum of its gradients every
                  few portions, beside the next ones
    shards:       step by the plan's optimizer, each on its own part, once all gradients
                  are there; the coordinator only sends commands and adds their answers

Source: Dean et al., Large scale distributed deep networks, 2012, section 4.2.

Limits: a replica drops a portion at once when another has answered. A line search that
needs more gradients is more batches.
"""

from __future__ import annotations

from functools import partial
from typing import ClassVar

import simpy
from typing_extensions import override

from rehearsal.simulator.cost_models.formulas.servers import summing_time
from rehearsal.simulator.lowering.formats import optimizer_traffic
from rehearsal.simulator.prediction.runs.run import Process, Run
from rehearsal.simulator.prediction.runs.schemes.served import Served
from rehearsal.simulator.prediction.runs.servers import Servers, busy, is_inside, memory_rate
from rehearsal.simulator.prediction.runs.setting import Setting
from rehearsal.simulator.prediction.runs.worker import Worker
from rehearsal.simulator.pricing.link_fits import link_fit
from rehearsal.topologies.units import Bytes, Seconds


class Sandblaster(Served):
    """Replicas that a coordinator gives portions of a batch."""

    has_optimizer: ClassVar[bool] = False
    device_bytes: Bytes = 0.0

    def __init__(self, setting: Setting) -> None:
        """Read how the batch is cut, and price a step of the shards."""
        super().__init__(setting)
        self._portions = setting.steps_per_batch
        self._step = shards_time(setting)
        self.steps_per_update = float(self._portions)

    @override
    def simulate(self) -> Run:
        """Let workers work until the rate of each is known."""
        period = self._portions // self._setting.workers.count
        run = Run(self._setting, period, in_step=True)
        servers = Servers(run.clock, self._setting, has_optimizer=False)
        coordinator = Coordinator(
            run.clock, self._portions, self._setting.keys.backup_portions, self._step
        )
        run.go(partial(self._work, run, servers, coordinator), is_spread=False)
        return run

    @override
    def _pulls_and_pushes(self) -> tuple[int, int]:
        return self._setting.workers.count, self._portions

    def _work(
        self, run: Run, servers: Servers, coordinator: Coordinator, worker: Worker
    ) -> Process:
        every = self._setting.keys.n_push
        while True:
            run.lap(worker)
            batch, summed = coordinator.batch, 0
            run.note("pull", worker.number)
            yield from servers.pull(worker)
            while (answer := batch.take()) is not None:
                yield worker.compute() | answer
                if answer.triggered:
                    run.note("drop", worker.number)
                    worker.give_up()
                    continue
                answer.succeed()
                worker.applied(0)
                run.note("push", worker.number)
                summed += 1
                if summed == every:
                    run.clock.process(_push(run, servers, coordinator, worker, summed))
                    summed = 0
            if summed:
                run.clock.process(_push(run, servers, coordinator, worker, summed))
            since = run.clock.now
            yield batch.over
            worker.waited(since)


def _push(
    run: Run, servers: Servers, coordinator: Coordinator, worker: Worker, portions: int
) -> Process:
    """Bring the summed gradients of some portions to the shards."""
    yield from servers.send(worker)
    yield from coordinator.receive(portions)
    for _ in range(portions):
        run.note("add", worker.number)


class Coordinator:
    """Gives out portions, and lets the shards step when a batch is done.

    Fields:
        batch: whose portions replicas take now.
    """

    def __init__(
        self, clock: simpy.Environment, portions: int, backups: int, step: Seconds
    ) -> None:
        """Begin with a whole batch.

        Args:
            clock: of the run.
            portions: of every batch [1].
            backups: replicas that may compute a portion beside the first [1].
            step: of the shards, at the end of a batch [s].
        """
        self._clock, self._step = clock, step
        self._portions, self._backups = portions, backups
        self._missing = portions
        self.batch = Batch(clock, portions, backups)

    def receive(self, portions: int) -> Process:
        """Note that gradients of some portions are there; the last end the batch."""
        self._missing -= portions
        if self._missing:
            return
        yield self._clock.timeout(self._step)
        over, self._missing = self.batch.over, self._portions
        self.batch = Batch(self._clock, self._portions, self._backups)
        over.succeed()


class Batch:
    """Portions of a batch, as they are given out.

    Fields:
        over: when the shards have stepped.
    """

    def __init__(self, clock: simpy.Environment, portions: int, backups: int) -> None:
        """Begin with no portion given out."""
        self.over = clock.event()
        self._answers = [clock.event() for _ in range(portions)]
        self._given = 0
        self._most = portions * (1 + backups)

    def take(self) -> simpy.Event | None:
        """Event that the next portion is answered; None where nobody is needed."""
        while self._given < self._most:
            answer = self._answers[self._given % len(self._answers)]
            self._given += 1
            if not answer.triggered:
                return answer
        return None


def shards_time(setting: Setting) -> Seconds:
    """Time in which the shards step, by commands of the coordinator [s].

    T = traffic · N / shards / rate + 2 · latency · commands

    L-BFGS takes two dot products for each pair that it keeps, one after the other, and
    three beside them; each is a command whose answer the next one needs.
    """
    training, cluster = setting.plan.training, setting.outer
    traffic = optimizer_traffic(training.optimizer, "fp32", "fp32", training.history)
    part = traffic * setting.parameters / busy(setting)
    link = cluster.fabric if is_inside(setting) else cluster.network
    commands = 2 * training.history + 3 if training.optimizer == "lbfgs" else 1
    latency = link_fit(link, setting.profile).transfer
    return summing_time(part, 0, memory_rate(setting)) + 2 * latency * commands
