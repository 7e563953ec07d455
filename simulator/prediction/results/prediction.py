"""The `Prediction` that every engine returns, and its JSON form."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, get_args

from typing_extensions import override

from rehearsal.models.size_scaling import measure_model_size
from rehearsal.simulator.memory.breakdown import MemoryBreakdown
from rehearsal.simulator.memory.host_memory import HostMemory, estimate_host_memory
from rehearsal.simulator.memory.oom_risk import (
    FitVerdict,
    risks_allocator_retries,
)
from rehearsal.simulator.memory.quantized_loading import find_loading_oom
from rehearsal.simulator.planning.calibrated_settings import get_calibrated_settings
from rehearsal.simulator.planning.hardware.node_devices import mean_peak_flops
from rehearsal.simulator.planning.model_setup.kernel_packages import list_kernel_packages
from rehearsal.simulator.planning.network.sites import list_site_nodes, locate_sites
from rehearsal.simulator.planning.network.typical_random_graph import NO_DRAWS, Draws
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.launch_failures import list_launch_failures
from rehearsal.simulator.prediction.measured_peak import bound_peak, judge_peak
from rehearsal.simulator.prediction.peak_memory import find_worst_device
from rehearsal.simulator.prediction.results.extrapolation import StepExtrapolation
from rehearsal.simulator.prediction.results.flops_utilization import causal_flop_fraction
from rehearsal.simulator.prediction.results.gpu_types import GpuType
from rehearsal.simulator.prediction.results.lazy_fields import LazyFields
from rehearsal.simulator.prediction.results.message_stats import (
    MessageStats,
    extrapolate_message_stats,
)
from rehearsal.simulator.prediction.results.site_traffic import (
    SiteTraffic,
    measure_site_traffic,
    summarize_site_bytes,
)
from rehearsal.simulator.prediction.results.step_breakdown import (
    Breakdown,
    CommTableRow,
    components_to_json,
)
from rehearsal.simulator.prediction.results.timeline import Timeline
from rehearsal.simulator.prediction.results.vision_summary import summarize_vision
from rehearsal.simulator.prediction.rollout.record import RolloutRecord
from rehearsal.simulator.prediction.step.job import Job
from rehearsal.simulator.prediction.step.partitioning import partition_plan
from rehearsal.simulator.prediction.step.unequal_nodes import build_device_plan
from rehearsal.simulator.prediction.training_run.price_and_power import list_type_prices
from rehearsal.simulator.prediction.training_run.run_cost import RunCost, estimate_run_cost
from rehearsal.simulator.prediction.verdict import Status, judge_job, judge_memory
from rehearsal.simulator.timing.scheduled_plan import ScheduledPlan
from rehearsal.simulator.version import SCHEMA_VERSION
from rehearsal.topologies.hardware import Cluster, Device
from rehearsal.units import (
    Bytes,
    FlopPerSecond,
    PerSecond,
    Ratio,
    Seconds,
    format_quantity,
)

if TYPE_CHECKING:
    from rehearsal.simulator.engines.routing.workload_routing import RoutedWorkload
    from rehearsal.simulator.prediction.results.link_load import LinkLoad
    from rehearsal.simulator.prediction.workers.record import WorkersRecord
    from rehearsal.topologies.graphs.ragged_arrays import FloatArray

Engine = Literal["analytical", "event"]
ENGINES: tuple[Engine, ...] = get_args(Engine)


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, weakref_slot=True)
class Prediction:
    """The predicted time, throughput and memory of one training step.

    Fields:
        status: `completed`, `cannot_launch` if there are `launch_problems`, or else
            `out_of_memory` if the predicted peak exceeds device memory. The times assume
            that the job runs. `fits` also allows for prediction error.
        engine: `event` or `analytical`.
        step_time_s: time of one optimizer step, or of one RL step with `[rollout]` [s].
        samples_per_s, tokens_per_s: throughput of the whole job.
        mfu: model FLOPs utilization, counting the full attention matrix.
        hfu: hardware FLOPs utilization, which also counts recomputation.
        world_size: number of devices.
        memory_peak_bytes: highest peak of any device, including the CUDA context [B].
        memory: the peak, split into weights, gradients, activations and so on.
        memory_rank: pipeline rank that has the peak.
        memory_when: the pass during which the peak occurs, or the loading of the model.
        breakdown: compute, exposed communication, bubble and waits; they sum to the
            step time.
        ledger: bytes and calls per step, by collective and mesh axis.
        provenance: versions, seed, profile and plan hash.
        job: the workload that was simulated, with the time of each op.
        timeline: start and end of each op.
        rounds: the short steps from which a long step was extrapolated, or None.
        run: the simulated run of asynchronous, local-SGD or heterogeneous workers, or
            None. Under a relaxed scheme, `job`, `ledger` and `timeline` describe one
            worker's step.
        is_expanded: whether every message of a collective was simulated separately.
        rollout: the phases, idle shares, staleness and memory of an RL step, or None. If
            set, `job`, `ledger`, `messages` and `timeline` describe one policy update, and
            `memory` the fullest phase.
        gpu_types: for each GPU type of a mixed cluster, its `name`, `nodes`, `gpus`,
            `memory_peak_bytes` and `idle_s` per step; empty for a uniform cluster.
        job_factor: the factor on the step that a profile's runs have measured beyond its
            parameters. The step time, the breakdown and the phases include it, but `job` and
            `timeline` do not.
    """

    status: Status
    engine: Engine
    step_time_s: Seconds
    samples_per_s: PerSecond
    tokens_per_s: PerSecond
    mfu: Ratio
    hfu: Ratio
    world_size: int
    memory_peak_bytes: Bytes
    memory: MemoryBreakdown
    memory_rank: int
    memory_when: str
    breakdown: Breakdown
    ledger: tuple[CommTableRow, ...]
    provenance: dict[str, str | int]
    job: Job
    timeline: Timeline
    rounds: StepExtrapolation | None = None
    run: WorkersRecord | None = None
    is_expanded: bool = False
    rollout: RolloutPrediction | None = None
    gpu_types: tuple[GpuType, ...] = ()
    job_factor: Ratio = 1.0

    @property
    def plan(self) -> Plan:
        """The plan of the whole job; `job.plan` may describe a single worker."""
        return get_resolved_plan(self).source

    @property
    def cluster(self) -> Cluster:
        """The hardware of the whole job."""
        return get_resolved_plan(self).built_cluster if self.run is None else self.run.cluster

    @property
    def memory_device(self) -> Device:
        """The device that `memory` describes: the one closest to running out."""
        if self.run is not None:
            return self.run.memory_device
        plan = self.job.resolved
        if plan.has_unequal_replicas:
            return find_worst_device(plan).device
        return plan.built_cluster.device

    @property
    def memory_plan(self) -> Plan:
        """The plan that `memory` describes: one worker's in an asynchronous run."""
        return get_memory_plan(self).source

    @property
    def fits(self) -> FitVerdict:
        """`yes`, `no` (OOM, or it cannot launch), or `close` if it may be OOM."""
        return judge_job(get_resolved_plan(self), get_memory_verdict(self))

    @property
    def launch_problems(self) -> tuple[str, ...]:
        """Why the plan's library, tool or attention kernel cannot start the job; mostly empty."""
        return tuple(issue.problem for issue in list_launch_failures(get_resolved_plan(self)))

    @property
    def required_packages(self) -> tuple[str, ...]:
        """The optional kernel packages without which the time and memory do not hold."""
        packages = list_kernel_packages(self.plan, get_resolved_plan(self).built_model)
        return tuple(package.name for package in packages)

    @property
    def host_memory(self) -> HostMemory:
        """Host RAM per node that offloading takes, by kind of tensor."""
        if self.run and self.run.host_memory:
            return self.run.host_memory
        return estimate_host_memory(self.known_from.longer[0])

    @property
    def cost(self) -> RunCost | None:
        """Time, cost and energy of the full run; None if the plan has no `[run]`.

        It is also None for RL without `[rollout]`, whose generation is not predicted.

        Raises:
            Infeasible: failures come faster than checkpoints.
        """
        if not self.plan.has_run_budget:
            return None
        plan = get_resolved_plan(self)
        return estimate_run_cost(plan, self.step_time_s, self.breakdown.compute_s)

    @property
    def device_flop_per_s(self) -> FlopPerSecond:
        """Model FLOP/s per device, as torchtitan prints it."""
        return self.mfu * mean_peak_flops(self.plan)

    @property
    def causal_mfu(self) -> Ratio:
        """MFU with causal attention FLOPs halved, as the mask skips the rest."""
        return self.mfu * causal_flop_fraction(self.job.model)

    @property
    def link_bytes(self) -> FloatArray | None:
        """Bytes per step on each link; None without a topology graph [B]."""
        if self.routed is None:
            return None
        from rehearsal.simulator.prediction.results.link_load import compute_link_bytes  # noqa: PLC0415 - NumPy

        return compute_link_bytes(self.known_from)

    @property
    def known_from(self) -> StepExtrapolation:
        """The short steps that this one is extrapolated from, or the step itself."""
        step = (self.job, self.timeline)
        return self.rounds or StepExtrapolation(step, step, 0)

    @property
    def routed(self) -> RoutedWorkload | None:
        """Messages routed over the topology graph; None without one."""
        return self.known_from.longer[0].routed

    @property
    def messages(self) -> tuple[list[MessageStats], Seconds]:
        """Communication by kind, and the compute slowdown from overlap [s]."""
        message_stats, slowdown_time = self.known_from.memoize(extrapolate_message_stats)
        return [*message_stats, *(self.run.messages if self.run else ())], slowdown_time

    @property
    def parameters(self) -> int:
        """The size of the model, without its encoders, MTP layers and LoRA adapters."""
        return measure_model_size(get_resolved_plan(self).built_model)

    def to_json(self) -> dict[str, Any]:
        """Return the JSON keys that need no further prediction, in SI base units."""
        messages, slowdown_time = self.messages
        return {
            "schema_version": SCHEMA_VERSION,
            "status": self.status,
            "fits": self.fits,
            "launch_problems": list(self.launch_problems),
            "required_packages": list(self.required_packages),
            "allocator_retry_risk": risks_allocator_retries(
                get_memory_plan(self), get_peak_verdict(self)
            ),
            "loading_oom_bytes": find_loading_oom(get_memory_plan(self)),
            "engine": self.engine,
            "step_time_s": self.step_time_s,
            "job_factor": self.job_factor,
            "samples_per_s": self.samples_per_s,
            "tokens_per_s": self.tokens_per_s,
            "mfu": self.mfu,
            "hfu": self.hfu,
            "parameters": self.parameters,
            "world_size": self.world_size,
            "layers_per_stage": self.job.layers_per_stage,
            "memory_peak_bytes": self.memory_peak_bytes,
            "memory_interval_bytes": list(
                bound_peak(get_memory_plan(self), self.memory, self.memory_device.memory)
            ),
            "memory_allocated_bytes": self.memory.allocated,
            "memory_reserved_bytes": self.memory.reserved,
            "memory_states_bytes": self.memory.states,
            "memory_graph_pool_bytes": self.memory.graph_pool,
            "memory": self.memory.parts(),
            "memory_device": self.memory_device.name,
            "memory_capacity_bytes": self.memory_device.memory,
            "memory_rank": self.memory_rank,
            "memory_when": self.memory_when,
            "host_memory_bytes": self.host_memory.total,
            "host_memory": asdict(self.host_memory),
            "breakdown": components_to_json(asdict(self.breakdown)),
            "bubble": {
                "schedule_s": self.breakdown.schedule_bubble_s,
                "uneven_stages_s": self.breakdown.uneven_stages_s,
            },
            "ledger": [asdict(row) for row in self.ledger],
            "staleness": self._staleness_json(),
            "messages": [row.to_json() for row in messages],
            "kernels_slowed_s": slowdown_time,
            **self._optional_json(),
            "calibrated_settings": get_calibrated_settings(dict(self.plan)),
            "provenance": self.provenance,
        }

    def _optional_json(self) -> dict[str, Any]:
        """Return the JSON keys that only some kinds of plan have."""
        keys: dict[str, Any] = {}
        if self.routed is not None:
            # Of an RL step's phases, the update is the one whose link loads are reported.
            step = self.rollout.update if self.rollout else self
            keys["network"] = get_link_load(step).to_json(step.step_time_s)
        if hosts := list_node_hosts(self):
            keys["placement"] = list(hosts)
        if sites := get_site_traffic(self):
            keys["sites"] = sites.to_json(list_site_nodes(self.plan.cluster))
        plan = get_resolved_plan(self)
        if plan.batch.balance == "time" and plan.work_split:
            keys["microbatches_per_replica"] = list(plan.microbatches_per_replica)
        if self.gpu_types:
            types_and_costs = zip(self.gpu_types, list_gpu_type_costs(self), strict=True)
            keys["gpu_types"] = [
                gpus.to_json() | {"price": cost.price, "cost_usd": cost.run_usd}
                for gpus, cost in types_and_costs
            ]
        if self.run:
            keys["run"] = self.run.to_json()
        if self.rollout:
            keys["phases"] = self.rollout.phases._asdict()
            keys["rollout"] = self.rollout.to_json()
        if vision := summarize_vision(get_resolved_plan(self).built_model):
            keys["vision"] = vision._asdict()
        if cost := self.cost:
            keys["cost"] = cost.to_json()
        return keys

    def _staleness_json(self) -> dict[str, float]:
        """Return the mean, percentiles and maximum of the staleness; 0 if synchronous."""
        if self.rollout:
            return self.rollout.staleness._asdict()
        if self.run is None:
            return {"mean": 0.0, "p50": 0.0, "p99": 0.0, "max": 0.0}
        return self.run.all_staleness._asdict()

    @override
    def __repr__(self) -> str:
        """Return a one-line summary, without the timeline."""
        time = format_quantity(self.step_time_s, "s")
        return f"<Result {self.status}: {time} per step, engine {self.engine}>"


class LazyPrediction(LazyFields, Prediction):
    """A prediction whose fields are computed on first access."""

    __slots__ = ("_getters",)


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class RolloutPrediction(RolloutRecord):
    """A simulated RL run, with the prediction that its updates are based on.

    Fields:
        update: The prediction of one optimizer step of the policy, on the trainer's GPUs.
    """

    update: Prediction


def get_resolved_plan(result: Prediction) -> ResolvedPlan:
    """Return the whole job's plan with all automatic defaults filled in."""
    record = result.rollout or result.run
    return record.resolved if record else result.job.resolved


def list_device_jobs(result: Prediction) -> list[ScheduledPlan]:
    """Return a prediction's job on each of its GPU types, for their hardware and profiles."""
    if not result.gpu_types:
        return [result.job]
    plan = get_resolved_plan(result)
    return [partition_plan(build_device_plan(plan, gpus.name)) for gpus in result.gpu_types]


class GpuTypeCost(NamedTuple):
    """The dollars per GPU-hour of one GPU type, and for all its GPUs in a whole run, if known."""

    price: float | None
    run_usd: float | None


def list_gpu_type_costs(result: Prediction) -> list[GpuTypeCost]:
    """Return the cost of each of `result.gpu_types`. They share that of spare nodes by size."""
    prices = list_type_prices(result.plan)
    cost = result.cost
    costs = []
    for gpus in result.gpu_types:
        price = prices[gpus.name]
        run_usd = None
        if cost and price is not None:
            run_usd = price * cost.device_hours * gpus.nodes / result.plan.cluster.nodes
        costs.append(GpuTypeCost(price, run_usd))
    return costs


def list_worker_choices(result: Prediction) -> dict[str, Any]:
    """Return the automatic choices that independent workers made unlike the whole plan, by key."""
    plan = get_resolved_plan(result)
    if not plan.synchronization.spec.has_independent_workers:
        return {}
    worker = result.job.resolved
    keys = ["batch.micro", "parallelism.zero", "parallelism.recompute"]
    if worker.parallelism.zero:
        keys.append("parallelism.shard")
    values = {key: attrgetter(key)(worker) for key in keys}
    return {key: value for key, value in values.items() if value != attrgetter(key)(plan)}


def list_node_hosts(result: Prediction) -> tuple[int, ...]:
    """Return the host of each node and dedicated server; empty if node k is on host k."""
    plan = get_resolved_plan(result)
    if not plan.cluster.has_graph:
        return ()
    from rehearsal.simulator.prediction.placement.node_placement import place_nodes  # noqa: PLC0415 - NumPy

    return place_nodes(plan, plan.profile).hosts


def get_hash_draws(result: Prediction) -> Draws:
    """Return the seeds among which a prediction chose its ECMP hash; no extremes if it did not."""
    if result.run and result.run.link_usage:
        return result.run.hash_draws
    step = result.rollout.update if result.rollout else result
    job, _ = step.known_from.longer
    return job.routed.hash_draws if job.routed else NO_DRAWS


def get_peak_verdict(result: Prediction) -> FitVerdict:
    """Return the verdict on the predicted peak alone, with the loss as it is assumed."""
    if result.rollout:
        return result.rollout.memory.verdict
    return judge_peak(get_memory_plan(result), result.memory, result.memory_device.memory)


def get_memory_verdict(result: Prediction) -> FitVerdict:
    """Return the verdict that the job would have if it launched."""
    return judge_memory(get_memory_plan(result), get_peak_verdict(result))


def is_out_of_memory(result: Prediction) -> bool:
    """Return whether the predicted peak exceeds the capacity, even if the job cannot launch."""
    if result.rollout and not result.rollout.generators.fits:
        return True
    return result.memory.total > result.memory_device.memory


def get_memory_plan(result: Prediction) -> ResolvedPlan:
    """Return the plan that `result.memory` describes, with all automatic defaults filled in."""
    return get_resolved_plan(result) if result.run is None else result.run.resolved_memory_plan


def get_link_load(result: Prediction) -> LinkLoad:
    """Return the link loads of a prediction that was made on a network topology."""
    from rehearsal.simulator.prediction.results.link_load import measure_link_load  # noqa: PLC0415 - NumPy

    return measure_link_load(result.known_from, result.engine, is_expanded=result.is_expanded)


def get_site_traffic(result: Prediction) -> SiteTraffic | None:
    """Return a prediction's traffic between sites; None for one site, or if it was not routed."""
    if (sites := locate_sites(result.plan, result.job.profile)) is None:
        return None
    if result.rollout:
        return summarize_site_bytes(sites, result.rollout.site_bytes, result.step_time_s)
    return measure_site_traffic(sites, result.known_from, result.run, result.step_time_s)


def count_cross_site_bytes(result: Prediction) -> Bytes | None:
    """Return a step's bytes between sites; None if they were timed in closed form, not routed."""
    if traffic := get_site_traffic(result):
        return traffic.total_bytes
    return None if result.job.cost_model.sites else 0.0
