"""The tiny plans in which `run_law.py` changes one key at a time, and values for those keys."""

CLUSTER = {"device": "h100", "nodes": 2, "gpus_per_node": 2, "link": "infiniband-hdr"}
# With so little compute, the step would otherwise hide every message behind the host's work.
CLUSTER |= {"cluster.network.bandwidth": "1 MB/s", "overlap": True}
BATCH = {"global": 16, "micro": 2}
TRANSFORMER = {"model.layers": 1, "hidden": 32, "heads": 4, "sequence_length": 8, "vocabulary": 64}
GPT = {"model.family": "gpt", **TRANSFORMER, **BATCH, **CLUSTER}
LLAMA = GPT | {"model.family": "llama", "feed_forward": 48}
MLA = {
    "q_lora_rank": 24,
    "kv_lora_rank": 16,
    "qk_nope_head_dim": 8,
    "qk_rope_head_dim": 4,
    "v_head_dim": 8,
}
MOE = {"experts": 4, "top_k": 2, "expert_feed_forward": 16, "parallelism.expert": 2}
MLP = {"model.family": "mlp", "widths": [16, 32, 10], **BATCH, **CLUSTER}
ONE_PER_NODE = {"nodes": 4, "gpus_per_node": 1}
ROLLOUT = {"prompts": 4, "samples_per_prompt": 4, "prompt_length": 2, "response_length": 4}
ROLLOUT |= {"max_response_length": 6}
RL = {f"rollout.{name}": value for name, value in ROLLOUT.items()} | {"objective": "grpo"}

BASE_PLANS = {
    "DDP": ("cuda", LLAMA),
    "Gloo": ("cpu", MLP | {"link": "ethernet-100", "cluster.network.latency": "10 s"}),
    "TCP": ("cuda", MLP | {"link": "ethernet-100", "cluster.network.latency": "10 s"}),
    "NVLink": ("cuda", MLP | {"nodes": 1, "gpus_per_node": 8, "widths": [512, 1024]}),
    "ring": ("cuda", MLP | ONE_PER_NODE | {"network.topology": "ring"}),
    "ECMP": ("cuda", MLP | ONE_PER_NODE | {"network.topology": "fat-tree", "multipath": "hashed"}),
    "compressed": ("cuda", MLP | {"precision": "fp32", "compression": "fp16"}),
    "PowerSGD": ("cpu", MLP | {"precision": "fp32", "compression": "power-sgd"}),
    "HSDP": ("cuda", GPT | {"zero": 3, "shard": 2}),
    "TP": ("cuda", LLAMA | MLA | {"parallelism.tensor": 2, "zero": 1}),
    "CP": ("cuda", LLAMA | {"context": 2, "lora_rank": 2}),
    "PP": ("cuda", LLAMA | {"model.layers": 4, "pipeline": 2, "global": 8, "micro": 1}),
    "EP": ("cuda", LLAMA | MOE),
    "local SGD": ("cuda", MLP | {"scheme": "local-sgd", "period": 2}),
    "DiLoCo": ("cpu", MLP | {"scheme": "diloco", "period": 4, "workers": 2}),
    "gossip": ("cuda", MLP | ONE_PER_NODE | {"scheme": "gossip"}),
    "servers": ("cuda", MLP | {"scheme": "parameter-server"}),
    "asynchronous": ("cpu", MLP | ONE_PER_NODE | {"scheme": "asynchronous"}),
    "RL": ("cuda", LLAMA | RL),
}
"""The device of each plan's run, and its keys."""

SLOW_NODE = {"stragglers": [{"nodes": [0], "slowdown": 3}]}
WORKERS = MLP | ONE_PER_NODE | SLOW_NODE
ON_CPUS = WORKERS | {"device": "xeon-e5-2670", "cores": 2, "precision": "fp32", "global": 32}
ONE_CPU = {"nodes": 1, "stragglers": None}
LOCAL_GROUPS = WORKERS | {"scheme": "local-sgd", "period": 2, "global_period": 2}
LOCAL_GROUPS |= {"synchronization.groups": 2}
DEDICATED = {"dedicated_servers": True, "servers": 2, "copies": 1}
LEAF_SPINE = {"network.topology": "leaf-spine", "leaves": 4, "spines": 4, "multipath": "hashed"}
LEAF_SPINE |= {"oversubscription": 4}
NARROW_PLANS = {
    "synchronization.": [
        *(WORKERS | {"scheme": name} for name in ("downpour", "sandblaster")),
        ON_CPUS | {"scheme": "project-adam", "server_device": "xeon-e5-2670"} | DEDICATED,
        ON_CPUS | ONE_CPU | {"scheme": "hogwild", "overlap": None, "optimizer": "sgd"},
        WORKERS | {"scheme": "stale-synchronous", "bound": 8},
        WORKERS | {"scheme": "backup-workers", "backups": 1},
        WORKERS | {"scheme": "elastic-averaging", "period": 2},
        WORKERS | {"scheme": "asynchronous-diloco", "period": 2},
        LOCAL_GROUPS,
        MLP | {"compression": "top-k"},
        MLP | ONE_PER_NODE | {"network.topology": "ring", "algorithm": "ring"},
    ],
    "training.": [MLP | {"parameter_precision": "fp32"}],
    "parallelism.": [
        LLAMA | {"model.layers": 8, "pipeline": 2, "schedule": "interleaved", "virtual_stages": 2},
        LLAMA | {"model.layers": 2, "pipeline": 2, "schedule": "zb-auto"},
        LLAMA | {"recompute": "full"},
        LLAMA | {"context": 2, "sequence_length": 1024, "global": 2, "micro": 1},
        LLAMA | SLOW_NODE | {"model.layers": 4, "pipeline": 2, "global": 8},
    ],
    "model.": [LLAMA | MOE | {"model.layers": 2}],
    "batch.": [WORKERS],
    "cluster.network.": [MLP | ONE_PER_NODE | LEAF_SPINE],
    "rollout.": [LLAMA | RL | {"rollout.gpus": 2, "max_staleness": 1}],
}
"""Plans in which only the keys of one table are changed."""

SCOPES = {}
for prefix, plans in NARROW_PLANS.items():
    for index, plan in enumerate(plans):
        BASE_PLANS[f"{prefix}{index}"] = ("cpu" if "cores" in plan else "cuda", plan)
        SCOPES[f"{prefix}{index}"] = prefix

FURTHER_VALUES = {
    "batch.global": [32],
    "model.parameters": [1e6],
    "model.hidden": [64],
    "model.widths": [[16, 8, 10]],
    "model.feed_forward": [64],
    "model.vocabulary": [128],
    "model.sequence_length": [16],
    "parallelism.stages": [[3, 1]],
    "parallelism.layers": [
        [{"blocks": [0], "recompute": "full"}],
        [{"match": "embedding", "zero": 0}],
        [{"blocks": [0], "reshard": False}],
        [{"blocks": [0], "context_method": "ulysses"}],
    ],
    "synchronization.bucket": ["1 kB"],
    "synchronization.ring_order": [[0, 2, 1, 3]],
    "synchronization.compression_share": [0.5],
    "synchronization.grace": ["1 s"],
    "synchronization.portions": [8],
    "rollout.prompts": [8],
    "rollout.samples_per_prompt": [8],
    "cluster.read_rate": [1e-3],
}
"""Values beside the choices and the examples of the schema."""
