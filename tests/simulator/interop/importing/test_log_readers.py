"""Import, compare and calibrate read the same settings and step time from a log."""

import pytest

from rehearsal import compare_trace
from rehearsal.calibration.from_training import log_measurement
from rehearsal.calibration.from_training.measurement import get_planned_settings
from rehearsal.calibration.from_training.measurement_reader import read_measurement
from rehearsal.simulator.prediction.resolve import resolve_plan
from tests.simulator.interop.importing.helpers import import_files

MEGATRON_ARGUMENTS = {
    "num_layers": 2,
    "hidden_size": 1024,
    "num_attention_heads": 16,
    "seq_length": 512,
    "micro_batch_size": 2,
    "global_batch_size": 8,
    "tensor_model_parallel_size": 2,
    "pipeline_model_parallel_size": 1,
    "world_size": 8,
}
MEGATRON_START = "".join(f"  {name} ...... {size}\n" for name, size in MEGATRON_ARGUMENTS.items())
MEGATRON_STEPS = "".join(
    f" iteration {step}/ 9 | elapsed time per iteration (ms): {ms} | global batch size: 8 |\n"
    for step, ms in enumerate((9000, 3000, 2001, 2000, 1999), start=1)
)
TORCHTITAN = """\
Building device mesh with parallelism: pp=1, dp_replicate=1, dp_shard=4, cp=1, tp=1, ep=1
Model llama3 debugmodel size: 6,163,712 total parameters
Trainer is initialized with local batch size 2, global batch size 8, sequence length 512
""" + "".join(f"step: {step} loss: 8.1 memory: 4.0GiB tps: 512\n" for step in (1, 10, 20))
TRAINER = """\
Namespace(model_name_or_path='gpt2', max_length=512, per_device_train_batch_size=2)
***** Running training *****
  Instantaneous batch size per device = 2
  Total train batch size (w. parallel, distributed & accumulation) = 8
  Gradient Accumulation steps = 1
""" + "".join(f"\r{k}%|# | {k}/100 [00:{2 * k:02}<03:00,  2.00s/it]" for k in range(1, 25))
DEEPSPEED = "".join(
    f"[INFO] [config.py:684:print] {line}\n"
    for line in (
        "DeepSpeedEngine configuration:",
        "  world_size ................... 4",
        "  zero_optimization_stage ...... 1",
    )
)
VERL = """\
{'actor_rollout_ref': {'actor': {'ppo_micro_batch_size_per_gpu': 4, 'ppo_mini_batch_size': 4},
                       'model': {'path': 'Qwen/Qwen2.5-0.5B'},
                       'rollout': {'n': 2, 'tensor_model_parallel_size': 1}},
 'algorithm': {'adv_estimator': 'grpo'},
 'data': {'max_prompt_length': 64, 'max_response_length': 64, 'train_batch_size': 4},
 'trainer': {'n_gpus_per_node': 2, 'nnodes': 1}}
""" + "".join(f"step:{step} - timing_s/gen:1 - timing_s/step:2\n" for step in (1, 2, 3))
MEGATRON_SETTINGS = {
    "cluster": 8,
    "batch.global": 8,
    "batch.micro": 2,
    "model.sequence_length": 512,
    "parallelism.tensor": 2,
    "parallelism.pipeline": 1,
}
LOGS = {
    "Megatron-LM": (MEGATRON_START + MEGATRON_STEPS, MEGATRON_SETTINGS),
    "Megatron-DeepSpeed": (MEGATRON_START + DEEPSPEED + MEGATRON_STEPS, MEGATRON_SETTINGS),
    "torchtitan": (TORCHTITAN, {"cluster": 4, "batch.global": 8, "model.sequence_length": 512}),
    "Trainer": (TRAINER, {"batch.global": 8, "batch.micro": 2}),
    "DeepSpeed": (DEEPSPEED + TRAINER, {"cluster": 4, "batch.global": 8, "batch.micro": 2}),
    "verl": (
        VERL,
        {
            "cluster": 2,
            "batch.global": 8,
            "rollout.prompts": 4,
            "rollout.samples_per_prompt": 2,
            "rollout.max_response_length": 64,
            "rollout.tensor": 1,
        },
    ),
}


def import_log(folder, text):
    return import_files(folder, {"train.log": text}).plan, folder / "train.log"


@pytest.mark.parametrize(("text", "settings"), LOGS.values(), ids=LOGS)
def test_import_compare_and_calibrate_read_the_same_job(tmp_path, text, settings):
    plan, log = import_log(tmp_path, text)
    resolved = resolve_plan(plan)
    imported, measured = get_planned_settings(resolved), read_measurement(log, resolved)
    assert {key: imported[key][1] for key in settings} == settings
    assert {key: setting.value for key, setting in measured.settings.items()} == settings
    compared = compare_trace(plan, log, engine="analytical").trace
    assert compared.step_time_s == measured.step_time == pytest.approx(2.0)


def test_compare_counts_only_the_steps_of_its_median(tmp_path):
    plan, log = import_log(tmp_path, MEGATRON_START + MEGATRON_STEPS)
    log.write_text(f"using world size: 8\n{MEGATRON_STEPS}")
    trace = compare_trace(plan, log, engine="analytical").trace
    assert (trace.num_steps, trace.world_size) == (3, 8)


def test_compare_shows_a_megatron_log_that_contradicts_the_plan(tmp_path):
    plan, log = import_log(tmp_path, MEGATRON_START + MEGATRON_STEPS)
    comparison = compare_trace(plan, log, overrides={"batch.micro": 1}, engine="analytical")
    assert comparison.trace.step_time_s == pytest.approx(2.0)
    assert "the run has micro-batch size 2, but the plan has 1" in comparison.notes
    assert "explanations" not in comparison.to_json()


def test_compare_parses_a_log_once(tmp_path, monkeypatch):
    plan, log = import_log(tmp_path, MEGATRON_START + MEGATRON_STEPS)
    calls, read = [], log_measurement.read_timed_jobs
    monkeypatch.setattr(
        log_measurement, "read_timed_jobs", lambda *args: calls.append(args) or read(*args)
    )
    assert compare_trace(plan, log).to_json()["explanations"]
    assert len(calls) == 1
