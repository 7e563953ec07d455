"""Ways to assign a model's blocks to pipeline stages."""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache
from heapq import heapify, heapreplace

from rehearsal.simulator.analyses.search.layer_costs import LayerCosts
from rehearsal.simulator.analyses.search.layout import Layout
from rehearsal.simulator.lowering.balance import balanced_sizes
from rehearsal.simulator.primitives.schedules.table import SCHEDULES

_STEPS = 8  # times are rounded to this fraction of a block's, so that results recur
_UNEQUAL = 1.25  # ratio of block times beyond which their order matters

Sizes = tuple[int, ...]


def partitions(layout: Layout, costs: LayerCosts) -> Iterator[Layout]:
    """`layout` with equal stages, and with stages that balance the GPUs' work."""
    blocks, count = costs.num_blocks, layout.num_stages
    layout = layout._replace(balance="layers", stages=None)
    if blocks % count == 0:
        yield layout
    if count > 1:
        for sizes in dict.fromkeys(_balanced(layout, costs)):
            if len(set(sizes)) > 1:
                yield layout._replace(stages=sizes)


def stage_sizes(layout: Layout, costs: LayerCosts) -> Sizes | None:
    """Blocks of each stage; None if the layout does not suit the model.

    For `balance = "time"` this is an approximation of what the engine will choose.
    """
    blocks, count = costs.num_blocks, layout.num_stages
    if layout.stages:
        return layout.stages if len(layout.stages) == count else None
    if layout.balance == "time" and blocks >= count:
        before, times, after = _relative_times(costs)
        return _contiguous(times, count, before, after)
    return None if blocks % count else (blocks // count,) * count


def _balanced(layout: Layout, costs: LayerCosts) -> Iterator[Sizes]:
    before, times, after = _relative_times(costs)
    count = layout.num_stages
    least = [1] * count
    if costs.first:
        least[0] = 0
    if costs.last < len(costs.outputs):
        least[-1] = 0
    if sum(least) > len(times):
        return
    pipeline = layout.schedule, layout.pipeline, layout.chunks
    yield _by_rank(pipeline, tuple(least), len(times), before, after)
    if max(times) > _UNEQUAL * min(times) and count <= len(times):
        yield _contiguous(times, count, before, after)


@lru_cache(maxsize=64)
def _relative_times(costs: LayerCosts) -> tuple[float, tuple[float, ...], float]:
    """Times of the embedding, the blocks and the head, in mean blocks [1]."""
    before, blocks, after = costs.times()
    scale = _STEPS / blocks.mean()
    rounded = (blocks * scale).round() / _STEPS
    ends = [round(time * scale) / _STEPS for time in (before, after)]
    return ends[0], tuple(rounded.tolist()), ends[1]


_contiguous = lru_cache(maxsize=4096)(balanced_sizes)


@lru_cache(maxsize=4096)
def _by_rank(
    pipeline: tuple[str, int, int], least: Sizes, blocks: int, before: float, after: float
) -> Sizes:
    """Give each block to the least loaded rank, and there to its shortest stage.

    With virtual stages, the busiest rank sets the pace, not the longest stage. Ties go
    to later ranks, which keep fewer activations.
    """
    schedule, ranks, chunks = pipeline
    held: dict[tuple[int, ...], list[int]] = {}
    for stage, owners in enumerate(SCHEDULES[schedule].placement(ranks, chunks)):
        held.setdefault(owners, []).append(stage)
    sizes, loads = list(least), [float(size) for size in least]
    loads[0] += before
    loads[-1] += after
    queue = [(sum(loads[s] for s in each), -each[0], each) for each in held.values()]
    heapify(queue)
    for _ in range(blocks - sum(least)):
        load, place, stages = queue[0]
        stage = min(reversed(stages), key=loads.__getitem__)
        sizes[stage] += 1
        loads[stage] += 1
        heapreplace(queue, (load + 1, place, stages))
    return tuple(sizes)
