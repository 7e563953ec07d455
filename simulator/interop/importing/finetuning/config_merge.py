"""Merge a job's configs and command line into one set of settings.

Nested keys take the names of the `accelerate launch` options that set them. The command
line overrides the training config, which overrides the accelerate config.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from rehearsal.simulator.interop.importing.file_formats import is_torchtune
from rehearsal.simulator.interop.importing.finetuning.torchtune import translate_torchtune_config
from rehearsal.simulator.interop.importing.job_files import JobFiles
from rehearsal.simulator.interop.importing.launch_command import LaunchCommand
from rehearsal.simulator.interop.importing.settings import TrackedSettings, flatten_tables

_NESTED_TABLES = ("deepspeed_config", "parallelism_config", "bnb_config_kwargs")


def merge_settings(files: JobFiles, launch: LaunchCommand | None) -> TrackedSettings:
    """Return the merged settings of a job."""
    values: dict[str, Any] = {}
    if accelerate_config := files.get("accelerate"):
        values = {
            key: value
            for key, value in _flatten_config(accelerate_config.content).items()
            if value != "auto"
        }
        if str(values.get("distributed_type")).upper() != "FSDP":
            values = {key: value for key, value in values.items() if not key.startswith("fsdp_")}
    config = files.get("fine-tuning")
    content = config.content if config else {}
    cli_values = launch.overrides | launch.options.consume_unread() if launch else {}
    if is_torchtune(content):
        return TrackedSettings(
            translate_torchtune_config(dict(flatten_tables(content)) | cli_values)
        )
    values |= _flatten_config(content) | cli_values
    name = values.get("fsdp_config")
    if fsdp_config := files.add(name, "fsdp") if isinstance(name, str) else files.get("fsdp"):
        values.pop("fsdp_config", None)
        values |= _flatten_config({"fsdp_config": fsdp_config.content})
    return TrackedSettings(values)


def _flatten_config(content: Mapping[str, Any]) -> dict[str, Any]:
    """Move the keys of a config's nested tables to the top level."""
    values: dict[str, Any] = {}
    for name, value in content.items():
        if name == "fsdp_config" and isinstance(value, Mapping):
            values |= {
                f"fsdp_{str(option).removeprefix('fsdp_')}": value[option] for option in value
            }
        elif name in _NESTED_TABLES and isinstance(value, Mapping):
            values |= {str(key): nested_value for key, nested_value in value.items()}
        else:
            values[name] = value
    return values
