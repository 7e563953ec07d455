"""RL plans to export to verl, and what their scripts start."""

import os
import subprocess

from rehearsal import Plan

BASE_KEYS = {
    "model.name": "qwen2.5-1.5b",
    "batch.global": 64,
    "training.library": "hf-fsdp",
    "training.tool": "verl",
    "training.objective": "grpo",
    "rollout.prompts": 32,
    "rollout.samples_per_prompt": 4,
    "rollout.prompt_length": 64,
    "rollout.response_length": 100,
    "rollout.max_response_length": 256,
    "cluster.device": "h200",
    "cluster.nodes": 2,
    "cluster.gpus_per_node": 4,
}
MEGATRON = {"training.library": "megatron-lm", "batch.max_tokens": 2048}
FEATURES = {
    "ulysses": {
        "training.objective": "ppo",
        "batch.max_tokens": 4096,
        "parallelism.context": 2,
        "parallelism.context_method": "ulysses",
        "parallelism.shard": 4,
        "model.fused_loss": True,
        "rollout.sleep": False,
        "rollout.memory_fraction": 0.3,
    },
    "lora": {
        "model.lora_rank": 8,
        "model.lora_targets": ["q_proj", "v_proj"],
        "batch.micro": 2,
        "batch.padding": "longest",
        "rollout.max_staleness": 2,
        "rollout.in_flight_updates": True,
    },
    "offload": {
        "batch.micro": 2,
        "training.offload_parameters": True,
        "training.precision": "fp16",
        "training.entropy_bonus": "eager",
        "rollout.gpus": 4,
        "rollout.max_staleness": 2,
        "rollout.in_flight_updates": False,
    },
    "experts": {
        **MEGATRON,
        "model.name": "qwen3-30b-a3b",
        "model.layers": 4,
        "parallelism.expert": 4,
        "parallelism.zero": 1,
        "parallelism.recompute": "selective",
        "parallelism.recompute_modules": ["moe", "layernorm"],
        "training.moe_dispatcher": "deepep",
        "training.optimizer": "adam-bf16",
        "rollout.tensor": 2,
        "rollout.expert": 4,
        "rollout.quantization": "fp8",
        "rollout.fp8_cache": True,
    },
    "stages": {
        **MEGATRON,
        "training.objective": "ppo",
        "training.precision": "fp8-block",
        "training.offload": True,
        "parallelism.zero": 1,
        "parallelism.pipeline": 3,
        "parallelism.stages": [10, 11, 7],
        "synchronization.overlap": True,
        "rollout.gpus": 2,
        "rollout.max_staleness": 1,
        "rollout.in_flight_updates": True,
        "rollout.offload": ["optimizer"],
    },
}
"""What the generated plans lack."""


def make_rl_plan(changes):
    return Plan(**{k: v for k, v in (BASE_KEYS | changes).items() if v is not None})


def list_command_words(script):
    """Run a script in Bash, with functions that print their arguments in place of its programs."""
    programs = "".join(
        f"{name}() {{ printf '%s\\n' {name} \"$@\"; }}\n" for name in ("python3", "ray")
    )
    environment = {"PATH": os.environ["PATH"], "TRAIN_FILES": "a.parquet", "MASTER_ADDR": "head"}
    command = ["bash", "-c", programs + script]
    return subprocess.check_output(command, env=environment, text=True).splitlines()
