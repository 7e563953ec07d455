"""Random fine-tuning jobs of the Trainer and TRL, as people run them.

A draw reads no prediction, so a seed gives the same job after any change to the memory model.
"""

import random

# Each model with its parameters in billions.
DENSE_MODELS = {
    "qwen2.5-0.5b": 0.5,
    "llama3.2-1b": 1.2,
    "qwen3-1.7b": 1.7,
    "qwen2.5-3b": 3.1,
    "llama3.2-3b": 3.2,
    "phi4-mini": 3.8,
    "qwen3-4b": 4.0,
    "mistral-7b-v0.3": 7.2,
    "qwen2.5-7b": 7.6,
    "llama3-8b": 8.0,
    "mistral-nemo-12b": 12.2,
    "qwen3-14b": 14.8,
}
MOE_MODELS = {"qwen3-30b-a3b": 30.5, "mixtral-8x7b": 46.7}
GPU_GIB = {"rtx-4090": 24, "a100-sxm4-40gb": 40, "l40s": 45, "a100-sxm4-80gb": 80, "h100": 80}
BACKENDS = {
    "ddp": ("hf-ddp-5", {"zero": 0}),
    "fsdp1": ("hf-fsdp", {"zero": 3, "fsdp_version": 1}),
    "fsdp2": ("hf-fsdp", {"zero": 3}),
    "zero1": ("deepspeed-0.20", {"zero": 1}),
    "zero2": ("deepspeed-0.20", {"zero": 2}),
    "zero3": ("deepspeed-0.20", {"zero": 3}),
}
MAX_OFFLOADED_BILLIONS = 0.15  # per rank, since offloaded states take real RAM
MAX_STATE_SHARE = 0.75  # of the GPU. Activations may still overflow it, as in users' jobs.


def draw_job(seed):
    """Return the plan of a seed. Consecutive seeds take the backends in turn."""
    rng = random.Random(seed)
    backend = list(BACKENDS)[seed % len(BACKENDS)]
    is_moe = backend in {"fsdp2", "zero3"} and rng.random() < 0.3
    is_offloaded = backend in {"fsdp2", "zero2", "zero3"} and not is_moe and rng.random() < 0.35
    while (plan := _try_job(rng, backend, is_moe, is_offloaded)) is None:
        pass
    return plan


def _try_job(rng, backend, is_moe, is_offloaded):
    """Return a plan, or None if nobody would run this combination."""
    library, layout = BACKENDS[backend]
    zero = layout["zero"]
    method = rng.choice(["full", "full", "full", "full", "lora", "qlora"])
    objective = rng.choice(["trainer", "trainer", "sft", "dpo"])
    name, billions = rng.choice(list((MOE_MODELS if is_moe else DENSE_MODELS).items()))
    gpus, device = rng.choice([2, 4, 8, 8, 16, 32]), rng.choice(list(GPU_GIB))
    if method == "qlora" and (zero == 3 or is_offloaded):
        return None
    if is_moe and (method != "full" or objective == "dpo" or device != "h100"):
        return None
    if is_offloaded and billions / gpus > MAX_OFFLOADED_BILLIONS:
        return None
    if _estimate_state_gib(billions, method, zero, gpus) > MAX_STATE_SHARE * GPU_GIB[device]:
        return None

    micro, accumulation = rng.choice([1, 1, 2, 4]), rng.choice([1, 2])
    model = {"name": name, "sequence_length": rng.choice([1024, 2048, 4096, 8192])}
    training = {"library": library, "tool": "hf-trainer" if objective == "trainer" else "trl"}
    cluster = {"device": device, "nodes": max(gpus // 8, 1), "gpus_per_node": min(gpus, 8)}
    if gpus > 8:
        cluster["network"] = {"link": "infiniband-hdr"}
    if method != "full":
        model |= {"lora_rank": rng.choice([8, 16, 64]), "lora_targets": "all"}
    if method == "qlora":
        model["quantization"] = "nf4"
    if objective == "dpo":
        training["objective"] = "dpo"
    elif not is_moe and rng.random() < 0.15:
        training["precision"] = "fp16"
    if is_offloaded:
        training["offload"] = True
    return {
        "model": model,
        "batch": {"micro": micro, "global": micro * accumulation * gpus},
        "parallelism": layout | {"recompute": rng.choice(["full", "full", "none"])},
        "training": training,
        "cluster": cluster,
    }


def _estimate_state_gib(billions, method, zero, gpus):
    if method == "full":
        bytes_per_parameter = [20, 4 + 12 / gpus, 2 + 14 / gpus, 16 / gpus][zero]
    else:
        bytes_per_parameter = {"lora": 2, "qlora": 0.8}[method] / (gpus if zero == 3 else 1)
    return billions * bytes_per_parameter
