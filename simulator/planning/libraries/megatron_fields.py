"""Spell a layout for the tools that pass their options on to the fields of Megatron-Core."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace

from rehearsal.simulator.planning.libraries.computed_defaults import (
    LibraryDefaults,
    SectionValues,
    lookup_shape,
    uses_tensor_parallelism,
)
from rehearsal.simulator.planning.libraries.families.megatron import (
    MEGATRON_CP_METHODS,
    MEGATRON_OPTIONS,
    MEGATRON_SUPPORT,
    format_pipeline_layout,
)
from rehearsal.simulator.planning.libraries.layout_rules import has_experts
from rehearsal.simulator.planning.libraries.layout_support_check import PlanSections
from rehearsal.simulator.planning.libraries.memory_options import Spelling, join_options

MEGATRON_CORE_SUPPORT = replace(
    MEGATRON_SUPPORT,
    zero_stages=(0, 1),
    features=(
        *("tensor", "pipeline", "context", "expert", "sequence", "expert_tensor"),
        *("expert_neighbours", "overlap_gather", "stages", "balance", "recompute_modules"),
    ),
)
"""The layouts that do not depend on Megatron-LM's own training loop."""
BRIDGE_DEFAULTS = {"moe_grouped_gemm": True, "moe_permute_fusion": True}
"""What the RL tools' converters of Hugging Face configs are assumed to switch on."""
VPP_FIELD = "virtual_pipeline_model_parallel_size"


def spell_megatron_fields(
    format_field: Callable[[str, object], str], *, layout_sets_vpp: bool = False
) -> dict[str, Spelling]:
    """Return a tool's spellings, given how it sets a field to a value.

    Args:
        layout_sets_vpp: Whether it rejects a number of virtual stages next to a pipeline layout.
    """

    def option(key: str, value: object = "{value}") -> str:
        return format_field(MEGATRON_OPTIONS[key].replace("-", "_"), value)

    def spell_expert_tensor(plan: PlanSections) -> str:
        size = 1 if plan.parallelism.has_unsharded_experts else plan.parallelism.tensor
        return option("parallelism.expert_tensor", size) if has_experts(plan) else ""

    def spell_stages(plan: PlanSections) -> str:
        layout = plan.parallelism
        num_mtp_layers = plan.model.mtp_layers or 0
        # The plan counts the MTP layers in its last stage, and Megatron lists them separately.
        *earlier, last = layout.stages or (0,)
        stages = (*earlier, last - num_mtp_layers)
        is_uneven = len(set(stages)) > 1
        options = []
        if is_uneven:
            pipeline_layout = format_pipeline_layout(stages, num_mtp_layers)
            options.append(option("parallelism.stages", f"'{pipeline_layout}'"))
        if layout.virtual_stages > 1 and not (is_uneven and layout_sets_vpp):
            options.append(format_field(VPP_FIELD, layout.virtual_stages))
        return join_options(*options)

    def spell_modules(plan: PlanSections) -> str:
        modules = plan.parallelism.recompute_modules
        return option("parallelism.recompute_modules", modules) if modules else ""

    sizes = (f"parallelism.{axis}" for axis in ("tensor", "pipeline", "context", "expert"))
    return {
        **{key: option(key) for key in sizes},
        "parallelism.expert_tensor": spell_expert_tensor,
        "parallelism.stages": spell_stages,
        "parallelism.sequence": {on: option("parallelism.sequence", on) for on in (False, True)},
        "parallelism.zero": {stage: option("parallelism.zero=1", bool(stage)) for stage in (0, 1)},
        "parallelism.context_method": {
            method: option("parallelism.context_method", names[0])
            for method, names in MEGATRON_CP_METHODS.items()
        },
        "parallelism.recompute": {
            "none": option("parallelism.recompute", None),
            "selective": option("parallelism.recompute"),
            "full": join_options(
                option("parallelism.recompute"),
                option("recompute_method", "uniform"),
                option("recomputed_layers", 1),
            ),
        },
        "parallelism.recompute_modules": spell_modules,
        "training.offload_fraction": option("training.offload_fraction"),
        "training.offload": join_options(
            option("training.offload", True),
            option("training.offload_fraction", 1.0),
            option("training.precision_aware_optimizer", True),
        ),
    }


def list_field_defaults(fields: Mapping[str, object], values: SectionValues) -> LibraryDefaults:
    """Return the plan values of a tool's defaults for Megatron-Core's fields."""
    has_tp = uses_tensor_parallelism(values)
    shape = lookup_shape(values)
    is_permutation_fused = bool(fields.get("moe_permute_fusion"))
    return {
        "parallelism.zero": 1 if fields.get("use_distributed_optimizer") else 0,
        "parallelism.recompute": fields.get("recompute_granularity", "none"),
        "parallelism.sequence": has_tp and bool(fields.get("sequence_parallel")),
        "training.gradient_precision": "fp32" if fields.get("grad_reduce_in_fp32") else None,
        "training.permute_fusion": is_permutation_fused if shape and shape.experts else None,
    }


def format_hydra_value(value: object) -> str:
    """Return the value of a field as Hydra reads it from a shell.

    >>> print(*map(format_hydra_value, [None, True, ("mlp", "moe"), "'Et|tL'"]))
    null true [mlp,moe] "'Et|tL'"
    """
    if isinstance(value, tuple):
        return f"[{','.join(value)}]"
    if isinstance(value, str):
        return f'"{value}"' if value.startswith("'") else value
    return "null" if value is None else str(value).lower()
