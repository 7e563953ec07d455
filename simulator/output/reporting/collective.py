"""The text report of a single collective."""

from __future__ import annotations

from rehearsal.simulator.output.reporting.doubts import collective_doubts
from rehearsal.simulator.output.reporting.network import network_lines
from rehearsal.simulator.output.reporting.sources import profile_bases
from rehearsal.simulator.output.reporting.summary import interval_name
from rehearsal.simulator.output.reporting.terms import counted
from rehearsal.simulator.prediction.collective_benchmark.result import CollectiveResult
from rehearsal.simulator.prediction.results.links import busiest_of
from rehearsal.topologies.units import format_quantity

_EXACT = {True: "exact", False: "approximate"}


def collective_report(result: CollectiveResult) -> str:
    """Time, algorithm bandwidth and bus bandwidth, as nccl-tests reports them."""
    plan = result.plan
    cluster, section = plan.build_cluster(), plan.collective
    size = format_quantity(section.size, "B")
    node = f"{cluster.devices_per_node} {cluster.device.name}"
    nodes = f"{counted(cluster.num_nodes, 'node')} x {node}"
    calls = f", in {section.calls} calls" if section.calls > 1 else ""
    time = format_quantity(result.time_s, "s")
    low, high = (format_quantity(bound, "s") for bound in result.interval.around(result.time_s))
    interval = interval_name(is_measured=result.interval.is_measured)
    lines = [
        plan.title or section.pattern,
        f"  {section.pattern} of {size}{calls}, {plan.num_ranks} ranks on {nodes}",
        "",
        f"  time   {time}   ({interval}: {low} … {high})",
        f"  algbw  {format_quantity(result.algbw, 'B/s')}",
        f"  busbw  {format_quantity(result.busbw, 'B/s')}",
        "",
    ]
    for doubt in collective_doubts(result):
        lines += [f"  WARNING: {doubt}", ""]
    for part in result.parts:
        sent = format_quantity(part.wire_bytes, "B")
        time = format_quantity(part.time_s, "s")
        lines.append(
            f"  {part.pattern}, algorithm {part.algorithm}, protocol {part.protocol}:"
            f" {time}, {part.steps:g} steps, {sent} on the wire"
            + f"; {part.form}, {_EXACT[part.is_exact]}"
            * bool(part.form)
        )
    if (network := result.network) is not None:
        builder, approximate = network.builder, list(network.approximate)
        links = busiest_of(builder.router, network.link_bytes, result.time_s, 3)
        about = network_lines(builder, approximate, links)
        lines += ["", *(f"  {line}" for line in about)]
    name, basis = profile_bases(result.profile)[0]
    lines += ["", f"  calibration: profile {name}, {basis}"]
    return "\n".join(lines) + "\n"
