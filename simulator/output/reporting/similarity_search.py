"""The text report of a similarity search, in the terms of Faiss."""

from __future__ import annotations

from rehearsal.simulator.output.reporting.columns import rate
from rehearsal.simulator.output.reporting.terms import cluster_noun, counted, device_noun
from rehearsal.simulator.prediction.similarity_search.result import SCANNED, SearchResult
from rehearsal.topologies.units import Seconds, format_memory, format_quantity, parse_quantity

_LONGEST: Seconds = parse_quantity("30 d", "s")


def search_report(result: SearchResult) -> str:
    """Query time, throughput, time breakdown and memory."""
    plan, search = result.plan, result.plan.similarity_search
    cluster = plan.build_cluster()
    node = f"{cluster.devices_per_node} {cluster.device.name}"
    nodes = f"{counted(cluster.num_nodes, 'node')} x {node}"
    scanned = format_quantity(result.codes * search.code_bytes, "B")
    batch = format_quantity(result.batch_time_s, "s")
    lines = [
        plan.title or "similarity search",
        (
            f"  {search.vectors:,.0f} vectors, {search.code_bytes} B PQ codes,"
            f" {search.cells:,} IVF cells, {search.probes:,} probed per query"
        ),
        f"  {_layout(plan.shards, plan.copies)}: {nodes}",
        "",
        f"  time per query  {format_quantity(result.query_time_s, 's')}",
        f"  throughput      {rate(result.queries_per_s)} queries/s",
        "",
        *_doubts(result),
        f"  time breakdown of a batch of {search.batch:,} queries ({batch})",
    ]
    for name, time in (
        ("coarse quantization", result.parts.cells_s),
        ("PQ tables and scan", result.parts.scan_s),
        ("communication", result.parts.exchange_s),
    ):
        share = f"{time / result.batch_time_s:.1%}"
        lines.append(f"    {name:<22}{format_quantity(time, 's'):>10}{share:>8}")
    lines += [
        "",
        f"  each query scans {result.codes:,.0f} codes ({scanned})",
        _rate(result),
        _memory(result),
    ]
    return "\n".join(lines) + "\n"


def _layout(shards: int, copies: int) -> str:
    """How the index is sharded and replicated."""
    index = "unsharded index" if shards == 1 else f"index in {shards} shards"
    return f"{index}, {copies} replicas" if copies > 1 else index


def _doubts(result: SearchResult) -> list[str]:
    if result.batch_time_s <= _LONGEST:
        return []
    time = format_quantity(result.batch_time_s, "s")
    return [f"  WARNING: {time} per batch is implausible: check probes and scan_rate", ""]


def _rate(result: SearchResult) -> str:
    rate = format_quantity(result.scan_rate, "B/s")
    is_own = result.plan.similarity_search.scan_rate is not None
    share = f"{SCANNED:.0%} of memory bandwidth"
    why = "" if is_own else f", {share} (override with similarity_search.scan_rate)"
    return f"  scan rate {rate} per {cluster_noun(result.plan.cluster)}{why}"


def _memory(result: SearchResult) -> str:
    memory, device = result.memory, result.plan.build_cluster().device
    parts = {
        "codes": memory.codes,
        "IDs": memory.ids,
        "centroids": memory.centroids,
        "lookup tables": memory.tables,
    }
    held = ", ".join(f"{name} {format_memory(size)}" for name, size in parts.items())
    total, there = format_memory(memory.total), format_memory(device.memory)
    return f"  memory {total} of {there} per {device_noun(device)}: {held}"
