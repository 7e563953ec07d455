"""Draw the plain data-parallel, CPU and benchmark plans to which features are added."""

from tests.oracles.data_sheets import (
    CONVNETS,
    CPU_PEAK_TFLOPS,
    LINE_RATE_GBITS,
    PEAK_TFLOPS,
)

BOTH = [True, False]
SLOW_LINKS = [name for name, rate in LINE_RATE_GBITS.items() if rate <= 25]
FAST_LINKS = [name for name, rate in LINE_RATE_GBITS.items() if rate > 25]
_ALL_REDUCE = """ring bidirectional-ring multi-ring tree double-binary-tree torus-2d
    recursive-doubling halving-doubling hierarchical parameter-server sharded-servers"""
ALGORITHMS = {
    "all-reduce": _ALL_REDUCE.split(),
    "reduce-scatter": ["ring", "recursive-halving", "pat", "direct"],
    "all-gather": ["ring", "recursive-doubling", "pat", "bruck", "direct"],
    "all-to-all": ["pairwise", "bruck", "direct", "hierarchical"],
    "broadcast": ["binomial", "chain", "scatter-all-gather"],
    "reduce": ["binomial", "chain"],
    "gather": ["direct", "binomial"],
    "scatter": ["direct", "binomial"],
}


def draw_keys(rng, section, probability=0.3, **choices):
    """Draw a random value for each key of a config section with `probability`."""
    return {
        f"{section}.{key}": rng.choice(values)
        for key, values in choices.items()
        if rng.random() < probability
    }


def list_divisors(number):
    return [n for n in range(1, number + 1) if number % n == 0]


def count_devices(plan):
    return plan["cluster.nodes"] * plan["cluster.gpus_per_node"]


def dp_size(plan):
    count = count_devices(plan)
    for axis in ("tensor", "pipeline", "context"):
        count //= plan.get(f"parallelism.{axis}", 1)
    return count


def split_off_axis(rng, plan, axis):
    """Return plan keys that move a random factor of the data-parallel size to `axis`."""
    sizes = [n for n in (2, 2, 3, 4) if dp_size(plan) % n == 0]
    if not sizes:
        return {}
    size = rng.choice(sizes)
    return {f"parallelism.{axis}": size, "batch.global": plan["batch.global"] // size}


def _random_cluster(rng, links, shapes):
    nodes, per_node = rng.choice(shapes)
    return {
        "cluster.device": rng.choice(list(PEAK_TFLOPS)),
        "cluster.nodes": nodes,
        "cluster.gpus_per_node": per_node,
        "cluster.network.link": rng.choice(links),
        "cluster.network.nics_per_node": rng.choice([1, 1, 2, per_node]),
    }


def draw_collective_plan(rng):
    shapes = [(2, 1), (4, 1), (5, 1), (8, 1), (2, 2), (3, 2), (4, 2), (2, 8), (4, 4)]
    pattern = rng.choice(list(ALGORITHMS))
    plan = _random_cluster(rng, list(LINE_RATE_GBITS), shapes)
    plan["collective.pattern"] = pattern
    plan["collective.size"] = f"{rng.choice([1, 64, 4096, 65536, 1048576])} KiB"
    return plan


def draw_similarity_search_plan(rng):
    """Draw an IVF-PQ index that fits on any of the GPUs."""
    plan = _random_cluster(rng, list(LINE_RATE_GBITS), [(1, 1), (1, 4), (2, 2)])
    index = {
        "vectors": rng.choice([1e6, 1e8]),
        "dimension": 64,
        "code_bytes": rng.choice([8, 32]),
        "cells": 4096,
        "probes": rng.choice([1, 32]),
    }
    plan |= {f"similarity_search.{key}": value for key, value in index.items()}
    return plan | draw_keys(
        rng,
        "similarity_search",
        0.5,
        multi_index=[True],
        imbalance=[1.5],
        max_codes=[10_000],
        passing=[0.1],
        batch=[100],
        k=[100],
        shards=list_divisors(count_devices(plan)),
        id_bytes=[0, 4],
        tables=[True],
        scan_rate=["95 GB/s"],
    )


def draw_training_plan(rng):
    """Draw a DP job; slow links and short samples make it communication-bound."""
    shapes = [(2, 1), (3, 1), (4, 1), (2, 2), (2, 2), (3, 2), (4, 2), (2, 4), (2, 4)]
    is_slow = rng.random() < 0.6
    if not is_slow:
        shapes += [(1, 1), (1, 4)]
    if rng.random() < 0.04:
        shapes = [(8, 1), (4, 4), (2, 8)]
    plan = _random_cluster(rng, SLOW_LINKS if is_slow else FAST_LINKS, shapes)
    plan |= _random_model(rng, [128, 512] if is_slow else [2048, 4096])
    micro = rng.choice([1, 2, 4] if "model.heads" in plan else [16, 128])
    num_microbatches = rng.choice([1, 1, 1, 1, 2, 2, 2, 3, 4, 5, 8])
    plan |= {"batch.micro": micro, "batch.global": micro * num_microbatches * count_devices(plan)}
    if "bf16" not in PEAK_TFLOPS[plan["cluster.device"]]:
        plan["training.precision"] = "fp16"
    return plan


def draw_cpu_plan(rng):
    """Draw Hogwild on one machine, or Project Adam on several."""
    device, sockets = rng.choice(list(CPU_PEAK_TFLOPS)), rng.choice([1, 2])
    plan = {
        "cluster.device": device,
        "cluster.nodes": 1,
        "cluster.gpus_per_node": sockets,
        "cluster.fabric": "qpi",
        "model.family": "mlp",
        "model.widths": [rng.choice([256, 4096]), *[1024] * rng.choice([0, 1, 2]), 10],
        "training.precision": "fp32",
        "training.optimizer": rng.choice(["sgd", "momentum"]),
    }
    if rng.random() < 0.5:
        cores = rng.choice([1, 2, 4])
        workers = sockets * cores
        plan |= {"synchronization.scheme": "hogwild", "cluster.cores": cores}
        options = {"writes": ["in-turn", "locked"], "support": [0.01, 0.3]}
    else:
        nodes, servers = rng.choice([2, 3, 4]), rng.choice([1, 2, 3])
        workers = sockets * nodes
        plan |= {
            "cluster.nodes": nodes,
            "cluster.network.link": rng.choice(SLOW_LINKS),
            "cluster.network.nics_per_node": 1,
            "synchronization.scheme": "project-adam",
            "synchronization.workers": nodes,
            "synchronization.servers": servers,
            "synchronization.copies": rng.randint(1, servers),
            "synchronization.dedicated_servers": True,
            "synchronization.server_device": device,
        }
        options = {"n_push": [2, 8], "threads": [True]}
        workers *= 24  # a multiple of the cores of either CPU
    micro = rng.choice([1, 8, 64])
    plan |= {"batch.micro": micro, "batch.global": micro * workers * rng.choice([1, 2])}
    return plan | draw_keys(rng, "synchronization", 0.5, **options)


def _random_model(rng, lengths):
    family = rng.choices(["llama", "gpt", "bert", "mlp", "convnet"], [48, 34, 8, 7, 3])[0]
    if family == "convnet":
        return {"model.name": rng.choice(list(CONVNETS))}
    hidden = rng.choice([768, 1536])
    if family == "mlp":
        widths = [hidden, *[2 * hidden] * rng.choice([1, 3]), 120]
        return {"model.family": "mlp", "model.widths": widths}
    keys = {
        "family": family,
        "layers": rng.choice([1, 2, 2, 3]),
        "hidden": hidden,
        "heads": 12,
        "feed_forward": rng.choice([2, 4]) * hidden,
        "sequence_length": rng.choice(lengths) * 3 // 2,
        "vocabulary": rng.choice([1536, 12288]),
    }
    if family == "llama":
        keys["kv_heads"] = rng.choice([4, 12])
    return {f"model.{key}": value for key, value in keys.items()}
