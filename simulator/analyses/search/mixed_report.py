"""What the report of a search on unequal nodes adds: the winner's split, and the fastest type."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from rehearsal.parsing.name_matching import join_names
from rehearsal.simulator.analyses.order_confidence import MIN_LEAD
from rehearsal.simulator.analyses.point_columns import COST, COST_BUDGET
from rehearsal.simulator.analyses.search.layout_columns import STEP_TIME
from rehearsal.simulator.analyses.search.layout_formatting import (
    format_parallel_sizes,
    get_layers_per_stage,
)
from rehearsal.simulator.analyses.search.parallel_layout import Layout, get_resolved_point_plan
from rehearsal.simulator.analyses.search.search_data import FastestType, SearchData
from rehearsal.simulator.output.reporting.key_words import name_gpu_type
from rehearsal.simulator.prediction.sweeping.points import SweepPoint

_MAX_LISTED_COUNTS = 8


def describe_fastest_type(search: SearchData) -> str:
    """Compare the winner with the best layout on the fastest GPU type alone; empty without one."""
    alone = search.fastest_type
    if alone is None:
        return ""
    gpus = f"{alone.num_gpus:,} {name_gpu_type(alone.device)}"
    point = alone.point
    if point is None:
        return f"On the {gpus} alone, no layout fits safely."
    winner = search.ranked[0]
    assert point.measures and winner.measures  # noqa: PT018 - narrows types
    figures = f"{STEP_TIME.format_cell(point)} per step"
    if COST.get(point) is not None:
        figures += f" and {COST.format_cell(point)} (budget: {COST_BUDGET.format_cell(point)})"
    sizes = format_parallel_sizes(Layout.from_point(point))
    gain = winner.measures.throughput / point.measures.throughput
    if gain >= MIN_LEAD:
        verdict = f"the other GPUs add {100 * (gain - 1):,.0f} % to the throughput"
    elif gain >= 1:
        verdict = "the other GPUs hardly help"
    else:
        verdict = "the job is faster without the other GPUs"
    return f"On the {gpus} alone, the fastest is {sizes}, at {figures}, so {verdict}."


def describe_work_split(winner: SweepPoint) -> str:
    """Give the layers and micro-batches of a layout on unequal nodes, where they differ."""
    if not (winner.plan and winner.plan.cluster.has_unequal_nodes):
        return ""
    plan = get_resolved_point_plan(winner)
    layers = [0] * plan.parallelism.pipeline
    stages = zip(get_layers_per_stage(winner) or (), plan.parallelism.placement, strict=True)
    for num_layers, ranks in stages:
        layers[ranks[0]] += num_layers
    clauses = []
    if len(set(layers)) > 1:
        clauses.append(f"its pipeline ranks have {_format_counts(layers)} layers")
    microbatches = plan.microbatches_per_replica
    if len(set(microbatches)) > 1:
        clauses.append(f"its replicas run {_format_counts(microbatches)} micro-batches")
    return f"The winner splits the work unevenly: {', and '.join(clauses)}." if clauses else ""


def _format_counts(counts: Sequence[int]) -> str:
    if len(counts) > _MAX_LISTED_COUNTS:
        return f"{min(counts):,} to {max(counts):,}"
    return join_names((f"{count:,}" for count in counts), "and")


def build_fastest_type_json(alone: FastestType) -> dict[str, Any]:
    """Return the best layout on the fastest GPU type as JSON data; its figures may be None."""
    metrics = alone.point.measures if alone.point else None
    return {
        "device": alone.device,
        "devices": alone.num_gpus,
        "set": dict(alone.overrides),
        "step_time_s": metrics.step_time_s if metrics else None,
        "cost_usd": COST.get(alone.point) if alone.point else None,
        "cost_budget_usd": COST_BUDGET.get(alone.point) if alone.point else None,
    }
