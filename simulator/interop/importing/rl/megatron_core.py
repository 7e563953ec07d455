"""Import a trainer that an RL tool configures with the fields of Megatron-Core's dataclasses.

Megatron-LM names its options after these fields, so its importer reads them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from rehearsal.simulator.interop.importing.megatron.command_options import CommandOptions
from rehearsal.simulator.interop.importing.megatron.fields import (
    get_option_name,
    to_megatron_options,
)
from rehearsal.simulator.interop.importing.megatron.kernel_options import (
    read_moe_software,
    read_optimizer_offload,
    read_precision_aware_adam,
)
from rehearsal.simulator.interop.importing.megatron.parallelism import (
    read_parallel_sizes,
    read_parallelism,
)
from rehearsal.simulator.interop.importing.plan_builder import PlanBuilder
from rehearsal.simulator.interop.importing.tracked_settings import TrackedSettings
from rehearsal.simulator.interop.importing.value_parsing import parse_bool
from rehearsal.simulator.planning.libraries.families.megatron import (
    MEGATRON_FP8_RECIPES,
)
from rehearsal.simulator.planning.libraries.option_names import to_plan_value


def read_megatron_core(
    settings: TrackedSettings,
    tables: Sequence[str],
    defaults: Mapping[str, Any],
    builder: PlanBuilder,
) -> None:
    """Read the layout, recomputation, MoE software and optimizer of a plan that has its model.

    Args:
        tables: The prefixes of the settings that are Megatron-Core's fields.
        defaults: The tool's values of unset fields.
    """
    fields = {
        name: name.removeprefix(table)
        for table in tables
        for name in settings.values
        if name.startswith(table) and "." not in name.removeprefix(table)
    }
    values = {**defaults, **{field: settings.values[name] for name, field in fields.items()}}
    has_deepep = parse_bool(values.get("moe_enable_deepep"))
    values.setdefault("moe_token_dispatcher_type", "flex" if has_deepep else "alltoall")
    options = to_megatron_options(values)
    read_parallel_sizes(options, builder)
    read_parallelism(options, builder)
    read_moe_software(options, builder, is_legacy=False)
    _read_training(options, builder)
    # The library's defaults for these keys are not those of unset fields.
    builder.set_default("parallelism.zero", 0, "")
    builder.set_default("parallelism.recompute", "none", "")
    if builder.get_int("parallelism.tensor") > 1:
        builder.set_default("parallelism.sequence", False, "")
    options.warn_about_unknown(builder)
    unread = set(options.unread_names())
    for name, field in fields.items():
        if get_option_name(field) not in unread:
            settings.get_raw(name)


def _read_training(options: CommandOptions, builder: PlanBuilder) -> None:
    is_fp32 = options.has("grad-reduce-in-fp32") and options.get_text("main-grads-dtype") != "bf16"
    half_dtype = "fp16" if builder.values.get("training.precision") == "fp16" else "bf16"
    builder.set("training.gradient_precision", "fp32" if is_fp32 else half_dtype)
    builder.set("synchronization.overlap", options.has("overlap-grad-reduce"))
    if bucket_elements := options.get_int("ddp-bucket-size"):
        builder.set_bucket(bucket_elements)
    if options.get_text("fp8-format"):
        recipe = to_plan_value(MEGATRON_FP8_RECIPES, options.get_text("fp8-recipe") or "")
        builder.set("training.precision", recipe or "fp8")
    read_optimizer_offload(options, builder)
    if options.has("no-gradient-accumulation-fusion"):
        builder.set("training.fused_accumulation", False)
    read_precision_aware_adam(options, builder)
