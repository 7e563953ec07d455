"""Give each emulated host of a synchronous plan the speed and the layers of its full-size nodes.

A slow node costs time only where its stage or replica is the slowest, so hosts keep their places in
the mesh. Where a few layers cannot have the proportions of the stages, slowdowns make up for it.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import ceil
from typing import NamedTuple

from rehearsal.calibration.backend.plan_support.uneven_split import count_blocks_per_rank
from rehearsal.calibration.backend.shrinking.host_layout import HostLayout
from rehearsal.calibration.backend.shrinking.uneven_shares import (
    find_extremes,
    reduce_shares,
    select_indices,
)
from rehearsal.simulator.planning.hardware.node_devices import list_node_kinds, with_uniform_device
from rehearsal.simulator.planning.network.non_blocking_network import with_ideal_network
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.workers.step_time_noise import non_communication_time
from rehearsal.units import Ratio, Seconds

_EVEN_STAGE_LAYERS = 2


class HostWork(NamedTuple):
    """What sets the hosts of a scale model apart.

    Fields:
        slowdowns: The factor on each host's kernel times, in rank order. The smallest is 1.
        layers_per_stage: The layers in a stage of each pipeline rank; empty for the default.
    """

    slowdowns: Sequence[Ratio]
    layers_per_stage: Sequence[int] = ()


def shrink_host_work(
    plan: ResolvedPlan, full: HostLayout, small: HostLayout, max_layers: int
) -> HostWork:
    """Return the slowdowns and stages with which the reduced hosts are loaded as the nodes are."""
    num_stages = full.pipeline if small.pipeline > 1 else 1
    times_by_replica = _time_stages_of_replicas(plan, num_stages)
    slowest_times = [max(times) for times in times_by_replica]
    replicas = [times_by_replica[n] for n in select_slowest_quantiles(slowest_times, small.data)]

    # The stage that decides the step comes first, and then those that make the split uneven.
    blocks = _count_stage_blocks(plan, num_stages)
    loads = [count * max(times[stage] for times in replicas) for stage, count in enumerate(blocks)]
    bottleneck, _ = find_extremes(loads)
    other_extreme = max(range(num_stages), key=lambda n: abs(blocks[n] - blocks[bottleneck]))
    stages = select_indices(num_stages, small.pipeline, (bottleneck, other_extreme))
    layers = reduce_shares([blocks[stage] for stage in stages], max_layers)
    if len(set(layers)) == 1:
        layers = [_EVEN_STAGE_LAYERS] * len(layers)

    layer_times = []
    for stage, num_layers in zip(stages, layers, strict=True):
        for times in replicas:
            layer_time = times[stage] * blocks[stage] / num_layers
            layer_times += [layer_time] * (small.tensor * small.context)
    slowdowns = [time / min(layer_times) for time in layer_times]
    parallelism = plan.parallelism
    has_own_stages = parallelism.stages is not None or parallelism.balance == "time"
    return HostWork(slowdowns, layers if has_own_stages and small.pipeline > 1 else ())


def select_slowest_quantiles(times: Sequence[Seconds], count: int) -> list[int]:
    """Return the index of the slowest in each of `count` quantiles, so that one slow node remains.

    >>> select_slowest_quantiles([1.0, 3.0, 1.0, 1.0], 2)
    [1, 2]
    """
    by_time = sorted(range(len(times)), key=times.__getitem__)
    return sorted(by_time[ceil(n * len(times) / count) - 1] for n in range(1, count + 1))


def _count_stage_blocks(plan: ResolvedPlan, num_stages: int) -> list[int]:
    """Return the relative number of blocks in each of a few groups of consecutive PP ranks."""
    blocks = count_blocks_per_rank(plan) or [1] * plan.parallelism.pipeline
    size = len(blocks) // num_stages
    # A stage without blocks still has the embedding or the head.
    return [max(sum(blocks[start : start + size]), 1) for start in range(0, len(blocks), size)]


def _time_stages_of_replicas(plan: ResolvedPlan, num_stages: int) -> list[list[Seconds]]:
    """Return the time of the slowest node in each of `num_stages` parts of each DP replica."""
    parallelism = plan.parallelism
    dims = parallelism.parallel_dims
    ranks_per_replica = parallelism.tensor * parallelism.context
    node_times = _time_nodes(plan)
    times = [[0.0] * num_stages for _ in range(parallelism.data)]
    for device in range(plan.world_size):
        pp_rank, index_in_stage = dims.locate_device(device)
        replica_times = times[index_in_stage // ranks_per_replica]
        stage = pp_rank * num_stages // parallelism.pipeline
        node_time = node_times[device // plan.cluster.gpus_per_node]
        replica_times[stage] = max(replica_times[stage], node_time)
    return times


def _time_nodes(plan: ResolvedPlan) -> list[Seconds]:
    """Return the step time of a cluster of each node's kind, on a network that delays nothing."""
    kinds = list_node_kinds(plan.cluster)
    if len(set(kinds)) == 1:
        return [1.0] * len(kinds)  # only their ratios matter
    # Measured times would make every GPU type as fast as the one that was measured.
    estimated = plan.source.replace({"device_step": None, "stage_times": None})
    steps = {
        name: predict(with_ideal_network(with_uniform_device(estimated, name, plan.source)))
        for name in {kind.device for kind in kinds}
    }
    times = []
    for kind in kinds:
        step = steps[kind.device]
        times.append(step.step_time_s + (kind.slowdown - 1) * non_communication_time(step))
    return times
