"""Reading step times from training logs, profiler traces and `simulate run` output."""

from __future__ import annotations

import gzip
import json
from itertools import accumulate
from pathlib import Path
from random import Random

import pytest
from tqdm import tqdm

from rehearsal import Plan, PlanError, calibrate, simulate
from rehearsal.calibration.from_training.measurement import TrainingMeasurement
from rehearsal.calibration.from_training.measurement_reader import read_measurement
from rehearsal.simulator.prediction.freeze import freeze_plan
from tests.twins.measurements import measure
from tests.twins.sites import Site

PLAN = Plan.from_mapping(
    {
        "model": {"name": "llama3-8b"},
        "batch": {"global": 64, "micro": 1},
        "parallelism": {"zero": 3},
        "cluster": {"device": "h100-sxm5-80gb", "gpus_per_node": 8},
    }
)


def read_content(folder: Path, content: str | dict[str, object]) -> TrainingMeasurement:
    path = folder / "run.log"
    text = content if isinstance(content, str) else json.dumps(content)
    path.write_bytes(text.encode())
    return read_measurement(path, freeze_plan(PLAN))


def megatron_line(step: int, ms: float, batch: int = 64) -> str:
    return (
        f" 7: [2026-01-01 10:00:00.1] iteration {step:8d}/{100:8d} | consumed samples:"
        f" {step * batch:12d} | elapsed time per iteration (ms): {ms:.1f} |"
        f" global batch size: {batch:5d} | number of nan iterations:   0 |\n"
    )


def titan_lines(step: int, seconds: float, label: str = "step") -> str:
    return "".join(
        f"[rank{rank}]:[titan] 2026-01-01 - root - INFO - \x1b[31m{label}: {step:2}  "
        f"\x1b[32mloss:  7.1  \x1b[36mmemory: {50 + rank}.25GiB(63.1%)  "
        f"\x1b[34mtps: {round(64 * 8192 / 8 / seconds):,}  mfu: 40.1%\x1b[39m\n"
        for rank in range(2)
    )


def test_log_that_was_rotated_while_open_is_read_after_its_zeros(tmp_path: Path) -> None:
    log = "".join(megatron_line(step, 900) for step in range(1, 9))
    assert read_content(tmp_path, "\0" * 4096 + log).step_time == pytest.approx(0.9)


@pytest.mark.parametrize("source", [4.1, "4.1", "4.1 s", "4100ms", "4.1 s, 62 GiB"])
def test_step_time_is_parsed_from_numbers_and_text(source: float | str) -> None:
    assert read_measurement(source, freeze_plan(PLAN)).step_time == pytest.approx(4.1)


@pytest.mark.parametrize("source", ["0", "-1", "nan", "4 GB", "no.log", "4,1", "1e99"])
def test_invalid_step_time_is_rejected(source: str) -> None:
    with pytest.raises(PlanError, match="allowed"):
        read_measurement(source, freeze_plan(PLAN))


def test_megatron_log_excludes_ramp_up_warm_up_and_checkpoints(tmp_path: Path) -> None:
    log = "".join(megatron_line(step, 900, batch=32) for step in range(1, 9))
    log += "[Rank 0] (after 1 iterations) memory (MB) | max reserved: 2048.0\n"
    log += megatron_line(9, 9000) + megatron_line(10, 3000) + megatron_line(11, 2000)
    for step in range(12, 16):
        log += f"saving checkpoint at iteration {step - 1}\n" + megatron_line(step, 7000)
    measurement = read_content(tmp_path, log + megatron_line(16, 2000))
    assert (measurement.step_time, measurement.reserved_bytes) == (2.0, 2 * 2**30)


def test_step_time_and_memory_are_read_from_a_coloured_multi_rank_torchtitan_log(
    tmp_path: Path,
) -> None:
    log = "Building 2-D device mesh with ['dp_replicate', 'dp_shard'], [2, 4]\n"
    log += (
        titan_lines(1, 30)
        + titan_lines(10, 8)
        + titan_lines(10, 1, "validate step")
        + titan_lines(20, 12)
    )
    measurement = read_content(tmp_path, log)
    assert (measurement.step_time, measurement.reserved_bytes) == (8.0, 51.25 * 2**30)


@pytest.mark.parametrize(("seconds", "steps"), [(4.1, 30), (0.23, 300)])
def test_tqdm_step_time_excludes_evaluations(tmp_path: Path, seconds: float, steps: int) -> None:
    times = [seconds + 60 * (k == 0) + 20 * (k % 10 == 9) for k in range(steps)]
    log = tqdm.format_meter(4, 4, 900, prefix="Loading checkpoint shards") + "\n"
    smoothed = times[0]
    for step, elapsed in enumerate(accumulate(times), start=1):
        smoothed = 0.3 * times[step - 1] + 0.7 * smoothed
        log += "\r" + tqdm.format_meter(step, steps, elapsed, rate=1 / smoothed)
        if step % 10 == 9:
            log += "".join(f"\n{tqdm.format_meter(k, 50, k / 2.5)}" for k in (1, 50))
    assert read_content(tmp_path, log).step_time == pytest.approx(seconds, rel=0.1)


def test_trainer_summary_excludes_evaluation_time(tmp_path: Path) -> None:
    log = "{'eval_runtime': '50'}\n"
    log += "{'train_runtime': '250', 'train_steps_per_second': '0.4'}"
    assert read_content(tmp_path, log).step_time == pytest.approx(2.0)


def test_trainer_state_excludes_evaluations_and_checkpoints(tmp_path: Path) -> None:
    runtime_by_step = {10: 80, 20: 100, 30: 170, 40: 240}  # evaluation at 20, checkpoint at 30
    history = [
        {"step": step, "loss": 1, "train_runtime": runtime}
        for step, runtime in runtime_by_step.items()
    ]
    history.append({"step": 20, "eval_runtime": 50})
    assert read_content(tmp_path, {"log_history": history, "save_steps": 30}).step_time == 2.0
    with pytest.raises(PlanError, match="save_state"):
        read_content(tmp_path, {"log_history": [{"step": 10, "loss": 1}]})


def test_run_json_is_accepted_and_prediction_json_rejected(tmp_path: Path) -> None:
    run = {"step_time_s": 2, "step_times_s": [2], "world_size": 8, "samples_per_s": 32}
    assert read_content(tmp_path, {**run, "engine": "torch"}).step_time == 2
    with pytest.raises(PlanError, match="is a prediction"):
        read_content(tmp_path, {**run, "engine": "event"})


def test_step_time_is_read_from_a_gzipped_profiler_trace(tmp_path: Path) -> None:
    events = [
        {"ph": "X", "cat": kind, "name": name, "ts": k * 2e6, "dur": 2e6, "pid": 0}
        for k in range(2)
        for kind, name in (("user_annotation", f"ProfilerStep#{k}"), ("kernel", "gemm"))
    ]
    path = tmp_path / "trace.json.gz"
    path.write_bytes(gzip.compress(json.dumps({"traceEvents": events}).encode()))
    assert read_measurement(path, freeze_plan(PLAN)).step_time == pytest.approx(2.0)


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("using world size: 16, data-parallel size: 16", "world size 16, but .* has 8"),
        ("  seq_length ........ 4096", "sequence length 4096"),
        ("Building device mesh with parallelism: pp=1, dp_shard=32, ep=8", "size 32"),
        ("Total train batch size (w. parallel) = 1,024", "batch size 1024, but"),
    ],
)
def test_log_that_contradicts_the_plan_is_rejected(tmp_path: Path, line: str, message: str) -> None:
    with pytest.raises(PlanError, match=rf"run.log:2:1: .*{message}"):
        read_content(tmp_path, f"start\n{line}\n{titan_lines(1, 9)}{titan_lines(2, 2)}")


@pytest.mark.parametrize(
    ("log", "message"),
    [
        ("", "has no step times"),
        (megatron_line(1, 9000), "only one logged step"),
        (megatron_line(1, 9000, 32) + megatron_line(2, 900, 32), "global batch size 32"),
    ],
)
def test_log_without_a_steady_step_time_at_the_planned_batch_size_is_rejected(
    tmp_path: Path, log: str, message: str
) -> None:
    with pytest.raises(PlanError, match=message):
        read_content(tmp_path, log)


LOGS = Path(__file__).with_name("logs")


def bar(total: int, seconds: float, prefix: str = "", stop: int = 0) -> str:
    steps = range(1, (stop or total) + 1)
    return "".join(f"\r{tqdm.format_meter(k, total, k * seconds, prefix=prefix)}" for k in steps)


def summary(steps: int, seconds: float) -> str:
    return f"\n{{'train_runtime': {steps * seconds}, 'train_steps_per_second': {1 / seconds}}}\n"


def megatron_job(seconds: float, world_size: int = 0, first: int = 1) -> str:
    header = f"using world size: {world_size}, data-parallel size: 1\n" * bool(world_size)
    steps = range(first, first + 5)
    return header + "".join(megatron_line(k, 1e3 * seconds * (1 + 9 * (k == first))) for k in steps)


def titan_job(seconds: float, world_size: int = 0, first: int = 1) -> str:
    header = f"Building 1-D device mesh with ['dp_shard'], [{world_size}]\n" * bool(world_size)
    steps = range(first, first + 5)
    return header + "".join(titan_lines(k, seconds * (1 + 9 * (k == first))) for k in steps)


def trainer_header(world_size: int) -> str:
    header = f"\n***** Running training *****\n  Total train batch size (w.) = {8 * world_size}\n"
    return header * bool(world_size)


def bar_job(seconds: float, world_size: int = 0) -> str:
    return trainer_header(world_size) + bar(30, seconds) + "\n"


def summary_job(seconds: float, world_size: int = 0) -> str:
    return trainer_header(world_size) + summary(30, seconds) + "{'eval_runtime': 25.0}\n"


JOB_WRITERS = [megatron_job, titan_job, bar_job, summary_job]


@pytest.mark.parametrize(
    ("name", "seconds"), [("evaluation-after-training", 2.2), ("two-jobs", 1.3)]
)
def test_sample_log_gives_the_step_time_of_the_planned_job(name: str, seconds: float) -> None:
    plan = freeze_plan(PLAN.replace({"batch.global": 32}))
    assert read_measurement(LOGS / f"{name}.txt", plan).step_time == pytest.approx(seconds)


@pytest.mark.parametrize(
    "log",
    [
        bar(30, 2) + "\n***** Running Evaluation *****\n" + bar(100, 5),
        bar(30, 2) + "\n***** Running Prediction *****\n" + bar(30, 5),
        bar(30, 2) + summary(30, 2) + bar(100, 5),
        bar(30, 2) + "\n" + bar(100, 5) + "\n{'eval_runtime': 500.3}",
        bar(30, 2) + "\n" + bar(100, 5) + "\n{'loss': 2}" + summary(30, 2),  # stderr, then stdout
        bar(30, 2) + "\n" + bar(100, 5, "Evaluating"),
        bar(30, 2) + "\n" + bar(20, 1),
        bar(100, 5) + "\n{'eval_runtime': 500.3}\n" + bar(30, 2),
        bar(100, 5) + "\n***** Running training *****\n" + bar(30, 2),
        bar(30, 2, stop=20) + "\n{'loss': 2}\n" + bar(100, 5, stop=90),
    ],
    ids=range(10),
)
def test_evaluation_bar_is_not_taken_for_training(tmp_path: Path, log: str) -> None:
    assert read_content(tmp_path, log).step_time == pytest.approx(2.0)


SET_UP_DESCRIPTIONS = [
    "Train dataset reference log probs",
    "Computing reference log probs for train dataset",
    "Packing train dataset",
    "Map (num_proc=8)",
    "Loading checkpoint shards",
    "Capturing CUDA graph shapes",
    "Caching latents",
    "Quantizing pretrained layers",
]
UNSTARTED_BAR = f"\n{tqdm.format_meter(0, 500, 0)}\n"


@pytest.mark.parametrize("description", SET_UP_DESCRIPTIONS)
@pytest.mark.parametrize("header", ["", trainer_header(8)], ids=["quiet", "announced"])
def test_named_set_up_bar_is_no_step(tmp_path: Path, header: str, description: str) -> None:
    set_up = header + bar(100, 5, description) + "\n"
    assert read_content(tmp_path, set_up + bar(30, 2)).step_time == pytest.approx(2.0)
    with pytest.raises(PlanError, match="has no step times"):
        read_content(tmp_path, set_up)


@pytest.mark.parametrize(
    "log",
    [
        bar(100, 5) + trainer_header(8),
        bar(100, 5) + UNSTARTED_BAR,
        bar(100, 5) + "\n" + bar(500, 2, stop=1),
        bar(100, 5) + "\n" + bar(30, 2, stop=1) + "\n{'loss': 2}",
        trainer_header(8) + UNSTARTED_BAR + bar(100, 5, stop=60),
    ],
    ids=["announced", "no step", "one step", "one loss", "evaluation at the start"],
)
def test_log_that_ends_as_the_training_begins_has_no_step_time(tmp_path: Path, log: str) -> None:
    with pytest.raises(PlanError, match="has no step times"):
        read_content(tmp_path, log)


@pytest.mark.parametrize(
    "log",
    [
        bar(100, 5) + summary(30, 2),
        UNSTARTED_BAR + bar(500, 2, stop=30),
        bar(30, 2, "Training Epoch: 1"),
        bar(30, 2, "Steps"),
        bar(30, 2, "1|30|Loss: 1.2"),
        bar(30, 2, "my-job", stop=20) + "\n{'loss': 2}",
    ],
    ids=range(6),
)
def test_training_is_known_by_its_description_or_its_metrics(tmp_path: Path, log: str) -> None:
    assert read_content(tmp_path, log).step_time == pytest.approx(2.0)


def test_start_of_a_long_bar_is_not_taken_for_the_evaluation_of_an_earlier_one(
    tmp_path: Path,
) -> None:
    with pytest.raises(PlanError, match="2 runs that may be the plan's"):
        read_content(tmp_path, bar(100, 5) + "\n" + bar(500, 2, stop=20))


def test_two_bars_of_unknown_purpose_are_refused(tmp_path: Path) -> None:
    with pytest.raises(PlanError, match=r"2.00 s from line 1, 5.00 s from line 2"):
        read_content(tmp_path, bar(30, 2) + "\n" + bar(100, 5))


@pytest.mark.parametrize("job", JOB_WRITERS)
def test_job_that_matches_the_plan_is_selected_from_several(tmp_path: Path, job) -> None:
    measurement = read_content(tmp_path, job(4, 4) + job(2, 8) + job(1, 16))
    assert measurement.step_time == pytest.approx(2.0)
    assert "the log has 3 runs" in measurement.notes[-1]
    with pytest.raises(PlanError, match="but the plan has"):
        read_content(tmp_path, job(4, 4) + job(1, 16))


@pytest.mark.parametrize("world_size", [8, 0], ids=["with settings", "without"])
@pytest.mark.parametrize("job", JOB_WRITERS)
def test_matching_jobs_must_agree_in_their_step_time(tmp_path: Path, job, world_size: int) -> None:
    assert read_content(tmp_path, 2 * job(2, world_size)).step_time == pytest.approx(2.0)
    with pytest.raises(PlanError, match=r"2 runs .* 4.00 s from line \d+, 2.00 s from line \d+"):
        read_content(tmp_path, job(4, world_size) + job(2, world_size))


def test_memory_and_transport_of_another_job_are_not_used(tmp_path: Path) -> None:
    def job(world_size: int, network: str, mib: int) -> str:
        memory = f"[Rank 0] (after 1 iterations) memory (MB) | max reserved: {mib}\n"
        return f"NCCL INFO Using network {network}\n{megatron_job(2, world_size)}{memory}"

    path = tmp_path / "run.log"
    path.write_text(job(32, "Socket", 4096) + job(16, "IB", 1024) + job(64, "Socket", 2048))
    measurement = read_measurement(path, freeze_plan(PLAN.replace({"cluster.nodes": 2})))
    assert measurement.reserved_bytes == 2**30
    assert not any("TCP" in note for note in measurement.notes)


def test_job_that_crashed_and_a_rank_that_lags_are_not_other_runs(tmp_path: Path) -> None:
    crashed = "using world size: 8\n" + megatron_line(1, 9000)
    assert not read_content(tmp_path, crashed + megatron_job(2, 8)).notes
    by_rank = sorted(titan_job(2).splitlines(keepends=True), key=lambda line: line[:7])
    assert not read_content(tmp_path, "".join(by_rank)).notes


@pytest.mark.parametrize("first", [1, 1001, 1037])
def test_megatron_interval_that_includes_the_first_step_is_corrected(
    tmp_path: Path, first: int
) -> None:
    last = first // 100 * 100 + 100
    mean = (60 + 4 * (last - first)) / (last - first + 1)
    log = megatron_line(first, 60e3) + megatron_line(last, 1e3 * mean)
    measurement = read_content(tmp_path, log)
    assert measurement.step_time == pytest.approx(4.0, rel=1e-4)
    assert "may include the warm-up" in measurement.notes[0]


def test_megatron_intervals_on_schedule_are_not_corrected(tmp_path: Path) -> None:
    log = megatron_line(100, 4560) + megatron_line(110, 4000)
    assert read_content(tmp_path, log).step_time == 4.0


def test_trainer_state_of_a_resumed_run_skips_the_reset_of_its_clock(tmp_path: Path) -> None:
    runtime_by_step = {10: 80, 20: 100, 30: 70}
    history = [{"step": k, "loss": 1, "train_runtime": t} for k, t in runtime_by_step.items()]
    assert read_content(tmp_path, {"log_history": history}).step_time == 2.0


@pytest.mark.parametrize(
    ("carriage_return", "escape"), [("#015", "#033"), ("^M", "^["), ("\n", "")]
)
@pytest.mark.parametrize("job", JOB_WRITERS)
def test_log_is_read_as_a_log_service_saves_it(
    tmp_path: Path, job, carriage_return: str, escape: str
) -> None:
    log = (job(4, 4) + job(2, 8)).replace("\r", carriage_return).replace("\x1b", escape or "\x1b")
    lines = (f"2026-01-01T10:00:00.1Z [1,0]<stdout>:{line}\r\n" for line in log.split("\n"))
    assert read_content(tmp_path, "".join(lines)).step_time == pytest.approx(2.0)


@pytest.mark.parametrize(("old", "new"), [("\n", "\r"), (" ", "\N{NO-BREAK SPACE}")])
@pytest.mark.parametrize("job", JOB_WRITERS)
def test_log_is_read_as_a_browser_copies_it(tmp_path: Path, job, old: str, new: str) -> None:
    log = (job(4, 4) + job(2, 8)).replace(old, new)
    assert read_content(tmp_path, log).step_time == pytest.approx(2.0)


def test_run_json_as_fast_as_predicted_does_not_move_the_librarys_prediction(
    tmp_path: Path,
) -> None:
    plan = PLAN.replace({"parallelism.zero": 1, "training.library": "megatron-bridge"})
    site, path = Site("none", 1.0), tmp_path / "run.json"
    measure(site, plan, "run-json", Random(0), path, has_fault=False)
    assert json.loads(path.read_text())["step_time_s"] > 1.1 * simulate(plan).step_time_s
    calibrate([(plan, path)]).save(tmp_path / "site.toml")
    calibrated = simulate(plan.replace({"cluster.profile": str(tmp_path / "site.toml")}))
    assert calibrated.step_time_s == pytest.approx(simulate(plan).step_time_s, rel=0.02)
