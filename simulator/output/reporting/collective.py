"""The text report of a single collective."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from rehearsal.simulator.findings import Finding
from rehearsal.simulator.output.findings.answer import format_details, select_findings
from rehearsal.simulator.output.findings.as_text import format_findings
from rehearsal.simulator.output.reporting.algorithm_gap import (
    propose_custom_algorithms,
)
from rehearsal.simulator.output.reporting.assumptions import (
    build_assumption_finding,
    is_decisive,
    list_topology_findings,
)
from rehearsal.simulator.output.reporting.citations import get_profile_origins
from rehearsal.simulator.output.reporting.labels import format_nodes
from rehearsal.simulator.output.reporting.narrowing_advice import adapt_to_cluster
from rehearsal.simulator.output.reporting.network import iter_network_lines
from rehearsal.simulator.output.reporting.plan_notes import list_kept_graph_findings
from rehearsal.simulator.output.reporting.plausibility_warnings import (
    list_collective_findings,
)
from rehearsal.simulator.output.reporting.summary import format_interval_label
from rehearsal.simulator.output.reporting.text_layout import (
    format_labelled_rows,
)
from rehearsal.simulator.output.reporting.unknowns import Ranking, format_ranking, list_next_steps
from rehearsal.simulator.prediction.assumptions.collectives import add_collective_effects
from rehearsal.simulator.prediction.assumptions.listing import list_link_assumptions
from rehearsal.simulator.prediction.collective_benchmark.result import (
    CollectiveResult,
    get_collective_draws,
    predict_collective,
    predict_collective_draws,
)
from rehearsal.simulator.prediction.intervals.draw_range import describe_draws, label_draws
from rehearsal.simulator.prediction.intervals.uncertainty import Uncertainty
from rehearsal.simulator.prediction.results.slow_cable import (
    propose_switching_off,
)
from rehearsal.units import format_quantity


def rank_collective_unknowns(result: CollectiveResult, uncertainty: Uncertainty) -> Ranking:
    """Return the unknowns of a collective's time, given its `uncertainty`."""
    effects = uncertainty.rank(result.time_s)
    return Ranking(result.time_s, adapt_to_cluster(effects, result.plan.build_cluster()))


def format_collective_report(
    result: CollectiveResult, findings: Sequence[Finding], *, explain: bool = False
) -> str:
    """Format the time, algorithm bandwidth and bus bandwidth, as nccl-tests does."""
    network_lines: list[str] = []
    if (network := result.network) is not None:
        network_lines += iter_network_lines(network, result.time_s, result.plan.cluster)
    sections = [
        _format_heading(result),
        _format_figures(result),
        "\n".join(f"  {line}" for line in _list_phase_lines(result)),
        "\n".join(f"  {line}" for line in network_lines),
        format_findings(select_findings(findings, "warning", "notice")),
    ]
    if explain:
        sections.append(format_details(select_findings(findings, "detail")))
        sections.append(format_ranking(rank_collective_unknowns(result, result.uncertainty)))
    return "\n\n".join(filter(None, sections)) + "\n"


def _format_heading(result: CollectiveResult) -> str:
    plan = result.plan
    cluster = plan.build_cluster()
    section = plan.collective
    size_text = format_quantity(section.size, "B")
    cluster_text = format_nodes(cluster.num_nodes, cluster.gpus_per_node, cluster.device)
    calls_text = f", in {section.calls} calls" if section.calls > 1 else ""
    job = f"{section.pattern} of {size_text}{calls_text}, {plan.num_ranks} ranks on {cluster_text}"
    return f"{plan.title or section.pattern}\n  {job}"


def _format_figures(result: CollectiveResult) -> str:
    uncertainty = result.uncertainty
    low, high = (format_quantity(bound, "s") for bound in uncertainty.interval.times(result.time_s))
    interval_label = format_interval_label(is_measured=uncertainty.is_measured)
    rows = [
        ("time", f"{format_quantity(result.time_s, 's')}   ({interval_label}: {low} … {high})"),
        ("algbw", format_quantity(result.algbw, "B/s")),
        ("busbw", format_quantity(result.busbw, "B/s")),
    ]
    if ratios := predict_collective_draws(result):
        spread = describe_draws(result.time_s, ratios, get_collective_draws(result).num_ranked)
        rows.append((label_draws(result.plan.cluster), spread))
    name, basis = get_profile_origins(result.profile)[0]
    return format_labelled_rows([*rows, ("calibration", f"profile {name}, {basis}")])


def _list_phase_lines(result: CollectiveResult) -> list[str]:
    """Say how each phase runs, and what it sends."""
    lines = []
    for phase in result.parts:
        sent_bytes_text = format_quantity(phase.wire_bytes, "B")
        time_text = format_quantity(phase.time_s, "s")
        exactness = "exact" if phase.is_exact else "approximate"
        formula_text = f"; {phase.form}, {exactness}" if phase.form else ""
        steps_text = "1 step" if phase.steps == 1 else f"{phase.steps:g} steps"
        lines.append(
            f"{phase.pattern}, algorithm {phase.algorithm}, protocol {phase.protocol}:"
            f" {time_text}, {steps_text}, {sent_bytes_text} on the wire{formula_text}"
        )
    return lines


def list_collective_report_findings(result: CollectiveResult) -> list[Finding]:
    """Return the warnings, options, assumptions and next steps of a collective."""
    plan = result.plan
    findings = [*list_collective_findings(result), *list_kept_graph_findings(plan.cluster)]
    if cable := result.slow_cable:
        findings.append(cable.to_finding())
        findings += propose_switching_off(
            plan,
            result.time_s,
            lambda overrides: predict_collective(plan.replace(overrides), result.profile).time_s,
        )
    findings += propose_custom_algorithms(plan, result.time_s, result.fastest_time_s)
    uncertainty = result.uncertainty
    for assumption in add_collective_effects(plan, result.time_s, list_link_assumptions(plan)):
        finding = build_assumption_finding(assumption, plan)
        is_relevant = is_decisive(assumption, finding, {"time": uncertainty.interval})
        findings.append(replace(finding, is_relevant=is_relevant))
    findings += list_topology_findings(plan.cluster)
    return [*findings, *list_next_steps(rank_collective_unknowns(result, uncertainty))]
