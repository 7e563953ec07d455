"""The host of a node: it adds its devices' gradients, and may be a server.

Its steps are those of the workers, bucket by bucket in the order of their backward.

Limits: it waits through their passes, and no longer than one rank waits for another.
"""

from __future__ import annotations

from collections.abc import Callable

import torch.distributed as dist

from rehearsal.calibration.modules import Part, build
from rehearsal.calibration.torch_engine.building import FORMATS
from rehearsal.calibration.torch_engine.groups import Groups
from rehearsal.calibration.torch_engine.parameter_servers.layout import layout_of, ways_of
from rehearsal.calibration.torch_engine.parameter_servers.levels import (
    Moving,
    Way,
    kept,
    pull,
    push,
)
from rehearsal.calibration.torch_engine.parameter_servers.pieces import Pieces
from rehearsal.calibration.torch_engine.parameter_servers.server import ParameterServer
from rehearsal.calibration.torch_engine.recording import Recorder
from rehearsal.calibration.torch_engine.step_profile import profiled
from rehearsal.calibration.torch_engine.task import Assignment, Report, Spans
from rehearsal.simulator.lowering.replicas.states import kept_precision


class _Path:
    """One way that leads here, and what is kept at its end."""

    def __init__(self, way: Way, pushes: list[Pieces], pulls: list[Pieces]) -> None:
        self.way, self.pushes, self.pulls = way, pushes, pulls
        self.keeps = [kept(way, each) for each in pushes]


class Host:
    """A process that adds and keeps parameters; it computes nothing else."""

    def __init__(
        self, task: Assignment, rank: int, groups: Groups, group: dist.ProcessGroup
    ) -> None:
        """Take this host's part of the parameters.

        Args:
            task: of the run.
            rank: of this process.
            groups: of the workers; this rank is in none.
            group: of all workers and servers.
        """
        plan = task.plan
        dtype = FORMATS[kept_precision(plan)]
        network = build(plan.build_model(), dtype=dtype, seed=task.seed)
        part = Part(network, range(len(network.layers)))
        self._layout = layout_of(plan, part)
        ways = ways_of(task, rank, self._layout, part, group)
        pushes, pulls = self._layout.pushes, self._layout.pulls
        self._groups = groups
        self._paths: list[tuple[_Path, ParameterServer]] = []
        for way, device in ways.of_host():
            path = _Path(
                way,
                [ways.pieces(each, device) for each in pushes],
                [ways.pieces(each, device) for each in pulls],
            )
            server = ParameterServer(plan, self._layout.parameters, path.keeps)
            self._paths.append((path, server))

    def ready(self, number: int) -> Callable[[], None]:
        """The workers' step of that number, to be served."""
        del number
        return self._step

    def meet(self) -> None:
        """Wait for all ranks before a timed step."""
        dist.barrier()

    def _step(self) -> None:
        self.settle()
        for bucket in range(len(self._layout.buckets)):
            for path, server in self._paths:
                pieces = path.pushes[bucket]
                summed = Moving(push(path.way, None, pieces, self._layout.pushed)).end()
                if summed is not None:
                    server.update(bucket, summed)
                if not self._layout.segments:
                    self._give(path, server, pieces)

    def settle(self) -> None:
        """Give out what workers ask for before a forward."""
        for number in range(len(self._layout.segments)):
            for path, server in self._paths:
                self._give(path, server, path.pulls[number])

    def record(self, number: int) -> Recorder:
        """Serve one step and return what was recorded of it."""
        recorder = Recorder(self._groups.axes, self._groups.carriers)
        kept_here = [each.parameters for _, each in self._paths]
        states = [
            list(optimizer.state.values())
            for _, server in self._paths
            for optimizer in server.optimizers
            if optimizer is not None
        ]
        recorder.hold([kept_here, states])
        with recorder:
            self.ready(number)()
        return recorder

    def profiled(self, number: int) -> Spans:
        """Serve one step and return what this rank did when."""
        return profiled(self.ready(number))

    def close(self) -> None:
        """End; nothing here outlives a step."""

    def report(self, recorder: Recorder, times: tuple[float, ...], spans: Spans) -> Report:
        """Report of the run, at its end."""
        self.settle()
        return Report(
            calls=recorder.calls,
            carried=recorder.carried,
            flop=recorder.flop,
            parameters=int(sum(server.count for _, server in self._paths)),
            memory_peak=recorder.peak,
            times=times,
            spans=spans,
        )

    def _give(self, path: _Path, server: ParameterServer, pieces: Pieces) -> None:
        dtype = self._layout.pulled
        own = server.values(kept(path.way, pieces), dtype)
        Moving(pull(path.way, own, pieces, dtype)).end()
