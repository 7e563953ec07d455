"""The sections that `--explain` adds to the report."""

# ruff: noqa: PLC0415 - optional sections import their modules only when printed

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import asdict

from rehearsal.simulator.output.findings.answer import format_details, select_findings
from rehearsal.simulator.output.reporting.communication_table import format_communication_table
from rehearsal.simulator.output.reporting.critical_path import format_critical_path
from rehearsal.simulator.output.reporting.labels import (
    COMPONENT_LABELS,
    MEMORY_LABELS,
    cluster_noun,
    format_stage_sizes,
    list_components,
    pluralize,
)
from rehearsal.simulator.output.reporting.narrowing_advice import rank_unknowns
from rehearsal.simulator.output.reporting.report_findings import list_findings
from rehearsal.simulator.output.reporting.rollout import format_rollout
from rehearsal.simulator.output.reporting.run_cost_report import format_run_cost
from rehearsal.simulator.output.reporting.summary import (
    format_calibration,
)
from rehearsal.simulator.output.reporting.table_formatting import format_seconds
from rehearsal.simulator.output.reporting.text_layout import format_labelled_rows, wrap_line
from rehearsal.simulator.output.reporting.unknowns import format_ranking
from rehearsal.simulator.output.reporting.workers import format_workers
from rehearsal.simulator.planning.hardware.node_devices import has_equal_steps, has_mixed_devices
from rehearsal.simulator.prediction.intervals.step_uncertainty import get_uncertainty
from rehearsal.simulator.prediction.results.prediction import Prediction, list_node_hosts
from rehearsal.units import format_memory

_NUM_CONTRIBUTIONS = 12


def format_explanation(result: Prediction, num_contributions: int | None = None) -> str:
    """Format the further findings, the unknowns, the collectives and the critical path."""
    step = result.rollout.update if result.rollout else result
    sections = [
        format_details(select_findings(list_findings(result), "detail")),
        format_ranking(rank_unknowns(result)),
        format_labelled_rows(_iter_detail_rows(result)),
        format_rollout(result.rollout) if result.rollout else "",
        format_workers(result.run) if result.run and not has_equal_steps(result.plan) else "",
        _format_cost(result),
        "  one policy update in detail" if result.rollout else "",
        format_communication_table(step),
        _format_network(step),
        format_critical_path(result, num_shown=num_contributions or _NUM_CONTRIBUTIONS),
        f"  {result.engine} engine, plan hash {str(result.provenance['plan_sha256'])[:12]}",
    ]
    return "\n\n".join(filter(None, sections))


def _iter_detail_rows(result: Prediction) -> Iterator[tuple[str, str]]:
    job = result.job
    places = []
    if has_mixed_devices(result.plan.cluster):
        places.append(f"on {result.memory_device.name}")
    if job.plan.parallelism.pipeline > 1:
        places.append(f"on pipeline rank {result.memory_rank}")
        yield "pipeline", f"layers per stage: {format_stage_sizes(job.layers_per_stage)}"
    if hosts := list_node_hosts(result):
        servers = ", then of the servers" if len(hosts) > result.plan.cluster.nodes else ""
        yield "placement", f"hosts of the nodes{servers}: {list(hosts)}"
    yield "peak memory", " ".join(["reached", *places, f"in the {result.memory_when}"])
    if result.memory.updating:
        states_text = format_memory(result.memory.states)
        yield "", f"model states alone take {states_text} during the optimizer step"
    if result.memory.graph_pool:
        yield (
            "",
            f"CUDA graphs hold {format_memory(result.memory.graph_pool)} of the unallocated memory",
        )
    sizes = asdict(result.host_memory).items()
    yield "offloaded", ", ".join(f"{MEMORY_LABELS[k]} {format_memory(n)}" for k, n in sizes if n)
    if result.rollout:
        times = list_components(result.breakdown).items()
        parts = (f"{COMPONENT_LABELS[key]} {format_seconds(time)}" for key, time in times if time)
        yield "breakdown", ", ".join(parts)
    elif job.cost_model.straggler_factor > 1:
        # The cost model folds this wait into the compute time, so it is recovered from the factor.
        wait = format_seconds(
            (1 - 1 / job.cost_model.straggler_factor) * result.breakdown.compute_s
        )
        devices_text = pluralize(job.plan.world_size, cluster_noun(result.plan.cluster))
        yield "compute", f"includes {wait} waiting for the slowest of {devices_text}"
    if result.hfu > result.mfu:
        yield "HFU", f"{result.hfu:.1%}, including recomputation"
    yield "calibration", f"{format_calibration(result)} (details: --sources)"


def _format_cost(result: Prediction) -> str:
    run_section = result.plan.run
    cost = result.cost
    if cost is None or run_section is None:
        return ""
    uncertainty = get_uncertainty(result)
    return format_run_cost(cost, run_section, uncertainty, cluster_noun(result.plan.cluster))


def _format_network(result: Prediction) -> str:
    if result.routed is None:
        return ""
    from rehearsal.simulator.output.reporting.network import format_network

    return "\n".join(map(wrap_line, format_network(result).splitlines()))
