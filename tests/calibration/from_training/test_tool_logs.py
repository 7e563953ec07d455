"""Step times in the logs of Lightning, NeMo, DeepSpeed and LLaMA-Factory, and in named bars.

Each log is of a job whose step takes 0.52 s and has two micro-batches, unless a test says so.
"""

from __future__ import annotations

import json
from datetime import timedelta
from itertools import accumulate

import pytest
from click.testing import CliRunner
from tqdm import tqdm

from rehearsal import Plan, PlanError
from rehearsal.calibration.from_training.measurement_reader import read_measurement
from rehearsal.simulator.cli.compare import compare
from rehearsal.simulator.prediction.resolve import resolve_plan
from tests.calibration.from_training.test_training_logs import bar, megatron_line

PLAN = Plan.from_mapping(
    {
        "model": {"name": "gpt2"},
        "batch": {"global": 32, "micro": 2},
        "cluster": {"device": "a100", "gpus_per_node": 8},
    }
)
STEP_TIME = pytest.approx(0.52, rel=0.02)
LIGHTNING_FORMAT = (
    "{l_bar}{bar}| {n_fmt}/{total_fmt} [{elapsed}<{remaining}, {rate_noinv_fmt}{postfix}]"
)
NEMO_FORMAT = (
    "{desc}: : {percentage:3.0f}%|{bar}| {n_fmt}/{total_fmt} [{elapsed}<{remaining}{postfix}]"
)


@pytest.fixture
def read(tmp_path):
    def read_log(log, changes=None):
        path = tmp_path / "run.log"
        path.write_bytes(log.encode())
        return read_measurement(path, resolve_plan(PLAN.replace(changes or {})))

    return read_log


def lightning_bar(times, name="Epoch 0", postfix="v_num=3", style=LIGHTNING_FORMAT, first=0):
    """Return a bar whose iterations take `times`; `postfix` may use the count, or half of it."""
    return "".join(
        "\r"
        + tqdm.format_meter(
            count,
            4000,
            elapsed,
            prefix=name,
            bar_format=style,
            postfix=postfix.format(count=count, half=count // 2),
        )
        for count, elapsed in enumerate(accumulate(times), start=first + 1)
    )


def timed_bar(times):
    """Return Lightning's bar with NeMo's timer of each iteration."""
    updates = lightning_bar(times, postfix="train_step_timing in s=@").split("\r")[1:]
    pairs = zip(updates, times, strict=True)
    return "".join("\r" + update.replace("@", str(time)) for update, time in pairs)


def rich_line(name, count, seconds, total="400"):
    clock = timedelta(seconds=int(count * seconds))
    return f"{name:10} ━━━━╸━━━ {count}/{total} {clock} • 0:00:00 {1 / seconds:.2f}it/s v_num: 0\n"


def nemo_lines(batch=32, extra=""):
    return "".join(
        f"Training epoch {step // 4}, iteration {step % 4}/3 | lr: 1e-05 | global_batch_size:"
        f" {batch} | global_step: {step} | reduced_train_loss: 9.1 | train_step_timing in s:"
        f" {seconds} | consumed_samples: {batch * (step + 1)}{extra}\n"
        for step, seconds in enumerate([7.3, 0.9, 0.5162, 0.5236, 0.52, 0.5175, 0.5227, 0.52])
    )


def deepspeed_lines(counter="epoch=0/micro_step={micro}/global_step={step}", rates=""):
    rates = rates or "RunningAvgSamplesPerSec=55.0, CurrSamplesPerSec={rate}"
    return "".join(
        f"[2026-01-01 10:00:00,776] [INFO] [timer.py:260:stop] {counter}, {rates},"
        " MemAllocated=4.98GB, MaxMemAllocated=23.97GB\n".format(
            step=10 * k, micro=20 * k, rate=rate
        )
        for k, rate in enumerate([20.0, 40.0, 61.5, 61.4, 61.6, 61.5], start=1)
    )


def factory_row(step, elapsed, **metrics):
    row = {"current_steps": step, "total_steps": 900, **metrics, "epoch": 0.1}
    return json.dumps(row | {"elapsed_time": str(timedelta(seconds=int(elapsed)))}) + "\n"


def factory_rows(steps, start=30.0, seconds=0.52, **metrics):
    return "".join(factory_row(k, start + k * seconds, loss=1.5, **metrics) for k in steps)


MICRO_BATCHES = [0.26] * 200
VALIDATION = lightning_bar([3.0] * 200, "Validation DataLoader 0", "")
LOGS = {
    "Lightning": lightning_bar([9.0, *MICRO_BATCHES]),
    "Lightning without a logger": lightning_bar(MICRO_BATCHES, postfix=""),
    "Lightning, every 20th": "\n".join(lightning_bar(MICRO_BATCHES).split("\r")[20::20]),
    "Lightning with validation": lightning_bar([5.0] * 2, "Sanity Checking DataLoader 0")
    + lightning_bar(MICRO_BATCHES)
    + VALIDATION,
    "Lightning, three epochs": lightning_bar([0.4] * 200)
    + lightning_bar(MICRO_BATCHES, "Epoch 1")
    + lightning_bar([0.5] * 3, "Epoch 2"),
    "Lightning, resumed": lightning_bar([0.26] * 600, first=3000),
    "Lightning, unknown length": lightning_bar(MICRO_BATCHES).replace("/4000", "/?"),
    "Lightning 1, unknown length": "".join(
        f"Epoch 0: : {100 * k}it [0{26 * k // 60}:{26 * k % 60:02},  3.85it/s]\n" for k in (1, 2, 3)
    ),
    "Rich": "".join(
        rich_line("Epoch 0/9", k, 0.26) + rich_line("Validation", k, 2) for k in range(20, 400, 20)
    ),
    "Rich in a file": rich_line("Epoch 0/1", 400, 0.3) + rich_line("Epoch 1/1", 400, 0.26),
    "Rich, unknown length": rich_line("Epoch 0/-2", 400_000, 0.26, "--"),
    "NeMo 2": nemo_lines(),
    "NeMo 2 with tps": nemo_lines(extra=" | tps: 1234"),
    "NeMo's bar": lightning_bar([0.52] * 100, style=NEMO_FORMAT),
    "NeMo's bar with a rate": lightning_bar([0.52] * 100, postfix="reduced_train_loss=2.4"),
    "a bar of steps": lightning_bar([0.52] * 100, postfix="global_step={count}.0"),
    "NeMo's bar of micro-batches": lightning_bar(
        MICRO_BATCHES, postfix="reduced_train_loss=2.4, global_step={half}.0"
    ),
    "NeMo 1": lightning_bar(
        [0.9] * 9,
        postfix="global_step={count}.000, train_step_timing in s=0.520",
        style=NEMO_FORMAT,
    ),
    "NeMo 1, earlier": lightning_bar(
        [0.9] * 9, postfix="reduced_train_loss=2.4, train_step_timing=0.520"
    ),
    "NeMo without Megatron": lightning_bar([0.4] * 9, postfix="train_step_timing in s=0.260"),
    "NeMo's timer of micro-batches": lightning_bar(
        MICRO_BATCHES,
        postfix="reduced_train_loss=2.4, global_step={half}.0, train_step_timing in s=0.260",
    ),
    "NeMo's timer in Rich": "".join(
        rich_line("Epoch 0/9", k, 0.3).replace("v_num", "train_step_timing in s: 0.260 v_num")
        for k in range(1, 20)
    ),
    "NeMo's timer with the optimizer": timed_bar([9.0, 2.0, *[0.12, 0.4] * 20]),
    "NeMo's timer, every 20th": "\n".join(timed_bar([0.12, 0.4] * 200).split("\r")[20::20]),
    "NeMo's bar that counts evaluation": "".join(
        lightning_bar(
            [0.9],
            postfix=f"reduced_train_loss=2.4, global_step={step}.0, train_step_timing=0.520",
            first=step + 50 * (step // 10),
        )
        for step in range(30)
    ),
    "DeepSpeed": deepspeed_lines(),
    "DeepSpeed without micro-steps": deepspeed_lines("global_step={step}"),
    "DeepSpeed 0.7": deepspeed_lines(
        "0/{micro}", "RunningAvgSamplesPerSec={rate}, CurrSamplesPerSec=45.0"
    ),
    "DeepSpeed 0.5": deepspeed_lines("0/{micro}", "SamplesPerSec={rate}"),
    "DeepSpeed and a loop's bar": bar(200, 0.26, "Training") + "\n" + deepspeed_lines(),
    "LLaMA-Factory": factory_rows(range(10, 200, 10)),
    "LLaMA-Factory, each step": factory_rows(range(1, 200)),
    "LLaMA-Factory, past a day": factory_rows(range(10, 200, 10), start=86_350),
    "LLaMA-Factory with nulls": factory_rows(range(10, 200, 10), eval_loss=None),
    "LLaMA-Factory with evaluations": factory_rows(range(10, 101, 10))
    + factory_row(100, 85, eval_loss=1.4)
    + factory_rows(range(110, 201, 10), start=33)
    + factory_row(205, 142, loss=None, eval_loss=1.3)
    + factory_rows(range(210, 301, 10), start=35.4)
    + factory_row(300, 260),
    "LLaMA-Factory, resumed": factory_rows(range(10, 300, 10))
    + factory_rows(range(310, 600, 10), start=-140),
    "a named bar": bar(200, 0.52, "SFT"),
    "a named bar after set-up": bar(100, 5, "Caching latents") + "\n" + bar(200, 0.52, "run 7"),
}


@pytest.mark.parametrize("name", LOGS)
def test_log_gives_the_time_of_an_optimizer_step(read, name):
    assert read(LOGS[name]).step_time == STEP_TIME


@pytest.mark.parametrize("name", ["Lightning", "NeMo 2", "DeepSpeed", "LLaMA-Factory"])
def test_cpu_masks_and_ids_do_no_harm(read, name):
    start = f"cpu-bind=MASK - n1, task 0: mask 0x{'f' * 72} set\nrun id {'7' * 400}\n"
    assert read(start + LOGS[name]).step_time == STEP_TIME


@pytest.mark.parametrize(
    "line", ["global_step: 9 | train_step_timing in s: @", "global_step=9, SamplesPerSec=@"]
)
def test_long_number_that_is_used_is_blamed_and_not_a_mask(read, line):
    with pytest.raises(PlanError, match="line 2 has a number of 400 digits"):
        read(f"mask 0x{'f' * 72} {'1' * 60}\n{line.replace('@', '9' * 400)}\n")


def test_slow_last_micro_batch_of_a_step_is_no_stall(read):
    measurement = read(lightning_bar([0.2, 0.2, 0.2, 9.4] * 30), {"batch.micro": 1})
    assert measurement.step_time == pytest.approx(10.0, rel=0.01)
    assert "micro-batches, as Lightning's does: 4 to a step" in measurement.notes[0]


def test_lightning_bar_depends_on_the_plans_accumulation(read):
    log = LOGS["Lightning"]
    measurement = read(log, {"batch.micro": 4})
    assert (measurement.step_time, measurement.notes) == (pytest.approx(0.26, rel=0.02), ())
    assert "until you set batch.micro" in read(log, {"batch.micro": None}).notes[0]


def test_bar_that_runs_through_the_epochs_is_not_lightnings(read):
    log = lightning_bar([0.52] * 50)
    log += "".join(
        "\r" + tqdm.format_meter(k, 4000, k * 0.52, prefix="Epoch 1") for k in range(51, 99)
    )
    assert read(log).step_time == STEP_TIME


@pytest.mark.parametrize(
    ("log", "message"),
    [
        (nemo_lines(batch=64), "global batch size 64"),
        (
            lightning_bar([1] * 9, postfix="global_batch_size=64.00, train_step_timing in s=0.5"),
            "global batch size 64",
        ),
        (
            "All distributed processes registered. Starting with 4 processes\n" + LOGS["Rich"],
            "world size 4",
        ),
        ("[config.py:9:print]   train_batch_size ..... 64\n" + LOGS["DeepSpeed"], "batch size 64"),
        (
            "[config.py:9:print]   train_micro_batch_size_per_gpu  4\n" + LOGS["DeepSpeed"],
            "micro-batch size 4",
        ),
    ],
    ids=range(5),
)
def test_stated_settings_are_checked_against_the_plan(read, log, message):
    with pytest.raises(PlanError, match=f"{message}, but the plan has"):
        read(log)


def test_deepspeeds_timer_yields_to_the_clocks_of_whole_steps(read):
    trainer = "***** Running training *****\n" + bar(30, 2) + "\n"
    assert read(trainer + deepspeed_lines()).step_time == pytest.approx(2.0)
    lines = enumerate(deepspeed_lines().splitlines(keepends=True), start=1001)
    megatron = "".join(line + megatron_line(step, 2000, 32) for step, line in lines)
    assert read(megatron).step_time == pytest.approx(2.0)


def test_deepspeed_log_with_other_accumulation_gets_a_note(read):
    assert not read(deepspeed_lines()).notes
    assert "but the plan has 4" in read(deepspeed_lines(), {"batch.micro": 1}).notes[0]


def test_whole_seconds_of_a_short_log_are_noted_or_refused(read):
    assert not read(LOGS["LLaMA-Factory"]).notes
    assert "may be 10% off" in read(factory_rows(range(10, 31, 10))).notes[0]
    with pytest.raises(PlanError, match=r"whole seconds.* only 2 s"):
        read(factory_rows(range(1, 6)))


def test_llama_factorys_prediction_has_no_steps(read):
    rows = (json.dumps({"current_steps": k, "elapsed_time": f"0:00:{k}"}) for k in range(10, 60, 5))
    with pytest.raises(PlanError, match=r"has no step times.*trainer_log\.jsonl"):
        read("\n".join(rows))


def test_compare_takes_a_jsonl_file_for_a_log(tmp_path):
    (tmp_path / "plan.toml").write_text(PLAN.dump())
    (tmp_path / "trainer_log.jsonl").write_text(LOGS["LLaMA-Factory"])
    paths = [str(tmp_path / name) for name in ("plan.toml", "trainer_log.jsonl")]
    result = CliRunner().invoke(compare, [*paths, "--engine", "analytical"])
    assert "LLaMA-Factory log, mean of 180 of 190 steps" in result.output


def test_only_bar_is_read_with_a_note_whatever_its_name(read):
    measurement = read(bar(100, 2, "SFT", stop=12), {"batch.micro": 4})
    assert measurement.step_time == pytest.approx(2.0)
    assert "'SFT' is taken for the training loop" in measurement.notes[0]
    with pytest.raises(PlanError, match="'SFT' shows only one step; log more steps"):
        read(bar(100, 2, "SFT", stop=1))


@pytest.mark.parametrize(
    "names",
    [
        ["Loading checkpoint shards"],
        ["Map (num_proc=8)"],
        ["Downloading shards"],
        ["Evaluating"],
        ["Val"],
        ["Validation DataLoader 0"],
        ["Processed prompts"],
        ["Teacher", "Student"],
    ],
    ids=str,
)
def test_refused_bars_are_named(read, names):
    with pytest.raises(PlanError, match="name of a training loop") as error:
        read("\n".join(bar(30, 2, name) for name in names))
    assert all(repr(name) in str(error.value) for name in names)
