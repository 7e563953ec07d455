"""Predict a plan and keep the figures that the panel of `explore` shows."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

from rehearsal.simulator.analyses.exploring.controls import find_run_length
from rehearsal.simulator.errors import Infeasible
from rehearsal.simulator.findings import Finding, merge_findings
from rehearsal.simulator.output.findings.answer import select_findings
from rehearsal.simulator.output.findings.as_text import describe_finding
from rehearsal.simulator.output.reporting.calibration_notes import iter_calibration_rows
from rehearsal.simulator.output.reporting.labels import (
    COMPONENT_LABELS,
    TIME_CONDITIONS,
    device_noun,
    format_devices,
    list_components,
    pluralize,
)
from rehearsal.simulator.output.reporting.narrowing_advice import rank_unknowns
from rehearsal.simulator.output.reporting.oom_advice import list_verdict_findings
from rehearsal.simulator.output.reporting.report_findings import list_caveats
from rehearsal.simulator.output.reporting.rollout import (
    format_generator_oom,
    format_micro_batches,
    list_layout_lines,
)
from rehearsal.simulator.output.reporting.run_budget import describe_budget, get_run_range
from rehearsal.simulator.output.reporting.summary import (
    format_interval_label,
    format_layout,
    get_throughput,
    memory_verdict,
    scale_interval,
)
from rehearsal.simulator.output.reporting.table_formatting import (
    format_mfu,
    format_rate,
    format_seconds,
)
from rehearsal.simulator.output.reporting.unknowns import format_factors, list_next_steps
from rehearsal.simulator.planning.network.nic_counts import count_node_nics, format_count_range
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.intervals.step_uncertainty import get_uncertainty
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.results.phased_step import PHASE_LABELS
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.units import (
    Seconds,
    format_count,
    format_dollars,
    format_duration,
    format_memory,
)


class Headline(NamedTuple):
    """One of the main figures of a prediction.

    Fields:
        value: The number behind `text`, of which less is better; None if it is unknown.
        detail: Its interval, or why it is unknown.
        is_alarming: Whether it says that the job may not run.
    """

    text: str
    value: float | None
    detail: str
    is_alarming: bool = False


class Figures(NamedTuple):
    """What the panel shows of one plan; every mapping is by label.

    Fields:
        facts: Descriptions of the job, including the values that were chosen automatically.
        breakdown: The components of the step time, or the phases of an RL step.
    """

    plan: Plan
    headlines: Mapping[str, Headline]
    facts: Mapping[str, str]
    breakdown: Mapping[str, Seconds]
    warnings: tuple[Finding, ...]
    result: Prediction


def predict_figures(plan: Plan) -> Figures:
    """Predict a plan as `simulate` does, with an assumed run length if it has none."""
    length_name, length = find_run_length(plan)
    result = predict(plan if plan.run else plan.replace({f"run.{length_name}": length}))
    run_headlines, price = _describe_run(result)
    headlines = {
        "memory": _describe_memory(result),
        "step time": _describe_estimate(result, result.step_time_s, format_seconds),
        **run_headlines,
    }
    facts = {**_describe_job(result), "price": price}
    if run_headlines["duration"].value:
        facts["budget"] = describe_budget(result)
    ranking = rank_unknowns(result)
    if ranking.effects:
        largest = ranking.effects[0]
        facts["largest unknown"] = f"{largest.title} (time {format_factors(largest, ranking.time)})"
    if next_steps := list_next_steps(ranking):
        facts["next step"] = "; ".join(map(describe_finding, next_steps))
    facts["run length"] += "" if plan.run else " (assumed)"
    components = list_components(result.breakdown)
    breakdown = {COMPONENT_LABELS[name]: time for name, time in components.items()}
    facts |= iter_calibration_rows(result)
    findings = [Finding("invalid", problem) for problem in result.launch_problems]
    findings += [*list_verdict_findings(result), *list_caveats(result)]
    if record := result.rollout:
        facts["batch"] = f"{plan.batch.global_:,} ({format_micro_batches(record)})"
        facts["rollout"], facts["generation"] = list_layout_lines(record)
        breakdown = {PHASE_LABELS[name]: time for name, time in record.step.times.items()}
        if not record.generators.fits:
            findings.append(Finding("memory", format_generator_oom(record)))
    shown = select_findings(merge_findings(findings), "warning")
    return Figures(plan, headlines, facts, breakdown, tuple(shown), result)


def _describe_memory(result: Prediction) -> Headline:
    peak = result.memory_peak_bytes
    device = result.memory_device
    detail = f"{format_memory(peak)} of {format_memory(device.memory)} per {device_noun(device)}"
    return Headline(memory_verdict(result), None, detail, is_alarming=result.fits != "yes")


def _describe_estimate(
    result: Prediction,
    value: float,
    format_value: Callable[[float], str],
    interval: Iterable[float] | None = None,
) -> Headline:
    """Describe a figure with its interval; by default, one in proportion to the step time's."""
    low, high = map(format_value, interval or scale_interval(result, value))
    label = format_interval_label(is_measured=get_uncertainty(result).is_measured)
    condition = "" if result.status == "completed" else f"{TIME_CONDITIONS[result.status]}; "
    return Headline(format_value(value), value, f"{condition}{label}: {low} … {high}")


def _add_budget(headline: Headline, budget: str) -> Headline:
    return headline._replace(detail=f"{headline.detail}; budget: {budget}")


def _describe_run(result: Prediction) -> tuple[dict[str, Headline], str]:
    """Describe the duration and cost of the run, and the price that the cost rests on."""
    try:
        cost = result.cost
    except Infeasible as error:
        duration = Headline("endless", None, str(error), is_alarming=True)
        return {"duration": duration, "cost": Headline("unknown", None, "")}, "–"
    if cost is None or (run := get_run_range(result)) is None:
        unknown = Headline("unknown", None, "only one policy update is predicted: add [rollout]")
        return {"duration": unknown, "cost": unknown._replace(detail="")}, "–"
    total = Headline("no price", None, "enter one in USD/GPU-hour")
    price = "–"
    if cost.money is not None:
        total = _describe_estimate(result, cost.money, format_dollars, run.cost_interval)
        total = _add_budget(total, format_dollars(run.cost_budget_usd or 0.0))
        price = f"${cost.price:,.2f} per {device_noun(result.cluster.device)}-hour"
    duration = _describe_estimate(result, cost.time_s, format_duration)
    duration = _add_budget(duration, format_duration(run.duration_budget_s))
    return {"duration": duration, "cost": total}, price


def _describe_job(result: Prediction) -> dict[str, str]:
    plan = result.plan
    cluster = plan.cluster
    network = plan.cluster.network
    links = "none"
    if network and (nics := count_node_nics(cluster)):
        links = f"{format_count_range(nics.fewest, nics.most)} x {network.link} per node"
        if network.topology != "switch":
            links += f", {network.topology}"
    micro_batches = pluralize(plan.num_microbatches, "micro-batch", "micro-batches")
    recompute = result.job.plan.parallelism.recompute
    checkpointing = f"{'no' if recompute == 'none' else recompute} checkpointing"
    rate, unit = get_throughput(result)
    length_key, length = find_run_length(plan)
    length_name = length_key.replace("_", " ")
    return {
        "model": result.job.model.name,
        "cluster": format_devices(cluster),
        "network": links,
        "layout": format_layout(result),
        "batch": f"{plan.batch.global_:,} ({micro_batches} of {plan.batch.micro})",
        "training": f"{plan.training.precision}, {checkpointing}, {plan.synchronization.scheme}",
        "run length": f"{format_count(length) if length >= 1e6 else f'{length:,g}'} {length_name}",
        "peak memory": format_memory(result.memory_peak_bytes),
        "throughput": f"{format_rate(rate)} {unit}, MFU {format_mfu(result.mfu)}",
    }
