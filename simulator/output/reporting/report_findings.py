"""The findings of one prediction."""

from __future__ import annotations

from rehearsal.simulator.findings import Finding, merge_findings
from rehearsal.simulator.memory.oom_risk import risks_allocator_retries
from rehearsal.simulator.output.reporting.assumptions import list_assumption_findings
from rehearsal.simulator.output.reporting.calibration_notes import list_disagreement_findings
from rehearsal.simulator.output.reporting.default_notes import (
    list_domain_findings,
    list_launch_findings,
    list_node_size_findings,
)
from rehearsal.simulator.output.reporting.labels import RETRY_WARNING
from rehearsal.simulator.output.reporting.mixed_gpus import list_mixed_findings
from rehearsal.simulator.output.reporting.narrowing_advice import (
    rank_unknowns,
    suggest_memory_check,
)
from rehearsal.simulator.output.reporting.oom_advice import list_verdict_findings
from rehearsal.simulator.output.reporting.plan_notes import list_plan_findings
from rehearsal.simulator.output.reporting.plausibility_warnings import list_plausibility_findings
from rehearsal.simulator.output.reporting.shared_findings import list_shared_findings
from rehearsal.simulator.output.reporting.sites import list_site_findings
from rehearsal.simulator.output.reporting.unknowns import list_next_steps
from rehearsal.simulator.prediction.proposals import predict_proposal, resolve_proposal
from rehearsal.simulator.prediction.results.prediction import (
    Prediction,
    get_memory_plan,
    get_peak_verdict,
    get_resolved_plan,
)
from rehearsal.simulator.prediction.results.slow_cable import (
    find_step_slow_cable,
    propose_switching_off,
)
from rehearsal.simulator.prediction.results.worker_balance import find_imbalance


def list_findings(result: Prediction, *, is_complete: bool = True) -> list[Finding]:
    """Return the findings of a prediction, in the order of its report.

    Args:
        is_complete: Also predict the alternatives that are never on the screen.
    """
    return merge_findings(
        [
            *list_caveats(result),
            *_list_slow_cable_findings(result),
            *list_verdict_findings(result),
            *list_mixed_findings(result),
            *list_site_findings(result),
            *list_assumption_findings(result, is_complete=is_complete),
            *suggest_memory_check(result),
            *list_next_steps(rank_unknowns(result)),
        ]
    )


def list_caveats(result: Prediction) -> list[Finding]:
    """Return the findings that propose no other plan, such as keys that have no effect."""
    plan = result.plan
    seed = int(result.provenance["seed"])
    findings = [
        *list_plan_findings(get_resolved_plan(result), result.engine, seed),
        *list_shared_findings(plan),
        *list_disagreement_findings(result),
        *list_launch_findings(plan),
        *list_node_size_findings(plan),
        *list_domain_findings(plan),
    ]
    if risks_allocator_retries(get_memory_plan(result), get_peak_verdict(result)):
        findings.append(Finding("memory", f"{RETRY_WARNING}; check num_alloc_retries"))
    if imbalance := find_imbalance(result):
        text = f"{imbalance.describe()}, so this throughput is no win"
        figures = {"fast_workers_step_share": imbalance.step_share}
        findings.append(Finding("warning", text, key="synchronization.scheme", figures=figures))
    return [*findings, *list_plausibility_findings(result)]


def _list_slow_cable_findings(result: Prediction) -> list[Finding]:
    if (cable := find_step_slow_cable(result)) is None:
        return []
    options = propose_switching_off(
        result.plan,
        result.step_time_s,
        lambda overrides: predict_proposal(result, resolve_proposal(result, overrides)).step_time_s,
    )
    return [cable.to_finding(), *options]
