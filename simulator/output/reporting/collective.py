"""The text report of a single collective."""

from __future__ import annotations

from rehearsal.simulator.output.reporting.labels import pluralize
from rehearsal.simulator.output.reporting.network import iter_network_lines
from rehearsal.simulator.output.reporting.plausibility import collective_warnings
from rehearsal.simulator.output.reporting.sources import profile_bases
from rehearsal.simulator.output.reporting.summary import interval_name
from rehearsal.simulator.prediction.collective_benchmark.result import CollectiveResult
from rehearsal.simulator.prediction.results.links import rank_links_by_utilization
from rehearsal.topologies.units import format_quantity


def format_collective_report(result: CollectiveResult) -> str:
    """Format the time, algorithm bandwidth and bus bandwidth, as nccl-tests does."""
    plan = result.plan
    cluster, section = plan.build_cluster(), plan.collective
    size = format_quantity(section.size, "B")
    node = f"{cluster.devices_per_node} {cluster.device.name}"
    nodes = f"{pluralize(cluster.num_nodes, 'node')} x {node}"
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
    for warning in collective_warnings(result):
        lines += [f"  WARNING: {warning}", ""]
    for phase in result.parts:
        sent = format_quantity(phase.wire_bytes, "B")
        time = format_quantity(phase.time_s, "s")
        exactness = "exact" if phase.is_exact else "approximate"
        form = f"; {phase.form}, {exactness}" if phase.form else ""
        lines.append(
            f"  {phase.pattern}, algorithm {phase.algorithm}, protocol {phase.protocol}:"
            f" {time}, {phase.steps:g} steps, {sent} on the wire{form}"
        )
    if (network := result.network) is not None:
        builder, approximate = network.builder, list(network.approximations)
        links = rank_links_by_utilization(builder.router, network.link_bytes, result.time_s, 3)
        network_description = iter_network_lines(builder, approximate, links)
        lines += ["", *(f"  {line}" for line in network_description)]
    name, basis = profile_bases(result.profile)[0]
    lines += ["", f"  calibration: profile {name}, {basis}"]
    return "\n".join(lines) + "\n"
