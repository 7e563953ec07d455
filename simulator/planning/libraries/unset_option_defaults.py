"""Translate the options that a tool's job leaves unset to the defaults of plan keys.

`simulate import` reads the same fields of the tool's record, so a written plan and an imported job
agree. The workload has no such defaults: the model and whether it has adapters, the precision, the
lengths, the batch sizes and the GPUs.
"""

from __future__ import annotations

from rehearsal.models.fine_tuning.quantization import BLOCKWISE_4_BIT
from rehearsal.models.transformer_layers.transformer_shape import TransformerShape
from rehearsal.simulator.planning.libraries.computed_defaults import (
    RL_OBJECTIVES,
    LibraryDefaults,
    SectionValues,
    lookup_shape,
)
from rehearsal.simulator.planning.libraries.layout_support_check import LAYOUT_FEATURES
from rehearsal.simulator.planning.libraries.registry import LIBRARIES
from rehearsal.simulator.planning.libraries.tool_record import Backend, FinetuningDefaults, Tool
from rehearsal.simulator.planning.rules.rollout import list_generator_tp_sizes
from rehearsal.simulator.planning.sections.parallelism import ParallelismSection

_AXES = ("tensor", "pipeline", "context", "expert")
_GENERATOR_KEYS = ("samples_per_prompt", "memory_fraction", "max_sequences", "max_batched_tokens")


def select_library(tool: Tool, layout: ParallelismSection, values: SectionValues) -> str:
    """Return the first of a tool's libraries that has the plan's ZeRO stage and parallel axes."""

    def can_launch(name: str) -> bool:
        support = tool.backends[name].support or LIBRARIES[name].support
        has_stage = "zero" not in layout.model_fields_set or layout.zero in support.zero_stages
        used = {axis for axis in _AXES if LAYOUT_FEATURES[axis].is_used(layout)}
        return has_stage and used.issubset(support.features)

    name = next(filter(can_launch, tool.backends), next(iter(tool.backends)))
    has_lora = bool(values["model"]["lora_rank"])
    precision = values["training"]["precision"]
    is_16_bit = tool.finetuning.selects_16_bit_weights(precision, is_forced=has_lora)
    return (is_16_bit and LIBRARIES[name].lora_library) or name


def list_job_defaults(tool: Tool, backend: Backend, values: SectionValues) -> LibraryDefaults:
    """Return the plan values of a job that sets none of a tool's options; None for no value."""
    shape = lookup_shape(values)
    defaults = _list_finetuning_defaults(tool.finetuning, shape, values)
    is_rl = values["training"]["objective"] in RL_OBJECTIVES
    if is_rl and "rollout.tensor" in tool.option_names.names:
        defaults["training.reference_model"] = None if tool.has_default_reference else False
        if "rollout" in values:
            defaults |= _list_generator_defaults(tool, shape, values)
    return {**defaults, **(backend.job_defaults(tool, values) if backend.job_defaults else {})}


def _list_finetuning_defaults(
    record: FinetuningDefaults, shape: TransformerShape | None, values: SectionValues
) -> dict[str, object]:
    model = values["model"]
    defaults = dict[str, object]()
    if record.has_checkpointing is not None:
        defaults["parallelism.recompute"] = "full" if record.has_checkpointing else "none"
    if shape and model["lora_rank"]:
        defaults["model.lora_targets"] = record.select_lora_targets(shape)
        defaults["model.adapter_precision"] = record.adapter_precision
    if record.has_double_quantization and model["quantization"] in BLOCKWISE_4_BIT:
        defaults["model.double_quantization"] = True
    if record.freezes_vision and model["images_per_sample"] and not model["freeze_language_model"]:
        defaults |= {"model.freeze_vision_encoder": True, "model.freeze_projector": True}
    is_tiled = shape and shape.vision and shape.vision.max_tiles > 1 and model["images_per_sample"]
    if is_tiled and record.tiles_images is False:
        defaults["model.image_tiles"] = 1
    if not record.has_master_weights and values["training"]["precision"] == "bf16":
        defaults |= {"training.master_weights": False, "training.parameter_precision": "bf16"}
    return defaults


def _list_generator_defaults(
    tool: Tool, shape: TransformerShape | None, values: SectionValues
) -> dict[str, object]:
    defaults = {f"rollout.{name}": tool.get_default(f"rollout.{name}") for name in _GENERATOR_KEYS}
    defaults["rollout.cuda_graph"] = not tool.get_default("rollout.cuda_graph=false")
    rollout = values["rollout"]
    cluster = values["cluster"]
    num_gpus = rollout["gpus"] or cluster["nodes"] * cluster["gpus_per_node"]
    # The tool's default may not divide the GPUs or the heads, and a job must then choose another.
    tp_size = tool.get_default("rollout.tensor")
    if shape and tp_size in list_generator_tp_sizes(shape, num_gpus, rollout["expert"]):
        defaults["rollout.tensor"] = tp_size
    return defaults
