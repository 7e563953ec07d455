"""The text report of a predicted Faiss-style vector similarity search."""

from __future__ import annotations

from collections.abc import Sequence

from rehearsal.simulator.findings import Finding
from rehearsal.simulator.output.findings.as_text import format_findings
from rehearsal.simulator.output.reporting.labels import (
    cluster_noun,
    device_noun,
    format_nodes,
)
from rehearsal.simulator.output.reporting.plausibility_warnings import MAX_PLAUSIBLE_TIME
from rehearsal.simulator.output.reporting.table_formatting import format_rate
from rehearsal.simulator.prediction.similarity_search.search_prediction import (
    SCAN_EFFICIENCY,
    SimilaritySearchResult,
)
from rehearsal.units import format_memory, format_quantity


def format_similarity_search_report(
    result: SimilaritySearchResult, findings: Sequence[Finding]
) -> str:
    """Format a Faiss-style vector search's query time, throughput, breakdown and memory."""
    plan = result.plan
    search_section = result.plan.similarity_search
    cluster = plan.build_cluster()
    cluster_text = format_nodes(cluster.num_nodes, cluster.gpus_per_node, cluster.device)
    scanned_bytes_text = format_quantity(result.codes_per_query * search_section.code_bytes, "B")
    batch_time_text = format_quantity(result.batch_time_s, "s")
    index = "unsharded index" if plan.num_shards == 1 else f"index in {plan.num_shards} shards"
    if plan.num_replicas > 1:
        index += f", {plan.num_replicas} replicas"

    # The headline figures are per query, and the breakdown is per batch of queries.
    lines = [
        plan.title or "similarity search",
        (
            f"  {search_section.vectors:,.0f} vectors, {search_section.code_bytes} B PQ codes,"
            f" {search_section.cells:,} IVF cells, {search_section.probes:,} probed per query"
        ),
        f"  {index}: {cluster_text}",
        "",
        f"  time per query  {format_quantity(result.query_time_s, 's')}",
        f"  throughput      {format_rate(result.queries_per_s)} queries/s",
        "",
    ]

    lines.append(
        f"  time breakdown of a batch of {search_section.batch:,} queries ({batch_time_text})"
    )
    for name, time in (
        ("coarse quantization", result.breakdown.cells_s),
        ("PQ tables and scan", result.breakdown.scan_s),
        ("communication", result.breakdown.exchange_s),
    ):
        percentage = f"{time / result.batch_time_s:.1%}"
        lines.append(f"    {name:<22}{format_quantity(time, 's'):>10}{percentage:>8}")
    lines += [
        "",
        f"  each query scans {result.codes_per_query:,.0f} codes ({scanned_bytes_text})",
        _format_scan_rate(result),
        _format_memory(result),
    ]
    if findings:
        lines += ["", format_findings(findings)]
    return "\n".join(lines) + "\n"


def list_similarity_search_findings(result: SimilaritySearchResult) -> list[Finding]:
    """Warn if a search is implausibly slow."""
    if result.batch_time_s <= MAX_PLAUSIBLE_TIME:
        return []
    time = format_quantity(result.batch_time_s, "s")
    return [Finding("warning", f"{time} per batch is implausible: check probes and scan_rate")]


def _format_scan_rate(result: SimilaritySearchResult) -> str:
    rate = format_quantity(result.scan_rate, "B/s")
    text = f"  scan rate {rate} per {cluster_noun(result.plan.cluster)}"
    if result.plan.similarity_search.scan_rate is None:
        text += f", {SCAN_EFFICIENCY:.0%} of memory bandwidth"
        text += " (override with similarity_search.scan_rate)"
    return text


def _format_memory(result: SimilaritySearchResult) -> str:
    memory = result.memory
    device = result.plan.build_cluster().device
    components = {
        "codes": memory.codes,
        "IDs": memory.ids,
        "centroids": memory.centroids,
        "tables": memory.tables,
    }
    breakdown_text = ", ".join(f"{name} {format_memory(size)}" for name, size in components.items())
    total = format_memory(memory.total)
    capacity = format_memory(device.memory)
    return f"  memory {total} of {capacity} per {device_noun(device)}: {breakdown_text}"
