"""What the answer of a search on unequal nodes adds: the winner's split, and the fastest type."""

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
from rehearsal.simulator.analyses.search.proposed_layouts import measure_effect
from rehearsal.simulator.analyses.search.search_data import FastestType, SearchData
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.output.reporting.key_words import name_gpu_type
from rehearsal.simulator.output.table import build_row
from rehearsal.simulator.planning.variants import GROUPS_KEY
from rehearsal.simulator.prediction.sweeping.points import SweepPoint

_MAX_LISTED_COUNTS = 8


def compare_with_fastest_type(search: SearchData) -> Finding | None:
    """Compare the winner with the best layout on the fastest GPU type alone, if it has one."""
    alone = search.fastest_type
    if alone is None:
        return None
    gpus = f"{alone.num_gpus:,} {name_gpu_type(alone.device)}"
    point = alone.point
    if point is None:
        return Finding("scaling", f"on the {gpus} alone, no layout fits safely", key=GROUPS_KEY)
    winner = search.ranked[0]
    assert point.measures and winner.measures  # noqa: PT018 - narrows types
    gain = winner.measures.throughput / point.measures.throughput
    figures = {"ratio": gain, "step_time_s": point.measures.step_time_s}
    totals = f"{STEP_TIME.format_cell(point)} per step"
    if COST.get(point) is not None:
        totals += f" and {COST.format_cell(point)} (budget: {COST_BUDGET.format_cell(point)})"
        figures |= build_row([COST, COST_BUDGET], point)
    if gain >= MIN_LEAD:
        verdict = f"the other GPUs add {100 * (gain - 1):,.0f} % to the throughput of the {gpus}"
    elif gain >= 1:
        verdict = f"the other GPUs hardly help the {gpus}"
    else:
        verdict = f"the job is faster on the {gpus} alone"
    sizes = format_parallel_sizes(Layout.from_point(point))
    return Finding(
        "scaling",
        verdict,
        key=GROUPS_KEY,
        figures=figures,
        overrides=alone.overrides,
        plan=search.request.plan,
        effect=measure_effect(point, search.own),
        details=(f"on those alone, the fastest is {sizes}, at {totals}",),
    )


def list_split_findings(winner: SweepPoint) -> list[Finding]:
    """Give the layers and micro-batches of a layout on unequal nodes, where they differ."""
    if not (winner.plan and winner.plan.cluster.has_unequal_nodes):
        return []
    plan = get_resolved_point_plan(winner)
    layers = [0] * plan.parallelism.pipeline
    stages = zip(get_layers_per_stage(winner) or (), plan.parallelism.placement, strict=True)
    for num_layers, ranks in stages:
        layers[ranks[0]] += num_layers
    findings = []
    if len(set(layers)) > 1:
        text = f"the winner's pipeline ranks have {_format_counts(layers)} layers"
        findings.append(Finding("needs", text, key="parallelism.stages"))
    microbatches = plan.microbatches_per_replica
    if len(set(microbatches)) > 1:
        text = f"the winner's replicas run {_format_counts(microbatches)} micro-batches"
        findings.append(Finding("needs", text, key="batch.balance"))
    return findings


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
