"""State the errors of the blind tests that had jobs like a prediction's."""

from __future__ import annotations

from rehearsal.simulator.output.reporting.accuracy_figures import (
    BLIND_TESTS,
    JobKind,
)
from rehearsal.simulator.output.reporting.job_kinds import classify_job
from rehearsal.simulator.prediction.intervals.calibrated import find_nearest_measurement
from rehearsal.simulator.prediction.intervals.calibration_narrowing import (
    MIN_MEASURED_SHARE,
    is_run_of,
)
from rehearsal.simulator.prediction.intervals.formula import UNEXPLAINED
from rehearsal.simulator.prediction.intervals.kinds import IntervalKind, classify_prediction
from rehearsal.simulator.prediction.intervals.shared_fabric import (
    count_fitted_nodes,
)
from rehearsal.simulator.prediction.intervals.step_uncertainty import get_uncertainty
from rehearsal.simulator.prediction.job_factors import is_large_factor
from rehearsal.simulator.prediction.results.prediction import Prediction, get_resolved_plan


def format_accuracy(result: Prediction, *, has_direction: bool = True) -> str:
    """Say in one sentence how far off this kind of job is, or what a calibration gives."""
    if stated := result.job.profile.error:
        is_measured = result.job.model.family in stated.families
        models = "" if is_measured else ", which trained other types of model"
        return f"the interval is the range of errors on the profile's own test runs{models}"
    if _classify(result) == "calibrated":
        return _describe_calibrated_interval(result)
    text = _quote_blind_tests(*classify_job(result))
    if not has_direction:
        return text
    slower_share = sum(test.slower_share for test in BLIND_TESTS) / len(BLIND_TESTS)
    return f"{text}; about {round(4 * slower_share)} runs in 4 are slower than predicted"


def _quote_blind_tests(name: str, kind: JobKind) -> str:
    """Give the errors of the tests that had a kind of job, or else those of all tests."""
    tests = [test for test in BLIND_TESTS if test.version in kind.versions]
    errors = [test.step_error for test in tests or BLIND_TESTS]
    span = " to ".join(f"{error:.0%}" for error in sorted({min(errors), max(errors)}))
    if not tests:
        evidence = f"no blind test had {kind.title}; other jobs were typically {span} off"
    elif len(tests) == 1:
        evidence = f"the one blind test that had {kind.title} was typically {span} off"
    else:
        evidence = f"{len(tests)} blind tests that had {kind.title} were typically {span} off"
    if kind.own_error:
        evidence += f" ({kind.title}: {kind.own_error:.0%})"
    return f"{name}: {evidence}"


def _classify(result: Prediction) -> IntervalKind:
    return classify_prediction(get_resolved_plan(result), result.job)


def _describe_calibrated_interval(result: Prediction) -> str:
    """Say whether the profile has measured this job, and why the interval is wide far from it."""
    plan = get_resolved_plan(result)
    measurement = find_nearest_measurement(plan)
    if not (measurement and is_run_of(plan, measurement)):
        return (
            "calibrated on other jobs, so the interval is narrow only as far as they resemble"
            " this one"
        )
    if measurement.is_one_rank and plan.world_size > 1:
        return "calibrated on one rank of this job, which shows nothing of its communication"
    if any(map(is_large_factor, get_uncertainty(result).get_range(UNEXPLAINED))):
        return "calibrated on this job, but its unexplained time widens the interval"
    text = "calibrated on this job, so the interval is narrow near the measured runs"
    num_measured = count_fitted_nodes(plan.built_cluster, plan.profile)
    if num_measured < 2 <= plan.cluster.nodes:
        return f"{text}; here it is wide, because no run has measured this network"
    is_far = num_measured < MIN_MEASURED_SHARE * plan.cluster.nodes
    if is_far and plan.cluster.nodes > 1 and not plan.cluster.has_graph:
        text += (
            "; here it is wide, because runs on under a quarter of the nodes cannot show"
            " congestion in the switches"
        )
    return text
