"""What schemes have in common whose workers push to servers and pull from them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import ClassVar

from typing_extensions import override

from rehearsal.simulator.lowering.replicas.compression import sent_bytes
from rehearsal.simulator.planning.workers import is_model_parallel
from rehearsal.simulator.prediction.results.metrics import LedgerRow
from rehearsal.simulator.prediction.runs.run import Run
from rehearsal.simulator.prediction.runs.schemes.scheme import Scheme
from rehearsal.simulator.prediction.runs.servers import Push, Servers
from rehearsal.simulator.prediction.runs.transfers import (
    Transfer,
    received_rate,
    sent_rate,
    served_time,
)
from rehearsal.simulator.prediction.runs.worker import Pace
from rehearsal.simulator.pricing.servers import held_parts, variables
from rehearsal.topologies.units import Bytes


class Served(Scheme):
    """A scheme with parameter servers.

    Fields:
        pushed: what a push carries.
    """

    pushed: ClassVar[str] = "gradient"

    @property
    def push_bytes(self) -> Bytes:
        """Size of a worker's push [B]."""
        return self._setting.gradient_bytes

    @override
    def transfers(self, paces: Sequence[Pace]) -> Sequence[Transfer]:
        """Pushes and pulls."""
        setting, count = self._setting, len(paces)
        up, down = self.push_bytes, setting.parameter_bytes

        def servers(run: Run) -> Servers:
            # Servers only add what workers with their own optimizer push.
            steps = not self.has_optimizer
            return Servers(run.clock, setting, has_optimizer=steps, push=Push(up))

        push = served_time(
            setting, lambda run, worker: servers(run).send(worker), [pace.sent for pace in paces]
        )
        pull = served_time(
            setting,
            lambda run, worker: servers(run).pull(worker),
            [pace.received for pace in paces],
        )
        return (
            Transfer(self.pushed, "push", count, up, sent_rate(paces, up), push),
            Transfer("parameter", "pull", count, down, received_rate(paces, down), pull),
        )

    def _pulls_and_pushes(self) -> tuple[int, int]:
        """Those of all workers in a period [1]."""
        return self._setting.workers.count, self._setting.workers.count

    @override
    def _ledger(self) -> Iterator[LedgerRow]:
        """One message per server; a data-parallel worker broadcasts what it pulls."""
        setting = self._setting
        servers = setting.keys.servers or setting.plan.cluster.nodes
        pulls, pushes = self._pulls_and_pushes()
        pulled = pulls * setting.parameter_bytes
        mesh = setting.plan.parallelism
        if setting.replicas > 1 and not is_model_parallel(mesh):
            yield LedgerRow("broadcast", "data", pulled, pulls)
        yield LedgerRow("pull", "data", pulled, pulls * servers)
        pushed = self._pushed_to(servers)
        yield LedgerRow("push", "data", pushes * pushed, pushes * servers)

    def _pushed_to(self, servers: int) -> Bytes:
        """Size of a push whose part for each server is compressed separately [B]."""
        setting, keys = self._setting, self._setting.keys
        if keys.compression is None:
            return self.push_bytes
        each, more = divmod(int(setting.parameters), servers)
        held = [each + 1] * more + [each] * (servers - more)
        if keys.whole_variables:
            shares = held_parts(variables(setting.step.job.model), servers)
            held = [round(share * setting.parameters) for share in shares]
        parts = (setting.gradients._replace(numbers=numbers) for numbers in held)
        return sum(sent_bytes(keys, part) for part in parts)
