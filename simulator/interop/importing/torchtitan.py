"""A plan from a TOML of torchtitan, as it had them from 2024 to February 2026."""

from __future__ import annotations

import re
from collections.abc import Mapping
from math import ceil
from typing import Any

from rehearsal.models import catalogue
from rehearsal.simulator.interop.importing.draft import (
    CONVERGENCE,
    DATA_LOADING,
    LAUNCHER,
    OUTSIDE_STEP,
    UNRECOGNIZED,
    Draft,
)
from rehearsal.simulator.interop.importing.machine import Place, place
from rehearsal.simulator.interop.importing.megatron.options import Options
from rehearsal.simulator.interop.importing.numbers import flag, integer
from rehearsal.simulator.interop.importing.settings import flat, short
from rehearsal.simulator.interop.importing.stages import divide_blocks
from rehearsal.simulator.interop.importing.torchtitan_networks import network_of
from rehearsal.simulator.interop.names import (
    TORCH_CONTEXT,
    TORCHTITAN,
    TORCHTITAN_SCHEDULES,
    plan_value,
)
from rehearsal.simulator.planning.text.dumping import toml_value

_SIZE = re.compile(r"\b(\d{1,6})\s*x?\s*(?:[A-Z]{1,2}\d{3}\w*\s+)?GPUs?\b")
_PER_NODE = 8
_CHUNKS = 2  # per rank, in the interleaved schedule
_REASONS: Mapping[str, str] = {
    **dict.fromkeys(("optimizer", "lr_scheduler", "training.max_norm"), CONVERGENCE),
    **dict.fromkeys(
        (
            *("training.warmup_steps", "training.seed", "training.deterministic"),
            *("debug", "optimizer.lr"),
        ),
        CONVERGENCE,
    ),
    **dict.fromkeys(
        (
            *("job", "profiling", "metrics", "checkpoint", "validation", "comm"),
            *("experimental.custom_import", "fault_tolerance", "memory_estimation"),
        ),
        OUTSIDE_STEP,
    ),
    **dict.fromkeys(
        (
            *("training.dataset", "training.dataset_path", "training.dataloader"),
            *("model.tokenizer_path", "model.hf_assets_path", "training.data"),
        ),
        DATA_LOADING,
    ),
    "float8": "details of the FP8 recipe are not modelled",
    "quantize": "details of the FP8 recipe are not modelled",
    "mx": "details of the FP8 recipe are not modelled",
    "model.norm_type": "the library's default normalization kernel is assumed",
    "compile": "the default torch.compile settings are assumed",
    "activation_checkpoint": (
        "the default options of selective activation checkpointing are assumed"
    ),
    **dict.fromkeys(
        ("rdzv_backend", "rdzv_endpoint", "rdzv_id", "local_ranks_filter", "role"), LAUNCHER
    ),
    **dict.fromkeys(("tee", "node_rank", "master_addr", "master_port"), LAUNCHER),
    "training.gc_freq": OUTSIDE_STEP,
    "model.print_after_conversion": OUTSIDE_STEP,
}
_RECIPES = {"float8": "fp8", "mx": "mxfp8"}


class _Settings:
    """Values by dotted key, and which of them nobody has asked for."""

    def __init__(self, tables: Mapping[str, Any]) -> None:
        self.values = dict(flat(tables))
        self.used: set[str] = set()
        self.unreadable: dict[str, Any] = {}  # with the default that was taken

    def get(self, name: str, default: Any) -> Any:
        """Value of a key in whichever table it was, or its default."""
        for table in ("parallelism", "training", "experimental"):
            key = f"{table}.{name}"
            if key in self.values:
                return self.at(key, default)
        return default

    def of(self, key: str, default: Any) -> Any:
        """Value of the setting that corresponds to a plan key, or its default."""
        return self.get(TORCHTITAN[key].partition(".")[2], default)

    def at(self, key: str, default: Any) -> Any:
        """Value of a dotted key as the default's type, or else that default."""
        self.used.add(key)
        value = self.values.get(key, default)
        if isinstance(default, int):
            value = flag(value) if isinstance(default, bool) else integer(value)
        elif isinstance(default, list) and isinstance(value, str):
            value = value.split(",")
        if isinstance(value, type(default)):
            return value
        self.unreadable[key] = default
        return default


def read_torchtitan(tables: Mapping[str, Any], options: Options, said: Place, draft: Draft) -> None:
    """Fill in a plan from a config, and the options that override it.

    Args:
        tables: of the config.
        options: of the launch command.
        said: the GPUs that the launcher uses.
        draft: to fill in.
    """
    settings = _Settings(tables)
    for name, value in options.unread().items():
        is_negated = ".no_" in name and value is True
        key = name.replace(".no_", ".") if is_negated else name
        settings.values[key] = False if is_negated else value
    draft.title = settings.at("job.description", "")[:200]
    name = settings.at("model.name", "llama3")
    layers = network_of(name, settings.at("model.flavor", "debugmodel"), draft)
    draft.set("model.sequence_length", settings.of("model.sequence_length", 2048))
    _read_library(settings, draft)
    _read_degrees(settings, draft)
    _read_schedule(settings, draft, layers)
    _read_recomputation(settings, draft)
    _read_batch(settings, draft, said)
    steps = settings.of("run.steps", 0)
    draft.set("run.steps", steps if steps > 0 else None)
    for key, value in settings.values.items():
        if key in settings.unreadable:
            default = toml_value(settings.unreadable[key])
            draft.lose(f"{key} = {short(value)}", f"wrong type; the default {default} is used")
        elif key not in settings.used:
            reason = _reason(key)
            is_lost = reason == UNRECOGNIZED and value not in (False, [], "")
            (draft.lose if is_lost else draft.leave)(f"{key} = {short(value)}", reason)


def _read_library(settings: _Settings, draft: Draft) -> None:
    parts = settings.at("compile.components", ["model", "loss"])
    is_compiled = settings.at("compile.enable", default=False) and "model" in parts
    is_compiled = settings.get("compile", default=False) or is_compiled
    draft.set("training.library", f"torchtitan{'-compiled' * is_compiled}")
    _read_precision(settings, draft)
    optimizer = settings.at("optimizer.name", "AdamW")
    if optimizer.lower() not in {"adam", "adamw"}:
        draft.lose(
            f"optimizer.name = {short(optimizer)}", "unsupported optimizer, modelled as Adam"
        )
    if settings.of("training.offload", default=False):
        draft.set("training.offload_parameters", True)


def _read_precision(settings: _Settings, draft: Draft) -> None:
    converters = [str(name) for name in settings.at("model.converters", [])]
    if settings.at("float8.enable_float8_linear", default=False):
        converters.append("float8")
    scopes = set()
    for name in converters:
        if precision := _RECIPES.get(name.rpartition(".")[2]):
            draft.set("training.precision", precision)
            scopes.add("experts" if "grouped_mm" in name else "dense")
        else:
            draft.lose(f"model.converters: {short(name)}", UNRECOGNIZED)
    if scopes == {"experts"}:
        draft.set("training.quantized", "experts")
    elif scopes == {"dense"} and _has_experts(draft):
        draft.set("training.quantized", "dense")
    if settings.of("training.precision", "bfloat16") == "float32" and not scopes:
        draft.set("training.precision", "fp32")
    if settings.at("training.mixed_precision_reduce", "float32") == "bfloat16":
        draft.set("training.gradient_precision", "bf16")
    if settings.at("training.dtype", "float32") == "bfloat16":
        draft.set("training.master_weights", False)
        draft.set("training.parameter_precision", "bf16")


def _has_experts(draft: Draft) -> bool:
    name = str(draft.values.get("model.name"))
    shape = catalogue.build(name).shape if catalogue.is_published(name) else None
    return "model.experts" in draft.values or bool(shape and shape.experts)


def _read_degrees(settings: _Settings, draft: Draft) -> None:
    for degree in ("tensor", "pipeline", "context", "expert"):
        count = settings.of(f"parallelism.{degree}", 1)
        if count > 1:
            draft.set(f"parallelism.{degree}", count)
    if settings.of("parallelism.expert_tensor", 1) == 1 and (
        {"parallelism.expert", "parallelism.tensor"} <= draft.values.keys()
    ):
        draft.set("parallelism.expert_tensor", 1)
    if settings.of("parallelism.async_tensor", default=False) and (
        draft.number("parallelism.tensor") > 1
    ):
        draft.set("parallelism.async_tensor", True)
    if settings.of("parallelism.reshard", "default") == "never":
        draft.set("parallelism.reshard", False)
    method = plan_value(TORCH_CONTEXT, settings.of("parallelism.context_method", "allgather"))
    if method == "all-gather" and draft.number("parallelism.context") > 1:
        draft.set("parallelism.context_method", "all-gather")


def _read_schedule(settings: _Settings, draft: Draft, layers: int) -> None:
    name = settings.of("parallelism.schedule", "1F1B")
    if draft.number("parallelism.pipeline") == 1:
        return
    schedule = plan_value(TORCHTITAN_SCHEDULES, name)
    if schedule is None:
        draft.lose(
            f"pipeline_parallel_schedule = {short(name)}",
            "unsupported pipeline schedule, modelled as 1F1B",
        )
    draft.set("parallelism.schedule", schedule or "1f1b")
    if schedule == "interleaved":
        each = settings.get("pipeline_parallel_layers_per_stage", 0)
        stages = ceil((layers + 2) / each) if each > 0 else 0
        chunks = stages // draft.number("parallelism.pipeline")
        draft.set("parallelism.virtual_stages", chunks or _CHUNKS)
    if schedule in {"1f1b", "gpipe", "interleaved", None}:
        divide_blocks(draft, layers, (True, True))


def _read_recomputation(settings: _Settings, draft: Draft) -> None:
    mode = settings.at(TORCHTITAN["parallelism.recompute"], "selective")
    every = integer(settings.values.get(TORCHTITAN["parallelism.layers"], 2))
    settings.used.add(TORCHTITAN["parallelism.layers"])
    if mode in {"none", "full"}:
        draft.set("parallelism.recompute", mode)
    elif mode == "selective" and every is not None and every > 0:
        draft.set("parallelism.recompute", "none")
        chosen = {"match": "block", "blocks": f"::{every}", "recompute": "full"}
        draft.set("parallelism.layers", [chosen])
    elif mode != "selective":
        draft.lose(
            f"activation_checkpoint.mode = {short(mode)}",
            "unknown mode, modelled as selective activation checkpointing",
        )


def _read_batch(settings: _Settings, draft: Draft, said: Place) -> None:
    """Batch, replicas and the devices that they need."""
    local = max(1, settings.get("batch_size", 0) or settings.get("local_batch_size", 8))
    replicated = max(1, settings.of("parallelism.data", 1))
    divided = settings.of("parallelism.shard", -1)
    divided = settings.get("data_parallel_degree", divided)
    inner = 1
    for degree in ("tensor", "pipeline", "context"):
        inner *= draft.number(f"parallelism.{degree}")
    mentioned = _SIZE.search(draft.context)
    devices = int(mentioned[1]) if mentioned else 0
    nodes = draft.number("cluster.nodes", said.nodes)
    per_node = draft.number("cluster.devices_per_node", said.per_node)
    if nodes:
        devices = nodes * (per_node or _PER_NODE)
    elif divided > 0:
        devices = replicated * divided * inner
    elif devices % (inner * replicated):
        devices = 0
    if not devices:
        devices = inner * replicated * max(1, (per_node or _PER_NODE) // (inner * replicated))
    replicas = max(1, devices // inner)
    # FSDP shards over the context-parallel ranks too.
    group = max(1, replicas // replicated) * draft.number("parallelism.context")
    if group == 1 and (divided == 1 or replicated > 1):
        draft.set("parallelism.zero", 0)
    elif replicated > 1:
        draft.set("parallelism.shard", group)
    micro = local
    if draft.number("parallelism.pipeline") > 1:
        micro = max(1, settings.of("batch.micro", 1))
        parts = settings.get("pipeline_parallel_microbatches", 0)
        micro = max(1, local // parts) if parts else micro
    draft.set("batch.micro", micro)
    whole = settings.of("batch.global", -1)
    rounds = max(1, settings.get("gradient_accumulation_steps", 1))  # in forks
    plan = whole if whole > 0 else local * rounds * replicas
    accumulated = f" x {rounds} accumulation steps" * (rounds > 1)
    draft.set(
        "batch.global",
        plan,
        "" if whole > 0 else f"local batch size {local}{accumulated} x data-parallel size",
    )
    draft.is_batch_local = whole <= 0
    place(draft, said, [Place.of(devices, per_node)])


def _reason(key: str) -> str:
    parts = key.split(".")
    prefixes = (".".join(parts[:count]) for count in range(len(parts), 0, -1))
    found = (_REASONS[prefix] for prefix in prefixes if prefix in _REASONS)
    return next(found, UNRECOGNIZED)
