"""The collectives and copies that bring the trainer's new weights to the generators.

The trainer shards the model differently from the generators, so its ranks first all-gather whole
tensors, bucket by bucket: across ZeRO-3 shards, pipeline stages, and TP and EP ranks. Colocated
generators then copy their slices on the same GPU. Separate ones receive each bucket in a broadcast
over all GPUs, which uses every NIC. Python converts and loads each tensor of the checkpoint format.
Only trainable weights are sent, so LoRA sends its adapters.

A colocated generator that sleeps frees its weights and allocates them again, which takes longer
the larger they are. If the trainer offloads states only for generation, the copies to and from the
host both count as weight sync.

The gathers run on the trainer's GPUs. Across sites, the broadcast starts at the trainer's last
site, since the others have the weights already.

Limits: the parts do not overlap, and background traffic does not slow them.

Source: NVIDIA-NeMo/RL v0.5.0, `algorithms/grpo.py` (`refit_policy_generation`) and
`utils/packed_tensor.py` (buckets of 2 % of GPU memory).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, replace
from math import ceil
from typing import NamedTuple

from rehearsal.models.experts.moe import ExpertLinear
from rehearsal.models.model import Model
from rehearsal.models.operators import Linear, Operator, Split
from rehearsal.simulator.lowering.message_ops import SentMessage
from rehearsal.simulator.planning.network.sites import list_site_nodes
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.rollout.generators import (
    generator_dtype_bytes,
    get_rl_traits,
    get_rollout,
)
from rehearsal.simulator.prediction.rollout.memory import RolloutMemory
from rehearsal.simulator.prediction.step.cost_model_builder import build_cost_model
from rehearsal.simulator.prediction.step.job import place_on_network
from rehearsal.simulator.primitives.mesh import GroupLayout, ParallelDims
from rehearsal.simulator.primitives.workload import Message, Pattern, SimulatedRank
from rehearsal.simulator.timing.generation import get_parameter
from rehearsal.simulator.timing.host_rates import estimate_host_rates
from rehearsal.simulator.timing.site_links import SiteBytes
from rehearsal.units import Bytes, Ratio, Seconds, convert_to_unit, parse_quantity

_BUCKET_FRACTION: Ratio = 0.02  # of GPU memory
_WAKE_BYTES = parse_quantity("16 GB", "B")  # the weights that `software.generator_wake` is for
_COPY_PASSES = 4  # a read and a write each to concatenate shards and to fill buckets


class WeightCollective(NamedTuple):
    """One collective of a weight synchronization, over all buckets.

    Fields:
        group: `shard`, `pipeline`, `tensor`, `expert` or `generators`.
        bytes: The gathered or broadcast size, summed over the calls.
    """

    op: Pattern
    group: str
    ranks: int
    bytes: Bytes
    calls: int
    time_s: Seconds


@dataclass(frozen=True, slots=True, kw_only=True)
class WeightSync:
    """The parts of one weight synchronization.

    Fields:
        site_bytes: What the collectives send between sites.
        copy_time: Copies within GPU memory.
        host_time: Python overhead per tensor, plus wake-up and loading of a colocated generator.
        offloaded_bytes, offload_time: For offloading the trainer's states during generation.
    """

    collectives: tuple[WeightCollective, ...]
    site_bytes: SiteBytes
    copy_time: Seconds
    host_time: Seconds
    offloaded_bytes: Bytes
    offload_time: Seconds

    @property
    def communication_time(self) -> Seconds:
        """The time of all collectives."""
        return sum(collective.time_s for collective in self.collectives)

    @property
    def time(self) -> Seconds:
        """The total time, during which neither the generators nor the trainer work."""
        return self.communication_time + self.copy_time + self.host_time + self.offload_time


def estimate_weight_sync(
    plan: ResolvedPlan, trainer: ResolvedPlan, memory: RolloutMemory, seed: int
) -> WeightSync:
    """Estimate one synchronization.

    Args:
        trainer: The plan of one update, whose cluster has only the trainer's GPUs.
    """
    cost_model = build_cost_model(plan)
    profile = plan.profile
    total_bytes = generator_dtype_bytes(plan) * plan.built_model.parameters
    num_buckets = ceil(total_bytes / (_BUCKET_FRACTION * plan.built_cluster.device.memory))
    slowdown = get_parameter(profile, "software.rl_weight_sync")
    collectives = []
    site_bytes: SiteBytes = defaultdict(float)
    for op, group, layout, num_bytes in _iter_collectives(plan, trainer):
        if layout.ranks > 1 and num_bytes:
            message = Message("weights", op, "shard", num_bytes / num_buckets)
            senders = _with_sites_in_order(plan) if op == "broadcast" else trainer
            bucket_time, bucket_site_bytes = _price_collective(senders, message, layout, seed)
            time = slowdown * num_buckets * bucket_time
            collectives.append(
                WeightCollective(op, group, int(layout.ranks), num_bytes, num_buckets, time)
            )
            for key, crossing_bytes in bucket_site_bytes.items():
                site_bytes[key] += num_buckets * crossing_bytes
    num_tensors = count_checkpoint_tensors(plan.built_model)
    host_time = num_tensors * get_parameter(profile, "software.weight_sync_host")
    if not get_rollout(plan).gpus:
        handover_time = get_parameter(profile, "software.weight_handover")
        host_time += handover_time * convert_to_unit(total_bytes, "GB")
        if get_rollout(plan).sleep:
            wake_time = get_parameter(profile, "software.generator_wake")
            host_time += wake_time * memory.generators.weight_bytes / _WAKE_BYTES
    offloaded_bytes = memory.offloaded_states
    if get_rl_traits(plan).offloads_after_each_phase:  # the weights are loaded to be gathered
        offloaded_bytes = memory.host_states["policy"].weights
    copy_bandwidth = estimate_host_rates(plan.built_cluster, profile).copy_bandwidth
    return WeightSync(
        collectives=tuple(collectives),
        site_bytes=site_bytes,
        copy_time=slowdown * _COPY_PASSES * total_bytes / cost_model.copy_bandwidth,
        host_time=slowdown * profile.components.host * host_time,
        offloaded_bytes=offloaded_bytes,
        offload_time=slowdown * 2 * offloaded_bytes / copy_bandwidth,
    )


def _iter_collectives(
    plan: ResolvedPlan, trainer: ResolvedPlan
) -> Iterator[tuple[Pattern, str, GroupLayout, Bytes]]:
    """Yield each collective's pattern, group and bytes, in the order in which they run."""
    model = plan.built_model
    dims = plan.parallelism.parallel_dims
    dtype_bytes = generator_dtype_bytes(plan)
    total_bytes = dtype_bytes * model.parameters
    expert_bytes = dtype_bytes * sum(
        count * layer.expert_parameters for layer, count in model.layer_counts.items()
    )
    dense_bytes = total_bytes - expert_bytes
    expert_layout = dims.device_layout("expert")
    expert_tp_size = 1 if dims.has_unsharded_experts else dims.tensor
    local_bytes = dense_bytes / dims.tensor + expert_bytes / (expert_layout.ranks * expert_tp_size)
    if plan.parallelism.zero == 3:
        yield "all-gather", "shard", dims.device_layout("shard"), local_bytes / dims.pipeline
    yield "all-gather", "pipeline", GroupLayout(dims.pipeline, dims.stage_stride), local_bytes
    yield "all-gather", "expert", expert_layout, expert_bytes / expert_tp_size
    tp_bytes = dense_bytes if dims.has_unsharded_experts else total_bytes
    yield "all-gather", "tensor", dims.device_layout("tensor"), tp_bytes
    if generator_gpus := get_rollout(plan).gpus:
        last_site_gpus = list_site_nodes(trainer.cluster)[-1] * trainer.cluster.gpus_per_node
        num_ranks = last_site_gpus + generator_gpus
        yield "broadcast", "generators", GroupLayout(num_ranks, 1), total_bytes


def _with_sites_in_order(plan: ResolvedPlan) -> ResolvedPlan:
    """Return the plan with consecutive ranks at each site; `site_axis` orders only the trainer."""
    parallelism = plan.parallelism.with_derived(site_axis=None)
    return replace(plan, source=plan.source.model_copy(update={"parallelism": parallelism}))


def _price_collective(
    plan: ResolvedPlan, message: Message, layout: GroupLayout, seed: int
) -> tuple[Seconds, SiteBytes]:
    """Return the time and the bytes between sites of a collective that all groups run at once.

    A broadcast has one group, of the plan's last GPUs.
    """
    num_devices = plan.cluster.num_devices
    num_ranks = int(layout.ranks) if message.pattern == "broadcast" else num_devices
    # The shard groups of this mesh have the size and stride of `layout`.
    dims = ParallelDims(layout.stride, num_ranks // layout.stride, 1, shard=layout.ranks)
    cost_model = replace(build_cost_model(plan), dims=dims, sites=None)
    if plan.cluster.has_graph:
        from rehearsal.simulator.engines.routing.workload_routing import make_traffic_builder  # noqa: PLC0415 - NumPy
        from rehearsal.simulator.prediction.step.site_bytes import count_crossing_bytes  # noqa: PLC0415 - NumPy

        placement = place_on_network(plan, seed)._replace(first_device=num_devices - num_ranks)
        builder = make_traffic_builder(plan, cost_model, placement)
        sent = SentMessage(message, (SimulatedRank(0, 0, 0, num_ranks),))
        if builder.shares_links(sent, has_switched_nodes=plan.cluster.node is None):
            traffic = builder.build_traffic(sent)
            kind = message.pattern, "weight-sync"
            site_bytes = count_crossing_bytes(builder.router, kind, [(traffic, 1)])
            return traffic.isolated_time(), site_bytes
    return float(cost_model.message_time(message)), {}


def count_checkpoint_tensors(model: Model) -> int:
    """Count the trainable tensors in Hugging Face's format, where each expert has its own."""
    return sum(
        count * _count_tensors(operator)
        for layer, count in model.layer_counts.items()
        for operator in layer.operators
        if operator.parameters
    )


def _count_tensors(operator: Operator) -> int:
    if isinstance(operator, ExpertLinear):
        is_gate_and_up = operator.split is Split.COLUMN and "gate" in operator.name
        return 2 * operator.num_experts if is_gate_and_up else operator.num_experts
    if isinstance(operator, Linear):
        return max(len(operator.split_sizes), 1) * (1 + operator.bias)
    return 1
