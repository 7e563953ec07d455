"""Import the DDP, FSDP or DeepSpeed settings of a fine-tuning job."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from rehearsal.models.fine_tuning.quantization import BITSANDBYTES_FORMATS
from rehearsal.simulator.interop.importing.deepspeed import apply_deepspeed_config, read_hpz_size
from rehearsal.simulator.interop.importing.finetuning.spellings import (
    DEEPSPEED_FILE_OPTIONS,
    ZERO_STAGE_OPTIONS,
)
from rehearsal.simulator.interop.importing.job_files import InputFile, JobFiles
from rehearsal.simulator.interop.importing.plan_builder import PlanBuilder
from rehearsal.simulator.interop.importing.questions import ASK_LIBRARY
from rehearsal.simulator.interop.importing.shell.expansion import abbreviate
from rehearsal.simulator.interop.importing.tracked_settings import TrackedSettings
from rehearsal.simulator.interop.importing.value_parsing import parse_bool, parse_int
from rehearsal.simulator.interop.importing.versions import STACKED_EXPERTS_SINCE, Releases
from rehearsal.simulator.planning.libraries.families.huggingface import (
    ACCELERATE_OPTIONS,
    SYNC_EACH_BATCH,
    TRAINER_OPTIONS,
)
from rehearsal.simulator.planning.libraries.families.pytorch import TORCH_CP_METHODS
from rehearsal.simulator.planning.libraries.option_names import to_plan_value
from rehearsal.simulator.planning.libraries.tool_record import FinetuningDefaults, Tool
from rehearsal.simulator.planning.libraries.tools.axolotl import AXOLOTL
from rehearsal.simulator.planning.libraries.tools.swift import SWIFT

_FSDP_STRATEGIES = {
    "1": "full_shard",
    "2": "shard_grad_op",
    "3": "no_shard",
    "4": "hybrid_shard",
    "5": "hybrid_shard_zero2",
}
"""FSDP's sharding strategies, which older accelerate configs give by number."""
_CONFIG_IN_COMMENT = re.compile(r"--(?:config_file|deepspeed)[ =](\S+)")
_SWIFT_PRESET = re.compile(r"zero([0-3])(_offload)?")
"""The DeepSpeed configs that ms-swift includes, in `swift/config`."""


def read_parallel_sizes(settings: TrackedSettings, builder: PlanBuilder) -> None:
    """Fill in the tensor, context and expert parallel sizes of a fine-tuning job."""
    tp_size = settings.get_int(
        AXOLOTL.option_names["parallelism.tensor"],
        "tp_size",
        SWIFT.option_names["parallelism.tensor"],
        ACCELERATE_OPTIONS["parallelism.tensor"],
    )
    ring_cp_size = settings.get_int(
        *AXOLOTL.option_names.accepted("parallelism.context"),
        *("cp_size", ACCELERATE_OPTIONS["parallelism.context"]),
    )
    ulysses_size = settings.get_int(
        SWIFT.option_names["parallelism.context"], "sp_size", ACCELERATE_OPTIONS["ulysses_size"]
    )
    method = settings.get_text(ACCELERATE_OPTIONS["parallelism.context_method"])
    builder.set_parallel_size(
        "expert", settings.get_int(AXOLOTL.option_names["parallelism.expert"], "ep_size")
    )
    builder.set_parallel_size("tensor", tp_size)
    if ulysses_size and ulysses_size > 1:
        builder.set("parallelism.context", ulysses_size)
        builder.set("parallelism.context_method", "ulysses")
    elif ring_cp_size and ring_cp_size > 1:
        builder.set("parallelism.context", ring_cp_size)
        builder.set("parallelism.context_method", to_plan_value(TORCH_CP_METHODS, method))
    length = builder.get_int("model.sequence_length", 0)
    cp_size = ulysses_size or ring_cp_size or 1
    if padding := -length % cp_size:
        builder.set("model.sequence_length", length + padding, "padded for context parallelism")


def read_data_parallel_backend(
    settings: TrackedSettings,
    defaults: FinetuningDefaults,
    files: JobFiles,
    builder: PlanBuilder,
    transformers: Releases,
) -> bool:
    """Import the DDP, FSDP or DeepSpeed setup; return whether it is hybrid sharded (HSDP)."""
    distributed_type = settings.get_text(ACCELERATE_OPTIONS["backend"])
    if distributed_type not in {"", "no", "false", "multi_gpu", "fsdp", "deepspeed"}:
        builder.ask(settings.describe(ACCELERATE_OPTIONS["backend"]), ASK_LIBRARY)
    if _read_deepspeed(
        settings, defaults, files, builder, is_selected=distributed_type == "deepspeed"
    ):
        read_hpz_size(settings.get_raw(SWIFT.option_names["parallelism.shard"], "zpg"), builder)
        return False
    fsdp_options = settings.get_list("fsdp")
    strategy_names = settings.get_list(ACCELERATE_OPTIONS["parallelism.zero"])
    reshard = settings.get_text(ACCELERATE_OPTIONS["parallelism.reshard"])
    is_fsdp = (
        bool(fsdp_options and fsdp_options != ["false"])
        or distributed_type == "fsdp"
        or settings.get_bool("use_fsdp")
        or defaults.always_uses_fsdp
        or (
            defaults.fsdp_options_enable_fsdp
            and any(name.startswith("fsdp_") for name in settings.values)
        )
        or files.get("fsdp") is not None
    )
    # `fsdp_reshard_after_forward` may hold a strategy's name instead of a boolean.
    names = (_FSDP_STRATEGIES.get(word, word) for word in (*strategy_names, *fsdp_options, reshard))
    strategy = next((name for name in names if name in _FSDP_STRATEGIES.values()), "full_shard")
    if not is_fsdp or strategy == "no_shard":
        if builder.get_int("parallelism.zero", 0):
            builder.guess("training.library", "deepspeed", "the job names none with that stage")
        else:
            _read_ddp(settings, defaults, builder)
        match = _CONFIG_IN_COMMENT.search(builder.source_text)
        if match and not (files.get("script") or files.get("accelerate")):
            reason = "DDP is assumed, but a comment names this config; pass it with --with FILE"
            builder.warn(abbreviate(match[1]), reason, "parallelism.zero")
        return False
    builder.set("training.library", defaults.fsdp_library)
    is_zero_2 = strategy in {"shard_grad_op", "hybrid_shard_zero2"}
    if "model.lora_rank" not in builder.values and _wraps_only_root(settings, transformers):
        builder.set("parallelism.gather", "model", "FSDP has no auto-wrap policy")
        if is_zero_2:  # the root is sharded between steps, as under ZeRO-3
            builder.set("parallelism.fsdp_version", 1)
            is_zero_2 = False
            reshard = "false"
    builder.set("parallelism.zero", 2 if is_zero_2 else 3)
    # An accelerate config without a version gets FSDP1.
    version = settings.get_int(ACCELERATE_OPTIONS["parallelism.fsdp_version"]) or (
        1 if distributed_type == "fsdp" else 2
    )
    if not is_zero_2:
        builder.set("parallelism.fsdp_version", 1 if version == 1 else 2)
    if reshard == "false" and not is_zero_2:
        builder.set("parallelism.reshard", False)
    # An accelerator config with other contents stays unread, and so gets a warning.
    option = TRAINER_OPTIONS["parallelism.reduce_each"]
    if settings.values.get(option) in (SYNC_EACH_BATCH, json.loads(SYNC_EACH_BATCH)):
        builder.set("parallelism.reduce_each", bool(settings.get_raw(option)))
    if "model._component_" in settings.values:  # torchtune
        builder.set("parallelism.root_embeddings", not settings.get_raw("custom_sharded_layers"))
    if not defaults.has_master_weights and builder.values.get("training.precision") == "bf16":
        builder.set("training.master_weights", False)
        builder.set("training.parameter_precision", "bf16")
    if (
        settings.get_bool(ACCELERATE_OPTIONS["training.offload_parameters"])
        or "offload" in fsdp_options
    ):
        key = "training.offload" if is_zero_2 else "training.offload_parameters"
        builder.set(key, True)
    return strategy.startswith("hybrid")


def read_host_loading(
    settings: TrackedSettings, builder: PlanBuilder, tool: Tool | None, transformers: Releases
) -> None:
    """Set whether quantized weights wait on the host until they are sharded.

    Source: axolotl 0.19, `loaders/model.py`; transformers 4.57, `modeling_utils.py`.
    """
    values = builder.values
    if values.get("model.quantization") not in BITSANDBYTES_FORMATS:
        return
    if builder.get_int("parallelism.zero", 0) < 2:
        return
    is_efficient = settings.get_bool("fsdp_cpu_ram_efficient_loading")
    is_deepspeed = builder.traits.has_zero_3_hooks
    has_cpu_map = settings.get_text("device_map") == "cpu" or re.search(
        r"device_map\W+cpu", str(settings.values.get("model_init_kwargs"))
    )
    has_own_loader = tool is AXOLOTL and (
        settings.get_int("fsdp_version") == 2 or settings.get_bool("qlora_sharded_model_loading")
    )
    is_version_4 = transformers.end <= STACKED_EXPERTS_SINCE
    if (
        has_cpu_map
        or (is_efficient and has_own_loader)
        or (is_version_4 and (is_efficient or is_deepspeed))
    ):
        builder.set("training.load_on_host", True)


def _wraps_only_root(settings: TrackedSettings, transformers: Releases) -> bool:
    """Return whether FSDP lacks a policy. Before 5.10, the Trainer set one only for `auto_wrap`."""
    name = ACCELERATE_OPTIONS["wrap_policy"]
    options = settings.get_text("fsdp")
    if policy := settings.values.get(name):  # another policy stays unread, and may get a warning
        return str(policy).lower() == "no_wrap" and bool(settings.get_text(name))
    if options:
        return transformers.end <= (5, 10) and "auto_wrap" not in options
    return settings.get_text(ACCELERATE_OPTIONS["backend"]) == "fsdp"


def _read_ddp(
    settings: TrackedSettings, defaults: FinetuningDefaults, builder: PlanBuilder
) -> None:
    """Choose the `hf-ddp` or `hf-ddp-5` library by whether weights load in fp32 or 16 bits."""
    dtype = settings.get_text("torch_dtype", "dtype")
    if bucket_mib := settings.get_int("ddp_bucket_cap_mb"):
        builder.set("synchronization.bucket", f"{bucket_mib} MiB")
    if dtype:
        defaults = replace(defaults, loads_16_bit=dtype not in {"float32", "fp32"})
    is_forced = bool("model.lora_rank" in builder.values or settings.get_bool("pure_bf16"))
    is_16_bit = defaults.selects_16_bit_weights(
        builder.values.get("training.precision"), is_forced=is_forced
    )
    if is_16_bit is None:
        remark = "the script loads fp32 weights; if they are bf16, use hf-ddp-5"
        builder.guess("training.library", "hf-ddp", remark)
    else:
        builder.set("training.library", "hf-ddp-5" if is_16_bit else "hf-ddp")


def find_deepspeed_config(settings: TrackedSettings, files: JobFiles) -> InputFile | None:
    """Return the job's DeepSpeed config, from a file or inline."""
    values = [settings.get_raw(name) for name in DEEPSPEED_FILE_OPTIONS]
    if not files.printed.deepspeed:
        for value in values:
            if isinstance(value, Mapping):
                return InputFile("deepspeed", Path("deepspeed"), "", value)
    name = next((value for value in values if isinstance(value, str)), "")
    return files.add(name, "deepspeed")


def _read_deepspeed(
    settings: TrackedSettings,
    defaults: FinetuningDefaults,
    files: JobFiles,
    builder: PlanBuilder,
    *,
    is_selected: bool,
) -> bool:
    """Import the ZeRO stage and CPU offloading; return whether the job uses DeepSpeed."""
    config = find_deepspeed_config(settings, files)
    values = (settings.get_raw(name) for name in DEEPSPEED_FILE_OPTIONS)
    # A bare `--deepspeed` flag is a boolean, not the name of a config.
    name = next((value for value in values if parse_bool(value) is None and value), None)
    stage = settings.get_raw(*ZERO_STAGE_OPTIONS)
    is_used = is_selected or settings.get_bool("use_deepspeed") or stage is not None
    if not (config or name or is_used):
        return False
    builder.set("training.library", "deepspeed")
    preset = _SWIFT_PRESET.fullmatch(str(name)) if defaults.has_deepspeed_presets else None
    if config is None and preset:
        zero_config: dict[str, Any] = {"stage": int(preset[1])}
        if preset[2]:
            targets = ("optimizer", "param") if preset[1] == "3" else ("optimizer",)
            zero_config |= {f"offload_{target}": {"device": "cpu"} for target in targets}
        config = InputFile("deepspeed", Path(), "", {"zero_optimization": zero_config})
    if config is None and name:
        _guess_zero_from_file_name(str(name), builder)
        return True
    if config is None:
        zero_config = {"stage": "auto" if parse_int(stage) is None else stage}
        for target in ("optimizer", "param"):
            device = "cpu" if settings.get_bool("offload") else ""  # DeepSpeed-Chat's switch
            if device := settings.get_text(f"offload_{target}_device") or device:
                zero_config[f"offload_{target}"] = {"device": device}
        config = InputFile("deepspeed", Path(), "", {"zero_optimization": zero_config})
    apply_deepspeed_config(config, builder)
    return True


def _guess_zero_from_file_name(name: str, builder: PlanBuilder) -> None:
    """Guess the ZeRO stage and offloading from the name of a missing config."""
    file_name = Path(name).name.lower()
    match = re.search(r"(?:zero|stage|z|ds)[_-]?([0-3])", file_name)
    stage = int(match[1]) if match else 2
    remark = f"{abbreviate(name)} was not found; pass it with --with FILE"
    builder.guess("parallelism.zero", stage, remark)
    if re.search(r"(?<!no)(?<!no[_-])(offload|cpu)", file_name):
        offloads_parameters = stage == 3 and "optim" not in file_name
        key = "training.offload_parameters" if offloads_parameters else "training.offload"
        builder.guess(key, True, f"from the name {abbreviate(file_name)}")
