"""Seeded generator of small RL plans, as users of verl would write them.

Unlike the plans of `tests/oracles/plan_generator.py`, they have published models, a library and
usual clusters, so they can also be exported. The seeds take the schemes in turn.
"""

from contextlib import suppress
from random import Random

from rehearsal import Plan, PlanError

MAX_STALENESS_BY_SEED = (None, 0, None, 1, 3)  # None is colocated


def generate_rl_plan(seed):
    """Return a valid plan with `[rollout]`; an option that would make it invalid is dropped."""
    rng = Random(seed)
    plan = Plan(**_draw_job(rng, MAX_STALENESS_BY_SEED[seed % len(MAX_STALENESS_BY_SEED)]))
    for probability, keys in _draw_options(rng, plan):
        if rng.random() < probability:
            with suppress(PlanError):
                plan = plan.replace(keys)
    return plan


def _draw_job(rng, max_staleness):
    nodes, gpus_per_node = rng.choice([(1, 2), (1, 4), (1, 8), (2, 4), (2, 8)])
    prompts, group_size = rng.choice([32, 64]), rng.choice([2, 4])
    max_length = rng.choice([256, 512, 1024])
    keys = {
        "model.name": rng.choice(["qwen2.5-0.5b", "qwen2.5-1.5b", "qwen2.5-3b"]),
        "batch.global": prompts * group_size // rng.choice([1, 2]),
        "training.library": rng.choice(["hf-fsdp", "hf-fsdp", "megatron-lm"]),
        "training.objective": rng.choice(["grpo", "grpo", "ppo"]),
        "rollout.prompts": prompts,
        "rollout.samples_per_prompt": group_size,
        "rollout.prompt_length": rng.choice([64, 128, 512]),
        "rollout.response_length": max_length // rng.choice([2, 4]),
        "rollout.max_response_length": max_length,
        "cluster.device": rng.choice(["h100", "h200", "a100-sxm4-80gb"]),
        "cluster.nodes": nodes,
        "cluster.gpus_per_node": gpus_per_node,
    }
    if max_staleness is not None:
        keys |= {"rollout.gpus": nodes * gpus_per_node // 2, "rollout.max_staleness": max_staleness}
    return keys


def _draw_options(rng, plan):
    """Return groups of keys, each with its probability."""
    is_megatron = plan.training.library == "megatron-lm"
    padding = rng.choice(["none", "packed", "max-length"])
    return [
        (0.5, {"training.tool": "verl"}),
        (0.7, {"batch.micro": rng.choice([1, 2, 4]), "batch.padding": padding}),
        (0.5 * is_megatron, {"parallelism.tensor": 2}),
        (0.3 * is_megatron, {"parallelism.pipeline": 2}),
        (0.2 * (not is_megatron), {"model.lora_rank": 16}),
        (0.5, {"parallelism.recompute": rng.choice(["full", "none"])}),
        (0.5, {"training.reference_model": rng.random() < 0.5}),
        (0.6, {"rollout.tensor": rng.choice([1, 2])}),
        (0.3, {"rollout.memory_fraction": rng.choice([0.4, 0.7])}),
        (0.2, {"rollout.cuda_graph": False}),
        (0.2, {"rollout.max_sequences": 16}),
        (0.2, {"rollout.length_spread": rng.choice([0, 0.4])}),
        (0.1, {"rollout.oversampling": 2}),
        (0.3 * (plan.cluster.nodes > 1), {"cluster.network.link": "ethernet-100"}),
    ]
