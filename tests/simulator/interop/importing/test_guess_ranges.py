"""A guess has a range, and a verdict that turns within it names the point."""

from html import unescape
from math import ceil

import pytest

from rehearsal import Plan, simulate
from rehearsal.units import format_memory
from tests.simulator.interop.importing.helpers import import_files
from tests.simulator.reports import find_assumption, unwrap

LENGTH, PROMPT, RESPONSE = (
    "model.sequence_length",
    "rollout.prompt_length",
    "rollout.response_length",
)
SWIFT_SFT = """NPROC_PER_NODE=8 swift sft --model Qwen/Qwen2-VL-7B-Instruct --dataset clips.jsonl \\
  --train_type full --freeze_vit true --torch_dtype bfloat16 --deepspeed zero2 \\
  --per_device_train_batch_size 1 --gradient_accumulation_steps 8
"""
SWIFT_GRPO = """NPROC_PER_NODE=7 swift rlhf --rlhf_type grpo --model Qwen/Qwen2.5-3B-Instruct \\
  --use_vllm false --train_type lora --lora_rank 64 --torch_dtype bfloat16 --attn_impl flash_attn \\
  --max_length 3072 --max_completion_length 1024 --num_generations 7 \\
  --per_device_train_batch_size 1 --gradient_accumulation_steps 6
"""
VERL = """python3 -m verl.trainer.main_ppo algorithm.adv_estimator=grpo trainer.nnodes=1 \\
  trainer.n_gpus_per_node=2 data.train_batch_size=128 data.max_prompt_length=4096 \\
  data.max_response_length=1000 @model.path=Qwen/Qwen2.5-0.5B @model.use_remove_padding=True \\
  @actor.use_kl_loss=true @actor.ppo_mini_batch_size=64 @actor.ppo_micro_batch_size=16 \\
  @actor.fsdp_config.param_offload=true @actor.fsdp_config.grad_offload=true \\
  @actor.fsdp_config.optimizer_offload=true @rollout.tensor_model_parallel_size=1
""".replace("@", "actor_rollout_ref.")


def import_job(folder, script, device="a100-sxm4-80gb", name="job.sh"):
    return import_files(folder, {name: script}, f"cluster.device={device}").plan


def test_job_without_a_maximum_length_fits_up_to_a_length(tmp_path):
    plan = import_job(tmp_path, SWIFT_SFT)
    result = simulate(plan)
    guess = find_assumption(result, LENGTH)
    limit = guess.fits_up_to[LENGTH]

    assert (result.fits, guess.alternative, guess.fits) == ("yes", {LENGTH: 32768}, "no")
    assert simulate(plan.replace(guess.fits_up_to)).fits == "yes"
    assert simulate(plan.replace({LENGTH: limit * 51 // 50})).fits == "close"
    for text in (unwrap(result.text()), unescape(result._repr_html_())):
        assert f"fits up to {limit:,} tokens per sample" in text
    assert "fits up to" not in simulate(plan.replace({LENGTH: 2048})).text()


def test_job_that_is_oom_at_the_guess_names_the_length_that_fits(tmp_path):
    plan = import_job(tmp_path, SWIFT_SFT.replace("2-VL", "2.5").replace("size 1", "size 16"))
    result = simulate(plan)
    guess = find_assumption(result, LENGTH)

    assert (result.fits, guess.fits, guess.alternative) == ("no", "yes", guess.fits_up_to)
    assert f"OOM (fits up to {guess.fits_up_to[LENGTH]:,} tokens per sample)" in result.text()


def test_length_that_fits_is_divisible_among_the_ranks_of_a_sequence(tmp_path):
    plan = import_job(tmp_path, SWIFT_SFT.replace("2-VL", "2.5").replace("size 1", "size 32"))
    split = plan.replace(context=2, context_method="ulysses", data=None, shard=None)
    limit = find_assumption(simulate(split), LENGTH).fits_up_to

    assert simulate(split.replace(limit)).fits == "yes"
    assert simulate(split.replace({LENGTH: 4 * ceil(1.02 * limit[LENGTH] / 4)})).fits != "yes"


@pytest.mark.parametrize(
    ("config", "length"),
    [
        ("model_name_or_path: Qwen/Qwen2.5-7B\nstage: sft\nfinetuning_type: lora\n", 2048),
        ("base_model: Qwen/Qwen2.5-7B\nadapter: lora\nlora_r: 8\nmicro_batch_size: 1\n", 512),
    ],
)
def test_tool_that_truncates_samples_bounds_their_length(tmp_path, config, length):
    result = simulate(import_job(tmp_path, f"{config}bf16: true\n", "h200", "job.yaml"))
    guess = find_assumption(result, LENGTH)

    assert (guess.value, guess.fits_up_to) == (length, None)
    assert guess.alternative[LENGTH] < length


def test_prompts_and_responses_reach_their_limits_together(tmp_path):
    plan = import_job(tmp_path, VERL, "a100-sxm4-40gb")
    result = simulate(plan)
    guess = find_assumption(result, RESPONSE)
    limit = sum(guess.fits_up_to.values())

    assert (result.fits, guess.fits) == ("yes", "no")
    assert guess.alternative == {RESPONSE: 1000, PROMPT: 4096}
    assert 1024 + 250 < limit < 4096 + 1000
    assert simulate(plan.replace(guess.fits_up_to)).fits == "yes"
    assert f"fits up to {limit:,} tokens per sample" in result.text()
    assert Plan.from_mapping(plan.model_dump(by_alias=True, exclude_unset=True)) == plan


def test_rl_report_gives_the_peak_of_the_trainer_beside_the_generator(tmp_path):
    result = simulate(import_job(tmp_path, SWIFT_GRPO))
    update_bytes = result.rollout.memory.by_phase.update_bytes

    assert update_bytes == pytest.approx(12e9, rel=0.1)  # measured in ms-swift issue 3848
    expected = f"in the generation phase; the trainer's peak is {format_memory(update_bytes)}"
    assert expected in unwrap(result.text())
