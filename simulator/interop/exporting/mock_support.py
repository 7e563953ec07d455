"""Which plans `simulate validate --library` runs: those whose job the exported script is."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.interop.exporting.accelerate import needs_torchao_adam
from rehearsal.simulator.interop.exporting.one_rank import build_full_depth_job
from rehearsal.simulator.interop.exporting.one_rank_plans import build_stage_plan, predict_peak
from rehearsal.simulator.memory.quantized_loading import HOST_LOADING_KEY, find_loading_oom
from rehearsal.simulator.planning.libraries.registry import LIBRARIES, TOOLS
from rehearsal.simulator.planning.model_setup.model_customization import stacks_experts
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.text.toml_writer import toml_value
from rehearsal.simulator.prediction.resolve import automatic_values, resolve_plan

_MAX_PEAK_CHANGE = 0.02


def can_check_on_mock(plan: ResolvedPlan) -> bool:
    """Return whether the mock GPU runs plans of this kind."""
    library = LIBRARIES.get(plan.training.library or "")
    shape = plan.built_model.shape
    # With a `trainer_library`, the exported script has other kernels than the plan.
    if library is None or library.trainer_library or shape is None:
        return False
    # torchtitan permutes the tokens of experts in a Triton kernel, whose values the mock lacks.
    is_dense_torchtitan = "torchtitan" in library.export_formats and not shape.experts
    return (
        ("transformers" in library.export_formats or is_dense_torchtitan)
        and not plan.traits.compiles_blocks
        and plan.parallelism.pipeline == 1
        and plan.model.kernels not in {"compiled", "unsloth"}
        and plan.training.objective in {"supervised", "dpo"}
        and not (plan.simulates_workers or plan.built_model.has_images)
        and all(device.is_cuda for device in plan.cluster.list_devices())
    )


def is_accepted_by_mock(plan: ResolvedPlan) -> bool:
    """Return whether a plan runs on the mock GPU, if the software is installed."""
    with suppress(PlanError):
        if can_check_on_mock(plan):
            return bool(build_full_depth_job(build_stage_plan(match_script(plan)[0])))
    return False


def match_script(plan: ResolvedPlan) -> tuple[ResolvedPlan, dict[str, Any]]:
    """Return the plan with the kernels of the Transformers script, and the keys that changed.

    Raises:
        PlanError: The script has another loss or other experts, or kernels that move the peak.
    """
    training = plan.training
    shape = plan.built_model.shape
    library = LIBRARIES.get(training.library or "")
    if plan.batch.evaluation and library and "torchtitan" in library.export_formats:
        problem = "--library cannot run torchtitan's validation"
        raise PlanError([PlanIssue("batch.evaluation", problem, "remove the key")])
    if not (shape and library and "transformers" in library.export_formats):
        return plan, {}

    # The script cannot approximate another loop, loss or expert layout.
    if training.tool and TOOLS[training.tool].has_own_loop:
        raise _refuse("training.tool", "hf-trainer", f"the loop and loss of {training.tool}")
    if training.objective == "dpo" and not shape.has_fused_loss:
        raise _refuse("model.fused_loss", True, "a DPO loss that keeps its logits, only TRL 1.20's")
    if shape.experts and not stacks_experts(plan.model, training):
        raise _refuse("training.stacked_experts", True, "the expert modules of transformers 4")

    # An export would drop the patch by which a tool keeps no master weights.
    kept = {**automatic_values(plan), "training.master_weights": training.master_weights}
    changes: dict[str, Any] = {}
    if find_loading_oom(plan):  # the script never holds the whole quantized model on a GPU
        changes[HOST_LOADING_KEY] = True
    if plan.built_model.has_idle_encoders:  # it builds only the language model
        changes["model.load_encoders"] = False
    plan = resolve_plan(plan.source.replace(automatic_values(plan) | changes)) if changes else plan
    matched = resolve_plan(plan.source.replace(kept))

    # Kernels that the script lacks are replaced, as long as the predicted peak barely moves.
    for key, value, needs_change in (
        ("model.fused_lora", False, plan.model.fused_lora),
        ("model.loss_metrics", 0, plan.model.loss_metrics),
        ("model.loss_chunks", None, shape.has_liger and plan.model.loss_chunks),
        # torchao compiles its optimizers, which needs a driver.
        ("training.optimizer", "adam", needs_torchao_adam(plan)),
        # PyTorch has a copy of FlashAttention's kernel, so its package is not needed.
        ("training.attention_kernel", "sdpa", "flash" in (training.attention_kernel or "")),
    ):
        if needs_change:
            changes[key] = value
            matched = resolve_plan(matched.source.replace({key: value}))
            if abs(predict_peak(matched) / predict_peak(plan) - 1) > _MAX_PEAK_CHANGE:
                raise _refuse(key, value, "this kernel, on which the peak depends")
    return matched, changes


def _refuse(key: str, value: object, feature: str) -> PlanError:
    change = "remove the key" if value is None else f"use {toml_value(value)}"
    hint = f"to check the nearest job that it can run, {change}"
    return PlanError([PlanIssue(key, f"--library cannot run {feature}", hint)])
