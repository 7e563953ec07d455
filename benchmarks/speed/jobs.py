"""Build the plans that the speed benchmarks time."""

from __future__ import annotations

from typing import Any

from benchmarks import ROOT
from rehearsal import Plan


def load_plan(name: str) -> Plan:
    """Load one of this checkout's example plans."""
    return Plan.load(ROOT / "plans" / f"{name}.toml")


def build_gpt2_plan(num_nodes: int) -> Plan:
    """Return GPT-2 XL on nodes of one A100, with one micro-batch each."""
    return Plan.from_mapping(
        {
            "model": {"name": "gpt2-xl"},
            "batch": {"global": 8 * num_nodes, "micro": 8},
            "training": {"library": "ddp"},
            "cluster": {"gpu": "a100", "nodes": num_nodes, "network": {"link": "ethernet-10"}},
        }
    )


def build_h100_plan(
    model: str, num_nodes: int, global_batch: int, parallelism: dict[str, Any], **network: Any
) -> Plan:
    """Return a pipelined plan on nodes of 8 H100s with one NDR NIC per GPU."""
    defaults = {"zero": 1, "recompute": "full", "balance": "time"}
    return Plan.from_mapping(
        {
            "model": {"name": model},
            "batch": {"global": global_batch, "micro": 1},
            "parallelism": defaults | parallelism,
            "cluster": {
                "device": "h100-sxm5-80gb",
                "nodes": num_nodes,
                "gpus_per_node": 8,
                "fabric": "nvlink-4",
                "network": {"link": "infiniband-ndr", "nics_per_node": 8} | network,
            },
        }
    )


def build_a100_plan(model: str, global_batch: int, **keys: Any) -> Plan:
    """Return a plan on 16 nodes of A100s with 100 Gbit/s Ethernet."""
    cluster = {"device": "a100-sxm4-80gb", "nodes": 16, "link": "ethernet-100"}
    return Plan({"model.name": model, "batch.global": global_batch} | cluster | keys)


def build_megatron_plan(model: str, global_batch: int, **keys: Any) -> Plan:
    """Return a Megatron-LM plan with four pipeline stages on nodes of 8 H100s."""
    job = {"library": "megatron-lm", "micro": 1, "sequence_length": 4096, "pipeline": 4}
    cluster = {"device": "h100", "gpus_per_node": 8, "link": "infiniband-ndr"}
    return Plan({"model.name": model, "batch.global": global_batch} | job | cluster | keys)


def build_grpo_plan(staleness: int) -> Plan:
    """Return GRPO of Qwen3 32B on 1,024 GPUs. With staleness, half of the GPUs generate."""
    sizes = {"cluster.nodes": 128, "rollout.prompts": 1024, "batch.global": 4096}
    scheme = {"rollout.gpus": 512 if staleness else 0, "rollout.max_staleness": staleness}
    return load_plan("grpo-qwen3-32b-128gpu").replace(sizes | scheme)


GRPO_STALENESS = {"colocated": 0, "one-step-off": 1, "staleness-4": 4}
