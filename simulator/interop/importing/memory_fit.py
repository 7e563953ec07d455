"""Revise the guessed values of an imported plan so that it fits in GPU memory."""

from __future__ import annotations

from collections.abc import Iterator

from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.interop.importing.cluster_inference import add_default_network
from rehearsal.simulator.interop.importing.plan_builder import PlanBuilder
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.defaults import fits_in_memory

_FALLBACK_MODELS = ("gpt2-medium", "gpt2", "bert-base")
_MAX_DOUBLINGS = 7


def resize_to_fit(builder: PlanBuilder) -> PlanBuilder:
    """Return the plan if it fits in memory, or else the first variant that does.

    A guessed node count is doubled, and a guessed model is replaced by a smaller one.
    """
    return next(filter(_builder_fits, (builder, *_iter_variants(builder))), builder)


def _builder_fits(builder: PlanBuilder) -> bool:
    try:
        return fits_in_memory(Plan.from_mapping(builder.to_mapping()))
    except RehearsalError:
        return False


def _iter_variants(builder: PlanBuilder) -> Iterator[PlanBuilder]:
    is_deepspeed = builder.values.get("training.library") == "deepspeed"
    if is_deepspeed and "parallelism.recompute" not in builder.values:
        # Without keys this is a copy, which leaves the original unchanged.
        builder = builder.copy_without()
        builder.guess("parallelism.recompute", "full", "the job does not fit without it")
        yield builder
    if builder.is_guess("cluster.nodes"):
        num_nodes, global_batch_size = (
            builder.get_int("cluster.nodes"),
            builder.get_int("batch.global"),
        )
        for power in range(1, _MAX_DOUBLINGS + 1):
            larger = builder.copy_without("cluster.nodes")
            remark = "doubled until the job fits in memory"
            larger.guess("cluster.nodes", num_nodes * 2**power, remark)
            if builder.is_batch_local:
                note = builder.notes.get("batch.global", "")
                larger.set("batch.global", global_batch_size * 2**power, note)
            add_default_network(larger)
            yield larger
    if builder.is_guess("model.name"):
        for name in _FALLBACK_MODELS:
            smaller = builder.copy_without()
            smaller.values["model.name"] = name
            yield smaller
