"""`import` finds the releases that a job runs, applies their defaults, and warns if it cannot."""

import pytest

from rehearsal import Plan, export_plan, simulate
from rehearsal.simulator.planning.model_setup.moe_implementation import resolve_moe_software
from rehearsal.simulator.profiles.device_file import load_device
from tests.simulator.interop.importing.helpers import has_warning, import_files

ACTOR, ROLLOUT = "actor_rollout_ref.actor.", "actor_rollout_ref.rollout."
EARLY_PPO = f"""\
python3 -m verl.trainer.main_ppo algorithm.adv_estimator=gae \
  actor_rollout_ref.model.path=Qwen/Qwen2.5-3B data.train_batch_size=256 \
  data.max_prompt_length=256 data.max_response_length=1024 {ACTOR}ppo_mini_batch_size=128 \
  {ACTOR}ppo_micro_batch_size=8 {ROLLOUT}tensor_model_parallel_size=2 \
  {ROLLOUT}gpu_memory_utilization=0.4 trainer.nnodes=1 trainer.n_gpus_per_node=2"""
LARGE_GRPO = f"""\
python3 -m verl.trainer.main_ppo algorithm.adv_estimator=grpo \
  actor_rollout_ref.model.path=Qwen/Qwen2.5-72B-Instruct \
  actor_rollout_ref.model.use_remove_padding=True {ACTOR}use_dynamic_bsz=True \
  {ACTOR}ppo_max_token_len_per_gpu=24000 {ACTOR}use_kl_loss=True \
  {ACTOR}fsdp_config.param_offload=True {ACTOR}fsdp_config.optimizer_offload=True {ROLLOUT}n=5 \
  {ROLLOUT}tensor_model_parallel_size=16 trainer.nnodes=4"""
MOE_SFT = """\
echo '{"bf16": {"enabled": true}, "zero_optimization": {"stage": 3}}' > stage3.json
NPROC_PER_NODE=8 llamafactory-cli train --stage sft --finetuning_type full --bf16 \
  --model_name_or_path Qwen/Qwen3-30B-A3B --deepspeed stage3.json --cutoff_len 2048"""
MOE_TRL = "trl sft --num_processes 8 --model_name_or_path Qwen/Qwen3-30B-A3B --bf16"


def import_script(folder, *lines):
    return import_files(folder, {"run.sh": "\n".join(lines)})


@pytest.mark.parametrize(
    ("setup", "option", "tool"),
    [
        ('V=0.4.1; uv pip install "verl[vllm]==$V"', "", "verl-0.5"),
        ("pip install 'verl>=0.5,<0.7.0'", "", "verl-0.6"),
        ("pip install verl==0.9", "", "verl-0.9.0"),
        ("pip install 'verl==0.9.*'", "", "verl"),
        ("pip install verl~=0.3.0", "", "verl-0.3"),
        ("pip install git+https://example.com/a/verl.git@v0.6.1", "", "verl-0.6"),
        ("git clone -b v0.5.0 https://example.com/a/verl", "", "verl-0.5"),
        ("echo verl==0.2.0.post2 > r.txt; pip install -r r.txt", "", "verl-0.3"),
        ("# pip install verl==0.1\npip install my-verl==0.1", "", "verl"),
        ("", f"{ACTOR}fsdp_config.grad_offload=False", "verl-0.3"),
        ("", "critic.model.fsdp_config.param_offload=True", "verl-0.8"),
    ],
)
def test_pins_and_option_names_give_the_release(setup, option, tool, tmp_path):
    assert import_script(tmp_path, setup, f"{EARLY_PPO} {option}").plan.training.tool == tool


def test_a_log_header_and_the_user_give_the_release(tmp_path):
    files = {"a.log": "verl version: 0.5.0\n{'actor_rollout_ref': {'model': {'path': 'gpt2'}}}"}
    assert import_files(tmp_path, files).plan.training.tool == "verl-0.5"
    assert (
        import_files(tmp_path, files, "training.tool=verl-0.1").plan.parallelism.recompute == "none"
    )


def test_the_first_verl_runs_out_of_memory_with_its_defaults(tmp_path):
    plan = import_script(tmp_path, "pip install verl==0.1", EARLY_PPO).plan
    assert (plan.parallelism.recompute, plan.batch.padding) == ("none", "max-length")
    assert (plan.training.reference_model, plan.rollout.offload) == (None, ())
    assert simulate(plan).status == "out_of_memory"


def test_defaults_that_depend_on_an_unknown_release_are_guesses(tmp_path):
    keys = {"parallelism.recompute", "batch.padding", "training.reference_model"}
    for option, guessed in (("", keys), ("trainer.use_v1=True", set())):
        plan = import_script(tmp_path, f"{EARLY_PPO} {option}").plan
        assert keys & {guess.key for guess in plan.imported.guesses} == guessed


@pytest.mark.parametrize(
    ("pin", "option", "reduces_each"),
    [
        ("==0.7.1", "", True),
        ("==0.9.0", "", False),
        ("", "", True),
        ("", f"{ACTOR}fsdp_config.use_no_sync_for_gradient_accumulation=True", False),
    ],
)
def test_the_release_decides_when_verl_reduces_gradients(pin, option, reduces_each, tmp_path):
    imported = import_script(tmp_path, f"pip install verl{pin}", f"{LARGE_GRPO} {option}")
    plan = imported.plan
    assert plan.parallelism.reduce_each is reduces_each
    assert has_warning(imported, "whole gradients") == (not pin and not option)
    assert plan.batch.max_tokens == 24000
    assert plan.rollout.offload == ("weights", "optimizer", "reference")


@pytest.mark.parametrize(("version", "sleeps"), [("0.4.1", True), ("0.5.0", False)])
def test_free_cache_engine_decides_on_sleep_since_verl_0_5(version, sleeps, tmp_path):
    command = f"{EARLY_PPO} {ROLLOUT}free_cache_engine=False"
    assert (
        import_script(tmp_path, f"pip install verl=={version}", command).plan.rollout.sleep
        is sleeps
    )


@pytest.mark.parametrize(
    ("pin", "command", "is_chunked"),
    [
        ("", "sft", True),
        ("==1.6.0", "sft", False),
        ("==1.20.0", "sft --loss_type nll", False),
        ("==1.14.2", "grpo", False),
        ("==1.15.0", "grpo", True),
        ("==1.15.0", "dpo", True),
    ],
)
def test_the_release_decides_whether_trl_holds_logits(pin, command, is_chunked, tmp_path):
    command = f"trl {command} --model_name_or_path Qwen/Qwen3-8B"
    imported = import_script(tmp_path, f"pip install trl{pin}", command)
    assert bool(imported.plan.model.fused_loss) is is_chunked
    assert has_warning(imported, "logits") == (not pin)


@pytest.mark.parametrize(
    ("pin", "expected"), [("==4.57.1", "loop"), ("<5", "loop"), (">=4.51", None)]
)
def test_transformers_4_runs_experts_in_a_loop(pin, expected, tmp_path):
    imported = import_script(tmp_path, f"pip install 'transformers{pin}'", MOE_SFT)
    assert imported.plan.training.grouped_gemm == expected
    assert has_warning(imported, "no version of transformers") == (expected is None)


@pytest.mark.parametrize(
    ("pin", "option", "kernel"),
    [
        ("==4.57.1", "", "loop"),
        ("==5.2.0", "", "torch"),
        ("==5.2.0", "--experts_implementation eager", "stacked-loop"),
    ],
)
@pytest.mark.parametrize(
    "command",
    [
        MOE_SFT,
        MOE_TRL + " --dtype float32",
        MOE_TRL + " --dtype bfloat16",
        MOE_TRL + " --fsdp full_shard",
    ],
    ids=["deepspeed", "hf-ddp", "hf-ddp-5", "hf-fsdp"],
)
def test_release_of_transformers_decides_the_experts(command, pin, option, kernel, tmp_path):
    plan = import_script(tmp_path, f"pip install transformers{pin}", f"{command} {option}").plan
    software = resolve_moe_software(plan, plan.build_model(), load_device("h100"))
    assert software.grouped_gemm == kernel


@pytest.mark.parametrize(
    ("pin", "library"),
    [
        ("", "deepspeed"),
        ("==0.19.0", "deepspeed"),
        (">=0.16", "deepspeed"),
        (">=0.19.1", "deepspeed-0.20"),
    ],
)
def test_a_pin_selects_the_release_of_deepspeed(pin, library, tmp_path):
    plan = import_script(tmp_path, f"pip install 'deepspeed{pin}'", MOE_SFT).plan
    assert (plan.training.library, plan.training.tool) == (library, "llama-factory")


def test_the_release_of_deepspeed_survives_an_export(tmp_path):
    plan = Plan(
        model="qwen3-8b",
        global_=8,
        micro=1,
        zero=3,
        library="deepspeed-0.20",
        gpu="h100",
        gpus_per_node=8,
    )
    imported = import_files(tmp_path, {"ds.json": export_plan(plan)}, "model.name=qwen3-8b").plan
    assert imported.training.library == "deepspeed-0.20"
