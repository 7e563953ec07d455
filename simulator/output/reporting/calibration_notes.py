"""What a calibrated profile carries over from its runs, and where it does not reproduce them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import replace
from math import log
from typing import NamedTuple

from rehearsal.simulator.findings import Finding, merge_findings
from rehearsal.simulator.output.reporting.network_caveats import (
    list_network_caveats,
)
from rehearsal.simulator.output.reporting.stored_run_notes import iter_stored_run_warnings
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.sections.short_keys import BUS_BANDWIDTH_KEY
from rehearsal.simulator.prediction.freeze import build_user_profile
from rehearsal.simulator.prediction.intervals.calibration_narrowing import (
    find_deviation,
    get_calibration_record,
)
from rehearsal.simulator.prediction.job_factors import is_large_factor, weigh_runs
from rehearsal.simulator.prediction.results.prediction import Prediction, get_resolved_plan
from rehearsal.simulator.profiles.calibration_record import CalibrationRecord, StoredMeasurement
from rehearsal.simulator.timing.scheduled_plan import ScheduledPlan
from rehearsal.units import Ratio, format_memory, format_quantity

_TOLERANCE: Ratio = 0.03
_MAX_USUAL_SHARE: Ratio = 0.25  # of the allocator; more is rarely fragmentation
_MAX_WARNINGS = 3
_MEMORY_HINT = "check the plan's recomputation, ZeRO stage, precision and sample lengths"


class PeakDescription(NamedTuple):
    """A measured and a fitted peak in words, and whether users need to know."""

    text: str
    is_unusual: bool


def describe_peak(measurement: StoredMeasurement, allocator_share: Ratio) -> PeakDescription | None:
    """Compare a run's measured peak memory with the fitted one; None without both."""
    measured = measurement.reserved_bytes or measurement.used_bytes
    fitted = measurement.fitted_bytes
    if not measured or not fitted:
        return None
    measured_text = format_memory(measured)
    fitted_text = format_memory(fitted)
    text = f"{measured_text} measured, {fitted_text} after calibration"
    if abs(fitted / measured - 1) > _TOLERANCE:
        reason = "no plausible allocator share fits all runs"
        return PeakDescription(f"{text}, as {reason}; {_MEMORY_HINT}", is_unusual=True)
    if allocator_share > _MAX_USUAL_SHARE:
        text += (
            f", by adding {allocator_share:.0%} to the tensors of every plan. That is more than"
            f" an allocator usually holds; {_MEMORY_HINT}"
        )
    return PeakDescription(text, allocator_share > _MAX_USUAL_SHARE)


def iter_calibration_rows(result: Prediction) -> Iterator[tuple[str, str]]:
    """Yield labelled lines on what the profile's runs leave unexplained."""
    if is_large_factor(result.job_factor):
        yield "unexplained", _describe_job_factor(result.job_factor)


def _describe_job_factor(factor: Ratio) -> str:
    if factor > 1:
        share = 1 - 1 / factor
        return f"{share:.0%} of this step is time that measured runs took for no known cause"
    return f"this step is {1 - factor:.0%} shorter, as measured runs were for no known cause"


def list_disagreement_findings(result: Prediction) -> list[Finding]:
    """Say that the profile has the middle of this job's runs, if it cannot return each of them."""
    times = [
        run.step_time_s
        for run, _, similarity in weigh_runs(get_resolved_plan(result))
        if similarity == 1 and abs(find_deviation(run) - 1) > _TOLERANCE
    ]
    if not times:
        return []
    listed = " and ".join(format_quantity(time, "s") for time in sorted({min(times), max(times)}))
    text = f"runs of this job disagree ({listed}), so the profile has their middle"
    return [_warn_about_profile(text)]


def _warn_about_profile(text: str) -> Finding:
    return Finding("warning", text, key="cluster.profile")


def list_fit_findings(plans: Sequence[Plan]) -> list[Finding]:
    """Return a warning for each way in which the plans depart from what the user measured."""
    findings = [*map(_warn_about_profile, iter_stored_run_warnings(plans))]
    line_rates = defaultdict(set)
    # One plan stands for each cluster.
    for plan in {plan.cluster: plan for plan in plans}.values():
        cluster = plan.build_cluster()
        profile = build_user_profile(plan)
        findings += list_network_caveats(cluster, profile)
        if profile:
            findings += _list_doubts(get_calibration_record(profile, cluster.device))
        if table := cluster.network.bus_bandwidth:
            line_rates[table].add(cluster.nics_per_node * cluster.network.bandwidth)
    if any(len(rates) > 1 for rates in line_rates.values()):
        text = "the stated bus_bandwidth is kept on faster NICs"
        findings.append(Finding("warning", text, key=BUS_BANDWIDTH_KEY))
    return merge_findings(findings)


def _list_doubts(calibration: CalibrationRecord | None) -> list[Finding]:
    """Return a warning on the run that most probably was another job than its plan's."""
    measurements = calibration.runs if calibration else []
    doubtful = [
        (measurement.step_time_s / measurement.unfitted_time_s, measurement)
        for measurement in measurements
        if measurement.unfitted_time_s
    ]
    if not doubtful:
        return []
    ratio, measurement = max(doubtful, key=lambda pair: abs(log(pair[0])))
    remedy = "check its plan's sequence length and batch size"
    if measurement.doubtful_keys:
        remedy = f"state its guessed {' and '.join(measurement.doubtful_keys)}"
    text = (
        f"a run of the profile took {ratio:.2g} times its predicted time, so it may not be its"
        f" plan's job; {remedy}, and calibrate a new profile"
    )
    return [_warn_about_profile(text)]


def list_peak_findings(job: ScheduledPlan) -> list[Finding]:
    """Return a warning for each measured peak that the profile does not keep."""
    calibration = job.profile.calibration
    if calibration is None or calibration.device != job.cluster.device.name:
        return []
    findings = [
        _warn_about_profile(f"run {number} of profile {job.profile.name}: peak memory {peak.text}")
        for number, measurement in enumerate(calibration.runs, start=1)
        if (peak := describe_peak(measurement, job.profile.allocator_share)) and peak.is_unusual
    ]
    # Further runs make the same point.
    repeats = (replace(finding, is_relevant=False) for finding in findings[_MAX_WARNINGS:])
    return [*findings[:_MAX_WARNINGS], *repeats]
