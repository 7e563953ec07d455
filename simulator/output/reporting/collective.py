"""What a person gets to read of one collective."""

from __future__ import annotations

from rehearsal.simulator.output.reporting.doubts import collective_doubts
from rehearsal.simulator.output.reporting.network import network_lines
from rehearsal.simulator.prediction.collective_benchmark.result import CollectiveResult
from rehearsal.simulator.prediction.results.links import busiest_of
from rehearsal.topologies.units import format_quantity

_EXACT = {True: "exact", False: "approximate"}


def collective_report(result: CollectiveResult) -> str:
    """Report a person reads."""
    plan = result.plan
    cluster, section = plan.build_cluster(), plan.collective
    size = format_quantity(section.size, "B")
    nodes = f"{cluster.num_nodes} x {cluster.devices_per_node} {cluster.device.name}"
    calls = f", in {section.calls} calls" if section.calls > 1 else ""
    low, high = (
        format_quantity(bound, "s") for bound in result.interval.around(result.time_s)
    )
    cases = " in nine of ten cases" if result.interval.is_measured else ", assumed"
    lines = [
        plan.title or section.pattern,
        f"  {section.pattern} of {size}{calls}, {plan.num_ranks} ranks on {nodes}",
        "",
        f"  time   {format_quantity(result.time_s, 's')}   ({low} … {high}{cases})",
        f"  algbw  {format_quantity(result.algbw, 'B/s')}",
        f"  busbw  {format_quantity(result.busbw, 'B/s')}",
        "",
    ]
    for doubt in collective_doubts(result):
        lines += [f"  {doubt}", ""]
    for part in result.parts:
        sent = format_quantity(part.wire_bytes, "B")
        time = format_quantity(part.time_s, "s")
        lines.append(
            f"  {part.pattern} by {part.algorithm}, protocol {part.protocol}:"
            f" {time}, {part.steps:g} steps, {sent} on the wire"
            + f"; {part.form}, {_EXACT[part.is_exact]}"
            * bool(part.form)
        )
    if (network := result.network) is not None:
        builder, approximate = network.builder, list(network.approximate)
        links = busiest_of(builder.router, network.link_bytes, result.time_s, 3)
        about = network_lines(builder, approximate, links, "time")
        lines += ["", *(f"  {line}" for line in about)]
    lines += ["", f"  profile '{result.profile.name}': {result.profile.basis}"]
    return "\n".join(lines) + "\n"
