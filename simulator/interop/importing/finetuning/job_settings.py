"""Merge the settings of a fine-tuning job, under the names that the importer reads."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from rehearsal.simulator.interop.importing.finetuning.axolotl import translate_axolotl
from rehearsal.simulator.interop.importing.finetuning.llama_factory import translate_llama_factory
from rehearsal.simulator.interop.importing.finetuning.llava import translate_llava
from rehearsal.simulator.interop.importing.finetuning.rlhf_libraries import (
    translate_rlhf_library,
)
from rehearsal.simulator.interop.importing.finetuning.spellings import (
    flatten_sections,
    translate_spellings,
)
from rehearsal.simulator.interop.importing.finetuning.swift import translate_swift
from rehearsal.simulator.interop.importing.finetuning.tool_detection import (
    detect_tool,
)
from rehearsal.simulator.interop.importing.finetuning.torchtune import translate_torchtune_config
from rehearsal.simulator.interop.importing.job_files import JobFiles, is_torchtune
from rehearsal.simulator.interop.importing.launch_command import (
    LaunchCommand,
)
from rehearsal.simulator.interop.importing.tracked_settings import TrackedSettings, flatten_config
from rehearsal.simulator.planning.libraries.families.huggingface import (
    ACCELERATE_OPTIONS,
)
from rehearsal.simulator.planning.libraries.tool_record import Tool
from rehearsal.simulator.planning.libraries.tools.axolotl import AXOLOTL
from rehearsal.simulator.planning.libraries.tools.llama_factory import LLAMA_FACTORY
from rehearsal.simulator.planning.libraries.tools.swift import SWIFT

_NESTED_CONFIG_SECTIONS = ("deepspeed_config", "parallelism_config", "bnb_config_kwargs")


def collect_settings(
    files: JobFiles, launch: LaunchCommand | None
) -> tuple[TrackedSettings, Tool | None, dict[str, str]]:
    """Return a job's settings, its tool, and a custom script's own option names by plan key."""
    values = TrackedSettings(_merge_settings(files, launch)).values
    tool = detect_tool(values, files, launch)
    _translate_settings(values, tool, files, launch)
    renamed: dict[str, str] = {}
    if not (tool and tool.finetuning.has_fixed_option_names):
        if not files.printed.settings:
            values = TrackedSettings(flatten_sections(values)).values
        renamed = translate_spellings(values, launch.options.programs if launch else ())
    settings = TrackedSettings(values, _flatten_config(files.printed.settings).keys())
    return settings, tool, renamed


def _merge_settings(files: JobFiles, launch: LaunchCommand | None) -> dict[str, Any]:
    """Merge a job's settings under the names of the `accelerate launch` options.

    The job's log overrides the command line, which overrides the training config, which
    overrides the accelerate config.
    """
    values: dict[str, Any] = {}
    if accelerate_config := files.get("accelerate"):
        accelerate_values = _flatten_config(accelerate_config.content)
        values = {key: value for key, value in accelerate_values.items() if value != "auto"}
        # Leftover FSDP keys have no effect under another backend, and must not select FSDP.
        if str(values.get(ACCELERATE_OPTIONS["backend"])).upper() != "FSDP":
            values = {key: value for key, value in values.items() if not key.startswith("fsdp_")}
    config = files.get("fine-tuning")
    content = config.content if config else {}
    cli_values = launch.overrides | launch.options.consume_unread() if launch else {}
    if is_torchtune(content):
        dotted_values = dict(flatten_config(content)) | cli_values
        return translate_torchtune_config(dotted_values)
    cli_values = translate_rlhf_library(cli_values, launch.words if launch else ())
    values |= _flatten_config(content) | cli_values | _flatten_config(files.printed.settings)
    return values


def _translate_settings(
    values: dict[str, Any], tool: Tool | None, files: JobFiles, launch: LaunchCommand | None
) -> None:
    """Rewrite in place the settings that only one tool has, and add those of an FSDP config."""
    if tool is AXOLOTL:
        translate_axolotl(values)
    elif tool is LLAMA_FACTORY:
        translate_llama_factory(values)
    elif tool is SWIFT:
        translate_swift(values, launch.environment if launch else {})
    elif "vision_tower" in values:
        translate_llava(values)
    name = values.get("fsdp_config")
    if config := files.add(name, "fsdp") if isinstance(name, str) else files.get("fsdp"):
        values.pop("fsdp_config", None)
        is_nested = "fsdp_config" in config.content  # as in ms-swift
        values |= _flatten_config(config.content if is_nested else {"fsdp_config": config.content})


def _flatten_config(content: Mapping[str, Any]) -> dict[str, Any]:
    """Move the keys of a config's FSDP, DeepSpeed and similar subsections to the top level."""
    values: dict[str, Any] = {}
    for name, value in content.items():
        if name == "fsdp_config" and isinstance(value, Mapping):
            values |= {f"fsdp_{str(key).removeprefix('fsdp_')}": value[key] for key in value}
        elif name in _NESTED_CONFIG_SECTIONS and isinstance(value, Mapping):
            values |= {str(key): nested_value for key, nested_value in value.items()}
        else:
            values[name] = value
    return values
