"""Helpers that generate plans a training library supports and run exported scripts."""

import ast
import os
import random
import shlex
import subprocess
import sys
from functools import cache
from itertools import takewhile
from types import ModuleType

from rehearsal import Plan, PlanError
from rehearsal.calibration.backend.processes.rank_placement import LOOPBACK_INTERFACE
from rehearsal.simulator.planning.libraries.plan_defaults import check_library_support
from rehearsal.simulator.planning.libraries.registry import LIBRARIES
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.step.partitioning import partition_plan

DENSE_MODELS = ({"name": "llama3-8b"}, {"name": "llama3-405b"}, {"name": "gpt3-175b"})
MOE_MODELS = ({"name": "mixtral-8x7b"}, {"name": "deepseek-v3"}, {"name": "qwen3-30b-a3b"})
LONG_CONTEXT_MODELS = ({"name": "llama3-70b", "sequence_length": 131072},)
MOE_SOFTWARE = (
    ("megatron-lm", {}),
    ("megatron-lm", {"training.moe_dispatcher": "allgather", "training.permute_fusion": False}),
    ("megatron-lm", {"training.moe_dispatcher": "deepep", "parallelism.expert_imbalance": 1.0}),
    ("megatron-lm", {"training.moe_dispatcher": "hybridep", "training.router_fusion": True}),
    ("megatron-lm", {"training.shared_expert_overlap": True}),
    ("megatron-lm", {"training.cuda_graph_modules": ["attention", "router", "preprocess"]}),
    ("megatron-lm", {"training.cuda_graph_modules": ["mlp", "moe"], "model.capacity_factor": 1.0}),
    ("torchtitan", {"training.moe_dispatcher": "deepep", "parallelism.expert_imbalance": 1.0}),
)


def make_plan(library, model="llama3-8b", nodes=4, **sections):
    """Build a plan on nodes of eight H100s, merging in further config sections."""
    content = {
        "model": {"name": model} if isinstance(model, str) else model,
        "batch": {"global": 256, "micro": 1},
        "training": {"library": library} if library else {},
        "cluster": {"device": "h100", "nodes": nodes, "gpus_per_node": 8},
    }
    for name, section in sections.items():
        content[name] = content.get(name, {}) | section if name != "title" else section
    return Plan.from_mapping(content)


def make_moe_plan(library, changes):
    return make_plan(library, "deepseek-v3", parallelism={"expert": 16}).replace(changes)


@cache
def random_supported_plans(library, count):
    """Return seeded random dense, MoE and long-context plans that a library can launch."""
    rng, plans = random.Random(library), []
    model_groups = (DENSE_MODELS, MOE_MODELS, LONG_CONTEXT_MODELS)
    while len(plans) < count:
        models = model_groups[len(plans) % len(model_groups)]
        model = rng.choice(models)
        if library.startswith("torchtitan") and model["name"].startswith("gpt"):
            continue
        try:
            plan = make_plan(
                library,
                model,
                nodes=rng.choice((1, 4, 16, 64)),
                batch={"global": 2048, "micro": rng.choice((1, 2))},
                parallelism=_random_parallelism(rng, LIBRARIES[library].support, models),
            )
        except PlanError:
            continue
        if not check_library_support(plan):
            plans.append(plan)
    return tuple(plans)


def has_default_export(plan):
    """Return whether a supported plan needs no `--to`: accelerate's config lacks TP with FSDP."""
    is_accelerate = LIBRARIES[plan.training.library].export_formats[0] == "accelerate"
    return not (is_accelerate and min(plan.parallelism.tensor, plan.parallelism.num_replicas) > 1)


def _random_parallelism(rng, support, models):
    def maybe_set(key, *values):
        if key in support.features and rng.random() < 0.5:
            layout[key] = rng.choice(values)

    layout = {
        "zero": rng.choice(support.zero_stages),
        "recompute": rng.choice(support.recompute_modes),
    }
    maybe_set("tensor", 2, 4, 8)
    maybe_set("pipeline", 2, 4, 8)
    maybe_set("context", *((2, 4, 8) if models is LONG_CONTEXT_MODELS else (1, 2)))
    if "tensor" in layout:
        maybe_set("sequence", True)
        maybe_set("async_tensor", layout.get("sequence", False))
        maybe_set("distribute_saved_activations", layout["recompute"] == "full")
    if "pipeline" in layout:
        layout["schedule"] = rng.choice(support.schedules)
        maybe_set("balance", "time")
        maybe_set("order", "tensor-data-pipeline", "tensor-pipeline-data")
    if layout.get("schedule") == "interleaved":
        layout["virtual_stages"] = rng.choice((2, 3, 4))
        maybe_set("overlap_passes", models is MOE_MODELS)
    if "context" in layout:
        layout["context_method"] = rng.choice(support.context_methods)
    if models is MOE_MODELS:
        maybe_set("expert", 4, 8)
        if {"expert", "tensor"} <= layout.keys():
            maybe_set("expert_tensor", 1)
    if layout["zero"]:
        maybe_set("shard", 8, 16)
    if layout["zero"] == 3:
        maybe_set("reshard", False)
    return layout


def layers_per_stage(plan):
    """Return the number of transformer layers in each pipeline stage of a plan."""
    stages = (
        virtual_stage.stage.layers for virtual_stage in partition_plan(resolve_plan(plan)).stages
    )
    return [sum(layer.role == "block" for layer in layers) for layers in stages]


def run_script(script, folder, *arguments, **variables):
    """Run a script with stub launchers; return the arguments that torchrun gets."""
    stub_commands = {
        "torchrun": 'printf "%s\\0" "$@"',
        "srun": 'exec "$@"',
        "scontrol": "echo localhost; echo localhost",
    }
    for name, body in stub_commands.items():
        (folder / name).write_text(f"#!/bin/sh\n{body}\n")
        (folder / name).chmod(0o755)
    (folder / "launch.sh").write_text(script)
    (folder / "empty.toml").write_text("")
    environment = {
        "PATH": f"{folder}{os.pathsep}{os.environ['PATH']}",
        "MASTER_ADDR": "localhost",
        "NODE_RANK": "0",
        "CONFIG_FILE": str(folder / "empty.toml"),
        **variables,
    }
    process = subprocess.run(
        ["bash", "launch.sh", *arguments],
        cwd=folder,
        env=environment,
        capture_output=True,
        text=True,
        check=True,
    )
    return process.stdout.split("\0")[:-1]


def job_settings(text):
    """Return the `JOB` of an exported Python script, without running the script."""
    assignments = (node for node in ast.parse(text).body if isinstance(node, ast.Assign))
    return next(ast.literal_eval(node.value) for node in assignments if node.targets[0].id == "JOB")


def load_script(text):
    """Import an exported Python script as a module."""
    module = ModuleType("exported_script")
    sys.modules[module.__name__] = module  # dataclasses look their module up
    exec(compile(text, "exported_script.py", "exec"), vars(module))
    return module


def loopback_environment():
    """Return the environment for ranks that use Gloo on this machine and download nothing."""
    return os.environ | {
        "GLOO_SOCKET_IFNAME": LOOPBACK_INTERFACE,
        "HF_HUB_OFFLINE": "1",
        "OMP_NUM_THREADS": "1",
    }


def trainer_arguments(text):
    """Return the `TrainingArguments` in the comment of an accelerate config."""
    return list(takewhile("--model_name_or_path".__ne__, script_arguments(text)))


def script_arguments(text):
    """Return all arguments of `train.py` from the comment of an accelerate config."""
    comment = "\n".join(line[1:] for line in text.splitlines() if line.startswith("#"))
    return shlex.split(comment.rpartition(" train.py")[2].replace("\\\n", " "))
