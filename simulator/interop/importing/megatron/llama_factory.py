"""Import a LLaMA-Factory job that runs on mcore_adapter or Megatron-Bridge.

Source: hiyouga/LLaMA-Factory, `hparams/megatron_bridge_args.py`, `train/megatron_bridge/` and
`examples/megatron/`.
"""

from __future__ import annotations

from typing import Any

from rehearsal.simulator.interop.importing.cluster_inference import ClusterSize
from rehearsal.simulator.interop.importing.finetuning.ignored_settings import report_unused_setting
from rehearsal.simulator.interop.importing.finetuning.llama_factory import translate_llama_factory
from rehearsal.simulator.interop.importing.job_files import JobFiles
from rehearsal.simulator.interop.importing.launch_command import LaunchCommand, infer_launch_size
from rehearsal.simulator.interop.importing.megatron.finetuning import (
    merge_values,
    read_checkpoint_model,
    split_values,
)
from rehearsal.simulator.interop.importing.megatron.importer import read_megatron_job
from rehearsal.simulator.interop.importing.objective import read_objective
from rehearsal.simulator.interop.importing.plan_builder import PlanBuilder
from rehearsal.simulator.interop.importing.value_parsing import parse_bool
from rehearsal.simulator.planning.libraries.tools.llama_factory import LLAMA_FACTORY

_BRIDGE_VARIABLE = "USE_MEGATRON_BRIDGE"
_BRIDGE_OPTIONS = {"mixed_precision", "use_packed_sequences", "export_hf_on_finish"}
_BRIDGE_DEFAULTS = dict.fromkeys(
    ("use_distributed_optimizer", "overlap_param_gather", "overlap_grad_reduce", "bf16"), True
)
_RENAMED_OPTIONS = {
    "per_device_train_batch_size": "micro_batch_size",
    "max_steps": "train_iters",
    "use_packed_sequences": "packing",
}


def is_llama_factory_on_megatron(files: JobFiles, launch: LaunchCommand | None) -> bool:
    """Return whether a LLaMA-Factory config has Megatron's options, or its launch selects it."""
    config = files.get("fine-tuning")
    if config is None or "model_name_or_path" not in config.content:
        return False
    has_options = any(name.endswith("_model_parallel_size") for name in config.content)
    return has_options or _is_set("USE_MCA", launch) or _is_set(_BRIDGE_VARIABLE, launch)


def read_llama_factory_on_megatron(
    files: JobFiles, launch: LaunchCommand | None, builder: PlanBuilder
) -> None:
    """Fill in a plan from Trainer's batch options and Megatron-Core's fields."""
    stated_size = infer_launch_size(launch, builder) if launch else ClusterSize()
    stated = merge_values(files, launch)
    defaults = LLAMA_FACTORY.finetuning
    is_bridge = _is_set(_BRIDGE_VARIABLE, launch) or bool(_BRIDGE_OPTIONS & stated.keys())
    values: dict[str, Any] = {"micro_batch_size": defaults.micro_batch_size}
    if is_bridge:
        values |= _BRIDGE_DEFAULTS
    values |= {_RENAMED_OPTIONS.get(name, name): value for name, value in stated.items()}
    if is_bridge:
        values["lora_target"] = "all"  # it ignores other targets
    if values.get("mixed_precision") == "bf16_mixed":
        del values["mixed_precision"]
    translate_llama_factory(values)
    settings, options = split_values(values)
    read_checkpoint_model(settings, options, defaults, files, builder)
    read_objective(settings, defaults, launch, files, builder)
    read_megatron_job(options, stated_size, files, builder)
    _set_global_batch(settings.get_int("gradient_accumulation_steps") or 1, builder)
    settings.report_unused(builder, report_unused_setting)


def _set_global_batch(accumulation_steps: int, builder: PlanBuilder) -> None:
    samples_per_rank = builder.get_int("batch.micro") * accumulation_steps
    ep_size = max(1, builder.get_int("parallelism.expert"))
    builder.unset("batch.global")
    if ep_size > 1 and accumulation_steps % ep_size == 0:
        remark = "LLaMA-Factory divides the batch by the EP size too"
        builder.guess("batch.global", samples_per_rank * builder.dp_size // ep_size, remark)
    else:
        note = f"{samples_per_rank} samples x data-parallel size"
        builder.set("batch.global", samples_per_rank * builder.dp_size, note)


def _is_set(variable: str, launch: LaunchCommand | None) -> bool:
    return bool(launch and parse_bool(launch.environment.get(variable)))
