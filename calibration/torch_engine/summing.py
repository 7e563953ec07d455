"""Sums of gradients between ranks: beside the passes where DDP has none, and behind."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from torch import nn

from rehearsal.calibration.torch_engine.building import (
    FORMATS,
    Local,
    reduces_in_buckets,
    sends_encoded,
    uses_ddp,
)
from rehearsal.calibration.torch_engine.compression.gradients import compressed_sum
from rehearsal.calibration.torch_engine.compression.reductions import Reduction
from rehearsal.calibration.torch_engine.fixed_point import FixedPoint, fixed_sum
from rehearsal.calibration.torch_engine.groups import Groups, has_copies
from rehearsal.calibration.torch_engine.splits.buckets import Buckets, in_buckets
from rehearsal.calibration.torch_engine.splits.gradient_transport import GradientTransport
from rehearsal.calibration.torch_engine.splits.replicas import Copies
from rehearsal.calibration.torch_engine.splits.step_end import sum_copies, sum_gradients
from rehearsal.calibration.torch_engine.task import Assignment
from rehearsal.simulator.lowering.formats import element_bytes
from rehearsal.simulator.lowering.replicas.state_owners import has_owners
from rehearsal.simulator.lowering.replicas.states import kept_precision
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.primitives.schedules.table import SCHEDULES


def has_parts(plan: Plan) -> bool:
    """Whether replicas divide the gradients."""
    mesh = plan.parallelism
    return mesh.replicas > 1 and mesh.zero > 0 and not has_owners(plan)


class Sums:
    """What sums the gradients of one rank with those of others."""

    def __init__(
        self,
        task: Assignment,
        groups: Groups,
        local: Local,
        transport: GradientTransport | None,
        rounding: FixedPoint | None = None,
    ) -> None:
        """Prepare them.

        Args:
            task: of the run.
            groups: of this rank.
            local: its part of the model.
            transport: of sums over replicas that the plan spells out; None without.
            rounding: of gradients, if the plan trains in fixed point.
        """
        plan = task.plan
        self.plan, self.groups, self.local = plan, groups, local
        self.transport, self.parameters = transport, local.parameters()
        self.dtype = FORMATS[plan.training.gradient_precision]
        self.has_parts, self._rounding = has_parts(plan), rounding
        is_own = reduces_in_buckets(plan) and not uses_ddp(task)
        self._is_encoded = sends_encoded(plan)
        # PowerSGD's factors are small, so all matrices share one exchange at the end.
        self._is_early = is_own and plan.synchronization.compression != "power-sgd"
        self.buckets = self._make_buckets() if self._is_early else {}
        if self._is_encoded and not self._is_early:
            trained = [each for each in self.parameters.values() if each.requires_grad]
            whole = sorted(trained, key=lambda parameter: parameter.dim() == 1)
            self.buckets = {0: self._buckets_of([whole] if whole else [])}

    def launches(self) -> dict[int, Callable[[], None]]:
        """Callbacks that begin the sums of each stage when its gradients are there.

        A table of two stages of this rank has its own only at the end of all.
        """
        stages = [{id(p) for p in stage.part.parameters()} for stage in self.local.stages]
        if not self._is_early or sum(map(len, stages)) > len(set().union(*stages)):
            return {}
        return {number: stage.launch for number, stage in self.buckets.items()}

    def finish(self) -> None:
        """End the sums that began, and do those that are left."""
        mesh = self.plan.parallelism
        is_late = not self.plan.synchronization.overlap and not self.has_parts
        if mesh.replicas > 1 and is_late and not self._is_encoded:
            apart = set(map(id, self.local.experts))
            if self.local.neurons is not None:
                apart |= set(map(id, self.local.neurons.parameters()))
            dense = [
                parameter for parameter in self.parameters.values() if id(parameter) not in apart
            ]
            sum_gradients(dense, self._copies, self.dtype, mesh.replicas)
        for layer in self.local.undivided:
            sum_gradients(layer, self._copies, self.dtype, mesh.replicas)
        for buckets in self.buckets.values():
            buckets.land()
        if self.local.experts and not self.has_parts:
            self._sum_experts()
        if has_copies(mesh):
            pair = Copies(self.groups.group("copies"))
            sum_gradients(self.parameters.values(), pair, self.dtype)
        if self.local.table is not None:
            table = self.parameters[self.local.table]
            sum_copies(table, self.groups.group("embedding"))

    @property
    def _copies(self) -> Copies:
        """The ranks with the same dense parameters, and what sums between them."""
        return Copies(self.groups.group("data"), self.transport)

    def _make_buckets(self) -> dict[int, Buckets]:
        """Gradient buckets of each stage, where DDP does not reduce them."""
        plan, mesh = self.plan, self.plan.parallelism
        left = set(map(id, self.local.experts))
        kept = kept_precision(plan)  # fixed-point words are emulated in a wider dtype
        size = plan.synchronization.bucket * FORMATS[kept].itemsize / element_bytes(kept)
        buckets = {}
        for stage in self.local.stages:
            buckets[stage.number] = self._buckets_of(in_buckets(stage.part, size, left))
            if not SCHEDULES[mesh.schedule].has_parts:
                buckets[stage.number].send_when_full(plan.num_microbatches)
            left |= set(map(id, stage.part.parameters()))
        return buckets

    def _buckets_of(self, contents: list[list[nn.Parameter]]) -> Buckets:
        reductions = map(self._reduction, contents) if self._is_encoded else ()
        return Buckets(contents, self._copies, self.dtype, list(reductions))

    def _reduction(self, bucket: list[nn.Parameter]) -> Reduction:
        if self._rounding is not None:
            return partial(fixed_sum, self._rounding, self.groups.group("data"))
        return compressed_sum(self.plan, self.groups, self.dtype, bucket)

    def _sum_experts(self) -> None:
        """Average gradients of experts, those of a stage apart where sums overlap."""
        mesh, experts = self.plan.parallelism, self.local.experts
        copies = None
        if mesh.replicas > mesh.expert:
            copies = Copies(self.groups.group("expert-data"))
        of_stages = [experts]
        if self.plan.synchronization.overlap:
            stages = [set(map(id, expert.part.parameters())) for expert in self.local.stages]
            of_stages = [
                [expert for expert in experts if id(expert) in of_stage] for of_stage in stages
            ]
        for of_stage in filter(None, of_stages):
            sum_gradients(of_stage, copies, self.dtype, mesh.replicas)
