"""DDP, FSDP or DeepSpeed, as a fine-tuning job configures them."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from rehearsal.simulator.interop.importing.deepspeed import read_engine
from rehearsal.simulator.interop.importing.draft import Draft
from rehearsal.simulator.interop.importing.files import Files
from rehearsal.simulator.interop.importing.finetuning.tools import AXOLOTL, SWIFT, TORCHTUNE, Tool
from rehearsal.simulator.interop.importing.kinds import Document
from rehearsal.simulator.interop.importing.numbers import flag, integer
from rehearsal.simulator.interop.importing.settings import Settings, short
from rehearsal.simulator.interop.names import TORCH_CONTEXT, plan_value

_STRATEGIES = {
    "1": "full_shard",
    "2": "shard_grad_op",
    "3": "no_shard",
    "4": "hybrid_shard",
    "5": "hybrid_shard_zero2",
}
"""FSDP's sharding strategies, which older accelerate configs give by number."""
_DEEPSPEED = ("deepspeed", "deepspeed_config_file", "deepspeed_config", "ds_config")
_SWIFT_PRESET = re.compile(r"zero([0-3])(_offload)?")
"""The DeepSpeed configs that ms-swift includes, in `swift/config`."""


def read_degrees(settings: Settings, draft: Draft) -> None:
    """Fill in tensor, context and expert parallelism."""
    tensor = settings.number("tensor_parallel_size", "tp_size", "parallelism_config_tp_size")
    ring = settings.number(
        *("context_parallel_size", "sequence_parallel_degree"),
        *("cp_size", "parallelism_config_cp_size"),
    )
    ulysses = settings.number("sequence_parallel_size", "sp_size", "parallelism_config_sp_size")
    method = settings.text("parallelism_config_cp_comm_strategy")
    if (expert := settings.number("expert_parallel_size", "ep_size") or 1) > 1:
        draft.set("parallelism.expert", expert)
    if tensor and tensor > 1:
        draft.set("parallelism.tensor", tensor)
    if ulysses and ulysses > 1:
        draft.set("parallelism.context", ulysses)
        draft.set("parallelism.context_method", "ulysses")
    elif ring and ring > 1:
        draft.set("parallelism.context", ring)
        draft.set("parallelism.context_method", plan_value(TORCH_CONTEXT, method))


def read_backend(settings: Settings, tool: Tool, files: Files, draft: Draft) -> bool:
    """Fill in the library and ZeRO stage; return whether states shard within nodes."""
    kind = settings.text("distributed_type")
    if kind not in {"", "no", "false", "multi_gpu", "fsdp", "deepspeed"}:
        draft.lose(settings.shown("distributed_type"), "modelled as DDP on GPUs")
    if _read_deepspeed(settings, tool, files, draft, is_named=kind == "deepspeed"):
        return False
    words = settings.words("fsdp")
    named = settings.words("fsdp_sharding_strategy")
    reshard = settings.text("fsdp_reshard_after_forward")
    is_fsdp = (
        bool(words and words != ["false"])
        or kind == "fsdp"
        or settings.flag("use_fsdp")
        or tool is TORCHTUNE
        or (tool is AXOLOTL and any(n.startswith("fsdp_") for n in settings.values))
        or files.get("fsdp") is not None
    )
    spelled = [_STRATEGIES.get(word, word) for word in (*named, *words, reshard)]
    strategy = next((w for w in spelled if w in _STRATEGIES.values()), "full_shard")
    if not is_fsdp or strategy == "no_shard":
        _read_ddp(settings, tool, draft)
        return False
    draft.set("training.library", "fsdp" if tool is TORCHTUNE else "hf-fsdp")
    is_zero_2 = strategy in {"shard_grad_op", "hybrid_shard_zero2"}
    draft.set("parallelism.zero", 2 if is_zero_2 else 3)
    # An accelerate config without a version gets FSDP1.
    version = settings.number("fsdp_version") or (1 if kind == "fsdp" else 2)
    if version == 1 and not is_zero_2:
        draft.set("parallelism.fsdp_version", 1)
    if reshard == "false" and not is_zero_2:
        draft.set("parallelism.reshard", False)
    if tool is TORCHTUNE and draft.values.get("training.precision") == "bf16":
        draft.set("training.master_weights", False)
        draft.set("training.parameter_precision", "bf16")
    if settings.flag("fsdp_offload_params") or "offload" in words:
        key = "training.offload" if is_zero_2 else "training.offload_parameters"
        draft.set(key, True)
    return strategy.startswith("hybrid")


def _read_ddp(settings: Settings, tool: Tool, draft: Draft) -> None:
    """DDP, whose memory depends on the dtype in which the model is loaded."""
    dtype = settings.text("torch_dtype", "dtype")
    is_16_bit = tool.loads_16_bit
    if dtype:
        is_16_bit = dtype not in {"float32", "fp32"}
    if "model.adapter_rank" in draft.values or settings.flag("pure_bf16"):
        is_16_bit = True
    elif draft.values.get("training.precision") == "fp16":
        is_16_bit = False  # the gradient scaler needs fp32 weights
    if draft.values.get("training.precision") in {"fp32", "tf32"}:
        is_16_bit = False
    if is_16_bit is None:
        remark = "the script loads fp32 weights; if they are bf16, use hf-ddp-5"
        draft.guess("training.library", "hf-ddp", remark)
    else:
        draft.set("training.library", "hf-ddp-5" if is_16_bit else "hf-ddp")


def deepspeed_config(settings: Settings, files: Files) -> Document | None:
    """The job's DeepSpeed config, from a file or inline."""
    given = [settings.raw(name) for name in _DEEPSPEED]
    for value in given:
        if isinstance(value, Mapping):
            return Document("deepspeed", Path("deepspeed"), "", value)
    name = next((value for value in given if isinstance(value, str)), "")
    return files.add(name, "deepspeed")


def _read_deepspeed(
    settings: Settings, tool: Tool, files: Files, draft: Draft, *, is_named: bool
) -> bool:
    """Fill in ZeRO and offload; return whether the job uses DeepSpeed."""
    config = deepspeed_config(settings, files)
    given = (settings.raw(name) for name in _DEEPSPEED)
    name = next((value for value in given if flag(value) is None and value), None)
    stage = settings.raw("zero_stage", "deepspeed_stage")
    is_used = is_named or settings.flag("use_deepspeed") or stage is not None
    if not (config or name or is_used):
        return False
    draft.set("training.library", "deepspeed")
    preset = _SWIFT_PRESET.fullmatch(str(name)) if tool is SWIFT else None
    if config is None and preset:
        zero: dict[str, Any] = {"stage": int(preset[1])}
        parts = ("optimizer", "param") if preset[1] == "3" else ("optimizer",)
        zero |= {f"offload_{part}": {"device": "cpu"} for part in parts if preset[2]}
        config = Document("deepspeed", Path(), "", {"zero_optimization": zero})
    if config is None and name:
        _guess_from_name(str(name), draft)
        return True
    if config is None:
        zero = {"stage": "auto" if integer(stage) is None else stage}
        for part in ("optimizer", "param"):
            if device := settings.text(f"offload_{part}_device"):
                zero[f"offload_{part}"] = {"device": device}
        config = Document("deepspeed", Path(), "", {"zero_optimization": zero})
    read_engine(config, draft)
    return True


def _guess_from_name(name: str, draft: Draft) -> None:
    """ZeRO stage and offload from the name of a config that was not found."""
    base = Path(name).name.lower()
    found = re.search(r"(?:zero|stage|z|ds)[_-]?([0-3])", base)
    stage = int(found[1]) if found else 2
    remark = f"{short(name)} was not found; pass it with --with FILE"
    draft.guess("parallelism.zero", stage, remark)
    if re.search(r"(?<!no)(?<!no[_-])(offload|cpu)", base):
        is_all = stage == 3 and "optim" not in base
        key = "training.offload_parameters" if is_all else "training.offload"
        draft.guess(key, True, f"from the name {short(base)}")
