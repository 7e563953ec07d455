"""A worker that trains by itself: the steps of a plan of its own, and its exchanges."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from itertools import cycle
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from typing_extensions import override

from rehearsal.calibration.devices import device_of
from rehearsal.calibration.torch_engine.apart.beside import Beside
from rehearsal.calibration.torch_engine.apart.checkpoint import Checkpoint, save
from rehearsal.calibration.torch_engine.apart.client import Client
from rehearsal.calibration.torch_engine.apart.exchange import Exchange, begin_with
from rehearsal.calibration.torch_engine.apart.exchanges import exchange_of, served_exchange_of
from rehearsal.calibration.torch_engine.apart.layer_means import LayerMeans
from rehearsal.calibration.torch_engine.apart.means import Means
from rehearsal.calibration.torch_engine.apart.neighbors import AmongNeighbors
from rehearsal.calibration.torch_engine.apart.ownership import Owned, WorkerGroups
from rehearsal.calibration.torch_engine.apart.partitions import Partition
from rehearsal.calibration.torch_engine.apart.plans import devices_each
from rehearsal.calibration.torch_engine.apart.servers import optimizer_name
from rehearsal.calibration.torch_engine.apart.states import Moved, read_states, write_states
from rehearsal.calibration.torch_engine.apart.threads import SharedWeights
from rehearsal.calibration.torch_engine.apart.timing import begin_later
from rehearsal.calibration.torch_engine.batches import own_batch
from rehearsal.calibration.torch_engine.building import layers_of
from rehearsal.calibration.torch_engine.groups import Groups
from rehearsal.calibration.torch_engine.mixed_precision import MixedPrecision
from rehearsal.calibration.torch_engine.recording import Recorder, Sender
from rehearsal.calibration.torch_engine.step_profile import profiled
from rehearsal.calibration.torch_engine.task import Assignment, Report, Spans
from rehearsal.calibration.torch_engine.timed.clock import sleep_until
from rehearsal.calibration.torch_engine.trained_parameters import trained_parameters
from rehearsal.calibration.torch_engine.training import Trainer
from rehearsal.simulator.planning.plan import Plan
from rehearsal.topologies.units import Seconds

_PERIOD, _DYNAMIC = "synchronization.period", "synchronization.dynamic_steps"


class Apart(Trainer):
    """One worker's model, optimizer, data and exchanges.

    What is done, recorded and timed as one is a period: its steps, and what workers
    send each other meanwhile.

    Fields:
        whole: the run of all workers.
        client: of the servers; None without.
        exchanged: the parameters that this device sends and receives.
        first, done: steps by earlier workers, and with those of this one [1].
    """

    def __init__(  # noqa: PLR0913 - a worker's connections
        self,
        task: Assignment,
        whole: Plan,
        both: tuple[Groups, Groups],
        client: Client | None,
        threads: dist.ProcessGroup | None = None,
        *,
        progress: Callable[[str], None] = lambda _: None,
        shards: WorkerGroups | None = None,
    ) -> None:
        """Build a worker.

        Args:
            task: of its own plan.
            whole: plan of all workers.
            both: groups of all workers' devices, and of this worker's own.
            client: of the servers; None without.
            threads: of this worker, or its other devices; None if all there are.
            progress: receives signs of life while the model is built.
            shards: groups of a model-parallel worker; None otherwise.
        """
        groups, own = both
        self._devices = devices_each(whole)
        self._number = groups.data // self._devices
        if task.periods:
            period = task.periods[self._number]
            whole = whole.replace({_PERIOD: period, _DYNAMIC: False})
        super().__init__(replace(task, ways=()), own, None, progress)
        if task.begun is not None:
            begin_with(task.begun, self.parameters)
        self.first = self.done = task.begun.steps if task.begun is not None else 0
        self._all, self.whole = groups, replace(task, plan=whole)
        self._period = whole.synchronization.cycle_steps
        self.client = client
        self._ready = 0.0
        assert isinstance(self.optimizer, torch.optim.Optimizer), "nothing is divided"
        if isinstance(self.optimizer, MixedPrecision):
            self.optimizer.reloads = True
        self.optimizer.register_step_pre_hook(self._wait)
        self._weights = self._share(threads)
        keys, parameters = whole.synchronization, self._exchanged(shards)
        self.exchanged, stage = parameters, self.local.stages[0]
        # Where this device would be if the workers' batches were those of one mesh.
        place = self._number * own.plane + own.rank % own.plane
        if keys.threads:  # each is a mesh of one, yet has its own part of the batch
            place = groups.rank
        self._in_batch = Groups(whole.parallelism.degrees, place, task.device)
        self._exchange: Exchange
        if client is not None:
            self._exchange = served_exchange_of(whole, stage.part, parameters, client)
        elif keys.by_layer and groups.has("data"):
            assert isinstance(self.optimizer, torch.optim.Optimizer), "not divided"
            self._exchange = LayerMeans(
                keys,
                layers_of(stage.part),
                groups.group("data"),
                self.optimizer,
                whole.num_microbatches,
            )
        else:
            self._exchange = exchange_of(keys, parameters, groups, task.seed)
        if task.begun is not None:
            for name, moved in self._optimizers().items():
                write_states(moved, task.begun.states.get(name, {}))
        self._has_met = False
        self._pace = cycle(task.pace[self._number] if task.pace else (0.0,))

    def _exchanged(self, shards: WorkerGroups | None) -> list[nn.Parameter]:
        if shards is None:
            return list(self.parameters.values())
        owned = Owned(self.parameters, self.local.model, shards)
        if isinstance(self.client, Partition):
            self.client.announce(owned.indices())
        return owned

    @override
    def meet(self) -> None:
        """Wait for other workers before the first of the timed periods."""
        if not self._has_met and self.client is not None:
            self.client.meet()
        elif not self._has_met and self._all.has("data"):
            dist.barrier(self._all.group("data"))
        if not self._has_met and self.task.pace:
            begin_later(self.whole, self._number)
        self._has_met = True

    @override
    def step(self, inputs: Any, targets: Any) -> None:
        """Do one step, whose gradient takes as long as it should if that is timed."""
        self._ready = time.monotonic() + next(self._pace)
        super().step(inputs, targets)

    @override
    def _scales_loss(self) -> bool:
        """Never: servers and other workers read the gradients as they are."""
        return False

    def _wait(self, *_: Any) -> None:
        """Change parameters when the gradient should be there, and no sooner."""
        sleep_until(self._ready)

    @override
    def senders(self) -> list[Sender]:
        """What sends beside the steps."""
        beside = [self._exchange] if isinstance(self._exchange, Beside) else []
        return [*super().senders(), *beside]

    @override
    def profiled(self, number: int) -> Spans:
        """Do a period and return what this worker did when.

        All that it sent has to arrive meanwhile: torch's profiler ends with a crash if
        a send that it saw begin is still under way.
        """
        period, client, exchange = self.ready(number), self.client, self._exchange

        def settled() -> None:
            period()
            if client is not None:
                client.settle()
            if isinstance(exchange, Means | LayerMeans | AmongNeighbors):
                exchange.settle()

        return profiled(settled, device_of(self.task.device))

    @override
    def close(self) -> None:
        """Leave the servers, or the neighbours."""
        super().close()
        if isinstance(self._exchange, Beside | Means | LayerMeans | AmongNeighbors):
            self._exchange.close()
        if self._weights is not None:
            self._weights.close()
        self._keep()
        if self.client is not None:
            self.client.close()

    @override
    def ready(self, number: int) -> Callable[[], None]:
        """The next period, its samples at hand; before it workers keep, in turn."""
        self.keep_in_turn(number)
        steps = range(self.done, self.done + self._period)
        samples = {step: own_batch(self.whole, self.local, self._in_batch, step) for step in steps}
        return partial(self._do, samples)

    def _do(self, samples: dict[int, tuple[Any, Any]]) -> None:
        """Do steps by their numbers."""
        for number, (inputs, targets) in samples.items():
            with self._weights.step() if self._weights else nullcontext():
                self.step(inputs, targets)
            self.done = number + 1
            self._exchange(self.done - self.first)

    def keep_in_turn(self, number: int) -> None:
        """Write what has been learnt before a period, if it is this worker's turn."""
        workers = self._all.size("data") // self._devices
        if number and number % workers == self._number:
            self._keep()

    def _keep(self) -> None:
        """Write what has been learnt to the run's file, if it has one."""
        if self.task.kept is None or self._all.rank % self._devices:
            return  # the first device of a worker does so for all
        if isinstance(self._exchange, LayerMeans):
            self._exchange.close()
        learnt = trained_parameters(self.local, self.groups)
        states = {}
        if self.client is not None:
            states[optimizer_name(self.whole.plan)] = self.client.states()
        for name, moved in self._optimizers().items():
            states[name] = read_states(moved) or states.get(name, {})
        save(self.task.kept, Checkpoint(self.done, learnt, states))

    def _optimizers(self) -> dict[str, Moved]:
        """This worker's optimizers by their names in files, with what they move."""
        assert isinstance(self.optimizer, torch.optim.Optimizer), "nothing is divided"
        own = [(self.optimizer, list(self.parameters.values()))]
        found: dict[str, Moved] = {self.plan.training.optimizer: own}
        if isinstance(self._exchange, Means | LayerMeans):
            found["outer"] = self._exchange.outer
        return found

    @override
    def report(self, recorder: Recorder, times: tuple[Seconds, ...], spans: Spans) -> Report:
        """Report of the run: times and FLOP of a step, and messages of a period."""
        steps = tuple(time / self._period for time in times)
        whole = super().report(recorder, steps, spans)
        return replace(whole, flop=whole.flop / self._period)

    def _share(self, threads: dist.ProcessGroup | None) -> SharedWeights | None:
        """Weights in the memory of all threads, if there are such.

        Those of a worker with servers go as far together as it would go in a step.
        """
        keys = self.whole.plan.synchronization
        if not keys.has_threads:
            return None
        assert isinstance(self.optimizer, torch.optim.Optimizer), "nothing is divided"
        for settings in self.optimizer.param_groups:
            settings["lr"] /= self._devices
        parameters = list(self.parameters.values())
        return SharedWeights(keys.writes, parameters, self.optimizer, threads)
