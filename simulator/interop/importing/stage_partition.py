"""Partition blocks into pipeline stages when they do not divide evenly."""

from __future__ import annotations

from collections.abc import Sequence

from rehearsal.simulator.interop.importing.plan_builder import PlanBuilder

MAX_BLOCKS = 100_000  # validation rejects larger models anyway


def partition_blocks(
    builder: PlanBuilder, num_layers: int, counts_embedding_and_head: Sequence[bool]
) -> None:
    """Set `parallelism.stages` if the stages get different numbers of blocks.

    Args:
        counts_embedding_and_head: Whether the embedding, and the output head, count as a block.
    """
    num_stages = builder.get_int("parallelism.pipeline")
    num_stages *= builder.get_int("parallelism.virtual_stages")
    num_effective_blocks = num_layers + sum(counts_embedding_and_head)
    if (
        "parallelism.stages" in builder.values
        or not num_stages <= num_effective_blocks <= MAX_BLOCKS
    ):
        return
    base_size, remainder = divmod(num_effective_blocks, num_stages)
    blocks_per_stage = [base_size + (stage < remainder) for stage in range(num_stages)]
    blocks_per_stage[0] -= counts_embedding_and_head[0]
    blocks_per_stage[-1] -= counts_embedding_and_head[1]
    if len(set(blocks_per_stage)) > 1:
        note = (
            "counting the embedding or head"
            if any(counts_embedding_and_head)
            else "as even as possible"
        )
        builder.set("parallelism.stages", blocks_per_stage, f"layers per stage, {note}")
