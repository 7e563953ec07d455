"""The text report of a single collective."""

from __future__ import annotations

from rehearsal.simulator.output.reporting.algorithm_gap import describe_algorithm_gap
from rehearsal.simulator.output.reporting.assumptions import format_alternative
from rehearsal.simulator.output.reporting.citations import get_profile_origins
from rehearsal.simulator.output.reporting.labels import format_nodes
from rehearsal.simulator.output.reporting.narrowing_advice import adapt_to_cluster
from rehearsal.simulator.output.reporting.network import iter_network_lines
from rehearsal.simulator.output.reporting.plausibility_warnings import collective_warnings
from rehearsal.simulator.output.reporting.summary import format_interval_label
from rehearsal.simulator.output.reporting.text_layout import format_labelled_rows, label_lines
from rehearsal.simulator.output.reporting.unknowns import Ranking, format_ranking, list_next_steps
from rehearsal.simulator.planning.network.kept_graph import describe_kept_graph
from rehearsal.simulator.prediction.assumptions.collectives import add_collective_effects
from rehearsal.simulator.prediction.assumptions.effects import is_balance_notable, is_large_effect
from rehearsal.simulator.prediction.assumptions.listing import list_link_assumptions
from rehearsal.simulator.prediction.assumptions.topology_parameters import (
    describe_topology_defaults,
)
from rehearsal.simulator.prediction.collective_benchmark.result import (
    CollectiveResult,
    get_collective_draws,
    predict_collective,
    predict_collective_draws,
)
from rehearsal.simulator.prediction.intervals.draw_range import describe_draws, label_draws
from rehearsal.simulator.prediction.intervals.uncertainty import Uncertainty
from rehearsal.simulator.prediction.results.slow_cable import describe_switching_off
from rehearsal.units import format_quantity


def rank_collective_unknowns(result: CollectiveResult, uncertainty: Uncertainty) -> Ranking:
    """Return the unknowns of a collective's time, given its `uncertainty`."""
    effects = uncertainty.rank(result.time_s)
    return Ranking(result.time_s, adapt_to_cluster(effects, result.plan.build_cluster()))


def format_collective_report(result: CollectiveResult, *, explain: bool = False) -> str:
    """Format the time, algorithm bandwidth and bus bandwidth, as nccl-tests does."""
    plan = result.plan
    cluster = plan.build_cluster()
    collective_section = plan.collective
    size_text = format_quantity(collective_section.size, "B")
    cluster_text = format_nodes(cluster.num_nodes, cluster.gpus_per_node, cluster.device)
    calls_text = f", in {collective_section.calls} calls" if collective_section.calls > 1 else ""
    time_text = format_quantity(result.time_s, "s")
    uncertainty = result.uncertainty
    low, high = (format_quantity(bound, "s") for bound in uncertainty.interval.times(result.time_s))
    interval_label = format_interval_label(is_measured=uncertainty.is_measured)

    # The headline figures come first, followed by any caveats.
    lines = [
        plan.title or collective_section.pattern,
        (
            f"  {collective_section.pattern} of {size_text}{calls_text},"
            f" {plan.num_ranks} ranks on {cluster_text}"
        ),
        "",
        f"  time   {time_text}   ({interval_label}: {low} … {high})",
        f"  algbw  {format_quantity(result.algbw, 'B/s')}",
        f"  busbw  {format_quantity(result.busbw, 'B/s')}",
    ]
    lines += _list_network_caveats(result)
    lines.append("")
    if gap := describe_algorithm_gap(cluster, result.time_s, result.fastest_time_s):
        lines += [f"  On these links, {gap}.", ""]
    for warning in collective_warnings(result):
        lines += [f"  WARNING: {warning}", ""]

    # The details say how each phase runs, and how it loads the network.
    for phase in result.parts:
        sent_bytes_text = format_quantity(phase.wire_bytes, "B")
        time_text = format_quantity(phase.time_s, "s")
        exactness = "exact" if phase.is_exact else "approximate"
        formula_text = f"; {phase.form}, {exactness}" if phase.form else ""
        steps_text = "1 step" if phase.steps == 1 else f"{phase.steps:g} steps"
        lines.append(
            f"  {phase.pattern}, algorithm {phase.algorithm}, protocol {phase.protocol}:"
            f" {time_text}, {steps_text}, {sent_bytes_text} on the wire{formula_text}"
        )
    if (network := result.network) is not None:
        network_description = iter_network_lines(network, result.time_s, plan.cluster)
        lines += ["", *(f"  {line}" for line in network_description)]

    # An assumption about the links is listed only if its alternative has a large effect.
    lines += [f"  assumed: {text}" for text in describe_topology_defaults(plan.cluster)]
    if kept_graph := describe_kept_graph(plan.cluster):
        lines.append(f"  note: {kept_graph}")
    for assumption in add_collective_effects(plan, result.time_s, list_link_assumptions(plan)):
        if is_large_effect(assumption.time_ratio) or is_balance_notable(assumption):
            lines.append(f"  assumed: {assumption.description}")
            lines.append(f"    {format_alternative(None, assumption)}")
    ranking = rank_collective_unknowns(result, uncertainty)
    if next_steps := list_next_steps(ranking):
        lines += ["", format_labelled_rows(label_lines("next step", next_steps))]
    if explain and ranking.shown:
        lines += ["", format_ranking(ranking)]
    name, basis = get_profile_origins(result.profile)[0]
    lines += ["", f"  calibration: profile {name}, {basis}"]
    return "\n".join(lines) + "\n"


def _list_network_caveats(result: CollectiveResult) -> list[str]:
    """Return the lines on other random draws and on a slow cable."""
    plan = result.plan
    lines = []
    if ratios := predict_collective_draws(result):
        spread = describe_draws(result.time_s, ratios, get_collective_draws(result).num_ranked)
        lines.append(f"  {label_draws(plan.cluster)}: {spread}")
    if cable := result.slow_cable:
        remedy = describe_switching_off(
            plan.cluster,
            result.time_s,
            lambda overrides: predict_collective(plan.replace(overrides), result.profile).time_s,
        )
        lines.append(f"  slow cable: {cable.describe()}")
        lines += [f"    {line}" for line in remedy]
    return lines
