"""`import` reads slime, ms-swift and OpenRLHF, and refuses the RL of other tools as such."""

import pytest

from rehearsal import PlanError, simulate
from tests.simulator.interop.importing.helpers import (
    MEGATRON_COMMAND,
    has_warning,
    import_files,
    plan_values,
)

SLIME = """\
ray job submit -- python3 train.py --actor-num-nodes 1 --actor-num-gpus-per-node 8 --colocate \
  --hf-checkpoint models/Qwen3-4B --num-layers 36 --hidden-size 2560 --ffn-hidden-size 9728 \
  --num-attention-heads 32 --group-query-attention --num-query-groups 8 --kv-channels 128 \
  --swiglu --disable-bias-linear --normalization RMSNorm --use-rotary-position-embeddings \
  --vocab-size 151936 --advantage-estimator grpo --rollout-batch-size 16 --n-samples-per-prompt 8 \
  --rollout-max-response-len 4096 --global-batch-size 128 --tensor-model-parallel-size 2 \
  --use-dynamic-batch-size --max-tokens-per-gpu 8192 --rollout-num-gpus-per-engine 2"""
SWIFT = """\
CUDA_VISIBLE_DEVICES=6,7 swift rollout --model Qwen/Qwen3-8B --vllm_tensor_parallel_size 2 &
CUDA_VISIBLE_DEVICES=0,1,2,3,4,5 NPROC_PER_NODE=6 swift rlhf --rlhf_type grpo \
  --model Qwen/Qwen3-8B --train_type full --use_vllm true --vllm_mode server --deepspeed zero3 \
  --torch_dtype bfloat16 --num_generations 8 --max_completion_length 2048 \
  --per_device_train_batch_size 2 --gradient_accumulation_steps 4"""
MEGATRON_SWIFT = """\
NPROC_PER_NODE=8 megatron rlhf --rlhf_type grpo --model Qwen/Qwen3-8B --vllm_mode colocate \
  --tensor_model_parallel_size 2 --global_batch_size 64 --steps_per_generation 4 --beta 0 \
  --sleep_level 2 --offload_optimizer true --train_iters 100"""
OPENRLHF = """\
python -m openrlhf.cli.train_ppo_ray --pretrain Qwen/Qwen2.5-7B --advantage_estimator group_norm \
  --zero_stage 3 --bf16 --actor_num_nodes 3 --actor_num_gpus_per_node 1 --vllm_num_engines 3 \
  --vllm_tensor_parallel_size 1 --rollout_batch_size 72 --n_samples_per_prompt 8 \
  --train_batch_size 576 --micro_train_batch_size 1 --prompt_max_len 1024 \
  --generate_max_len 32768"""
GROUPED_OPENRLHF = """\
python -m openrlhf.cli.train_ppo_ray --actor.model_name_or_path Qwen/Qwen3-4B --data.max_len 4224 \
  --train.colocate_all --vllm.num_engines 4 --vllm.tensor_parallel_size 2 --vllm.enable_sleep \
  --ds.enable_sleep --ds.ring_attn_size 2 --train.dynamic_batch_enable \
  --train.max_tokens_per_gpu 4096 --reward.remote_url reward.py"""
JOBS = {
    "slime": (
        SLIME,
        {
            "training.objective": "grpo",
            "training.precision": "bf16",
            "training.tool": "slime",
            "training.reference_model": False,
            "rollout.gpus": 0,
            "rollout.prompts": 16,
            "rollout.samples_per_prompt": 8,
            "rollout.max_response_length": 4096,
            "batch.max_tokens": 8192,
            "parallelism.zero": 1,
            "parallelism.data": 4,
        },
    ),
    "asynchronous slime": (
        SLIME.replace("train.py", "train_async.py").replace("--colocate", "--rollout-num-gpus 16"),
        {"cluster.nodes": 3, "rollout.scheme": "one-step-off", "rollout.offload": ("reference",)},
    ),
    "slime without its model's options": (
        (
            "python train.py --hf-checkpoint /m/Qwen3-30B-A3B-FP8 --colocate"
            " --rollout-batch-size 32 --rollout-max-response-len 512 --num-steps-per-rollout 2"
            " --rollout-num-gpus-per-engine 8 --sglang-enable-dp-attention --sglang-dp-size 4"
        ),
        {
            "model.name": "qwen3-30b-a3b",
            "batch.global": 16,
            "rollout.tensor": 2,
            "rollout.expert": 8,
            "rollout.quantization": "fp8",
        },
    ),
    "ms-swift": (
        SWIFT,
        {
            "training.tool": "ms-swift",
            "training.reference_model": None,
            "parallelism.data": 6,
            "rollout.gpus": 2,
            "rollout.tensor": 2,
            "rollout.prompts": 6,
            "rollout.samples_per_prompt": 8,
            "rollout.max_response_length": 2048,
        },
    ),
    "ms-swift on Megatron": (
        MEGATRON_SWIFT,
        {
            "rollout.prompts": 32,
            "rollout.sleep": True,
            "rollout.offload": ("optimizer",),
            "rollout.memory_fraction": 0.9,
            "batch.padding": "none",
            "run.steps": 25,
        },
    ),
    "OpenRLHF": (
        GROUPED_OPENRLHF,
        {
            "training.objective": "ppo",
            "rollout.gpus": 0,
            "rollout.sleep": True,
            "rollout.offload": ("optimizer",),
            "rollout.max_response_length": 4096,
            "batch.max_tokens": 8192,
        },
    ),
}


@pytest.mark.parametrize("name", JOBS)
def test_jobs_import_with_all_their_options(name, tmp_path):
    script, expected = JOBS[name]
    plan = import_files(tmp_path, {"run.sh": script}).plan
    assert plan_values(plan, expected) == expected
    assert {entry.key for entry in plan.imported.dropped} <= {"rollout.max_context_length"}


def test_openrlhf_trains_only_on_the_actors_gpus(tmp_path):
    imported = import_files(tmp_path, {"run.sh": OPENRLHF})
    plan = imported.plan
    assert (plan.training.objective, plan.world_size, plan.rollout.gpus) == ("grpo", 3, 3)
    assert has_warning(imported, "the reference model has its own GPUs")
    assert simulate(plan).fits == "no"


@pytest.mark.parametrize(
    ("name", "text", "tool"),
    [
        ("a.sh", "uv run -m skyrl_train.entrypoints.main_base trainer.epochs=2", "SkyRL"),
        ("a.sh", "python -m areal.launcher.local gsm8k_grpo.py --config a.yaml", "AReaL"),
        ("a.yaml", "gconfig: {n_samples: 4}\nactor: {path: gpt2}", "AReaL"),
        ("a.sh", "uv run rl @ math.toml", "prime-rl"),
        ("a.toml", "[orchestrator]\nbatch_size = 8", "prime-rl"),
        ("a.sh", "python -m verl.trainer.main worker.actor.model.model_path=gpt2", "EasyR1"),
        ("a.sh", f"{MEGATRON_COMMAND} --perform-rl-step", "Megatron-RL"),
        ("a.sh", f"{MEGATRON_COMMAND} --grpo-group-size 8", "an unknown tool"),
        ("a.sh", "python a.py --model_name_or_path gpt2 --num_rollouts 8", "an unknown tool"),
        ("a.sh", "python grpo.py --model gpt2 --lr 1 --rollout_size 8", "an unknown tool"),
        ("a.yaml", "model_name: gpt2\nlr: 0.1\nrollout: {n: 8}", "an unknown tool"),
    ],
)
def test_other_rl_tools_are_refused_as_such(name, text, tool, tmp_path):
    with pytest.raises(PlanError, match=rf"reinforcement learning \(RL\) job of {tool}"):
        import_files(tmp_path, {name: text})


def test_options_that_only_sound_like_rl_stay_supervised(tmp_path):
    script = "python a.py --model_name_or_path gpt2 --rollout_steps 4 --ppo_data a --use_ppo false"
    assert import_files(tmp_path, {"a.sh": script}).plan.training.objective == "supervised"
