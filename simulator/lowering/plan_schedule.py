"""The schedule of a plan."""

from __future__ import annotations

from functools import lru_cache

from rehearsal.models.model import Model
from rehearsal.simulator.lowering.layers.saved_activations import (
    saved_activation_bytes,
    saved_for_weights,
)
from rehearsal.simulator.lowering.layers.shares import layer_share
from rehearsal.simulator.lowering.stage_work import computed_share
from rehearsal.simulator.planning.layer_settings import layer_settings
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.primitives.schedules.actions import Schedule
from rehearsal.simulator.primitives.schedules.automatic import Times
from rehearsal.simulator.primitives.schedules.pairs import Pairs
from rehearsal.simulator.primitives.schedules.table import SCHEDULES, schedule
from rehearsal.topologies.units import Ratio

_LONGEST = 20_000  # passes forward of a schedule that is worth its memory
_known_schedule = lru_cache(maxsize=32)(schedule)


def rows_of(plan: Plan, times: Times | None = None, *, microbatches: int | None = None) -> Schedule:
    """The plan's schedule, one row per pipeline rank.

    Args:
        plan: whose schedule it is.
        times: that an automatic schedule goes by; left out, equal ones.
        microbatches: of a step; left out, the plan's [1].
    """
    mesh = plan.parallelism
    number = microbatches or plan.num_microbatches
    is_long = number * mesh.num_stages > _LONGEST
    return (schedule if is_long else _known_schedule)(
        mesh.schedule,
        mesh.pipeline,
        number,
        mesh.virtual_stages,
        times=times or Times(),
        limit=mesh.memory_limit,
        is_paired=mesh.passes_overlap,
    )


def pairs_of(plan: Plan, rows: Schedule) -> Pairs:
    """Passes of a plan's schedule that run as one."""
    mesh = plan.parallelism
    pairs = SCHEDULES[mesh.schedule].pairs
    return pairs(rows) if pairs is not None and mesh.passes_overlap else {}


def weight_share(plan: Plan, model: Model) -> Ratio:
    """Fraction of a block's activations that stays from I to W."""
    block = next(layer for layer in model.layers if layer.role == "block")
    mesh = plan.parallelism
    share, recompute = computed_share(plan), layer_settings(mesh, block).recompute
    share = layer_share(mesh, block, share)
    kept = saved_activation_bytes(block, share, recompute)
    return min(saved_for_weights(block, share) / kept, 1.0) if kept else 1.0
