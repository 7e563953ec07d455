"""A job: a plan's workload placed on its cluster, with every body priced.

This is what an engine runs: one method wide, `run(job) -> Times`.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from math import inf
from typing import TYPE_CHECKING

from rehearsal.models.model import Model
from rehearsal.simulator.cost_models.convolutions.choice import LIBRARIES
from rehearsal.simulator.cost_models.formulas.lateness import lateness
from rehearsal.simulator.engines.graph import Graph, build_graph
from rehearsal.simulator.lowering.known import known_stages, known_workload
from rehearsal.simulator.lowering.stage_work import LoweredStage
from rehearsal.simulator.lowering.unfold import unfold
from rehearsal.simulator.planning.narrow_formats import peak_rate, wide_format
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.step.balancing import balanced_by_time
from rehearsal.simulator.prediction.step.prices import prices_of
from rehearsal.simulator.prediction.step.routed_prices import routed_prices
from rehearsal.simulator.prediction.step.scheduling import scheduled
from rehearsal.simulator.pricing.known_groups import changed_profile
from rehearsal.simulator.pricing.layers import layered_profile
from rehearsal.simulator.pricing.measured_step import paced, plan_crowding
from rehearsal.simulator.pricing.price import Price
from rehearsal.simulator.pricing.pricer import Pricer
from rehearsal.simulator.pricing.servers import plan_servers
from rehearsal.simulator.primitives.schedules.actions import Schedule
from rehearsal.simulator.primitives.workload import Body, Workload
from rehearsal.topologies.hardware import Cluster
from rehearsal.topologies.layers import Values
from rehearsal.topologies.profile import Profile, launched_as_a_whole, launched_one_by_one
from rehearsal.topologies.units import Count, Ratio

if TYPE_CHECKING:
    from rehearsal.simulator.engines.mapping.routing import Place, RoutedWorkload


@dataclass(frozen=True, slots=True, eq=False)
class ScheduledPlan:
    """A plan's stages and their order: all that memory depends on.

    Fields:
        plan: as written.
        model, cluster, profile: what the plan names.
        pricer: of its work.
        stages: virtual stages, with what each holds.
        rows: the schedule; empty where no order is chosen yet.
    """

    plan: Plan
    model: Model
    cluster: Cluster
    profile: Profile
    pricer: Pricer
    stages: tuple[LoweredStage, ...]
    rows: Schedule

    def with_rows(self, rows: Schedule) -> ScheduledPlan:
        """The same stages in some order, without the ops and prices of a job."""
        return ScheduledPlan(
            self.plan, self.model, self.cluster, self.profile, self.pricer, self.stages, rows
        )

    @property
    def layers_per_stage(self) -> list[int]:
        """Blocks of each virtual stage in forward order, without embedding and head."""
        stages = (lowered.stage.layers for lowered in self.stages)
        return [sum(layer.role == "block" for layer in layers) for layers in stages]


@dataclass(frozen=True, slots=True, eq=False)
class Job(ScheduledPlan):
    """A priced workload and what it came from.

    Fields:
        workload: the ops of one step.
        prices: of every body in it.
        routed: what its messages do to the network; None where nothing is shared.
    """

    workload: Workload
    prices: dict[Body, Price]
    routed: RoutedWorkload | None = None


def prepare(
    plan: Plan,
    *,
    is_folded: bool = True,
    profile: Profile | None = None,
    seed: int = 0,
    place: Place | None = None,
) -> Job:
    """Job of a plan.

    Args:
        plan: what to train, how to split it and on what.
        is_folded: simulate one rank for all that do the same, if they share no cores.
        profile: constants to price with; the device's own if left out.
        seed: of hashed routes.
        place: on the network of another job; on its own if left out.

    Raises:
        Infeasible: failed links cut its network apart.
        ValueError: its workers are apart or unlike, so that no one step is its own.
    """
    if plan.is_run:
        raise ValueError("asynchronous or heterogeneous workers have no common step")
    base = arrange(plan, profile)
    return priced(base, is_folded=is_folded, seed=seed, place=place, may_merge=False)


def priced(
    base: ScheduledPlan,
    *,
    is_folded: bool = True,
    seed: int = 0,
    place: Place | None = None,
    may_merge: bool = True,
) -> Job:
    """Job of a plan that has its order; for most arguments see `prepare`.

    With `may_merge`, a folded step on a graph merges its equal layers if they call too
    many collectives (`engines/mapping/detail.py`).
    """
    plan = base.plan
    workload = known_workload(plan, base.stages, base.rows)
    if not is_folded or plan.cluster.shared_cores:
        workload, may_merge = unfold(workload, plan.parallelism.degrees), False
    routed = None
    if place is not None or plan.cluster.has_graph:
        from rehearsal.simulator.engines.mapping.domains import in_domains  # noqa: PLC0415 - NumPy
        from rehearsal.simulator.engines.mapping.routing import plan_place, route  # noqa: PLC0415 - NumPy

        here = place or plan_place(
            plan.cluster,
            base.cluster,
            base.profile,
            seed,
            has_others=plan.synchronization.dedicated_servers,
        )
        if place is None:
            here = in_domains(here, plan.cluster, base.cluster, base.profile)
        microbatches = 1 + max(action.microbatch for action in base.rows[0])
        routed = route(plan, base.pricer, workload, here, microbatches, may_merge=may_merge)
        workload = routed.workload
    prices = prices_of(base.pricer, workload)
    if routed:
        prices = routed_prices(base.pricer, routed, prices)
    return Job(
        plan,
        base.model,
        base.cluster,
        base.profile,
        base.pricer,
        base.stages,
        base.rows,
        workload,
        prices,
        routed,
    )


def arrange(plan: Plan, profile: Profile | None = None) -> ScheduledPlan:
    """A plan's stages and their order; for the arguments see `staged`."""
    return in_order(staged(plan, profile))


def in_order(stages: ScheduledPlan) -> ScheduledPlan:
    """A plan's stages in the order of its schedule."""
    return replace(stages, rows=scheduled(stages.plan, stages.stages, stages.pricer))


def staged(plan: Plan, profile: Profile | None = None) -> ScheduledPlan:
    """A plan's stages in no order yet.

    Args:
        plan: what to train, how to split it and on what.
        profile: constants to price with; the device's own if left out.
    """
    model, cluster = plan.build_model(), plan.build_cluster()
    chosen = profile or plan_profile(plan, cluster)
    pricer = make_pricer(plan, cluster, chosen)
    stages = known_stages(plan, model, balanced_by_time(plan, model, pricer))
    if pricer.servers:
        pricer = replace(pricer, servers=pricer.servers.with_stages(stages))
    return ScheduledPlan(plan, model, cluster, chosen, pricer, stages, ())


def job_graph(job: Job) -> Graph:
    """Graph that an engine runs."""
    cores = job.plan.cluster.shared_cores or inf
    return build_graph(job.workload, job.prices, job.profile.overlap_slowdown, cores)


def plan_profile(plan: Plan, cluster: Cluster, values: Values | None = None) -> Profile:
    """Profile that prices a plan; for `values` see `layered_profile`.

    Messages that hosts carry keep no multiprocessor from kernels.
    """
    profile = layered_profile(plan, cluster.device, values)
    return replace(profile, overlap_slowdown=0.0) if cluster.adds_on_hosts else profile


def make_pricer(plan: Plan, cluster: Cluster, profile: Profile) -> Pricer:
    """Pricer of the plan's work on a cluster."""
    convolution, precision = plan.training.convolution, plan.training.precision
    offered = profile.convolutions
    if convolution != "auto":
        offered = LIBRARIES.get(convolution) or (convolution,)
    if plan.training.cuda_graph:
        profile = launched_as_a_whole(profile)
    elif plan.training.launch_blocking:
        profile = launched_one_by_one(profile)
    is_eager = plan.model.kernels in {None, "eager"}
    profile = changed_profile(
        profile,
        convolutions=offered,
        has_channels_last=plan.training.channels_last,
        has_image_kernels=plan.model.kernels != "compiled",
        maps_host=profile.maps_host if is_eager else 1.0,
        sustained_efficiency=_sustained_efficiency(plan, profile),
    )
    passes = max(plan.num_microbatches, 1)  # none where a batch looks at other splits
    pricer = Pricer(
        cluster=cluster,
        profile=profile,
        peak=cluster.device.peak[wide_format(precision)],
        narrow_peak=peak_rate(cluster.device, precision),
        degrees=plan.parallelism.degrees,
        algorithm=plan.synchronization.algorithm,
        kernels=None if plan.cluster.cores else profile.kernels.get(precision),
        servers=plan_servers(plan, cluster, profile),
        lateness=plan_lateness(plan, profile, passes),
    )
    return paced(plan, pricer)


def _sustained_efficiency(plan: Plan, profile: Profile) -> Ratio:
    """Share of peak at which a plan's large products go on.

    Compiled kernels are younger than the libraries whose products in bf16 are slow.
    """
    is_slow = plan.training.precision == "bf16" and plan.model.kernels != "compiled"
    return (is_slow and profile.bf16_efficiency) or profile.sustained_efficiency


def plan_lateness(plan: Plan, profile: Profile, passes: Count) -> Ratio:
    """Time of a plan's kernels on the slowest device over their mean [1].

    Who is late finds free what others have shared with it until then. So a step is held
    up by what kernels take alone, not by what a node's devices take from each other;
    and not at all where each device sends to parameter servers by itself, since the
    messages of others fill the links meanwhile.

    Args:
        plan: of all devices.
        profile: that says how unlike they are.
        passes: micro-batches of a step [1].
    """
    if plan.synchronization.scheme == "parameter-server":
        return 1.0
    spread = profile.pass_spread / plan_crowding(plan)
    lasting = lateness(profile.device_spread, plan.world_size, 1)
    return lasting * lateness(spread, plan.world_size, passes)
