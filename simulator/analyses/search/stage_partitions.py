"""Ways to assign a model's blocks to pipeline stages."""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache
from heapq import heapify, heapreplace

from rehearsal.simulator.analyses.search.layer_costs import LayerCosts
from rehearsal.simulator.analyses.search.parallel_layout import Layout
from rehearsal.simulator.lowering.stage_balance import balance_stages
from rehearsal.simulator.primitives.schedules.registry import SCHEDULES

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
        for blocks_per_stage in dict.fromkeys(_iter_balanced_sizes(layout, costs)):
            if len(set(blocks_per_stage)) > 1:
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


def _iter_balanced_sizes(layout: Layout, costs: LayerCosts) -> Iterator[StageSizes]:
    embedding_time, block_times, head_time = costs.relative_times
    num_stages = layout.num_stages
    min_blocks = [1] * num_stages
    # The embedding and the head can each fill a stage without any block.
    if costs.block_start:
        min_blocks[0] = 0
    if costs.block_end < len(costs.output_bytes):
        min_blocks[-1] = 0
    if sum(min_blocks) > len(block_times):
        return
    pipeline = layout.schedule, layout.pipeline, layout.chunks
    yield _balance_by_rank(pipeline, tuple(min_blocks), len(block_times), embedding_time, head_time)
    are_unequal = max(block_times) > _UNEQUAL_BLOCK_RATIO * min(block_times)
    if are_unequal and num_stages <= len(block_times):
        yield balance_stages(block_times, num_stages, embedding_time, head_time)


@lru_cache(maxsize=4096)
def _balance_by_rank(
    pipeline: tuple[str, int, int],
    min_blocks: StageSizes,
    num_blocks: int,
    embedding_time: float,
    head_time: float,
) -> StageSizes:
    """Assign each block to the shortest stage of the least loaded rank.

    With virtual stages, the busiest rank limits throughput, not the longest stage. Ties go to later
    ranks, which hold fewer activations.
    """
    schedule, pp_size, num_chunks = pipeline
    stages_by_owner: dict[tuple[int, ...], list[int]] = {}
    for stage, owners in enumerate(SCHEDULES[schedule].placement(pp_size, num_chunks)):
        stages_by_owner.setdefault(owners, []).append(stage)
    blocks_per_stage = list(min_blocks)
    stage_loads = [float(size) for size in min_blocks]
    stage_loads[0] += embedding_time
    stage_loads[-1] += head_time
    queue = [
        (sum(stage_loads[stage] for stage in owned_stages), -owned_stages[0], owned_stages)
        for owned_stages in stages_by_owner.values()
    ]
    heapify(queue)
    for _ in range(num_blocks - sum(min_blocks)):
        load, tie_breaker, stages = queue[0]
        stage = min(reversed(stages), key=stage_loads.__getitem__)
        blocks_per_stage[stage] += 1
        stage_loads[stage] += 1
        heapreplace(queue, (load + 1, tie_breaker, stages))
    return tuple(blocks_per_stage)
