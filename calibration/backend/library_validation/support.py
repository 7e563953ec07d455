"""Which plans `simulate validate --library` can run on fake tensors, and what each needs."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from importlib import metadata
from typing import NamedTuple

from rehearsal.calibration.backend.errors import require_torch
from rehearsal.calibration.backend.private_api import parse_release
from rehearsal.models.transformer_layers.transformer_shape import TransformerShape
from rehearsal.simulator.errors import MissingOptional, PlanError, PlanIssue
from rehearsal.simulator.interop.exporting.export_job import get_plan_value
from rehearsal.simulator.interop.exporting.requirements import RECENT_TRANSFORMERS
from rehearsal.simulator.interop.exporting.trl_script import uses_trl
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan


class LibraryRunner(NamedTuple):
    """How the job of one training library is exported and run.

    Fields:
        export_format: The `to` of `export_plan`.
        module: The sibling module whose `run_job` runs the export.
        packages: What it imports, each with the start of the versions that it can drive.
    """

    export_format: str
    module: str
    packages: Mapping[str, str]


_TRANSFORMERS = LibraryRunner(
    "transformers", "transformers_job", {"transformers": "5.", "accelerate": "1."}
)
_TORCHTITAN = LibraryRunner("torchtitan", "torchtitan_job", {"torchtitan": "0.2.2"})
_RUNNERS = {
    **dict.fromkeys(("hf-fsdp", "hf-ddp", "hf-ddp-5"), _TRANSFORMERS),
    **dict.fromkeys(("torchtitan", "torchtitan-0.2.2"), _TORCHTITAN),
}
_NEEDS_GPU = "its kernels need a GPU"
_SUPPORTED_VALUES: Mapping[str, tuple[tuple[object, ...], str]] = {
    "parallelism.pipeline": ((1,), "torch's pipeline stages exchange real shapes"),
    "parallelism.context": ((1,), _NEEDS_GPU),
    "parallelism.expert_neighbours": ((1,), _NEEDS_GPU),
    "training.precision": (("bf16", "fp32", "tf32"), "it needs a GPU"),
    "training.optimizer": (("adam", "adagrad", "adafactor", "momentum", "sgd"), _NEEDS_GPU),
    "training.offload": ((False,), "host and device memory are the same here"),
    "training.offload_parameters": ((False, None), "host and device memory are the same here"),
    "training.offload_activations": ((False, None), "host and device memory are the same here"),
    "model.quantization": ((None, "none"), _NEEDS_GPU),
    "batch.mean_length": ((None,), "a step of random lengths need not reach the peak"),
}
"""The values of each key that run on fake CPU tensors, and why others do not."""


def select_runner(plan: ResolvedPlan, hint: str = "") -> LibraryRunner:
    """Return the runner of a plan's library.

    Args:
        hint: How to get the mock GPU, if that could run the plan.

    Raises:
        PlanError: The plan cannot run on fake tensors.
    """
    library = plan.training.library
    if hint and library not in _RUNNERS:
        problem = f"--library runs {library} only on the mock GPU"
        raise PlanError([PlanIssue("training.library", problem, hint)])
    if library not in _RUNNERS:
        problem = f"--library cannot run {library}" if library else "--library needs a library"
        raise PlanError([PlanIssue("training.library", problem, f"use {', '.join(_RUNNERS)}")])
    runner = _RUNNERS[library]
    if issues := list(_find_issues(plan, runner, hint or "remove the key, or try --dry-run")):
        raise PlanError(issues)
    return runner


def _find_issues(plan: ResolvedPlan, runner: LibraryRunner, hint: str) -> Iterator[PlanIssue]:
    # These limits come from running on fake CPU tensors.
    for key, (values, reason) in _SUPPORTED_VALUES.items():
        if get_plan_value(plan, key) not in values:
            yield PlanIssue(key, f"--library cannot run this value: {reason}", hint)
    if plan.model.kernels in {"liger", "unsloth", "compiled"}:
        yield PlanIssue("model.kernels", f"--library cannot run this value: {_NEEDS_GPU}", hint)
    if runner is _TRANSFORMERS and uses_trl(plan):
        key = "training.objective" if plan.training.objective == "dpo" else "model.fused_loss"
        yield PlanIssue(key, f"--library cannot run TRL's loss: {_NEEDS_GPU}", hint)
    parallelism = plan.parallelism
    shape = plan.built_model.shape
    if parallelism.zero == 2 or parallelism.fsdp_version == 1:
        key = "parallelism.zero" if parallelism.zero == 2 else "parallelism.fsdp_version"
        yield PlanIssue(key, "--library cannot run FSDP1, which needs a GPU", hint)
    if runner is not _TORCHTITAN:
        return

    # The remaining limits are those of torchtitan.
    if not (parallelism.zero and parallelism.num_replicas > 1):
        problem = "--library runs torchtitan only with FSDP, whose mixed precision the plan assumes"
        yield PlanIssue("parallelism.zero", problem, "use zero = 3 and more than one replica")
    if shape and not _runs_in_torchtitan(shape):
        key = next(name for name in ("file", "name", "family") if getattr(plan.model, name))
        problem = "--library builds only Llama 3 and Qwen3 architectures in torchtitan"
        yield PlanIssue(f"model.{key}", problem, 'use such a model, or library = "hf-fsdp"')
    elif shape and shape.tied:
        problem = (
            "--library cannot run a tied table: torchtitan 0.2.2 puts it into two FSDP units,"
            " which torch 2.13 rejects"
        )
        yield PlanIssue("model.tied_embeddings", problem, 'set it to false, or library = "hf-fsdp"')


def _runs_in_torchtitan(shape: TransformerShape) -> bool:
    """Return whether Llama 3's or Qwen3's code can build a shape; others use FlexAttention."""
    traits = shape.traits
    moe = shape.experts
    has_other_moe = moe and (moe.dense_layers or moe.shared_ffn_hidden or moe.has_bias)
    has_other_layers = shape.latent or shape.kinds or shape.recurrence or has_other_moe
    has_other_weights = traits.qkv_bias or traits.has_wide_norms or traits.norms != 2
    return shape.family == "llama" and not (has_other_layers or has_other_weights)


def find_versions(plan: ResolvedPlan, runner: LibraryRunner) -> dict[str, str]:
    """Return the installed version of each package that a plan's job imports.

    Raises:
        MissingOptional: A package is missing, or has a version that cannot be driven.
    """
    require_torch()
    packages = {**runner.packages, **({"peft": "0."} if plan.model.lora_rank else {})}
    versions = {}
    for package, prefix in packages.items():
        wanted = f"{prefix}*" if prefix.endswith(".") else prefix
        command = f"pip install '{package}=={wanted}'"
        try:
            versions[package] = metadata.version(package)
        except metadata.PackageNotFoundError:
            raise MissingOptional(package, command) from None
        if not versions[package].startswith(prefix):
            raise MissingOptional(f"{package} {wanted}", command)
    has_tp = runner is _TRANSFORMERS and plan.parallelism.tensor > 1
    if has_tp and parse_release(versions["transformers"]) < parse_release(RECENT_TRANSFORMERS):
        command = f"pip install 'transformers>={RECENT_TRANSFORMERS}'"
        raise MissingOptional(f"transformers {RECENT_TRANSFORMERS}, which TP needs,", command)
    return {**versions, "torch": metadata.version("torch")}
