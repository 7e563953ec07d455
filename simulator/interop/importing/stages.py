"""Blocks of a pipeline's stages where they do not divide evenly."""

from __future__ import annotations

from rehearsal.simulator.interop.importing.draft import Draft

MOST_BLOCKS = 100_000  # beyond which a plan is refused anyway


def divide_blocks(draft: Draft, layers: int, *, counts_ends: bool) -> None:
    """Say how many blocks each stage has, where that is not as many for all.

    Args:
        draft: with the pipeline's degree.
        layers: blocks.
        counts_ends: whether the embedding and the head count as a block each.
    """
    stages = draft.number("parallelism.pipeline")
    stages *= draft.number("parallelism.virtual_stages")
    parts = layers + 2 * counts_ends
    if "parallelism.stages" in draft.values or not stages <= parts <= MOST_BLOCKS:
        return
    each, over = divmod(parts, stages)
    blocks = [each + (place < over) for place in range(stages)]
    blocks[0] -= counts_ends
    blocks[-1] -= counts_ends
    if len(set(blocks)) > 1:
        note = (
            (
                "layers per stage; the embedding and the output head count as one layer"
                " each"
            )
            if counts_ends
            else ""
        )
        draft.set(
            "parallelism.stages",
            blocks,
            note or "layers per stage, as even as possible",
        )
