"""Reduce a plan to a few emulated hosts, and keep its ratio of communication to compute.

The reduced plan is a scale model. Its compute is the full-size step on an ideal network, times a
factor. Its links run at rates that the kernel can shape, and its model has as many bytes as make
each transfer shorter by the same factor. A long period is shortened together with the bytes that
it exchanges, which leaves the time per step unchanged.

Unequal nodes become hosts with slowdowns. Uneven stages are stated in proportion, and a batch that
is balanced by time is balanced again for those hosts.

Limits: the limits of servers and hosts only slow the links or lengthen the compute, and background
traffic is dropped. With few gradient buckets, less communication overlaps than at full size.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from math import ceil, gcd, inf, sqrt
from pathlib import Path
from statistics import median_high
from typing import Any, NamedTuple

from rehearsal.calibration.backend.async_training.step_timing import count_period_steps
from rehearsal.calibration.backend.execution_options import ExecutionOptions
from rehearsal.calibration.backend.plan_support.plan_as_run import plan_for_backend
from rehearsal.calibration.backend.plan_support.plan_checks import check_runnable
from rehearsal.calibration.backend.plan_support.uneven_split import with_split_of
from rehearsal.calibration.backend.shrinking.host_layout import (
    HostLayout,
    count_devices_per_host,
    count_expert_hosts,
    count_servers,
    find_full_layout,
    find_site_axis,
    has_stage_hosts,
    list_site_shares,
    measure_cables,
    shrink_layout,
    shrink_network,
    shrink_parallelism,
)
from rehearsal.calibration.backend.shrinking.host_speeds import (
    HostWork,
    select_slowest_quantiles,
    shrink_host_work,
)
from rehearsal.simulator.algorithms.collectives.algorithm_choice import UNNAMED_ALGORITHMS
from rehearsal.simulator.api import simulate
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.planning.hardware.node_devices import NOISELESS_OVERRIDES
from rehearsal.simulator.planning.network.auto_algorithm import resolve_algorithm
from rehearsal.simulator.planning.network.non_blocking_network import with_ideal_network
from rehearsal.simulator.planning.network.sites import locate_sites
from rehearsal.simulator.planning.network.unseen_links import has_unseen_links
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.rules.batch_balance import BATCH_BALANCE_KEY
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.resolve import automatic_values, resolve_plan
from rehearsal.simulator.prediction.results.message_stats import MessageStats, find_main_algorithm
from rehearsal.simulator.prediction.workers.context import SimulationContext
from rehearsal.simulator.prediction.workers.server_simulation import compute_copy_time
from rehearsal.simulator.prediction.workers.step_time_noise import non_communication_time
from rehearsal.simulator.prediction.workers.workers_prediction import build_simulation_context
from rehearsal.simulator.primitives.schedules.registry import SCHEDULES
from rehearsal.simulator.timing.connection_and_host_limits import host_limit, node_bandwidth
from rehearsal.units import BytesPerSecond, Ratio, Seconds, parse_quantity

TIMED_EXECUTION = ExecutionOptions(network="emulated", compute="timed", warm_up=1)

_DEVICE_FILE = Path(__file__).with_name("timed_host.toml")
_MIN_RATE = parse_quantity("10 Mbit/s", "B/s")
_USUAL_RATE = parse_quantity("20 Mbit/s", "B/s")
_MAX_RATE = parse_quantity("200 Mbit/s", "B/s")
# A layer is a gradient bucket. More buckets overlap better, but each message takes CPU time.
_MAX_LAYERS = 8
_LAYERS_OF_ALL_HOSTS = 24
_MIN_WIDTH = 16
_MAX_TRAINED_WIDTH = 400  # relaxed schemes compute real gradients while they wait
_MAX_PERIOD = 4
_MAX_PORTIONS = 16
_MAX_MICROBATCHES = 4
_MAX_PIPELINE_MICROBATCHES = 16
_MAX_STAGE_LAYERS = 4  # of uneven stages
_BLOCK_MATRICES = 12  # a block's parameters, in units of hidden²
_ATTENTION_MATRICES = 4  # those of its attention
_IDEAL_SITES = {"cluster.sites.bandwidth": "1000 TB/s", "cluster.sites.latency": "0 s"}
_REPLICA_AXES = ("data", "replicate")
_CABLES_OF_RINGS = {"ring": 1, "bidirectional-ring": 2}
_PERIOD_KEYS = ("period", "n_push", "n_fetch")
_HOST_KEYS = {
    "threads",
    "support",
    "whole_variables",
    "sum_on",
    "compression_between_nodes",
    "outer_step",
}
"""Keys of `[synchronization]` that the hosts' compute and links replace."""
_OPTIONAL_TABLES = ("synchronization.", "parallelism.", "cluster.network.", BATCH_BALANCE_KEY)
_ESSENTIAL_KEYS = {"synchronization.scheme", *(f"parallelism.{n}" for n in HostLayout._fields)}

Keys = dict[str, Any]


class Factors(NamedTuple):
    """The factors by which a plan is reduced.

    Fields:
        time: Reduced time ÷ full-size time. It is the same for all plans of a comparison.
        transfer, latency: Further factors on the bytes, and on the latency between sites or
            workers, for what fewer hosts and messages change.
    """

    time: Ratio
    transfer: Ratio = 1.0
    latency: Ratio = 1.0


@dataclass(frozen=True, eq=False)
class PlanReducer:
    """Builds scale models of one full-size plan."""

    plan: ResolvedPlan

    @cached_property
    def _context(self) -> SimulationContext:
        return build_simulation_context(self.plan, engine="event", seed=0)

    @cached_property
    def full(self) -> HostLayout:
        """The full-size layout across hosts."""
        return find_full_layout(self.plan)

    @cached_property
    def small(self) -> HostLayout:
        """The reduced layout across hosts."""
        return shrink_layout(self.plan, self.full)

    @cached_property
    def compute_times(self) -> list[Seconds]:
        """Each reduced host's step time at full size, without the traffic between hosts.

        The hosts of a synchronous plan wait for each other, so they all have the same.
        """
        plan = self.plan
        context = self._context
        num_hosts = self.small.num_hosts
        if not plan.synchronization.spec.has_independent_workers:
            return [min(context.step_time, self._predict_ideal_step())] * num_hosts
        times = [*map(context.noiseless_step_time, range(context.num_workers))]
        if self._pushes_gradients:  # its workers wait while pushes and pulls cross PCIe
            size = (context.push_bytes + context.parameter_bytes) / count_period_steps(plan)
            times = [time + compute_copy_time(context, size) for time in times]
        return [times[index] for index in select_slowest_quantiles(times, num_hosts)]

    def _predict_ideal_step(self) -> Seconds:
        """Return the time of a synchronous step, with its split, if no host waited for a link."""
        plan = self.plan
        steady = plan.source.replace(NOISELESS_OVERRIDES | automatic_values(plan))
        is_stage = has_stage_hosts(plan, self.full) and plan.cluster.nodes > self.full.num_hosts
        ideal_plan = steady.replace(_IDEAL_SITES) if is_stage else with_ideal_network(steady)
        ideal = predict(with_split_of(resolve_plan(ideal_plan), plan))
        is_one_node = count_devices_per_host(plan) < plan.built_cluster.gpus_per_node
        return non_communication_time(ideal) if is_one_node else ideal.step_time_s

    @cached_property
    def _host_work(self) -> HostWork:
        """The speed of each reduced host, and the layers of its stage."""
        if self.plan.synchronization.spec.has_independent_workers:
            times = self.compute_times
            return HostWork([time / min(times) for time in times])
        max_layers = 2 if self._is_transformer else _MAX_STAGE_LAYERS
        return shrink_host_work(self.plan, self.full, self.small, max_layers)

    @cached_property
    def _stages(self) -> list[int]:
        """The layers of each virtual stage, if the plan states or balances its stages."""
        if not (layers := self._host_work.layers_per_stage):
            return []
        schedule = SCHEDULES[self.plan.parallelism.schedule]
        placement = schedule.placement(self.small.pipeline, self._layout.get("virtual_stages", 1))
        return [layers[ranks[0]] for ranks in placement]

    @cached_property
    def _has_uneven_batch(self) -> bool:
        """Whether hosts stand for replicas with different numbers of micro-batches."""
        if self.plan.synchronization.spec.has_independent_workers or self.small.data == 1:
            return False
        return len(set(self.plan.microbatches_per_replica)) > 1

    @cached_property
    def period_factor(self) -> Ratio:
        """The factor on periods, and so on the bytes of each exchange."""
        sync = self.plan.synchronization
        periods = [getattr(sync, name) for name in _PERIOD_KEYS if name in sync.spec.keys] or [1]
        # A function may also send within its period.
        is_kept = sync.spec.shares_batch or sync.is_function
        return 1.0 if is_kept else min(max(_MAX_PERIOD / max(periods), 1 / min(periods)), 1.0)

    @property
    def _portions_per_worker(self) -> int:
        num_workers = self.full.num_hosts
        portions = self.plan.synchronization.portions or num_workers
        return min(round(portions / num_workers), _MAX_PORTIONS)

    @cached_property
    def _messages(self) -> Sequence[MessageStats]:
        result = simulate(self.plan.source)
        return result.run.messages if result.run and result.run.messages else result.messages[0]

    @property
    def site_algorithm(self) -> str:
        """With several sites, the algorithm that sends most bytes, which a long link can change."""
        messages = self._messages if len(list_site_shares(self.plan)) > 1 else ()
        largest = max(messages, key=lambda each: each.count * each.kind.bytes, default=None)
        return largest.kind.algorithm if largest else ""

    @cached_property
    def _algorithm(self) -> Keys:
        """The gradient all-reduce's full-size algorithm, or else the rule that chose it.

        A name would turn other collectives into one-way rings, so with them the rule is kept.
        """
        if not has_unseen_links(self.plan.cluster):
            return {}
        rule = resolve_algorithm(self.plan)
        has_others = self._is_transformer or "zero" in self._layout
        if rule not in UNNAMED_ALGORITHMS or has_others or self.small.data == 1:
            return {"algorithm": rule}
        all_reduces = (each for each in self._messages if each.kind.op == "all-reduce")
        name = find_main_algorithm(each for each in all_reduces if each.kind.axis in _REPLICA_AXES)
        is_by_node = name == "hierarchical" and len(list_site_shares(self.plan)) == 1
        needs_gpus = is_by_node or name in {"nvls-tree", "in-network"}
        return {"algorithm": rule if needs_gpus else name or rule}

    def reduce(self, factors: Factors) -> Plan:
        """Return the reduced plan, without the settings that real runs do not support.

        Raises:
            PlanError: The plan has a single device, or a scheme that cannot run.
        """
        if self.full.num_hosts == 1:
            problem = "there is only one host, and so no network to emulate"
            hint = "use more nodes or workers, or remove --network emulated"
            raise PlanError([PlanIssue("cluster.nodes", problem, hint)])
        keys = self._shrink_scheme(factors.time) | self._scale_stragglers(factors.time)
        keys |= self._scale_traffic(factors.time * factors.transfer * self.period_factor)
        latency_factor = factors.time * factors.latency * self.period_factor
        keys |= {key: f"{time * latency_factor:.3g} s" for key, time in self.latencies.items()}
        plan = self._drop_unsupported(keys | {"device_step.time": "1 s"})
        # Micro-batches and the pipeline bubble decide how long a step takes per second of kernels.
        unit_time = min(PlanReducer(resolve_plan(plan)).compute_times)
        step_time = factors.time * min(self.compute_times) / unit_time
        return plan.replace({"device_step.time": f"{step_time:.4g} s"} | self._share_cables(plan))

    @property
    def latencies(self) -> dict[str, Seconds]:
        """The full-size latencies that are emulated, by key."""
        sync = self.plan.synchronization
        sites = self.plan.cluster.sites
        latencies = {"synchronization.latency": sync.latency} if sync.latency else {}
        if sites and len(list_site_shares(self.plan)) > 1:
            latencies["cluster.sites.latency"] = sites.latency
        return {} if sync.spec.shares_memory else latencies

    def _share_cables(self, reduced: Plan) -> Keys:
        """Return the link rate at which a host's cables together carry as much as at full size."""
        plan = self.plan
        network = reduced.cluster.network
        if not (network and network.bandwidth) or network.topology in {"star", "switch"}:
            return {}
        cables, hops = measure_cables(plan, plan.cluster, self.full)
        few_cables, few_hops = measure_cables(plan, reduced.cluster, self.small)
        if most := _CABLES_OF_RINGS.get(reduced.synchronization.algorithm):
            cables = min(cables, most)
            few_cables = min(few_cables, most)
        rate = node_bandwidth(plan.built_cluster, plan.profile)
        limit = max(host_limit(plan.built_cluster, plan.profile, num_cables=cables), rate)
        total = min(min(cables * rate, limit) / hops, self._server_rate)
        factor = total / min(rate, self._server_rate) * few_hops / few_cables
        return {
            "cluster.network.bandwidth": _format_rate(min(factor * network.bandwidth, _MAX_RATE))
        }

    def _drop_unsupported(self, keys: Keys) -> Plan:
        """Build the plan; remove each key that is invalid at this size, or that cannot run."""
        while True:
            try:
                plan = Plan.from_mapping({}, keys)
                if plan.synchronization.spec.has_independent_workers:
                    check_runnable(
                        resolve_plan(plan_for_backend(plan, TIMED_EXECUTION)), is_timed=True
                    )
            except PlanError as error:
                faulty = {issue.key.partition("[")[0] for issue in error.faults}
                faulty &= keys.keys() - _ESSENTIAL_KEYS
                optional = {key for key in faulty if key.startswith(_OPTIONAL_TABLES)}
                smaller = {key: value for key, value in keys.items() if key not in optional}
                if optional == {"cluster.network.topology"}:  # it has no instance of this size
                    smaller["cluster.network.topology"] = "star"
                if smaller == keys:
                    raise
                keys = smaller
            else:
                return plan

    def _shrink_scheme(self, time_factor: Ratio) -> Keys:
        """Return `[synchronization]`, with counts in proportion to the hosts and the period."""
        sync = self.plan.synchronization
        num_hosts = self.small.num_hosts
        num_servers = count_servers(self.plan, self.small)
        share = num_hosts / self.full.num_hosts
        periods = {
            name: round(getattr(sync, name) * self.period_factor)
            for name in (*_PERIOD_KEYS, "overlap_steps")
        }
        period = periods["period"]
        values = periods | {
            "overlap_steps": min(periods["overlap_steps"], period - 1),
            "prefetch": ceil(sync.prefetch * self.period_factor),
            "fragments": min(sync.fragments, period),
            "global_period": min(sync.global_period, _MAX_PERIOD),
            "bound": min(sync.bound, _MAX_PERIOD),
            "synchronous_share": round(sync.synchronous_share * _MAX_PERIOD) / _MAX_PERIOD,
            "grace": f"{sync.grace * time_factor * self.period_factor:.3g} s",
            "backups": min(ceil(sync.backups * share), num_hosts - 1),
            "quorum": ceil(sync.quorum * share),
            "softsync": ceil((sync.softsync or 1) * share),
            "groups": gcd(sync.groups or 1, num_hosts),
            "portions": num_hosts * self._portions_per_worker,
        }
        keys = sync.model_dump(exclude_unset=True, exclude_none=True, exclude=_HOST_KEYS)
        keys |= {name: values[name] for name in keys.keys() & values.keys()}
        keys |= {"scheme": sync.scheme, **self._algorithm}
        if sync.workers:
            keys["workers"] = num_hosts
        if num_servers and sync.servers:
            keys["servers"] = num_servers
        if "copies" in sync.spec.keys:
            keys["copies"] = 1  # an emulated server has no second NIC to replicate over
        return _prefix("synchronization", keys)

    def _scale_stragglers(self, time_factor: Ratio) -> Keys:
        """Return the slow hosts, the jitter and the pauses; another GPU type becomes a slowdown."""
        cluster = self.plan.cluster
        slowdowns = [round(slowdown, 3) for slowdown in self._host_work.slowdowns]
        keys: Keys = {"jitter": cluster.jitter}
        keys["stragglers"] = [
            {"nodes": [n for n, each in enumerate(slowdowns) if each == value], "slowdown": value}
            for value in sorted(set(slowdowns) - {1})
        ]
        if cluster.pauses:
            keys["pauses"] = {name: f"{time * time_factor:.3g} s" for name, time in cluster.pauses}
        return _prefix("cluster", {name: value for name, value in keys.items() if value})

    def _scale_traffic(self, time_factor: Ratio) -> Keys:
        """Return the model, layout and links with which a transfer takes `time_factor` as long."""
        sync = self.plan.synchronization
        worker = self._context.median_step.job.resolved
        rates = self._find_rates()
        slowest_rate = min(max(_MAX_RATE * min(rates) / max(rates), _MIN_RATE), _USUAL_RATE)
        byte_factor = time_factor * slowest_rate / min(rates)
        num_matrices = self._num_layers * (self._block_matrices if self._is_transformer else 1)
        width = sqrt(byte_factor * self._parameters / num_matrices)
        if sync.spec.has_independent_workers:
            width = min(width, _MAX_TRAINED_WIDTH)
        width = _round_to(max(width, _MIN_WIDTH), 2 * self.small.tensor * self.small.context)
        # The links make up for a rounded width, but not for parameters too few to matter.
        byte_factor = min(num_matrices * width**2 / self._parameters, 4 * byte_factor)
        layer_bytes = self._parameters / self._num_layers * worker.grad_dtype_bytes
        keys = self._build_model(width, byte_factor) | {
            "synchronization.bucket": f"{byte_factor * max(sync.bucket, layer_bytes):.0f} B",
            "training.optimizer": "sgd",
            "training.precision": _name_precision(worker.dtype_bytes),
            "training.gradient_precision": _name_precision(worker.grad_dtype_bytes),
            "training.parameter_precision": _name_precision(worker.param_dtype_bytes),
        }
        if self._stages:
            keys["parallelism.stages"] = self._stages
        if self._has_uneven_batch:
            keys[BATCH_BALANCE_KEY] = "time"
        rates = [min(rate * byte_factor / time_factor, _MAX_RATE) for rate in rates]
        return keys | _prefix("parallelism", self._layout) | self._build_cluster(rates)

    def _build_model(self, width: int, byte_factor: Ratio) -> Keys:
        """Return a model and a batch whose activations have `byte_factor` times the bytes."""
        plan = self.plan
        full = self.full
        small = self.small
        num_layers = self._num_layers
        sync = plan.synchronization
        model = plan.built_model
        samples = plan.batch.global_ / full.data / self._num_microbatches
        elements = samples * median_high(layer.output_elements for layer in model.layers)
        tokens = byte_factor * elements / width * small.context / full.context
        keys: Keys = {"model.family": "mlp", "model.widths": [width] * (num_layers + 1)}
        micro = 1
        if self._is_transformer:  # TP, CP and EP communicate in every block
            tokens *= model.num_blocks / full.pipeline * small.pipeline / num_layers
            keys = self._build_transformer(width, tokens)
        elif small.pipeline > 1:
            micro = _round_to(tokens, 1)
        elif sync.spec.servers_run_gemms:  # workers push each layer's activations
            micro = min(ceil(tokens * self._server_load * len(model.layers) / num_layers), width)
        if sync.compression == "power-sgd":  # its ratio is that of the rank to the width
            hidden = (
                model.shape.hidden if model.shape else sqrt(model.parameters / len(model.layers))
            )
            rank = sync.compression_rank * width / hidden
            keys["synchronization.compression_rank"] = _round_to(rank, 1)
        num_microbatches = self._num_microbatches * small.data * self._portions_per_worker
        return keys | {"batch.micro": micro, "batch.global": micro * num_microbatches}

    @cached_property
    def _layout(self) -> Keys:
        return shrink_parallelism(self.plan, self.full, self.small)

    @property
    def _is_transformer(self) -> bool:
        return self.small.tensor * self.small.context > 1 or "expert" in self._layout

    @property
    def _has_large_groups(self) -> bool:
        """Whether TP, CP or EP send so many messages per layer that the CPUs would limit them."""
        ep_size: int = self._layout.get("expert", 1)
        return max(self.small.tensor * self.small.context, ep_size) > 2

    @property
    def _num_layers(self) -> int:
        if self._stages:
            return sum(self._stages)
        count = min(max(_LAYERS_OF_ALL_HOSTS // self.small.num_hosts, 2), _MAX_LAYERS)
        count = 2 if self._has_large_groups else count
        num_stages = 2 * self.small.pipeline  # some schedules have two on each rank
        return _round_to(count, num_stages) if self.small.pipeline > 1 else count

    @cached_property
    def _block_matrices(self) -> float:
        """A block's parameters on one EP rank, in hidden². Experts keep their full-size share."""
        if "expert" not in self._layout:
            return _BLOCK_MATRICES
        return _ATTENTION_MATRICES * (1 + self._local_experts / self._dense_parameters)

    @cached_property
    def _dense_parameters(self) -> float:
        model = self.plan.built_model
        return model.parameters - sum(layer.expert_parameters for layer in model.layers)

    @property
    def _local_experts(self) -> float:
        experts = self.plan.built_model.parameters - self._dense_parameters
        return experts / count_expert_hosts(self.plan, self.full)

    @cached_property
    def _parameters(self) -> float:
        """The parameters with which a reduced host would send as much as a full-size one."""
        plan = self.plan
        full = self.full
        small = self.small
        parameters = self._dense_parameters + self._local_experts
        parameters *= small.tensor * small.pipeline / (full.tensor * full.pipeline)
        if self._layout.get("zero", 0) > 1:  # which sends for every micro-batch
            parameters *= plan.source.num_microbatches / self._num_microbatches
        return parameters * self._server_load

    @property
    def _num_microbatches(self) -> int:
        """Few micro-batches, but enough to keep the share of the pipeline's bubble."""
        count = self.plan.source.num_microbatches  # the mean of all replicas
        num_stages = self.small.pipeline
        if num_stages == 1 and self._has_uneven_batch:  # enough to share them in proportion
            is_costly = self._is_transformer or self._layout.get("zero", 0) > 1
            return min(count, _MAX_MICROBATCHES if is_costly else _MAX_PIPELINE_MICROBATCHES)
        if num_stages == 1:
            shares_batch = self.plan.synchronization.spec.shares_batch
            sends_each = self._layout.get("zero", 0) > 1 or shares_batch
            return min(count, 1 if sends_each or self._has_large_groups else _MAX_MICROBATCHES)
        if self._is_transformer:  # whose many small collectives would keep the CPUs busy
            return 2 * num_stages
        if num_stages == self.full.pipeline and count <= _MAX_PIPELINE_MICROBATCHES:
            return count
        same_bubble = count * (num_stages - 1) / (self.full.pipeline - 1)
        return _round_to(min(same_bubble, _MAX_PIPELINE_MICROBATCHES), num_stages)

    @property
    def _server_load(self) -> Ratio:
        """The workers per server at full size ÷ those of the reduced plan."""
        plan = self.plan
        num_servers = count_servers(self.plan, self.small)
        if not num_servers or plan.cluster.nodes == 1:
            return 1.0
        full_load = self.full.num_hosts / (plan.synchronization.servers or plan.cluster.nodes)
        full_load = max(full_load, 1 / self._context.nodes_per_worker)
        return full_load * num_servers / self.small.num_hosts

    @property
    def _pushes_gradients(self) -> bool:
        sync = self.plan.synchronization
        return sync.has_central_servers and "period" not in sync.spec.keys

    @property
    def _server_rate(self) -> BytesPerSecond:
        """The traffic per node at which servers that apply every push are saturated."""
        sync = self.plan.synchronization
        context = self._context
        if not self._pushes_gradients or sync.backups or sync.spec.shares_batch:
            return inf
        update_time = context.servers.optimizer_time(context.num_parameters)
        size = context.push_bytes + context.parameter_bytes
        return size / update_time / context.servers.effective_servers

    def _find_rates(self) -> list[BytesPerSecond]:
        """Return the full-size rate of a host's link and, if any, of uplinks or between sites."""
        plan = self.plan
        context = self._context
        full = self.full
        small = self.small
        sync = plan.synchronization
        cluster = plan.built_cluster
        if sync.spec.shares_memory:  # nothing is sent
            return [_USUAL_RATE]
        rate = min(node_bandwidth(cluster, plan.profile), self._server_rate)
        if cluster.num_nodes == 1 and not sync.dedicated_servers:
            rate = cluster.fabric.efficiency * cluster.fabric.bandwidth
        elif has_stage_hosts(plan, full):
            rate *= cluster.num_nodes / full.num_hosts
        elif not sync.uses_servers:
            rate *= context.workers.nodes_per_worker
        if sync.bandwidth:
            return [max(rate, sync.bandwidth), sync.bandwidth]
        if (sites := locate_sites(plan, plan.profile)) is None:
            return [rate]
        # Fewer process groups share the link between two sites.
        if sync.uses_servers:
            return [rate, sites.bandwidth * small.num_hosts / full.num_hosts * self._server_load]
        axis = find_site_axis(plan, full)
        return [rate, sites.bandwidth * small.count_groups(axis) / full.count_groups(axis)]

    def _build_transformer(self, width: int, tokens: float) -> Keys:
        """Return a transformer whose blocks have `_block_matrices` on each EP rank."""
        num_heads = self.small.tensor * self.small.context
        num_layers = self._num_layers
        ep_size = self._layout.get("expert", 1)
        keys: Keys = {"family": "llama", "layers": num_layers, "hidden": width, "heads": num_heads}
        keys |= {"feed_forward": _round_to(8 / 3 * width, num_heads), "vocabulary": num_heads}
        keys |= {"sequence_length": _round_to(tokens, 2 * num_heads), "attention": "flash"}
        if ep_size > 1 and (shape := self.plan.built_model.shape) and shape.experts:
            top_k = shape.experts.top_k
            keys |= {"experts": top_k * ep_size, "top_k": top_k}
            expert_matrices = (self._block_matrices - _ATTENTION_MATRICES) / top_k
            keys["expert_feed_forward"] = _round_to(expert_matrices / 3 * width, num_heads)
        return _prefix("model", keys)

    def _build_cluster(self, rates: Sequence[BytesPerSecond]) -> Keys:
        """Return `[cluster]`, given the reduced rates of `_find_rates`."""
        plan = self.plan
        num_hosts = self.small.num_hosts
        sync = plan.synchronization
        shares = list_site_shares(plan)
        keys: Keys = {"device": str(_DEVICE_FILE)}
        if sync.spec.shares_memory:
            return _prefix("cluster", keys | {"cores": num_hosts})
        site_nodes = [share * num_hosts // sum(shares) for share in shares]
        network = shrink_network(plan, max(site_nodes))
        network.pop("hop_latency", None)  # microseconds, which Gloo's own latency exceeds
        network |= {"link": "ethernet-1", "bandwidth": _format_rate(rates[0]), "multipath": "one"}
        keys = _prefix("cluster", keys | {"nodes": num_hosts} | _prefix("network", network))
        if len(shares) > 1:
            keys["cluster.sites.nodes"] = site_nodes
            keys["cluster.sites.bandwidth"] = _format_rate(rates[-1])
        if sync.bandwidth:
            keys["synchronization.bandwidth"] = _format_rate(rates[-1])
        return keys


def _round_to(value: float, unit: int) -> int:
    return unit * max(round(value / unit), 1)


def _name_precision(num_bytes: int) -> str:
    return "fp32" if num_bytes > 2 else "bf16"


def _format_rate(rate: BytesPerSecond) -> str:
    return f"{8e-6 * rate:.3g} Mbit/s"


def _prefix(table: str, keys: Mapping[str, Any]) -> Keys:
    return {f"{table}.{name}": value for name, value in keys.items()}
