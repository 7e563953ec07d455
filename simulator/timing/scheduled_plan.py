"""A plan with its lowered stages, cost model and pipeline schedule."""

from __future__ import annotations

from dataclasses import dataclass, field

from rehearsal.models.model import Model
from rehearsal.simulator.lowering.stage_lowering import LoweredStage
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.primitives.schedules.actions import Schedule
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.timing.cost_model import CostModel
from rehearsal.simulator.timing.node_costs import NodeCosts
from rehearsal.topologies.hardware import Cluster


@dataclass(frozen=True, slots=True, eq=False)
class ScheduledPlan:
    """A plan with its pipeline stages and schedule, but without ops or timings.

    Fields:
        schedule: Empty until `add_schedule` has run.
        node_costs: The cost models of unequal nodes, which replace `cost_model` for all ops.
    """

    resolved: ResolvedPlan
    cost_model: CostModel
    stages: tuple[LoweredStage, ...]
    schedule: Schedule
    node_costs: NodeCosts | None = field(default=None, kw_only=True)

    @property
    def plan(self) -> Plan:
        """The training plan, with all automatic settings filled in."""
        return self.resolved.source

    @property
    def model(self) -> Model:
        """The model's layers and operators."""
        return self.resolved.built_model

    @property
    def cluster(self) -> Cluster:
        """The GPUs and links that the plan runs on."""
        return self.resolved.built_cluster

    @property
    def profile(self) -> Profile:
        """The calibration profile: measured constants of the hardware and software."""
        return self.resolved.profile

    @property
    def needs_routes(self) -> bool:
        """Whether the plan's messages are routed over a topology graph."""
        return self.resolved.cluster.has_graph and not self.cost_model.is_sampled

    def with_schedule(self, schedule: Schedule) -> ScheduledPlan:
        """Return a `ScheduledPlan` with the same stages and the given pipeline schedule."""
        return ScheduledPlan(
            self.resolved, self.cost_model, self.stages, schedule, node_costs=self.node_costs
        )

    @property
    def layers_per_stage(self) -> list[int]:
        """The number of blocks in each virtual stage, not counting embedding and head."""
        stages = (lowered.stage.layers for lowered in self.stages)
        return [sum(layer.role == "block" for layer in layers) for layers in stages]
