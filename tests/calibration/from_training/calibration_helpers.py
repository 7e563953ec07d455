"""Plans and shortcuts for the tests of `simulate calibrate --from-run`."""

import pytest

from rehearsal import Plan, simulate
from rehearsal.simulator.cli import main

ONE_NODE_PLAN = Plan.from_mapping(
    {
        "model": {"name": "llama3-8b", "layers": 4, "sequence_length": 2048},
        "batch": {"global": 8, "micro": 1},
        "parallelism": {"zero": 3},
        "cluster": {"device": "h100-sxm5-80gb", "gpus_per_node": 8},
    }
)
MEGATRON_PLAN = Plan.from_mapping(
    {
        "model": {"name": "llama3-8b", "sequence_length": 4096},
        "batch": {"global": 32, "micro": 1},
        "parallelism": {"tensor": 2, "zero": 1},
        "training": {"library": "megatron-lm"},
        "cluster": {"device": "h100", "gpus_per_node": 8},
    }
)
# A user of LLaMA-Factory reported this job. Its steps took 90 s, and 4 s on one node.
LORA_PLAN = Plan.from_mapping(
    {
        "model": {
            "name": "llama3-8b",
            "sequence_length": 1024,
            "lora_rank": 8,
            "lora_targets": "all",
        },
        "batch": {"global": 32, "micro": 1},
        "parallelism": {"zero": 3, "recompute": "full"},
        "training": {"precision": "bf16", "library": "deepspeed", "tool": "llama-factory"},
        "cluster": {
            "device": "a800",
            "nodes": 2,
            "gpus_per_node": 8,
            "network": {"link": "ethernet-10", "nics_per_node": 1},
        },
    }
)


def plan_on_nodes(num_nodes, samples_per_gpu=1):
    return ONE_NODE_PLAN.replace(
        {"cluster.nodes": num_nodes, "batch.global": 8 * num_nodes * samples_per_gpu}
    )


def with_profile(plan, profile):
    return plan.replace({"cluster.profile": str(profile)})


def predict(plan):
    return simulate(plan, engine="analytical")


def step_time(plan):
    return predict(plan).step_time_s


def exit_code(arguments):
    with pytest.raises(SystemExit) as exit_info:
        main([str(argument) for argument in arguments])
    return exit_info.value.code
