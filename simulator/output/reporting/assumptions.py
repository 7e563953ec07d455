"""Turn the assumptions of a prediction and their effects into findings."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from math import inf
from typing import Any

from rehearsal.simulator.findings import Effect, Finding, changes_decision
from rehearsal.simulator.key_aliases import shortest_name
from rehearsal.simulator.memory.oom_risk import peak_interval
from rehearsal.simulator.output.reporting.key_words import name_value
from rehearsal.simulator.output.reporting.network_caveats import MIN_TCP_LEAD, TCP_LEAD
from rehearsal.simulator.planning.import_guesses import LINK_KEY
from rehearsal.simulator.planning.network.auto_algorithm import ALGORITHM_KEY
from rehearsal.simulator.planning.network.unseen_links import has_long_links, is_large_gap
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.prediction.assumptions.effects import (
    changes_verdict,
    find_cost_ratio,
    list_fit_limits,
    rank_assumptions,
)
from rehearsal.simulator.prediction.assumptions.listing import COMPRESSION_KEY, list_assumptions
from rehearsal.simulator.prediction.assumptions.ranges import LENGTH_KEYS, count_tokens
from rehearsal.simulator.prediction.assumptions.record import Assumption
from rehearsal.simulator.prediction.assumptions.topology_parameters import (
    describe_topology_defaults,
    iter_topology_defaults,
)
from rehearsal.simulator.prediction.assumptions.transport_limits import TCP_LIMIT_KEY
from rehearsal.simulator.prediction.intervals.step_uncertainty import get_uncertainty
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.units import Ratio


def list_assumption_findings(result: Prediction, *, is_complete: bool) -> list[Finding]:
    """Return the assumptions of a prediction with their effects, the largest first.

    Args:
        is_complete: Also predict those that the report's lines on the layout already state.
    """
    cluster = result.plan.cluster
    topology_keys = {each.key for each in iter_topology_defaults(cluster)}
    listed = [each for each in list_assumptions(result) if each.key not in topology_keys]
    if not is_complete:
        listed = [each for each in listed if not _is_in_layout(each)]
    ranges = _find_ranges(result)
    findings = []
    for assumption in rank_assumptions(result, listed):
        finding = build_assumption_finding(assumption, result.plan, result)
        is_relevant = is_decisive(assumption, finding, ranges) and not _is_in_layout(assumption)
        findings.append(replace(finding, is_relevant=is_relevant))
    return [*findings, *name_minor_guesses(findings), *list_topology_findings(cluster)]


def name_minor_guesses(findings: Sequence[Finding]) -> list[Finding]:
    """Name the guesses that are not on the screen, so that none passes for a value of the job."""
    minor = (each for each in findings if each.kind == "guessed" and not each.is_relevant)
    names = ", ".join(shortest_name(each.key) for each in minor)
    return [Finding("guessed", f"others, which --explain weighs: {names}")] if names else []


def list_topology_findings(*clusters: ClusterSection) -> list[Finding]:
    """Return the sizes of graphs that were derived from the number of nodes."""
    texts = describe_topology_defaults(*clusters)
    return [Finding("assumed", text, key="cluster.network.topology") for text in texts]


def _is_in_layout(assumption: Assumption) -> bool:
    """Return whether the report's lines on the layout already say all about an assumption."""
    if assumption.key == "parallelism.recompute" and assumption.origin in {"library", "default"}:
        return bool(assumption.value == "none")
    return assumption.origin == "automatic"


def _find_ranges(result: Prediction) -> dict[str, tuple[Ratio, Ratio]]:
    interval = get_uncertainty(result).interval
    low, high = (peak / result.memory_peak_bytes for peak in peak_interval(result.memory))
    if result.fits == "yes":  # then less memory decides nothing
        low = -inf
    return {"time": interval, "cost": interval, "memory": (low, high)}


def is_decisive(
    assumption: Assumption, finding: Finding, ranges: dict[str, tuple[Ratio, Ratio]]
) -> bool:
    """Return whether an assumption could change the decision, given its finding."""
    if (assumption.key, assumption.origin) == (LINK_KEY, "guess"):
        return True  # a job's own network may be far slower than any that its GPU is rented with
    if finding.effect:
        return changes_decision(finding.effect, ranges)
    # No alternative bounds what these could change.
    return assumption.origin in {"guess", "calibration"} or assumption.key == COMPRESSION_KEY


def build_assumption_finding(
    assumption: Assumption, plan: Any, result: Prediction | None = None
) -> Finding:
    """Return an assumption of `plan` with its alternative, if that has been predicted.

    Args:
        result: The prediction of the plan; a collective has none.
    """
    kind = "guessed" if assumption.origin == "guess" else "assumed"
    finding = Finding(kind, assumption.description, key=assumption.key)
    if assumption.alternative is None:
        return finding
    effect = _build_effect(assumption, result)
    details = []
    if shows_tcp_lead(plan.cluster, assumption):
        details.append(TCP_LEAD)
    if result and effect.changes_verdict and _lacks_generator_memory(assumption, effect, result):
        details.append("a generator's share of the memory would be too small")
    return replace(
        finding, overrides=assumption.alternative, effect=effect, details=tuple(details), plan=plan
    )


def _build_effect(assumption: Assumption, result: Prediction | None) -> Effect:
    effect = Effect(
        step_time_s=assumption.step_time_s,
        time_ratio=assumption.time_ratio,
        memory_peak_bytes=assumption.memory_peak_bytes,
        cost_usd=assumption.cost_usd,
        fits=assumption.fits,
        # Unlike hardware, the algorithm is a choice, and a faster one beats the plan.
        changes_winner=assumption.key == ALGORITHM_KEY and is_large_gap(assumption.time_ratio),
        is_estimate=assumption.is_estimate,
    )
    if result is None or assumption.memory_peak_bytes is None:
        return effect
    status = result.status
    if assumption.reverses_verdict:
        status = "out_of_memory" if status == "completed" else "completed"
    return replace(
        effect,
        memory_ratio=assumption.memory_peak_bytes / result.memory_peak_bytes,
        cost_ratio=find_cost_ratio(result, assumption),
        status=status,
        changes_verdict=changes_verdict(result, assumption),
    )


def _lacks_generator_memory(assumption: Assumption, effect: Effect, result: Prediction) -> bool:
    """Return whether an RL job would be OOM although its peak is below the capacity."""
    has_room = (effect.memory_peak_bytes or inf) < result.memory_device.memory
    return effect.status == "out_of_memory" and has_room and assumption.key.startswith("rollout.")


def shows_tcp_lead(cluster: ClusterSection, assumption: Assumption) -> bool:
    """Return whether an effect says that RoCE would be slower than TCP on a long link."""
    is_slower = (assumption.time_ratio or 1.0) > MIN_TCP_LEAD
    return assumption.key == TCP_LIMIT_KEY and is_slower and has_long_links(cluster)


def format_fit_limits(result: Prediction) -> str:
    """Name where a guess turns the memory verdict, as in `fits up to 9,216 tokens per sample`."""
    limits = []
    lengths = []
    for key, overrides in list_fit_limits(result).items():
        if key in LENGTH_KEYS:
            lengths.append(count_tokens(result, key, overrides))
        else:
            limits.append(name_value(key, overrides[key]))
    limits[:0] = [f"{length:,} tokens per sample" for length in sorted(lengths)[:1]]
    return f"fits up to {' or '.join(limits)}" if limits else ""
