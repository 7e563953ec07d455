"""The peak memory and the verdict cover the evaluation of a plan that has an evaluation batch."""

import pytest

from rehearsal import PlanError, export_plan, simulate
from rehearsal.simulator.interop.exporting.mock_support import match_script
from rehearsal.simulator.interop.exporting.one_rank_plans import build_stage_plan
from rehearsal.simulator.planning.plan_source import to_plan
from rehearsal.simulator.prediction.oom_remedies import find_remedies
from rehearsal.simulator.prediction.resolve import resolve_plan
from tests.simulator.interop.importing.helpers import import_files

GIB = 2**30
KEY = "batch.evaluation"
FACTORY = """\
model_name_or_path: Qwen/Qwen2.5-7B-Instruct
stage: sft
do_train: true
finetuning_type: lora
lora_rank: 8
dataset: example
template: qwen
cutoff_len: 1024
per_device_train_batch_size: 1
gradient_accumulation_steps: 8
bf16: true
"""
EVALUATES = "val_size: 0.1\neval_strategy: steps\neval_steps: 500\n"
AXOLOTL = "base_model: Qwen/Qwen3-8B\nsequence_len: 1024\nmicro_batch_size: 2\n"
TUNE = "model: {_component_: torchtune.models.qwen2.qwen2_0_5b}\ndtype: bf16\nbatch_size: 2\n"
SWIFT = "swift sft --model Qwen/Qwen3-8B --max_length 1024 --per_device_train_batch_size 2"
TRL = "trl sft --model_name_or_path Qwen/Qwen3-8B --per_device_train_batch_size 2"
SCRIPT = TRL.replace("trl sft", "python train.py --bf16")
TITAN = '[model]\nname = "llama3"\nflavor = "8B"\n[training]\nseq_len = 8192\n[validation]\n'
LORA = {"model.lora_rank": 8}
NUM_LOGITS = 8 * 1024 * 152_064


def import_job(folder, text, *overrides):
    name = "job.toml" if text.startswith("[") else "job.yaml" if "\n" in text else "job.sh"
    return import_files(folder, {name: text}, *overrides).plan


def make_plan(changes, num_gpus=1):
    tables = {
        "model": {"name": "qwen2.5-7b", "layers": 2, "sequence_length": 1024},
        "batch": {"micro": 1, "global": 2 * num_gpus, "per_device_eval_batch_size": 8},
        "parallelism": {"recompute": "full"},
        "training": {"precision": "bf16", "library": "hf-ddp-5"},
        "cluster": {"device": "h100", "nodes": 1, "gpus_per_node": num_gpus},
    }
    return to_plan(tables).replace(changes)


def test_job_that_trains_in_24_gb_is_oom_in_the_default_evaluation(tmp_path):
    plan = import_job(tmp_path, FACTORY + EVALUATES, "cluster.device=rtx-4090")
    result, without = simulate(plan), simulate(plan.replace({KEY: None}))
    assert (result.fits, without.fits) == ("no", "yes")
    assert result.step_time_s == without.step_time_s
    assert result.memory.working == pytest.approx((2 + 4 + 4) * NUM_LOGITS, rel=0.01)
    assert result.memory.activations == result.memory.gradients == 0
    assert "in evaluation (batch size 8)" in result.text()
    remedy = find_remedies(result)[0]
    assert (remedy.change, remedy.options) == ({KEY: 2}, ("per_device_eval_batch_size: 2",))


def test_advice_names_the_evaluation_batch_before_a_faster_remedy(tmp_path):
    text = f"{SCRIPT} --max_length 1024 --use_peft --gradient_checkpointing --do_eval"
    plan = import_job(tmp_path, text, "cluster.device=rtx-4090", "batch.micro=1")
    first, *others = find_remedies(simulate(plan))
    assert set(first.change) == {KEY}
    assert any(other.step_time_ratio < first.step_time_ratio for other in others)


def test_small_evaluation_batch_leaves_the_peak_to_training():
    small, without = (simulate(make_plan({KEY: size})) for size in (1, None))
    assert (small.memory, small.memory_when) == (without.memory, without.memory_when)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (FACTORY, None),
        (f"{FACTORY}val_size: 0.1\nper_device_eval_batch_size: 4", None),
        (f"{FACTORY}eval_strategy: 'no'\neval_steps: 5", None),
        (f"{FACTORY}val_size: 0.1\ndo_eval: true", 8),
        (f"{FACTORY}{EVALUATES}per_device_eval_batch_size: 4", 4),
        (f"{FACTORY}{EVALUATES}use_unsloth: true", 8),
        (f"{AXOLOTL}val_set_size: 0.05\nevals_per_epoch: 4", 2),
        (f"{AXOLOTL}val_set_size: 0.0\nevals_per_epoch: 4", None),
        (f"{AXOLOTL}val_set_size: 0.05", None),
        (f"{AXOLOTL}test_datasets: [{{path: a}}]\neval_steps: 9\neval_batch_size: 6", 6),
        (TUNE + "run_val_every_n_steps: null", None),
        (TUNE + "run_val_every_n_steps: 9", 2),
        (TUNE + "run_val_every_n_steps: 9\nbatch_size_val: 4", 4),
        (f"{SWIFT} --eval_steps 50 --per_device_eval_batch_size 2", None),
        (f"{SWIFT} --split_dataset_ratio 0.01", 1),
        (f"{SWIFT} --val_dataset a --save_strategy no", None),
        (f"{TRL} --eval_strategy no", None),
        (f"{TRL} --eval_strategy steps", 8),
        (f"{TRL.replace('sft', 'dpo')} --eval_strategy steps", 8),
        (f"{TRL.replace('sft', 'grpo')} --eval_strategy steps", None),
        (f"{SCRIPT} --evaluation_strategy epoch", 8),
        (f"{SCRIPT} --eval_strategy epoch --use_unsloth", 2),
        (f"{TITAN}enable = false", None),
        (f"{TITAN}enable = true", 2),  # 8 samples of 2,048 tokens
    ],
    ids=lambda value: str(value)[-45:],
)
def test_import_has_an_evaluation_batch_only_if_the_job_evaluates(text, expected, tmp_path):
    assert import_job(tmp_path, text).batch.evaluation == expected


@pytest.mark.parametrize(
    ("tool", "model", "bytes_per_logit"),
    [
        ("llama-factory", {"kernels": "liger"}, 10),
        ("axolotl", {"kernels": "liger"}, 10),
        ("hf-trainer", {"kernels": "unsloth"}, 10),
        ("axolotl", {"loss_chunks": 8}, 6),
        ("axolotl", {"kernels": "liger", "fused_loss": True, "loss_chunks": 64}, 0),
        ("hf-trainer", {"kernels": "liger"}, 0),
        ("trl", {}, 0),
    ],
)
def test_tool_decides_whether_its_fused_loss_runs_in_evaluation(tool, model, bytes_per_logit):
    changes = {f"model.{name}": value for name, value in model.items()}
    memory = simulate(make_plan({**LORA, **changes, "training.tool": tool})).memory
    assert round(memory.working / NUM_LOGITS) <= bytes_per_logit + (bytes_per_logit == 0)
    assert memory.working >= bytes_per_logit * NUM_LOGITS


@pytest.mark.parametrize(
    ("changes", "num_gpus", "measured_gib"),
    [
        ({**LORA, "training.tool": "llama-factory"}, 1, 14.6),
        ({**LORA, "training.tool": "trl"}, 1, 3.99),
        ({"training.library": "hf-fsdp", "parallelism.zero": 3}, 8, 15.9),
        ({"training.library": "hf-ddp", "model.name": "qwen2.5-1.5b"}, 2, 17.1),
        (
            {
                "training.library": "deepspeed-0.20",
                "parallelism.zero": 2,
                "model.name": "llama3-8b",
            },
            8,
            14.7,
        ),
    ],
)
def test_peak_is_what_the_libraries_allocate_on_the_mock_gpu(changes, num_gpus, measured_gib):
    result = simulate(make_plan(changes, num_gpus))
    assert "evaluation" in result.memory_when
    assert result.memory.allocated / GIB == pytest.approx(measured_gib, rel=0.05)


def test_only_the_last_pipeline_rank_holds_logits():
    changes = {"training.library": "megatron-lm", "parallelism.pipeline": 2, KEY: 64}
    result = simulate(make_plan(changes, 2))
    assert (result.memory_rank, result.memory_when) == (1, "forward pass of the evaluation (head)")
    assert result.memory.gradients > 0  # Megatron-LM keeps its buffer


def test_export_evaluates(tmp_path):
    plan = make_plan({KEY: 3})
    assert '"eval_batch_size": 3' in export_plan(plan, "transformers")
    script = export_plan(plan, "trl")
    assert "--per_device_eval_batch_size 3" in script
    assert import_files(tmp_path, {"job.sh": script}).plan.batch.evaluation == 3


def test_only_the_mock_job_evaluates_and_only_in_transformers():
    plan = resolve_plan(make_plan({}))
    assert build_stage_plan(plan).batch.evaluation is None
    assert build_stage_plan(plan, evaluates=True).batch.evaluation == 8
    with pytest.raises(PlanError, match="cannot run torchtitan's validation"):
        match_script(resolve_plan(make_plan({"training.library": "torchtitan"})))


def test_rl_plan_refuses_an_evaluation_batch(tmp_path):
    plan = import_job(tmp_path, TRL.replace("sft", "grpo"))
    with pytest.raises(PlanError, match=r"=8: cannot be combined with \[rollout\]"):
        plan.replace({KEY: 8})
