"""Seeded training jobs, from 8 to 16,384 GPUs, for the questions of `drawn_questions.py`."""

from __future__ import annotations

from contextlib import suppress
from random import Random
from typing import Any, NamedTuple

from benchmarks.changes.generated_questions import LINKS, RELAXED_SCHEMES
from rehearsal import Plan, PlanError

GPUS_PER_NODE = 8
DEVICES = ("a100", "h100", "h200", "b200")
SWITCHED_GRAPHS = ("leaf-spine", "fat-tree", "rail-optimized", "dragonfly")
DIRECT_GRAPHS = ("ring", "wheel", "random", "torus")
_MAX_DIRECT_NODES = 64  # larger clusters have switches
_MAX_WORKER_NODES = 128


class ModelChoice(NamedTuple):
    """A model, the node counts that people train it on, and their usual parallel sizes."""

    name: str
    min_nodes: int
    max_nodes: int
    tensor: int = 1
    pipeline: int = 1
    expert: int = 1


MODELS = (
    ModelChoice("gpt2-xl", 1, 32),
    ModelChoice("qwen3-4b", 1, 32),
    ModelChoice("llama3-8b", 1, 128),
    ModelChoice("qwen3-32b", 4, 256, tensor=4, pipeline=2),
    ModelChoice("llama3-70b", 8, 512, tensor=8, pipeline=4),
    ModelChoice("llama3-405b", 128, 2048, tensor=8, pipeline=16),
    ModelChoice("qwen3-30b-a3b", 2, 128, expert=8),
    ModelChoice("mixtral-8x7b", 4, 128, pipeline=4, expert=8),
    ModelChoice("qwen3-235b-a22b", 32, 1024, pipeline=8, expert=16),
    ModelChoice("deepseek-v3", 128, 2048, pipeline=16, expert=32),
)
CLUSTERS = ("switch", "switch", "switch", "graph", "graph", "sites", "mixed GPUs")


class DrawnJob(NamedTuple):
    """A plan, and a few words that tell it from the others."""

    plan: Plan
    description: str


def draw_job(rng: Random, *, is_relaxed: bool = False) -> DrawnJob:
    """Draw jobs until one is valid."""
    while True:
        keys, cluster = _draw_relaxed_keys(rng) if is_relaxed else _draw_synchronous_keys(rng)
        with suppress(PlanError):
            plan = Plan(keys)
            num_gpus = plan.cluster.num_devices
            return DrawnJob(plan, f"{keys['model.name']}, {num_gpus:,} GPUs, {cluster}")


def _draw_power_of_two(rng: Random, low: int, high: int) -> int:
    return 1 << rng.randint(low.bit_length() - 1, high.bit_length() - 1)


def _draw_synchronous_keys(rng: Random) -> tuple[dict[str, Any], str]:
    model = rng.choice(MODELS)
    nodes = _draw_power_of_two(rng, model.min_nodes, model.max_nodes)
    num_replicas = nodes * GPUS_PER_NODE // (model.tensor * model.pipeline)
    keys: dict[str, Any] = {
        "model.name": model.name,
        "batch.global": num_replicas * model.pipeline * rng.choice([1, 2, 4]),
        "run.tokens": 1e12,
        "cluster.gpus_per_node": GPUS_PER_NODE,
        "cluster.network.link": rng.choice(LINKS),
    }
    if model.name != "gpt2-xl":
        keys["model.sequence_length"] = rng.choice([2048, 4096, 8192])
    keys |= _draw_layout(rng, model)
    cluster_keys, cluster = _draw_cluster(rng, nodes)
    return keys | cluster_keys, cluster


def _draw_layout(rng: Random, model: ModelChoice) -> dict[str, Any]:
    if model.pipeline == model.expert == 1:
        return {"training.library": rng.choice(["fsdp", "deepspeed", "torchtitan", None])}
    return {
        "training.library": rng.choice(["megatron-lm", "nemo", "torchtitan", None]),
        "parallelism.tensor": model.tensor,
        "parallelism.pipeline": model.pipeline,
        "parallelism.expert": model.expert,
        "parallelism.balance": "time",
    }


def _draw_cluster(rng: Random, nodes: int) -> tuple[dict[str, Any], str]:
    cluster = rng.choice(CLUSTERS) if nodes > 2 else "switch"
    if cluster == "mixed GPUs":
        groups = [{"device": device, "nodes": nodes // 2} for device in rng.sample(DEVICES, 2)]
        return {"cluster.groups": groups}, cluster
    keys: dict[str, Any] = {"cluster.device": rng.choice(DEVICES), "cluster.nodes": nodes}
    if cluster == "sites":
        keys["cluster.sites"] = {"count": 2, "bandwidth": "400 Gbit/s", "latency": "5 ms"}
    if cluster == "graph":
        direct = DIRECT_GRAPHS if nodes <= _MAX_DIRECT_NODES else ()
        cluster = keys["cluster.network.topology"] = rng.choice([*SWITCHED_GRAPHS, *direct])
    return keys, cluster


def _draw_relaxed_keys(rng: Random) -> tuple[dict[str, Any], str]:
    nodes = _draw_power_of_two(rng, GPUS_PER_NODE, _MAX_WORKER_NODES)
    scheme = rng.choice([*RELAXED_SCHEMES])
    topology = rng.choice(["switch", "leaf-spine", *DIRECT_GRAPHS])
    keys = {
        "model.name": rng.choice(["resnet50", "gpt2-xl"]),
        "batch": {"global": 8 * nodes, "micro": 8},
        "synchronization": {"scheme": scheme, **RELAXED_SCHEMES[scheme]},
        "cluster.device": rng.choice(DEVICES),
        "cluster.nodes": nodes,
        "cluster.gpus_per_node": 1,
        "cluster.jitter": rng.choice([0.0, 0.1]),
        "cluster.network.link": rng.choice(["ethernet-25", *LINKS]),
        "cluster.network.topology": topology,
    }
    return keys, f"{topology}, {scheme}"
