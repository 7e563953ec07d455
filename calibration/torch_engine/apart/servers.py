"""Servers of workers that do not wait for all others, or not in every step.

A server has a part of all parameters, and attends to each worker in a thread. What it
takes and whom it answers when is its scheme's `Rule`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from math import sqrt
from threading import Condition

import torch
import torch.distributed as dist
from torch import nn

from rehearsal.calibration.modules import build
from rehearsal.calibration.torch_engine.apart.channels import Channel, LineChannel
from rehearsal.calibration.torch_engine.apart.coordinator import Coordinator
from rehearsal.calibration.torch_engine.apart.copies import Copies, CopyLines
from rehearsal.calibration.torch_engine.apart.exchange import begin_with, read
from rehearsal.calibration.torch_engine.apart.exchanges import WITH_SERVERS
from rehearsal.calibration.torch_engine.apart.lines import (
    ANSWER,
    END,
    MEET,
    PULL,
    PUSH,
    STATES,
    WAIT,
    Line,
    Lines,
)
from rehearsal.calibration.torch_engine.apart.means import outer_step
from rehearsal.calibration.torch_engine.apart.partitions import Feed, PartitionChannel
from rehearsal.calibration.torch_engine.apart.pieces import formed, pieces_of, pushed_size
from rehearsal.calibration.torch_engine.apart.sharded_lbfgs import ShardedLbfgs
from rehearsal.calibration.torch_engine.apart.states import part_of, read_states, write_states
from rehearsal.calibration.torch_engine.building import FORMATS
from rehearsal.calibration.torch_engine.compression.codecs import gradient_codec
from rehearsal.calibration.torch_engine.optimizers import make_optimizer, optimizer_kind
from rehearsal.calibration.torch_engine.processes.failures import is_lost
from rehearsal.calibration.torch_engine.task import Assignment, Report
from rehearsal.simulator.lowering.replicas.states import kept_precision
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.tables.index import SynchronizationSection


class Server:
    """A part of all parameters, for as long as a worker needs it.

    Fields:
        watch: told this part after every update, where somebody wants to know.
    """

    def __init__(  # noqa: PLR0913 - a server's connections
        self,
        task: Assignment,
        whole: Plan,
        lines: Lines,
        others: CopyLines,
        *,
        feeds: Sequence[Feed] = (),
        servers: dist.ProcessGroup | None = None,
    ) -> None:
        """Begin with the parameters that workers begin with.

        Args:
            task: of a worker.
            whole: plan of all workers.
            lines: to them.
            others: lines to servers that have copies.
            feeds: to all devices, if workers are model parallel.
            servers: group of all servers, if they shard L-BFGS.
        """
        self.watch: Callable[[torch.Tensor], None] | None = None
        dtype = FORMATS[kept_precision(whole)]
        network = build(whole.build_model(), dtype=dtype, seed=task.seed)
        if task.begun is not None:
            begin_with(task.begun, dict(network.named_parameters()))
        numbers = lines.division.parts(read(list(network.parameters())))
        self._part = nn.Parameter(numbers[lines.part].clone())
        self._lines, keys = lines, whole.synchronization
        self._is_centre = "centre" in keys.spec.keys
        self._is_in_step = "bound" in keys.spec.keys and not keys.bound
        self._weight = 1 / len(lines.own) if keys.spec.averages_updates else 1.0
        self._is_outer = keys.spec.has_outer_step
        self._optimizer = (
            outer_step(keys, self._part)
            if self._is_outer
            else _optimizer(whole, self._part, servers)
        )
        self._moved = [(self._optimizer, [self._part])]
        if task.begun is not None:
            states = task.begun.states.get(optimizer_name(whole), {})
            write_states(self._moved, part_of(states, lines.division, lines.part))
        self._sum, self._added = torch.zeros_like(self._part), 0
        self._rule = WITH_SERVERS[keys.scheme].rule(keys, len(lines.own))
        self._size, self._formed = self._part.numel(), _as_it_is
        if keys.spec.servers_multiply:
            model, count = whole.build_model(), len(lines.division.held)
            pieces = pieces_of(model, count, is_whole=keys.whole_variables)[lines.part]
            samples = keys.n_push * whole.batch.global_ // len(lines.own)
            self._size = pushed_size(pieces, samples)
            self._formed = partial(formed, pieces=pieces, rows=samples)
        like = torch.zeros(self._size, dtype=lines.pushed)
        self._channels = list(_channels(keys, lines, feeds, like))
        portions = keys.portions or len(lines.own)
        self._coordinator = Coordinator(portions, keys.backup_portions)
        self._changed = Condition()  # of all that follows, and the above
        self._left = set(self._rule.busy)
        self._copies = Copies(others, lines.division.sizes)
        self._meetings = 0
        self._read = [0] * len(lines.own)
        self._staleness: Counter[int] = Counter()
        self._dropped = 0

    def serve(self) -> Report:
        """Do what workers ask for, until the last of them has ended."""
        count = len(self._lines.own)
        with ThreadPoolExecutor(count) as pool:
            list(pool.map(self._attend, range(count), self._lines.own))
        self._copies.close()
        return Report(
            calls=(),
            flop=0,
            parameters=self._part.numel(),
            memory_peak=0,
            times=(),
            staleness=self._staleness,
            dropped=self._dropped,
        )

    def _attend(self, worker: int, line: Line) -> None:
        """Do what one worker asks for, until it needs nothing more, or is gone."""
        try:
            self._answer(worker, line)
        except RuntimeError as error:
            if not is_lost(error):
                raise
        finally:
            self._leave(worker)

    def _answer(self, worker: int, line: Line) -> None:
        channel = self._channels[worker]
        while (question := line.listen(3))[0] != END:
            asked, value, portion = question
            if asked == PUSH:
                self._take(worker, self._formed(channel.receive()), value)
                line.say(0)
            elif asked == PULL:
                channel.send(self._given(worker, value))
            elif asked == WAIT:
                line.say(self._reached(value))
            elif asked == STATES:
                with self._changed:
                    states = read_states(self._moved)
                line.show(states)
            elif asked == MEET:
                self._meet(worker)
                line.say(0)
            else:
                line.say(self._coordinated(worker, asked, value, portion))

    @torch.no_grad()
    def _take(self, worker: int, numbers: torch.Tensor, count: int) -> None:
        """Add what a worker has sent: gradients, or a difference to the centre."""
        with self._changed:
            self._changed.wait_for(lambda: self._is_read(worker))
            self._coordinator.arrived(worker)
            before = self._rule.applied(worker)
            if self._rule.takes(worker):
                if self._meetings:  # before them nothing is timed
                    self._staleness[before - self._read[worker]] += count
                self._sum += numbers
                self._added += count
                self._update()
            elif self._meetings:
                self._dropped += count

    def _is_read(self, worker: int) -> bool:
        """Whether others have read all that a worker's next update comes after.

        With a bound of 0 they are to read no update of a later step, however late.
        """
        done, others = self._rule.applied(worker), self._left - {worker}
        return not self._is_in_step or all(self._read[n] >= done for n in others)

    def _update(self) -> None:
        """Move by the mean of what was added, if it is time to."""
        if self._added and self._rule.is_due(self._added):
            with torch.no_grad():
                if self._is_centre:
                    self._part += self._sum
                else:
                    before = self._part.detach().clone()
                    self._part.grad = self._sum / self._added
                    self._optimizer.step()
                    weight = self._weight
                    if self._is_outer:  # as far as the workers that took part
                        weight = sqrt(self._added / len(self._lines.own))
                    self._part.lerp_(before, 1 - weight)
                self._sum.zero_()
            self._added = 0
            self._rule.updated()
            self._coordinator.begin()
            self._copies.tell(self._part)
            if self.watch is not None:
                self.watch(self._part)
        self._changed.notify_all()

    def _given(self, worker: int, updates: int) -> torch.Tensor:
        """This part of the parameters, as soon as a worker may go on with them."""
        with self._changed:
            while not self._rule.lets(worker, updates):
                self._changed.wait(self._rule.left())
                self._update()
            self._read[worker] = self._rule.age(worker)
            self._changed.notify_all()
            return self._part.detach().to(self._lines.pulled, copy=True)

    def _coordinated(self, worker: int, asked: int, batch: int, value: int) -> int:
        """Answer of the coordinator: a portion or -1, or whether one is new."""
        coordinator = self._coordinator
        with self._changed:
            if asked == ANSWER:
                return coordinator.is_first(batch, value, worker)
            while (taken := coordinator.take(batch, worker)) is None:
                if not value or coordinator.batch != batch:
                    return -1
                self._changed.wait()
            return taken

    def _reached(self, step: int) -> int:
        """Steps that all workers have done, once there are so many."""
        with self._changed:
            self._changed.wait_for(lambda: self._rule.common() >= step)
            return self._rule.common()

    def _meet(self, worker: int) -> None:
        """Wait for all workers that are left."""
        with self._changed:
            meeting = self._meetings
            self._rest(worker)
            self._changed.wait_for(lambda: self._meetings > meeting)

    def _leave(self, worker: int) -> None:
        """Wait for a worker no more."""
        with self._changed:
            self._left.discard(worker)
            self._coordinator.leave(worker)
            self._rest(worker)

    def _rest(self, worker: int) -> None:
        """Let others go on without a worker; if it was the last, all have met."""
        self._rule.busy.discard(worker)
        self._update()
        if not self._rule.busy:
            self._rule.busy |= self._left
            self._meetings += 1


def _optimizer(
    whole: Plan, part: nn.Parameter, servers: dist.ProcessGroup | None
) -> torch.optim.Optimizer:
    if servers is None:
        return make_optimizer(whole, [part])
    part.data = part.data.float()  # its own master weights
    return ShardedLbfgs(part, servers, **optimizer_kind(whole)[1])


def _channels(
    keys: SynchronizationSection, lines: Lines, feeds: Sequence[Feed], like: torch.Tensor
) -> Iterator[Channel]:
    """The channel of each worker, whose pushes decode to a vector like that one."""
    devices = len(feeds) // len(lines.own)
    for worker, line in enumerate(lines.own):
        if feeds:
            own = feeds[worker * devices : (worker + 1) * devices]
            yield PartitionChannel(own, like.dtype)
        else:
            codec = gradient_codec(keys, like.dtype) if keys.compression else None
            yield LineChannel(line, like, codec)


def optimizer_name(whole: Plan) -> str:
    """What files call the optimizer of a plan's servers."""
    if whole.synchronization.spec.has_outer_step:
        return "outer"
    return whole.training.optimizer


def _as_it_is(numbers: torch.Tensor) -> torch.Tensor:
    """What was pushed, if it is a gradient already."""
    return numbers
