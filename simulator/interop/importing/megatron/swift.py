"""Import ms-swift's `megatron sft`: a Hugging Face checkpoint with Megatron-LM's options."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

from rehearsal.simulator.interop.importing.finetuning.ignored_settings import report_unused_setting
from rehearsal.simulator.interop.importing.finetuning.model import (
    read_model,
)
from rehearsal.simulator.interop.importing.job_files import JobFiles
from rehearsal.simulator.interop.importing.launch_command import LaunchCommand, infer_launch_size
from rehearsal.simulator.interop.importing.megatron.command_options import CommandOptions
from rehearsal.simulator.interop.importing.megatron.importer import read_megatron_job
from rehearsal.simulator.interop.importing.megatron.parallelism import read_parallel_sizes
from rehearsal.simulator.interop.importing.objective import read_objective
from rehearsal.simulator.interop.importing.plan_builder import PlanBuilder
from rehearsal.simulator.interop.importing.tracked_settings import TrackedSettings
from rehearsal.simulator.planning.libraries.families.megatron import MEGATRON_OPTIONS
from rehearsal.simulator.planning.libraries.tools.swift import SWIFT

_SWIFT_OPTION = re.compile(
    r"model.*|.*dataset.*|(max_)?length|pa(cking|dding_free)|lora_.*|target_.*|(train|tuner)_type"
    r"|freeze_.*|modules_to_save|.*epochs|system|template|use_hf|loss_scale|load_from_cache_file"
    r"|merge_lora|report_to|truncation_strategy|lazy_tokenize|streaming|rlhf_type"
)
"""The options that `swift sft` has too. The others are Megatron-LM's."""
_NEGATED_OPTIONS = {
    "gradient_accumulation_fusion": MEGATRON_OPTIONS["training.fused_accumulation"],
    "overlap_p2p_comm": MEGATRON_OPTIONS["parallelism.overlap_sends"],
}
_OPTION_BY_NAME = {
    "virtual_pipeline_model_parallel_size": MEGATRON_OPTIONS["parallelism.virtual_stages"]
}


def read_megatron_swift(launch: LaunchCommand, files: JobFiles, builder: PlanBuilder) -> None:
    """Fill in a plan from a `megatron sft` or `megatron pt` command."""
    stated_size = infer_launch_size(launch, builder)
    config = files.get("fine-tuning")
    values: dict[str, Any] = {
        **SWIFT.option_defaults,
        **(config.content if config else {}),
        **launch.options.consume_unread(),
    }
    # A converted checkpoint is named after its model.
    values.setdefault("model", values.pop("mcore_model", None) or values.get("load"))
    is_fp16 = str(values.pop("torch_dtype", "")) == "float16" or _is_on(values.get("fp16"))
    values["fp16" if is_fp16 else "bf16"] = True
    settings = TrackedSettings({k: v for k, v in values.items() if _SWIFT_OPTION.fullmatch(k)})
    options = CommandOptions(list(_iter_megatron_words(values)))
    read_parallel_sizes(options, builder)
    read_model(settings, replace(SWIFT.finetuning, has_lora=False), files, builder)
    read_objective(settings, SWIFT.finetuning, launch, files, builder)
    builder.may_resize = False
    read_megatron_job(options, stated_size, files, builder)
    builder.set("training.tool", SWIFT.name)
    settings.report_unused(builder, report_unused_setting)
    launch.options.warn_about_unknown(builder)


def _iter_megatron_words(values: Mapping[str, Any]) -> Iterator[str]:
    """Yield the options as a Megatron-LM command line, in which boolean flags have no value."""
    for name, value in values.items():
        if _SWIFT_OPTION.fullmatch(name) or value is None:
            continue
        if str(value).lower() != "false":
            yield f"--{_OPTION_BY_NAME.get(name, name)}"
            if not _is_on(value):
                yield from map(str, value if isinstance(value, list) else [value])
        elif name in _NEGATED_OPTIONS:
            yield f"--{_NEGATED_OPTIONS[name]}"


def _is_on(value: object) -> bool:
    return str(value).lower() == "true"
