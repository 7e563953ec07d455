"""Seeded sweeps and searches, whose answers `same_answers.py` compares between two checkouts.

They use only the public API, so that an earlier release can answer them too.
"""

from __future__ import annotations

from random import Random
from typing import Any

import rehearsal

# Rough tokens/s per H100, which only place a limit between the swept node counts.
RATE_BY_MODEL = {"gpt2-xl": 35_000, "llama3-8b": 8_000, "qwen3-14b": 4_500, "mixtral-8x7b": 4_000}
LIBRARIES = ("megatron-lm", "torchtitan", "nemo", "deepspeed", None)
LINKS = ("infiniband-ndr", "infiniband-hdr", "roce-100", "ethernet-100")
RELAXED_SCHEMES = {
    "asynchronous": {},
    "downpour": {"n_push": 2, "n_fetch": 4},
    "stale-synchronous": {"bound": 2},
    "elastic-averaging": {"period": 4},
    "backup-workers": {"backups": 1},
    "asynchronous-diloco": {"period": 8},
    "gossip": {},
    "local-sgd": {"period": 4},
}
SECONDS_PER_DAY = 86_400


def draw_job(rng: Random) -> dict[str, Any]:
    """Return the tables of a language model's plan, without a layout."""
    name = rng.choice([*RATE_BY_MODEL])
    length = 1024 if name == "gpt2-xl" else rng.choice([2048, 4096, 8192])
    network = {"link": rng.choice(LINKS), "nics_per_node": rng.choice([1, 4, 8, 8])}
    tables = {
        "model": {"name": name, "sequence_length": length},
        "batch": {"global": rng.choice([128, 256, 384, 512])},
        "cluster": {"device": "h100", "nodes": 4, "gpus_per_node": 8, "network": network},
    }
    if library := rng.choice(LIBRARIES):
        tables["training"] = {"library": library}
    return tables


def sweep_steps(rng: Random) -> Any:
    """Sweep a synchronous job whose micro-batch size is automatic."""
    tables = draw_job(rng)
    tables["parallelism"] = {"pipeline": rng.choice([1, 2, 4])}
    if tables["model"]["name"] != "gpt2-xl":
        tables["parallelism"]["tensor"] = rng.choice([1, 2, 4])
    if tables["parallelism"]["pipeline"] > 1:
        tables["training"] = {"library": rng.choice(["megatron-lm", "nemo"])}
        if rng.random() < 0.5:
            tables["parallelism"] |= {"schedule": "interleaved", "virtual_stages": 2}
    over = {"device": ["h100", "b200"], "link": rng.sample(LINKS, 2), "nodes": [4, 8]}
    return rehearsal.scale(tables, over)


def sweep_workers(rng: Random) -> Any:
    """Sweep a relaxed scheme over topologies and links."""
    nodes = rng.choice([4, 8, 16, 32])
    scheme = rng.choice([*RELAXED_SCHEMES, "asynchronous", "asynchronous"])
    tables = {
        "model": {"name": rng.choice(["gpt2-xl", "resnet50"])},
        "batch": {"global": 8 * nodes, "micro": 8},
        "synchronization": {"scheme": scheme, **RELAXED_SCHEMES[scheme]},
        "cluster": {"device": "a100", "nodes": nodes, "jitter": rng.choice([0.0, 0.0, 0.1])},
    }
    over = {
        "network.topology": rng.sample(["switch", "ring", "wheel", "random"], 2),
        "link": ["ethernet-10", "infiniband-edr"],
    }
    return rehearsal.scale(tables, over)


def search_layouts(rng: Random) -> Any:
    """Search on two node counts, without a limit."""
    return rehearsal.search(draw_job(rng), rng.choice(["time", "throughput"]), nodes=[4, 8])


def search_fewest_nodes(rng: Random) -> Any:
    """Search for the node count that meets a throughput or a deadline."""
    tables = draw_job(rng)
    rate = round(RATE_BY_MODEL[tables["model"]["name"]] * 8 * rng.uniform(3, 13), -3)
    within = {"throughput": rate}
    if rng.random() < 0.5:
        tables["run"] = {"tokens": rate * 30 * SECONDS_PER_DAY}
        within = {"days": 30}
    if rng.random() < 0.5:
        return rehearsal.search(tables, "devices", nodes="2..16", within=within)
    return rehearsal.search(tables, "devices", over={"nodes": [2, 4, 8, 16]}, within=within)


KINDS = (*[sweep_steps, sweep_workers, search_fewest_nodes] * 3, search_layouts)
