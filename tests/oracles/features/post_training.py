"""Features of preference training, distillation and RL."""

from tests.oracles.base_plans import count_devices, draw_keys
from tests.oracles.data_sheets import FILES


def objective(rng, plan):
    if plan.get("model.family") not in {"gpt", "llama"}:
        return {}
    keys = {"training.objective": rng.choice(["dpo", "dpo", "distillation"])}
    return keys | draw_keys(rng, "training", reference_model=["precomputed", "copy"])


def rl_objective(rng, plan):
    """Make the job GRPO or PPO; separate generators get nodes of their own, or half of each."""
    if plan.get("model.family") not in {"gpt", "llama"} or "training.objective" in plan:
        return {}
    length, bound = plan["model.sequence_length"], rng.choice([0, 1, 1, 3])
    keys = {
        "training.objective": rng.choice(["grpo", "grpo", "ppo"]),
        "batch.mean_length": None,
        "batch.length_deviation": None,
        "rollout.prompts": plan["batch.global"],
        "rollout.samples_per_prompt": rng.choice([1, 2]),
        "rollout.prompt_length": length // 8,
        "rollout.response_length": length // rng.choice([4, 8]),
        "rollout.max_response_length": length - length // 8,
    }
    if rng.random() < 0.65:
        axis = "cluster.gpus_per_node" if rng.random() < 0.25 else "cluster.nodes"
        keys |= {axis: 2 * plan[axis], "rollout.gpus": count_devices(plan)}
        keys["rollout.max_staleness"] = bound
    options = {"tensor": [1, 2], "cuda_graph": [False], "max_sequences": [4], "length_spread": [0]}
    return keys | draw_keys(rng, "rollout", oversampling=[1.5], **options)


def rl_engines(rng, plan):
    if "rollout.prompts" not in plan:
        return {}
    options = {"sleep": [False], "quantization": ["nf4", "int4"], "fp8_cache": [True]}
    keys = draw_keys(rng, "rollout", offload=[[], ["weights", "optimizer"]], **options)
    if "rollout.gpus" not in plan and rng.random() < 0.4:
        keys |= {"rollout.max_staleness": 1, "rollout.in_flight_updates": True}
    if "rollout.fp8_cache" in keys:
        keys["rollout.max_context_length"] = 4 * plan["rollout.max_response_length"]
    return keys


def rl_experts(rng, plan):
    return "rollout.prompts" in plan and {"rollout.expert": rng.choice([2, 4])}


def rl_token_budget(rng, plan):
    return "rollout.prompts" in plan and {"batch.max_tokens": rng.choice([64, 4096])}


def entropy_bonus(rng, plan):
    return "rollout.prompts" in plan and {
        "training.entropy_bonus": rng.choice(["compiled", "eager"])
    }


def generator_memory(rng, plan):
    options = {"memory_fraction": [0.4, 0.7], "max_batched_tokens": [2048, 16384]}
    return "rollout.prompts" in plan and draw_keys(rng, "rollout", 0.6, **options)


def measured_lengths(_rng, plan):
    keys = dict.fromkeys(("rollout.response_length", "rollout.length_spread"))
    return "rollout.prompts" in plan and keys | {
        "rollout.lengths_file": str(FILES / "inputs" / "lengths.txt")
    }
