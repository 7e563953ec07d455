"""Read the `config.yaml` of a Weights & Biases run, and the files that lie beside it.

Source: run folders of wandb 0.15 and 0.19; transformers, `WandbCallback.setup`, which merges the
model's config with the `TrainingArguments`.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from rehearsal.simulator.interop.importing.tracked_settings import flatten_config
from rehearsal.simulator.interop.importing.value_parsing import parse_int
from rehearsal.simulator.interop.logs.lines import parse_value, read_log_head
from rehearsal.simulator.interop.logs.printed_job import PrintedJob
from rehearsal.simulator.interop.logs.reader import parse_log
from rehearsal.simulator.interop.logs.trainer import (
    read_command,
    resolve_trainer_settings,
    translate_lora_config,
)

_MODEL_CONFIG_KEYS = {
    *("seq_length", "max_seq_len", "max_sequence_length", "context_length", "block_size"),
    *("dtype", "torch_dtype", "bits"),
}
"""Keys of a model's config that have the name of a training option."""
_GENERATION_MAX_LENGTH = 20  # the default in the model configs of transformers 4


def is_wandb_config(content: Mapping[str, Any]) -> bool:
    """Return whether a parsed YAML file is a W&B run's config, which wraps its values."""
    num_wrapped = sum(isinstance(entry, dict) and "value" in entry for entry in content.values())
    return 2 * num_wrapped > len(content)


def parse_wandb_config(content: Mapping[str, Any], path: Path) -> PrintedJob:
    """Return the job that a W&B config describes."""
    # Older versions store lists, dictionaries and None as text.
    values = {
        name: parse_value(value) if isinstance(value, str) and value[:1] in "[{N" else value
        for name, value in ((k, v.get("value")) for k, v in content.items() if isinstance(v, dict))
    }
    metadata = _read_metadata(values.pop("_wandb", None), path)
    if {"micro_batch_size", "tensor_model_parallel_size"} <= values.keys():
        job = PrintedJob(megatron={name: str(value) for name, value in values.items()})
    elif isinstance(values.get("actor_rollout_ref"), dict):
        job = PrintedJob(verl=dict(flatten_config(values)))
    elif all(isinstance(values.get(name), dict) for name in ("training", "model", "metrics")):
        job = PrintedJob(torchtitan=values)
    else:
        job = _read_trainer_job(values, metadata)
    job = replace(
        job,
        gpu_name=str(metadata.get("gpu") or ""),
        num_node_gpus=max(0, parse_int(metadata.get("gpu_count")) or 0),
    )
    is_run_folder = path.absolute().parent.name == "files"
    output = parse_log(read_log_head(path.with_name("output.log"))) if is_run_folder else None
    return job.merge(output) if output else job


def _read_metadata(run: object, path: Path) -> Mapping[str, Any]:
    """Return the run's command and hardware, which newer versions keep in the config."""
    writers = run.get("e") if isinstance(run, dict) else None
    metadata = next(iter(writers.values()), None) if isinstance(writers, dict) else None
    with suppress(ValueError, RecursionError):
        metadata = metadata or json.loads(read_log_head(path.with_name("wandb-metadata.json")))
    return metadata if isinstance(metadata, dict) else {}


def _read_trainer_job(values: dict[str, Any], metadata: Mapping[str, Any]) -> PrintedJob:
    model_config = (
        dict(values) if "model_type" in values and "transformers_version" in values else {}
    )
    settings = dict(values)
    if model_config:
        settings = {name: value for name, value in values.items() if name not in _MODEL_CONFIG_KEYS}
        # TRL's `max_length` replaces the model's.
        is_trl = bool(values.keys() & {"packing", "beta", "dataset_num_proc"})
        if not is_trl or values.get("max_length") == _GENERATION_MAX_LENGTH:
            settings.pop("max_length", None)
        if not str(values["transformers_version"]).startswith("4."):
            settings["dtype"] = values.get("dtype")  # in 4, it may be the checkpoint's
    adapters = values.get("peft_config")
    adapter = next(iter(adapters.values()), None) if isinstance(adapters, dict) else None
    observed = translate_lora_config(adapter) if isinstance(adapter, dict) else {}
    arguments = metadata.get("args")
    words = [metadata.get("program")]
    if isinstance(arguments, list):
        words += arguments
    command = read_command(list(map(str, words)))
    stated = {name: value for name, value in settings.items() if value is not None}
    settings = resolve_trainer_settings(command | stated, model_config, observed)
    warnings: tuple[tuple[str, str], ...] = ()
    if (
        model_config
        and "peft_config" not in values
        and str(values["transformers_version"]) < "4.41"
    ):
        warnings = (
            ("this version of transformers does not log PEFT's config", "LoRA may be missed"),
        )
    return PrintedJob(
        settings=settings,
        model_config=model_config,
        world_size=max(0, parse_int(values.get("world_size")) or 0),
        warnings=warnings,
    )
