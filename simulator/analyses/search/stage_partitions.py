"""Ways to assign a model's blocks to pipeline stages."""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache
from heapq import heapify, heapreplace
from itertools import accumulate
from math import inf

from rehearsal.simulator.analyses.search.layer_costs import LayerCosts
from rehearsal.simulator.analyses.search.parallel_layout import Layout
from rehearsal.simulator.lowering.stage_balance import StageCost, balance_stages, split_blocks
from rehearsal.simulator.primitives.schedules.registry import SCHEDULES
from rehearsal.units import Ratio

_UNEQUAL_BLOCK_RATIO = 1.25  # ratio of block times beyond which their order matters

StageSizes = tuple[int, ...]


def iter_stage_partitions(layout: Layout, costs: LayerCosts) -> Iterator[Layout]:
    """Yield `layout` with equally sized pipeline stages, and with load-balanced ones."""
    num_blocks = costs.num_blocks
    num_stages = layout.num_stages
    layout = layout._replace(balance="layers", stages=None)
    if num_blocks % num_stages == 0:
        yield layout
    if num_stages > 1:
        options = balance_by_speed(layout, costs), balance_unequal_blocks(layout, costs)
        for blocks_per_stage in dict.fromkeys(options):
            if blocks_per_stage and len(set(blocks_per_stage)) > 1:
                yield layout._replace(stages=blocks_per_stage)


def get_blocks_per_stage(layout: Layout, costs: LayerCosts) -> StageSizes | None:
    """Return the transformer blocks per pipeline stage, or None if they cannot be split so.

    For `balance = "time"` this approximates what the engine will choose.
    """
    num_blocks = costs.num_blocks
    num_stages = layout.num_stages
    if layout.stages:
        return layout.stages if len(layout.stages) == num_stages else None
    if layout.balance == "time" and num_blocks >= num_stages:
        embedding_time, block_times, head_time = costs.relative_times
        return balance_stages(block_times, num_stages, embedding_time, head_time)
    return None if num_blocks % num_stages else (num_blocks // num_stages,) * num_stages


def balance_by_speed(
    layout: Layout,
    costs: LayerCosts,
    rank_times: tuple[Ratio, ...] | None = None,
    max_blocks: tuple[int, ...] | None = None,
) -> StageSizes | None:
    """Return the blocks per stage that load all pipeline ranks equally; None if there are none.

    Args:
        rank_times: The relative time of a block on each rank. Default: equal.
        max_blocks: The most blocks that each rank may get.
    """
    embedding_time, block_times, head_time = costs.relative_times
    min_blocks = [1] * layout.num_stages
    # The embedding and the head can each fill a stage without any block.
    if costs.block_start:
        min_blocks[0] = 0
    if costs.block_end < len(costs.output_bytes):
        min_blocks[-1] = 0
    num_blocks = len(block_times)
    if sum(min_blocks) > num_blocks:
        return None
    pipeline = layout.schedule, layout.pipeline, layout.chunks
    return _balance_by_rank(
        pipeline,
        tuple(min_blocks),
        (embedding_time, num_blocks, head_time),
        rank_times or (1.0,) * layout.pipeline,
        max_blocks or (num_blocks,) * layout.pipeline,
    )


def balance_unequal_blocks(
    layout: Layout, costs: LayerCosts, rank_times: tuple[Ratio, ...] | None = None
) -> StageSizes | None:
    """Return the split with the shortest longest stage; None if the blocks are about equal."""
    embedding_time, block_times, head_time = costs.relative_times
    num_blocks = len(block_times)
    if max(block_times) <= _UNEQUAL_BLOCK_RATIO * min(block_times):
        return None
    if layout.num_stages > num_blocks:
        return None
    if rank_times is None:
        return balance_stages(block_times, layout.num_stages, embedding_time, head_time)
    extra_times = {layout.num_stages - 1: head_time, 0: embedding_time}
    placement = SCHEDULES[layout.schedule].placement(layout.pipeline, layout.chunks)
    stages = []
    for stage, owners in enumerate(placement):
        factor = max(rank_times[rank] for rank in owners)
        prefix_times = [factor * time for time in accumulate(block_times, initial=0.0)]
        stages.append(StageCost(prefix_times, factor * extra_times.get(stage, 0.0), 1, num_blocks))
    return split_blocks(stages)


@lru_cache(maxsize=4096)
def _balance_by_rank(
    pipeline: tuple[str, int, int],
    min_blocks: StageSizes,
    model: tuple[float, int, float],
    rank_times: tuple[Ratio, ...],
    max_blocks: tuple[int, ...],
) -> StageSizes | None:
    """Assign each block to the shortest stage of the rank that ends first with it.

    With virtual stages, the busiest rank limits throughput, not the longest stage. Ties go to later
    ranks, which hold fewer activations.

    Args:
        model: The time of the embedding, the number of blocks and the time of the head, in blocks.
    """
    schedule, pp_size, num_chunks = pipeline
    embedding_time, num_blocks, head_time = model
    stages_by_owner: dict[tuple[int, ...], list[int]] = {}
    for stage, owners in enumerate(SCHEDULES[schedule].placement(pp_size, num_chunks)):
        stages_by_owner.setdefault(owners, []).append(stage)
    blocks_per_stage = list(min_blocks)
    stage_loads = [float(size) for size in min_blocks]
    stage_loads[0] += embedding_time
    stage_loads[-1] += head_time
    queue = []
    for owners, stages in stages_by_owner.items():
        block_time = max(map(rank_times.__getitem__, owners))
        end = block_time * (1 + sum(map(stage_loads.__getitem__, stages)))
        room = max_blocks[owners[0]] - sum(map(min_blocks.__getitem__, stages))
        queue.append((end if room > 0 else inf, -stages[0], stages, block_time, room))
    heapify(queue)
    for _ in range(num_blocks - sum(min_blocks)):
        end, tie_breaker, stages, block_time, room = queue[0]
        if end == inf:
            return None
        stage = min(reversed(stages), key=stage_loads.__getitem__)
        blocks_per_stage[stage] += 1
        stage_loads[stage] += 1
        end = end + block_time if room > 1 else inf
        heapreplace(queue, (end, tie_breaker, stages, block_time, room - 1))
    return tuple(blocks_per_stage)
