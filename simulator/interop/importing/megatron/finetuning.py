"""Read a job that mixes a fine-tuning tool's options with the fields of Megatron-Core."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from rehearsal.simulator.interop.importing.finetuning.model import read_model
from rehearsal.simulator.interop.importing.job_files import JobFiles
from rehearsal.simulator.interop.importing.launch_command import LaunchCommand
from rehearsal.simulator.interop.importing.megatron.command_options import CommandOptions
from rehearsal.simulator.interop.importing.megatron.fields import (
    get_option_name,
    to_megatron_options,
)
from rehearsal.simulator.interop.importing.megatron.ignored_options import is_listed_option
from rehearsal.simulator.interop.importing.megatron.parallelism import read_parallel_sizes
from rehearsal.simulator.interop.importing.plan_builder import PlanBuilder
from rehearsal.simulator.interop.importing.tracked_settings import TrackedSettings
from rehearsal.simulator.planning.libraries.families.megatron import MEGATRON_OPTIONS
from rehearsal.simulator.planning.libraries.tool_record import FinetuningDefaults

_PLAN_OPTIONS = {name for key in MEGATRON_OPTIONS.names for name in MEGATRON_OPTIONS.accepted(key)}
_OTHER_FIELD = re.compile(
    r"(bf|fp)16$|(moe|mtp|fp[48]|main|exp_avg|optimizer|overlap|recompute)_|.*(fusion|pipeline_[ns])"
)
_EXPERT_TARGETS = {"all", "linear_fc1", "linear_fc2"}
"""The LoRA targets that match the grouped linear layers of routed experts too."""


def merge_values(files: JobFiles, launch: LaunchCommand | None) -> dict[str, Any]:
    """Return a job's config, overridden by its command line."""
    config = files.get("fine-tuning")
    overrides = launch.overrides | launch.options.consume_unread() if launch else {}
    return {**config.content, **overrides} if config else overrides


def split_values(values: Mapping[str, Any]) -> tuple[TrackedSettings, CommandOptions]:
    """Return the tool's own settings, and the others as options of Megatron-LM."""
    fields = {name: value for name, value in values.items() if _is_megatron_field(name)}
    settings = {name: value for name, value in values.items() if name not in fields}
    return TrackedSettings(settings), to_megatron_options(fields)


def _is_megatron_field(name: str) -> bool:
    option = get_option_name(name)
    return option in _PLAN_OPTIONS or is_listed_option(option) or bool(_OTHER_FIELD.match(name))


def read_checkpoint_model(
    settings: TrackedSettings,
    options: CommandOptions,
    defaults: FinetuningDefaults,
    files: JobFiles,
    builder: PlanBuilder,
) -> None:
    """Fill in the parallel sizes and a Hugging Face model that Megatron-Core runs."""
    builder.may_resize = False
    read_parallel_sizes(options, builder)
    builder.set("model.quantization", "none", "the checkpoint is converted to Megatron's weights")
    read_model(settings, defaults, files, builder)
    if "model.lora_rank" not in builder.values:
        builder.unset("model.quantization")
    key = "model.lora_targets"
    stated = builder.values.get(key)
    targets = stated if isinstance(stated, list) else [stated]
    if _EXPERT_TARGETS.intersection(targets) and builder.has_experts():
        builder.update(key, [*targets, "experts"])
