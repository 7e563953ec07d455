"""The model stays as close to the jobs that ran on one H200 as it is today.

The limits are today's errors with a margin, and not goals. The held-out jobs have limits only as a
whole, so that none of them guides a change.
"""

from statistics import median

import pytest

from rehearsal import load_example, simulate
from rehearsal.calibration.data_folders import GPU_JOBS_DIR
from rehearsal.calibration.scoring.score import score_files
from rehearsal.simulator.prediction.results.kernel_classes import kernel_class_times
from tools.gpu_jobs.records import RESULTS_DIR, build_plan, load_jobs, read_results

JOBS = {job["id"]: job for job in load_jobs()}
MEDIAN_LIMITS = {
    "dense": 0.06,
    "small-batch": 0.2,
    "fp32-weights": 0.11,
    "lora": 0.05,
    "moe": 0.15,
    "compiled": 0.1,
    "near-oom": 0.04,
    "cnn": 0.13,
    "captured": 0.08,
}


@pytest.fixture(scope="module")
def score():
    return score_files([GPU_JOBS_DIR / "h200.toml"]).files[0]


@pytest.fixture(scope="module")
def results():
    return read_results(RESULTS_DIR / "h200.jsonl.gz").jobs


def test_step_times_and_peaks_are_within_their_limits(score):
    assert (score.invalid, score.errors.rows, score.fit_errors.rows) == ([], 39, 82)
    assert score.errors.median < 0.09
    assert score.other_errors()["memory_allocated_bytes"].median < 0.01
    assert score.other_errors()["memory_reserved_bytes"].median < 0.07
    errors = score.row_errors(is_fit=True)
    medians = {
        group: median(abs(error) for name, error in errors if JOBS[name]["group"] == group)
        for group in MEDIAN_LIMITS
    }
    assert {name: error for name, error in medians.items() if error > MEDIAN_LIMITS[name]} == {}
    assert score.false_ooms == []
    # In transformers 5.17, Falcon's one key-value head sent SDPA to its unfused kernel.
    assert [row.row.id for row in score.missed_ooms] == ["falcon-7b-2x2048"]


@pytest.mark.parametrize(
    ("name", "kernel_class", "operators", "tolerance"),
    [
        ("llama3-8b-1x8192", "optimizer", ("_fused_adamw", "_foreach"), 0.05),
        ("qwen3-4b-1x4096-amp-bf16", "optimizer", ("_fused_adamw", "_foreach"), 0.05),
        ("mistral-7b-v0.3-1x8192", "attention", ("attention",), 0.1),
        ("mistral-7b-v0.1-1x8192-ckpt", "attention", ("attention",), 0.1),  # with a window's mask
        ("qwen3-4b-1x4096-amp-bf16", "attention", ("attention",), 0.15),
        ("gpt2-16x1024-amp-bf16", "gemm", ("::mm", "addmm"), 0.1),  # with an odd vocabulary
        ("bert-base-64x512-amp-fp16", "gemm", ("::mm", "addmm"), 0.1),
        ("resnext50-32x4d-256-bf16-nhwc", "batch_norm", ("batch_norm",), 0.15),
        ("inception-v3-no-aux-128-bf16-nhwc", "pooling", ("pool",), 0.2),
        ("mobilenet-v2-256-bf16", "convolution", ("conv",), 0.1),  # depthwise, channels-first
        ("whisper-small-32-bf16", "gemm", ("::mm", "addmm"), 0.1),  # captured, an odd vocabulary
    ],
)
def test_class_of_kernels_takes_its_measured_time(
    results, name, kernel_class, operators, tolerance
):
    kernels = results[name]["kernels"]
    measured = 1e-6 * sum(row["us"] for row in kernels if any(op in row["op"] for op in operators))

    predicted = kernel_class_times(simulate(build_plan(JOBS[name])).job)[kernel_class]

    assert predicted == pytest.approx(measured, rel=tolerance)


@pytest.mark.parametrize("name", ["llama3.2-1b-8x2048", "llama3-8b-1x8192", "qwen2.5-7b-2x2048"])
def test_compiling_changes_the_gemms_as_measured(results, name):
    def compare_gemms(job_id):
        kernels = results[job_id]["kernels"]
        measured = sum(row["us"] for row in kernels if row["op"] in {"aten::mm", "aten::addmm"})
        return kernel_class_times(simulate(build_plan(JOBS[job_id])).job)["gemm"] / measured

    assert compare_gemms(f"{name}-compiled") / compare_gemms(name) == pytest.approx(1, abs=0.02)


@pytest.mark.parametrize("name", ["mobilenet-v2-256-bf16", "unet-3d-2-bf16"])
def test_norms_over_few_channels_or_groups_leave_most_sms_idle(results, name):
    step_time = simulate(build_plan(JOBS[name])).step_time_s

    assert step_time == pytest.approx(results[name]["step_time_s"], rel=0.1)


@pytest.mark.parametrize("name", ["phi2-4x2048", "gpt2-8x1024-amp-fp32"])
def test_peak_follows_autocast_and_not_the_dtype_of_the_weights(results, name):
    allocated = simulate(build_plan(JOBS[name])).memory.allocated

    assert allocated == pytest.approx(results[name]["memory_allocated_bytes"], rel=0.02)


@pytest.mark.parametrize("precision", ["bf16", "fp8"])
@pytest.mark.parametrize("example", ["llama3-70b-64gpu", "llama3-8b-8gpu"])
def test_h200_computes_no_slower_than_h100(example, precision):
    plan = load_example(example).replace({"training.precision": precision})

    h100, h200 = (simulate(plan.replace(device=name)).breakdown for name in ("h100", "h200"))

    assert h200.compute_s <= h100.compute_s
