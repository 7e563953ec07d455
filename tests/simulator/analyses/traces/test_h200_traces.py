"""Traces that PyTorch 2.11 recorded on an H200, each of one step of the Trainer."""

from pathlib import Path

import pytest

from rehearsal import compare_trace
from tools.gpu_jobs.records import RESULTS_DIR, build_plan, load_jobs, read_results

BUSY_JOB = "mixtral-8x7b-4l-2x4096"
LAUNCH_BOUND_JOB = "llama3.2-1b-1x512"


def compare(name):
    (job,) = (job for job in load_jobs() if job["id"] == name)
    return compare_trace(build_plan(job), Path(__file__).with_name("h200") / f"{name}.json.gz")


def test_kernels_get_the_classes_of_the_operators_that_launched_them():
    result = read_results(RESULTS_DIR / "h200.jsonl.gz").jobs[BUSY_JOB]

    def add_up(*operators):
        rows = (row for row in result["kernels"] if any(op in row["op"] for op in operators))
        return pytest.approx(1e-6 * sum(row["us"] for row in rows), rel=0.02)

    comparison = compare(BUSY_JOB)

    # That time was measured without a profiler.
    assert comparison.trace.step_time_s == pytest.approx(result["step_time_s"], rel=0.02)
    times = {row["class"]: row["trace_s"] for row in comparison.kernel_classes}
    assert times["grouped_gemm"] == add_up("_grouped_mm")
    assert times["attention"] == add_up("attention")
    assert times["optimizer"] == add_up("_fused_adamw", "_foreach")


def test_step_that_waits_for_the_host_is_not_explained_by_faster_kernels():
    findings = [each for each in compare(LAUNCH_BOUND_JOB).findings if each.is_relevant]

    (reason,) = (each for each in findings if each.kind == "reason")
    assert reason.text.startswith("idle differs most")
    assert not any(each.overrides for each in findings if each.kind == "next step")
