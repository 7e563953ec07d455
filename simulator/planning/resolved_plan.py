"""A plan with all automatic defaults chosen, ready for time and memory prediction."""

from __future__ import annotations

from dataclasses import dataclass, field, fields, replace

from rehearsal.models.model import Model
from rehearsal.simulator.planning.libraries.traits import Traits
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.tables.section_registry import (
    BatchSection,
    ClusterSection,
    DeviceStepSection,
    ModelSection,
    ParallelismSection,
    RunSection,
    StageTimesSection,
    SynchronizationSection,
    TrainingSection,
)
from rehearsal.topologies.hardware import Cluster
from rehearsal.topologies.profile import Profile


@dataclass(frozen=True, slots=True, eq=False, repr=False)
class ResolvedPlan:
    """A plan with defaults chosen and its model, cluster and calibration profile built.

    `resolve_plan` creates one. Its sections and derived values are named as on `Plan`.

    Fields:
        source: The `Plan` with the chosen defaults filled in. `source.replace` discards those
            defaults, so its result must be resolved again.
        profile: The calibration constants for the plan's hardware, software and site.
        explicit_profile: The profile that the caller passed in place of the plan's own. It also
            applies to plans derived from this one, such as a worker's.
    """

    source: Plan
    built_model: Model
    built_cluster: Cluster
    profile: Profile
    explicit_profile: Profile | None = None

    # Fields rather than properties, because lowering reads them in its inner loops.
    model: ModelSection = field(init=False)
    batch: BatchSection = field(init=False)
    parallelism: ParallelismSection = field(init=False)
    training: TrainingSection = field(init=False)
    synchronization: SynchronizationSection = field(init=False)
    stage_times: StageTimesSection | None = field(init=False)
    device_step: DeviceStepSection | None = field(init=False)
    cluster: ClusterSection = field(init=False)
    run: RunSection | None = field(init=False)
    world_size: int = field(init=False)
    num_microbatches: int = field(init=False)
    moe_dispatcher: str = field(init=False)
    is_run: bool = field(init=False)

    def __post_init__(self) -> None:
        """Copy the sections and derived values from the underlying `Plan`."""
        for name in _COPIED_FIELDS:
            object.__setattr__(self, name, getattr(self.source, name))

    @property
    def traits(self) -> Traits:
        """How the plan's library and framework behave where no key describes it."""
        return self.training.traits

    def with_profile(self, profile: Profile) -> ResolvedPlan:
        """Return a copy with another calibration profile, keeping the chosen defaults."""
        return replace(self, profile=profile, explicit_profile=profile)


_COPIED_FIELDS = tuple(spec.name for spec in fields(ResolvedPlan) if not spec.init)
