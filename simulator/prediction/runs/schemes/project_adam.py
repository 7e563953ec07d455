"""Project Adam: machines that send what a gradient is made of, where it is large.

    machine:  beside the next k images it pushes, for the last k, the summed gradients
              of convolutions, and for a fully connected layer of m x n weights its
              inputs and errors, k (m + n) numbers; it pulls parameters meanwhile
    servers:  multiply these vectors; update; write parameters to the other copies over
              adapters that do nothing else, all updates since the last time at once

A machine waits for no other: only for its own last exchange, where that takes longer
than k images. An epoch ends with 75 % of its images, so that nobody waits there.

Source: Chilimbi et al., Project Adam, 2014, as public reading notes tell it.

Limits: no vector is needed on two servers. What copies cost is time in memory on the
servers; their adapters are as fast as those of a node.
"""

from __future__ import annotations

from functools import partial
from typing import ClassVar

import simpy
from typing_extensions import override

from rehearsal.models.operators import Linear
from rehearsal.models.work import Share
from rehearsal.simulator.lowering.formats import element_bytes
from rehearsal.simulator.prediction.runs.run import Process, Run
from rehearsal.simulator.prediction.runs.schemes.served import Served
from rehearsal.simulator.prediction.runs.servers import (
    Push,
    Servers,
    busy,
    host_of,
    memory_rate,
    node_rate,
)
from rehearsal.simulator.prediction.runs.setting import Setting
from rehearsal.simulator.prediction.runs.worker import Worker
from rehearsal.simulator.pricing.kernels import Achieved, formula_time
from rehearsal.topologies.profile_file import load_profile
from rehearsal.topologies.units import Bytes, Count, Seconds

_WORD = 4  # bytes of a number on a server


class ProjectAdam(Served):
    """Machines whose servers form gradients."""

    has_optimizer: ClassVar[bool] = False

    def __init__(self, setting: Setting) -> None:
        """Read k, and price what it decides."""
        keys, workers = setting.keys, setting.workers.count
        super().__init__(setting)
        self._every = keys.n_push
        images = keys.n_push * setting.plan.batch.global_ / workers
        self._push = Push(pushed_bytes(setting, images), product_time(setting, images))
        self.steps_per_update = float(keys.n_push)
        kept = self._push.size + setting.parameter_bytes
        self.device_bytes: Bytes = kept * setting.share

    @property
    @override
    def push_bytes(self) -> Bytes:
        """Gradients of convolutions, and vectors of fully connected layers [B]."""
        return self._push.size

    @override
    def simulate(self) -> Run:
        """Let workers work until the rate of each is known."""
        run = Run(self._setting, self._every)
        servers = Servers(run.clock, self._setting, push=self._push)
        copies = Copies(run.clock, self._setting, servers)
        run.go(partial(self._work, run, servers, copies), is_spread=True)
        return run

    def _work(self, run: Run, servers: Servers, copies: Copies, worker: Worker) -> Process:
        start = run.clock.process
        pushed, pulled = run.clock.event().succeed(), run.clock.event().succeed(0)
        read = 0
        while True:
            run.lap(worker)
            versions = []
            for _ in range(self._every):
                if pulled.triggered:
                    read = yield pulled
                    run.note("take", worker.number)
                versions.append(read)
                yield worker.compute()
            yield pushed
            read = yield pulled
            run.note("take", worker.number)
            run.note("push", worker.number)
            run.note("pull", worker.number)
            pushed = start(_push(run, servers, copies, worker, versions))
            pulled = start(servers.pull(worker))


def _push(
    run: Run, servers: Servers, copies: Copies, worker: Worker, versions: list[int]
) -> Process:
    """Bring what some steps have learnt to the servers while their worker goes on."""
    applied = yield from servers.push(worker)
    run.note("add", worker.number)
    for read in versions:
        worker.applied(applied - read)
    copies.follow()


class Copies:
    """Copies of the parameters on other servers, which follow the first."""

    def __init__(self, clock: simpy.Environment, setting: Setting, servers: Servers) -> None:
        """Begin with equal copies."""
        others, part = setting.keys.copies - 1, _WORD * setting.parameters
        size = others * part / busy(setting)
        self._clock, self._servers = clock, servers
        self._sending = size / node_rate(setting)
        self._access = 2 * size / memory_rate(setting)  # reads its own, writes others'
        self._is_writing = False

    def follow(self) -> None:
        """Bring what has changed to the other copies, unless that goes on already."""
        if self._sending and not self._is_writing:
            self._clock.process(self._write())

    def _write(self) -> Process:
        self._is_writing, version = True, -1
        while version != self._servers.version:
            version = self._servers.version
            yield self._clock.timeout(self._servers.turn(self._access))
            yield self._clock.timeout(self._sending)
        self._is_writing = False


def pushed_bytes(setting: Setting, images: Count) -> Bytes:
    """Size of what a worker pushes for some images [B].

    element · (N - Σ m n + images · Σ (m + n)), over fully connected layers
    """
    layers = _fully_connected(setting)
    summed = setting.parameters - sum(layer.parameters for layer in layers)
    vectors = sum(layer.rows * (layer.inner + layer.columns) for layer in layers)
    element = element_bytes(setting.plan.training.gradient_precision)
    return element * (summed + images * vectors)


def product_time(setting: Setting, images: Count) -> Seconds:
    """Time in which a server multiplies its part of the vectors of some images [s]."""
    host = host_of(setting)
    assert host is not None, "checked with the plan"
    peak = host.peak["fp32"]
    achieved = Achieved(host, load_profile(host.profile), peak, peak)
    share = Share(samples=images, element=_WORD, gradient=_WORD)
    products = (
        work for layer in _fully_connected(setting) for work in layer.backward_weight(share)
    )
    return sum(formula_time(work, achieved) for work in products) / busy(setting)


def _fully_connected(setting: Setting) -> list[Linear]:
    layers = setting.step.job.model.layers
    operators = (operator for layer in layers for operator in layer.operators)
    return [operator for operator in operators if isinstance(operator, Linear)]
