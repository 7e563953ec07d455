"""Export a job that measures one rank of a plan on one GPU.

The job is a Bash script. It holds the ordinary export of each reduced plan and a description of
them, and passes both to `rehearsal.calibration.one_rank`.
"""

from __future__ import annotations

import json
import os
import tomllib
from collections.abc import Iterator
from dataclasses import replace
from textwrap import wrap
from typing import Any, NamedTuple

from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.interop.exporting.export_job import ExportJob
from rehearsal.simulator.interop.exporting.exporter import build_file, create_job
from rehearsal.simulator.interop.exporting.lost_keys import find_changed_values
from rehearsal.simulator.interop.exporting.objective import refuse_rollout
from rehearsal.simulator.interop.exporting.one_rank_plans import (
    build_host_probe,
    build_stage_plan,
    choose_depths,
    count_layers,
    describe_job,
    list_uniform_overrides,
    predict_peak,
    with_layers,
)
from rehearsal.simulator.interop.exporting.requirements import list_requirements
from rehearsal.simulator.interop.exporting.torchtitan import find_job_flavor
from rehearsal.simulator.planning.hardware.node_devices import node_device_names
from rehearsal.simulator.planning.libraries.memory_options import ALLOCATOR_VARIABLES
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.plan_source import PlanSource, to_plan
from rehearsal.simulator.planning.profile_selection import without_profile
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.text.file_references import map_paths
from rehearsal.simulator.planning.text.overrides import Overrides, format_set_options
from rehearsal.simulator.planning.text.toml_writer import to_toml
from rehearsal.simulator.planning.variants import with_fixed_sizes
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.profiles.moe_software import DEEPEP_DISPATCHERS
from rehearsal.topologies import catalogue
from rehearsal.units import Ratio

JOB_FILE = "job.json"
JOB_VERSION = 2
MAX_TIMED_STEPS = 100

_PROGRAM_STEPS = 2 * MAX_TIMED_STEPS  # an fp16 loss scaler skips the first few
_SHARED_MEMORY_LIMIT: Ratio = 0.85  # of the GPU, for two depths that alternate
_COMMENT_WIDTH = 96
_END_OF_FILE = "END_OF_FILE"
_CONFIG_FORMATS = ("accelerate", "deepspeed")  # they hold no training program


class OneRankJob(NamedTuple):
    """The files of a one-rank job.

    Fields:
        description: The content of `JOB_FILE`. Its `groups` list the programs that run together.
        programs: The text of each training program, by file name.
    """

    description: dict[str, Any]
    programs: dict[str, str]
    comments: list[str]


def export_one_rank(
    plan: PlanSource,
    to: str | None = None,
    *,
    overrides: Overrides | None = None,
    module: str | None = None,
) -> str:
    """Return a Bash script that measures one rank of a plan on one GPU, in the real library.

    The script needs no weights, data or other GPUs. It writes `one-rank.json`, which
    `calibrate` takes as a measurement of the plan.

    Args:
        plan, overrides: as for `simulate`.
        to: the library, as for `build_file`. Default: the plan's library.
        module: `FILE.py:FUNCTION` that builds your own module, of which the plan has a capture.

    Raises:
        PlanError: names each key that the library cannot express.

    >>> Path("one-rank.sh").write_text(export_one_rank("plan.toml"))  # doctest: +SKIP
    """
    job = build_one_rank_job(with_fixed_sizes(to_plan(plan, overrides)), to, module)
    lines = ["#!/bin/bash", *(f"# {comment}".rstrip() for comment in job.comments)]
    lines += ["set -euo pipefail", "JOB=$(mktemp -d)", "trap 'rm -rf \"$JOB\"' EXIT"]
    # The script unpacks its files from here-documents, whose quoted delimiter prevents expansion.
    files = {JOB_FILE: json.dumps(job.description, indent=2), **job.programs}
    for name, text in files.items():
        assert _END_OF_FILE not in text.splitlines(), "users' text stays within its line"
        lines += ["", f"cat > \"$JOB/{name}\" <<'{_END_OF_FILE}'", text.rstrip(), _END_OF_FILE]
    lines += ["", '"${PYTHON:-python}" -m rehearsal.calibration.one_rank "$JOB" "$@"', ""]
    return "\n".join(lines)


def build_one_rank_job(plan: Plan, to: str | None = None, module: str | None = None) -> OneRankJob:
    """Return the programs and the description of a plan's one-rank job."""
    refuse_rollout(plan)
    overrides = list_uniform_overrides(plan)
    omissions = list(_iter_omitted_differences(plan))
    if overrides:
        plan = plan.replace(overrides)
    export = _create_module_job(plan, to) if module else _create_library_job(plan, to)
    stage_plan = build_stage_plan(export.plan)
    depths = choose_depths(stage_plan)
    device = "cpu" if stage_plan.built_cluster.device.is_cpu else "cuda"
    # A CPU runs the host's work and the kernels on one thread, so nothing is hidden.
    host_probe = build_host_probe(stage_plan) if device == "cuda" else None

    # The stage and its host probe each get one training program per depth.
    programs = {}
    groups = []
    for base in filter(None, (stage_plan, host_probe)):
        is_host_probe = base is host_probe
        variants = [with_layers(base, depth) for depth in depths]
        runs = []
        for depth, variant in zip(depths, variants, strict=True):
            text = _write_module_program(variant, module, device) if module else _export(variant)
            stem = "host-probe" if is_host_probe else "train"
            if depth:  # 0 stands for a model whose depth cannot be set
                stem += f"-{depth}"
            name = _name_program(stem, text)
            programs[name] = text
            runs.append({"program": name, "layers": depth, "is_host_probe": is_host_probe})
        # The programs of a group take turns on the GPU, so they must fit in its memory together.
        capacity = _SHARED_MEMORY_LIMIT * stage_plan.built_cluster.device.memory
        if sum(map(predict_peak, variants)) <= capacity:
            groups.append(runs)
        else:
            groups += [[run] for run in runs]

    description = _describe_rank(export, stage_plan) | {
        "requirements": list_requirements(export),
        "groups": groups,
        "settings": describe_job(stage_plan),
    }
    sentences = [*_iter_notes(export.plan, stage_plan, depths, module), *omissions]
    notes = [line for sentence in sentences for line in wrap(sentence, _COMMENT_WIDTH)]
    notes.append("Options: --out FILE, --steps N, --sequential, and after -- the library's own.")
    command = (
        f"simulate calibrate --from-run PLAN.toml one-rank.json {format_set_options(overrides)}"
    )
    notes.append(f"Then: {command.rstrip()}")
    # The header lists the values of the user's plan that the reduced job does not have.
    changed = find_changed_values(export.plan.source, stage_plan.source)
    comments = replace(export, layers_per_stage=(), notes=notes, assumed_values=changed).comments()
    return OneRankJob(description, programs, comments)


def build_full_depth_job(stage_plan: ResolvedPlan) -> OneRankJob:
    """Return a one-rank job with one program of all layers, which only the mock GPU can afford."""
    export = replace(_create_library_job(stage_plan.source, None), runs_kernels=False)
    text = _export(stage_plan, runs_kernels=False)
    requirements = list_requirements(export)
    description = _describe_rank(export, stage_plan)
    description |= {"requirements": requirements, "layers": count_layers(stage_plan)}
    # The allocator is configured before the program starts, by the plan and not by the caller.
    description["environment"] = dict.fromkeys(ALLOCATOR_VARIABLES, "") | export.allocator_variables
    return OneRankJob(description, {_name_program("train", text): text}, [])


def _name_program(stem: str, text: str) -> str:
    return stem + (".sh" if text.startswith("#!/bin/bash") else ".py")


def _describe_rank(export: ExportJob, stage_plan: ResolvedPlan) -> dict[str, Any]:
    """Return what a process needs to know to run as rank 0."""
    return {
        "version": JOB_VERSION,
        "device": "cpu" if stage_plan.built_cluster.device.is_cpu else "cuda",
        "world_size": stage_plan.world_size,
        "ranks_per_node": stage_plan.cluster.gpus_per_node,
        "local_tokens": _describe_vocabulary(stage_plan),
        **_library_options(export),
    }


def _create_library_job(plan: Plan, to: str | None) -> ExportJob:
    if plan.build_model().is_captured:
        problem = "a capture holds no code to run"
        raise PlanError([PlanIssue("model.file", problem, "pass --module FILE.py:FUNCTION")])
    return create_job(plan, to)


def _create_module_job(plan: Plan, to: str | None) -> ExportJob:
    resolved = resolve_plan(plan)
    if to:
        problem = "--module trains in plain PyTorch"
        raise PlanError([PlanIssue("to", problem, "remove the option", override="--to")])
    if not resolved.built_model.is_captured:
        hint = "run `simulate capture` on the module, and name that file"
        raise PlanError([PlanIssue("model.file", "--module needs the module's capture", hint)])
    return ExportJob(resolved, "module", ())


def _export(plan: ResolvedPlan, *, runs_kernels: bool = True) -> str:
    source = plan.source.replace({"run.steps": _PROGRAM_STEPS})
    is_config = create_job(source).target in _CONFIG_FORMATS
    return build_file(source, "transformers" if is_config else None, runs_kernels=runs_kernels)


def _write_module_program(plan: ResolvedPlan, module: str, device: str) -> str:
    """Return a program that trains the user's module. Its paths are relative, so it can move."""
    tables = tomllib.loads(without_profile(plan.source).dump())
    arguments = (to_toml(map_paths(tables, os.path.relpath)), module, device, _PROGRAM_STEPS)
    return f"from rehearsal.calibration.one_rank.user_module import train\n\ntrain{arguments!r}\n"


def _describe_vocabulary(plan: ResolvedPlan) -> dict[str, int] | None:
    """Return how TP shards the vocabulary, or None without TP."""
    shape = plan.built_model.shape
    tp_size = plan.parallelism.tensor
    return {"vocab_size": shape.vocabulary, "tp_size": tp_size} if shape and tp_size > 1 else None


def _library_options(export: ExportJob) -> dict[str, Any]:
    """Return the `arguments` for the training program, and what the rank must patch instead."""
    shape = export.model.shape
    experts = shape.experts if shape else None
    # No tokens arrive from other ranks under a fake process group, so every library must balance
    # its router: by an option if it has one, and otherwise by a patch.
    if export.target == "megatron-lm":
        if shape and shape.family == "bert":
            export.reject_model("Megatron-LM has no mock data for BERT")
            raise PlanError(export.issues)
        arguments = ["--fake-process-group"]
        if experts:
            arguments.append("--moe-router-force-load-balancing")
        if export.plan.training.precision == "fp16":
            # The default scale settles at the edge of overflow, and a skipped step joins the next.
            arguments += ["--initial-loss-scale", "4096"]
        return {"arguments": arguments}
    if export.target == "torchtitan-0.4":  # its recipe balances the experts
        return {"arguments": ["--comm-backend", "fake"]}
    if export.target != "torchtitan":
        routing = {"num_experts": experts.experts, "top_k": experts.top_k} if experts else None
        return {"arguments": [], "routing": routing}
    flavor = find_job_flavor(export)
    if flavor is None:
        problem = f"torchtitan 0.2.2 has no built-in {export.model.name}"
        raise PlanError([PlanIssue("training.library", problem, 'use "torchtitan-0.4"')])
    arguments = ["--model.name", flavor[0], "--model.flavor", flavor[1]]
    if experts:
        arguments.append("--debug.moe_force_load_balance")
    return {"arguments": arguments, "torchtitan_flavor": flavor}


def _iter_notes(
    plan: ResolvedPlan, stage_plan: ResolvedPlan, depths: tuple[int, ...], module: str | None
) -> Iterator[str]:
    """Yield the sentences of the script's header."""
    layers = f" with {' and '.join(map(str, depths))} layers" if depths[0] else ""
    yield (
        f"This script measures one of {stage_plan.world_size} ranks{layers}, on one"
        f" {plan.built_cluster.device.name} under a fake process group. It needs Rehearsal and the"
        " training library, but no weights or data."
    )
    if plan.parallelism.pipeline > 1:
        yield (
            f"It has no pipeline, and stands for {count_layers(stage_plan)} layers with embedding"
            " and head."
        )
    if plan.batch.mean_length:
        yield "Its samples have the full length, which sets the peak memory."
    if plan.parallelism.layers:
        yield "It omits the per-layer settings."
    if plan.parallelism.async_tensor or plan.moe_dispatcher in DEEPEP_DISPATCHERS:
        yield "It uses plain collectives, as asynchronous TP and DeepEP need real peers."
    if module:
        yield "Run it from the folder in which it was exported, or from a copy."


def _iter_omitted_differences(plan: Plan) -> Iterator[str]:
    """Yield the header's sentences on the differences between ranks that one rank cannot show."""
    measured = catalogue.resolve_device_name(plan.cluster.device)
    others = sorted(set(node_device_names(plan.cluster)) - {measured})
    if others:
        yield f"It does not measure the job's {' and '.join(others)}."
        yield f"For that, export again with --set cluster.device={others[0]}."
    if plan.batch.balance == "time":
        yield "It omits batch.balance, which can give replicas unequal numbers of micro-batches."
