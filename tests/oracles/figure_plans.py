"""Draw jobs as users write them, on congested graphs and across sites, with 16 to 320 GPUs.

The models have few layers, so that a question about them is cheap. Long samples make some of the
jobs run out of memory all the same. Tight jobs instead have all layers, so that most need advice.
"""

from rehearsal import Plan, simulate
from rehearsal.simulator.errors import RehearsalError
from tests.oracles.fitted_profiles import PROFILE_KEY, PROFILE_KINDS, get_profile

MODELS = ("llama3-8b", "llama3-8b", "qwen3-14b", "llama3-70b", "qwen3-30b-a3b", "gpt2-xl")
LIBRARIES = (None, None, "megatron-lm", "megatron-lm", "torchtitan", "hf-fsdp", "deepspeed", "ddp")
TIGHT_MODELS = ("llama3-8b", "qwen3-14b", "qwen2.5-32b", "llama3-70b", "qwen3-30b-a3b")
TIGHT_LIBRARIES = ("hf-fsdp", "hf-fsdp", "deepspeed", "torchtitan", "fsdp", "megatron-lm")
LINKS = ("infiniband-hdr", "infiniband-ndr", "roce-100", "roce-25", "ethernet-100")
LAYOUTS = (
    {},
    {},
    {"zero": 1},
    {"zero": 3},
    {"tensor": 4, "zero": 1},
    {"tensor": 8, "zero": 3},
    {"tensor": 16, "zero": 3},
    {"context": 16, "zero": 3},
    {"pipeline": 4},
    {"tensor": 2, "pipeline": 2, "zero": 1},
    {"tensor": 4, "context": 4, "pipeline": 2, "overlap_sends": True},
)
EXPERT_LAYOUTS = ({"expert": 8}, {"expert": 16, "zero": 1}, {"expert": 16, "pipeline": 2})
SCHEMES = (
    {"scheme": "diloco", "period": 8, "workers": 4},
    {"scheme": "local-sgd", "period": 4, "workers": 2},
    {"scheme": "gossip", "workers": 4},
    {"scheme": "asynchronous", "workers": 4, "servers": 2},
)


def draw_job(rng, *, is_tight=False):
    """Return a plan that can be predicted; a tight one has a whole model on few GPUs."""
    draw_keys = _draw_tight_keys if is_tight else _draw_keys
    while True:
        keys = {key: value for key, value in draw_keys(rng).items() if value is not None}
        try:
            simulate(Plan(keys))
        except RehearsalError:
            continue
        return Plan(keys)


def _draw_keys(rng):
    nodes, gpus = rng.choice([(4, 4), (8, 4), (8, 8), (20, 8), (24, 8), (32, 8), (40, 8), (36, 4)])
    model = rng.choice(MODELS)
    keys = {
        "model.name": model,
        "model.layers": rng.choice([4, 8]),
        "model.sequence_length": 1024 if model == "gpt2-xl" else rng.choice([2048, 8192, 32768]),
        "batch.global": nodes * gpus * rng.choice([1, 2, 4]),
        "batch.micro": rng.choice([None, 1, 2]),
        "training.library": rng.choice(LIBRARIES),
        "cluster.device": rng.choice(["a100-sxm4-40gb", "h100"]),
        "cluster.nodes": nodes,
        "cluster.gpus_per_node": gpus,
        "run.tokens": rng.choice([None, 1e10]),
    }
    layout = rng.choice(EXPERT_LAYOUTS if model == "qwen3-30b-a3b" else LAYOUTS)
    keys |= {f"parallelism.{key}": value for key, value in layout.items()}
    keys |= {f"cluster.network.{key}": value for key, value in _draw_network(rng).items()}
    if keys["cluster.network.topology"] == "switch" or rng.random() < 0.1:
        keys["cluster.sites.count"] = rng.choice([2, 3, 4])
        keys["cluster.sites.bandwidth"] = rng.choice(["10 Gbit/s", "400 Gbit/s"])
        keys["cluster.sites.latency"] = rng.choice(["1 ms", "30 ms"])
    if rng.random() < 0.25:
        keys |= {f"synchronization.{key}": value for key, value in rng.choice(SCHEMES).items()}
    if rng.random() < 0.25:
        keys[PROFILE_KEY] = get_profile(rng.choice(list(PROFILE_KINDS)))
    return keys


def _draw_tight_keys(rng):
    nodes = rng.choice([1, 1, 2, 4, 8])
    return {
        "model.name": rng.choice(TIGHT_MODELS),
        "model.sequence_length": rng.choice([2048, 4096, 16384, 32768]),
        "model.lora_rank": rng.choice([None, None, None, 16]),
        "batch.global": nodes * 8 * rng.choice([2, 4, 7]),
        "training.library": rng.choice(TIGHT_LIBRARIES),
        "training.objective": rng.choice([None, None, None, "dpo"]),
        "cluster.device": rng.choice(["h100", "a100", "a100-sxm4-40gb", "l40s"]),
        "cluster.nodes": nodes,
        "cluster.gpus_per_node": 8,
        "cluster.network.link": "infiniband-hdr",
    }


def _draw_network(rng):
    tiers = ["leaf-spine", "leaf-spine", "leaf-spine", "rail-optimized"]
    topology = rng.choice([*tiers, "switch", "switch", "torus", "ring", "random"])
    keys = {"topology": topology, "link": rng.choice(LINKS)}
    keys["nics_per_node"] = rng.choice([None, None, 1, 2])
    if topology in tiers:
        keys["hosts_per_leaf"] = rng.choice([2, 3, 4])
        keys["oversubscription"] = rng.choice([2, 4, 8])
        keys["multipath"] = rng.choice([None, None, None, "hashed"])
    return keys
