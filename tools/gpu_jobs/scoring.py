"""Compare predictions with the results of the jobs, and summarize the errors by group."""

from __future__ import annotations

import statistics
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from rehearsal.simulator.api import simulate
from rehearsal.units import Ratio
from tools.gpu_jobs.records import Job, JobResult, build_plan

Prediction = Mapping[str, Any]
"""The figures that `jobs.json` has under `predicted`."""

BUSY_SHARE: Ratio = 0.9
_MEASURED_BY_ERROR = {
    "step": ("step_time_s", "step_time_s"),
    "kernels": ("compute_s", "kernel_time_s"),
    "allocated": ("memory_allocated_bytes", "memory_allocated_bytes"),
    "reserved": ("memory_reserved_bytes", "memory_reserved_bytes"),
}
"""The predicted and the measured figure behind each error."""


class JobScore(NamedTuple):
    """The errors of a job that ran.

    Fields:
        errors: Predicted / measured - 1, of the step, its kernels and both peaks.
        is_inside: Whether the predicted interval contains the measured step time.
        busy_share: The share of the step in which the GPU ran kernels.
    """

    job: Job
    errors: Mapping[str, Ratio]
    is_inside: bool
    busy_share: Ratio


def predict_job(job: Job, device: str | None = None) -> Prediction:
    """Predict a job, on another GPU or a machine's profile if `device` names one."""
    result = simulate(build_plan(job, device))
    return {
        "step_time_s": result.step_time_s,
        "compute_s": result.breakdown.compute_s,
        "memory_allocated_bytes": result.memory.allocated,
        "memory_reserved_bytes": result.memory.reserved,
        "fits": result.fits,
        "interval_s": result.interval_s,
    }


def score_job(job: Job, predicted: Prediction, measured: JobResult) -> JobScore:
    """Return the errors of a job that ran."""
    errors = {
        name: predicted[predicted_key] / measured[measured_key] - 1
        for name, (predicted_key, measured_key) in _MEASURED_BY_ERROR.items()
    }
    lowest, highest = predicted["interval_s"]
    step_time = measured["step_time_s"]
    is_inside = lowest <= step_time <= highest
    return JobScore(job, errors, is_inside, measured["kernel_time_s"] / step_time)


def group_scores(scores: Sequence[JobScore]) -> dict[str, list[JobScore]]:
    """Return the scores of each group of jobs, of the busy jobs and the others, and of all."""
    groups = defaultdict(list)
    for score in scores:
        groups[score.job["group"]].append(score)
    groups["busy"] = [score for score in scores if score.busy_share >= BUSY_SHARE]
    groups["not busy"] = [score for score in scores if score.busy_share < BUSY_SHARE]
    groups["all"] = list(scores)
    return {name: members for name, members in groups.items() if members}


def iter_job_lines(scores: Sequence[JobScore]) -> Iterator[str]:
    """Yield a table with the signed errors of each job."""
    titles = "".join(f"{name:>10}" for name in (*_MEASURED_BY_ERROR, "busy", "inside"))
    yield f"{'job':48}{titles}"
    for score in scores:
        errors = "".join(f"{error:>+10.1%}" for error in score.errors.values())
        inside = "yes" if score.is_inside else "no"
        yield f"{score.job['id']:48}{errors}{score.busy_share:>10.0%}{inside:>10}"


def iter_group_lines(scores: Sequence[JobScore]) -> Iterator[str]:
    """Yield a table with the median and the worst absolute errors of each group."""
    titles = "".join(f"{name:>15}" for name in _MEASURED_BY_ERROR)
    yield f"{'median, worst':14}{'jobs':>5}{titles}{'inside':>8}"
    for group, members in group_scores(scores).items():
        cells = ""
        for name in _MEASURED_BY_ERROR:
            errors = [abs(score.errors[name]) for score in members]
            cells += f"{statistics.median(errors):>9.1%}{max(errors):>6.0%}"
        num_inside = sum(score.is_inside for score in members)
        yield f"{group:14}{len(members):>5}{cells}{num_inside:>8}"
