"""Everything that the closed forms of a batch read, gathered once."""

from __future__ import annotations

from dataclasses import dataclass, replace

from rehearsal.models.model import Model
from rehearsal.simulator.cost_models.formulas.elementwise import (
    is_any_above_one,
    maximum,
    where,
)
from rehearsal.simulator.lowering.formats import element_bytes
from rehearsal.simulator.lowering.stages import tied_parameters
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.batch.layers import Layers, price_layers
from rehearsal.simulator.prediction.batch.splits import (
    Places,
    Splits,
    distinct,
    gathered,
)
from rehearsal.simulator.prediction.step.job import (
    make_pricer,
    plan_lateness,
    plan_profile,
)
from rehearsal.simulator.pricing.pricer import Pricer
from rehearsal.simulator.primitives.mesh import Degrees
from rehearsal.simulator.primitives.workload import Axis, Message, Pattern
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.units import Bytes, Count, Ratio, Seconds


@dataclass(frozen=True, slots=True, eq=False)
class Context:
    """A batch whose plans send the same kinds of messages, and what they share.

    Fields:
        plan: what the plans share; of its mesh, only what is no degree.
        model: the network.
        splits: how they differ.
        pricer: with the degrees of every plan.
        layers: priced and sized, per plan.
        zero: states that the replicas divide, 0 to 3 of ZeRO.
        meshes: the plans that stand for all of their degrees, and whom each has.
        mesh_pricer: with the degrees of those.
    """

    plan: Plan
    model: Model
    splits: Splits
    pricer: Pricer
    layers: Layers
    zero: int
    meshes: tuple[Places, Places]
    mesh_pricer: Pricer

    @classmethod
    def of(cls, plan: Plan, splits: Splits, profile: Profile | None) -> Context:
        """Context of a batch."""
        plan = _undivided(plan)
        model, cluster = plan.build_model(), plan.build_cluster()
        chosen = profile or plan_profile(plan, cluster)
        own = replace(make_pricer(plan, cluster, chosen), lateness=1.0)
        columns = (
            *(splits.tensor, splits.data, splits.pipeline),
            *(splits.context, splits.expert),
        )
        meshes = distinct(columns, len(splits))
        tensor, data, pipeline, context, expert = (
            gathered(column, meshes[0]) for column in columns
        )
        single = Degrees(tensor, data, pipeline, context, expert)
        passes = plan.batch.global_ / (splits.micro * splits.data)
        late = plan_lateness(plan, chosen, passes)
        return cls(
            plan=plan,
            model=model,
            splits=splits,
            pricer=replace(own, degrees=Degrees(*columns), lateness=late),
            layers=price_layers(plan, model, splits, own).slowed(late),
            zero=plan.parallelism.zero,
            meshes=meshes,
            mesh_pricer=replace(own, degrees=single),
        )

    def dividing(self, zero: int) -> Context:
        """The same under another stage of ZeRO."""
        mesh = self.plan.parallelism.model_copy(update={"zero": zero})
        plan = self.plan.model_copy(update={"parallelism": mesh})
        return replace(self, plan=plan, zero=zero)

    @property
    def microbatches(self) -> Count:
        """Micro-batches of a replica, m [1]."""
        return self.plan.batch.global_ / (self.splits.micro * self.splits.data)

    @property
    def blocks(self) -> Count:
        """Blocks of a pipeline rank [1]."""
        return self.model.num_blocks / self.splits.pipeline

    @property
    def element(self) -> Bytes:
        """Bytes of one parameter as it is gathered [B]."""
        return element_bytes(self.plan.training.precision)

    @property
    def gradient_element(self) -> Bytes:
        """Bytes of one summed gradient [B]."""
        return element_bytes(self.plan.training.gradient_precision)

    @property
    def tied(self) -> Count:
        """Parameters of a table shared by first and last stage [1]."""
        tied = (tied_parameters(lay, 1.0) for lay in self.model.layers if lay.tied_to)
        return sum(tied, 0.0)

    @property
    def is_reduced_each(self) -> Count:
        """Whether ZeRO-2 or 3 reduces gradients in each micro-batch."""
        given = self.plan.parallelism.reduce_each
        is_usual = self.splits.pipeline == 1 if given is None else given
        is_each = maximum(is_usual, self.microbatches == 1)
        return where(is_each, 1.0, 0.0) if self.zero > 1 else 0.0

    def parameters(self) -> tuple[Count, Count]:
        """Parameters of the first and of the last rank [1]."""
        layers, is_single = self.layers, self.splits.pipeline == 1
        blocks = layers.block.parameters * self.blocks
        embedding, head = layers.embedding.parameters, layers.head.parameters
        first = blocks + embedding + where(is_single, head, 0.0)
        copied = where(is_single, embedding, self.tied / self.splits.tensor)
        return first, blocks + head + copied

    @property
    def experts(self) -> Count:
        """Parameters of a rank's experts that not all replicas hold [1]."""
        return self.layers.block.experts * self.blocks

    def divided(self, parameters: Count) -> Count:
        """Parameters that are left to a rank which divides them with its replicas [1].

        Args:
            parameters: of a rank of the pipeline, its experts among them [1].
        """
        dense = (parameters - self.experts) / self.splits.replicas
        return dense + self.experts * self.splits.expert / self.splits.replicas

    def all_reduce_time(self, axis: Axis, size: Bytes) -> Seconds:
        """Time of an all-reduce over an axis, host included [s]."""
        return self._time("all-reduce", axis, size)

    def sum_time(self, parameters: Count, experts: Count) -> Seconds:
        """Time in which replicas sum gradients, whole or in parts [s].

        Args:
            parameters: whose gradients they are, experts among them [1].
            experts: those of experts that not all replicas hold [1].
        """
        element = self.gradient_element
        if self.zero:
            return self._replicas_time("reduce-scatter", element, parameters, experts)
        return self._replicas_time("all-reduce", element, parameters, experts)

    def gather_time(self, parameters: Count, experts: Count) -> Seconds:
        """Time in which replicas gather parameters; see `sum_time`."""
        return self._replicas_time("all-gather", self.element, parameters, experts)

    def beside(self, kernels: Seconds, sent: Seconds) -> Seconds:
        """Time of kernels with messages beside them, which slow them [s].

        max(m, c + m · κ / (1 + κ)), as in `Price.beside`.
        """
        slowdown: Ratio = self.pricer.profile.overlap_slowdown
        return maximum(sent, kernels + sent * (slowdown / (1.0 + slowdown)))

    def _replicas_time(
        self, pattern: Pattern, element: Bytes, parameters: Count, experts: Count
    ) -> Seconds:
        axis: Axis = "shard" if self.zero else "data"
        time = self._time(pattern, axis, element * (parameters - experts))
        if is_any_above_one(self.splits.expert):
            apart = self._time(pattern, "expert-data", element * experts)
            has_copies = self.splits.replicas > self.splits.expert
            time = time + where(has_copies, apart, 0.0)
        return where(self.splits.replicas > 1, time, 0.0)

    def _time(self, pattern: Pattern, axis: Axis, size: Bytes) -> Seconds:
        """Time of a message whose size depends on nothing but a plan's degrees [s]."""
        first, places = self.meshes
        message = Message("message", pattern, axis, gathered(size, first))
        return gathered(self.mesh_pricer.item(message, "message").issued, places)


def _undivided(plan: Plan) -> Plan:
    """The plan with replicas only, so that what depends on ZeRO finds some."""
    single = {"tensor": 1, "pipeline": 1, "context": 1, "expert": 1}
    own = {"data": plan.world_size, "shard": plan.world_size}
    mesh = plan.parallelism.model_copy(update={**single, **own})
    return plan.model_copy(update={"parallelism": mesh})
