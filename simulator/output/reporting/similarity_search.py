"""What a person gets to read of a similarity search."""

from __future__ import annotations

from rehearsal.simulator.output.reporting.columns import rate
from rehearsal.simulator.prediction.similarity_search.result import (
    SCANNED,
    SearchResult,
)
from rehearsal.topologies.units import (
    Seconds,
    format_memory,
    format_quantity,
    parse_quantity,
)

_LONGEST: Seconds = parse_quantity("30 d", "s")


def search_report(result: SearchResult) -> str:
    """Report a person reads."""
    plan, search = result.plan, result.plan.similarity_search
    cluster = plan.build_cluster()
    nodes = f"{cluster.num_nodes} x {cluster.devices_per_node} {cluster.device.name}"
    scanned = format_quantity(result.codes * search.code_bytes, "B")
    batch = format_quantity(result.batch_time_s, "s")
    lines = [
        plan.title or "similarity search",
        (
            f"  {search.vectors:,.0f} vectors of {search.code_bytes} B in"
            f" {search.cells:,} cells, of which a query sees {search.probes:,}"
        ),
        f"  {_divided(plan.shards, plan.copies)}: {nodes}",
        "",
        f"  time a query  {format_quantity(result.query_time_s, 's')}",
        f"  throughput    {rate(result.queries_per_s)} queries/s",
        "",
        *_doubts(result),
        f"  where a batch of {search.batch:,} goes ({batch})",
    ]
    for name, time in (
        ("finding cells", result.parts.cells_s),
        ("tables and codes", result.parts.scan_s),
        ("queries and results", result.parts.exchange_s),
    ):
        share = f"{time / result.batch_time_s:.1%}"
        lines.append(f"    {name:<22}{format_quantity(time, 's'):>10}{share:>8}")
    lines += [
        "",
        f"  a query looks {result.codes:,.0f} codes up, {scanned}",
        _rate(result),
        _memory(result),
    ]
    return "\n".join(lines) + "\n"


def _divided(shards: int, copies: int) -> str:
    """Who holds what."""
    index = "the whole index" if shards == 1 else f"an index on {shards} devices"
    return f"{index}, {copies} times" if copies > 1 else index


def _doubts(result: SearchResult) -> list[str]:
    if result.batch_time_s <= _LONGEST:
        return []
    time = format_quantity(result.batch_time_s, "s")
    return [f"  a batch of {time} cannot be meant: look at probes and scan_rate", ""]


def _rate(result: SearchResult) -> str:
    rate = format_quantity(result.scan_rate, "B/s")
    is_own = result.plan.similarity_search.scan_rate is not None
    share = f"{100 * SCANNED:.0f} % of the memory's"
    why = "" if is_own else f", {share} (own: similarity_search.scan_rate)"
    return f"  a device looks up {rate} of codes{why}"


def _memory(result: SearchResult) -> str:
    memory, device = result.memory, result.plan.build_cluster().device
    parts = {
        "codes": memory.codes,
        "numbers": memory.ids,
        "centroids": memory.centroids,
        "tables": memory.tables,
    }
    held = ", ".join(f"{name} {format_memory(size)}" for name, size in parts.items())
    total, there = format_memory(memory.total), format_memory(device.memory)
    return f"  memory {total} of {there} a device: {held}"
