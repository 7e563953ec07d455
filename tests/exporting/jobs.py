"""Seeded layouts that a library supports, and the command that a script runs."""

import os
import random
import shlex
import subprocess
from functools import cache

from rehearsal import Plan, PlanError
from rehearsal.simulator.planning.libraries import LIBRARIES, unsupported
from rehearsal.simulator.prediction.step.job import staged

DENSE = ({"name": "llama3-8b"}, {"name": "llama3-405b"}, {"name": "gpt3-175b"})
MOE = ({"name": "mixtral-8x7b"}, {"name": "deepseek-v3"}, {"name": "qwen3-30b-a3b"})
LONG = ({"name": "llama3-70b", "sequence_length": 131072},)


def plan_of(library, model="llama3-8b", nodes=4, **tables):
    """A plan on nodes of eight H100s, with further tables or their keys."""
    content = {
        "model": {"name": model} if isinstance(model, str) else model,
        "batch": {"global": 256, "micro": 1},
        "training": {"library": library} if library else {},
        "cluster": {"device": "h100", "nodes": nodes, "devices_per_node": 8},
    }
    for name, table in tables.items():
        content[name] = content.get(name, {}) | table if name != "title" else table
    return Plan.from_mapping(content)


@cache
def supported_plans(library, count):
    """Random layouts of dense, MoE and long-context jobs, in turn."""
    draw, plans = random.Random(library), []
    kinds = (DENSE, MOE, LONG)
    while len(plans) < count:
        models = kinds[len(plans) % len(kinds)]
        model = draw.choice(models)
        if library.startswith("torchtitan") and model["name"].startswith("gpt"):
            continue
        try:
            plan = plan_of(
                library,
                model,
                nodes=draw.choice((1, 4, 16, 64)),
                batch={"global": 2048, "micro": draw.choice((1, 2))},
                parallelism=_layout(draw, LIBRARIES[library].support, models),
            )
        except PlanError:
            continue
        if not unsupported(plan):
            plans.append(plan)
    return tuple(plans)


def _layout(draw, support, models):  # noqa: C901 - one branch for each feature
    def maybe(key, *values):
        if key in support.features and draw.random() < 0.5:
            layout[key] = draw.choice(values)

    layout = {"zero": draw.choice(support.zero), "recompute": draw.choice(support.recompute)}
    maybe("tensor", 2, 4, 8)
    maybe("pipeline", 2, 4, 8)
    maybe("context", *((2, 4, 8) if models is LONG else (1, 2)))
    if "tensor" in layout:
        maybe("sequence", True)
        maybe("async_tensor", layout.get("sequence", False))
        maybe("recompute_divided", layout["recompute"] == "full")
    if "pipeline" in layout:
        layout["schedule"] = draw.choice(support.schedules)
        maybe("balance", "time")
        maybe("order", "tensor-data-pipeline", "tensor-pipeline-data")
    if layout.get("schedule") == "interleaved":
        layout["virtual_stages"] = draw.choice((2, 3, 4))
        maybe("overlap_passes", models is MOE)
    if "context" in layout:
        layout["context_method"] = draw.choice(("ring", "all-gather"))
    if models is MOE:
        maybe("expert", 4, 8)
        if {"expert", "tensor"} <= layout.keys():
            maybe("expert_tensor", 1)
    if layout["zero"]:
        maybe("shard", 8, 16)
    if layout["zero"] == 3:
        maybe("reshard", False)
    return layout


def layers_per_stage(plan):
    """Transformer layers of each stage, as the prediction has them."""
    stages = (each.stage.layers for each in staged(plan).stages)
    return [sum(layer.role == "block" for layer in layers) for layers in stages]


def run_script(script, folder, *arguments, **variables):
    """The words that a script passes to its launcher, as bash expands them."""
    stand_ins = {
        "torchrun": 'printf "%s\\0" "$@"',
        "srun": 'exec "$@"',
        "scontrol": "echo localhost; echo localhost",
    }
    for name, body in stand_ins.items():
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
    done = subprocess.run(
        ["bash", "launch.sh", *arguments],
        cwd=folder,
        env=environment,
        capture_output=True,
        text=True,
        check=True,
    )
    return done.stdout.split("\0")[:-1]


def trainer_arguments(text):
    """The words after `train.py` in the comment of an accelerate configuration."""
    comment = "\n".join(line[1:] for line in text.splitlines() if line.startswith("#"))
    return shlex.split(comment.rpartition(" train.py")[2].replace("\\\n", " "))
