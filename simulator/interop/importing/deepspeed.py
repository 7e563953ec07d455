"""A plan from a DeepSpeed JSON, which says how to train, and not what or on what."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from math import gcd
from pathlib import Path
from typing import Any

from rehearsal.simulator.errors import Fault, PlanError
from rehearsal.simulator.interop.importing.draft import Draft
from rehearsal.simulator.interop.importing.machine import Place, place
from rehearsal.simulator.interop.importing.numbers import flag, integer
from rehearsal.simulator.interop.names import (
    DEEPSPEED,
    DEEPSPEED_COMMENT,
    DEEPSPEED_OPTIMIZERS,
    plan_value,
)
from rehearsal.topologies.units import format_quantity

_BATCH = (DEEPSPEED["batch.global"], DEEPSPEED["batch.micro"])
_SPEAKING = {
    *(*_BATCH, "gradient_accumulation_steps", "zero_optimization", "fp16", "bf16"),
    *("optimizer", "zero_allow_untested_optimizer", "pipeline", "steps_per_print"),
}
_PER_NODE = 8
_ONE_BIT = {"onebitadam", "onebitlamb", "zerooneadam"}
_USUAL = {
    "bert": "bert-large",
    "llama": "llama2-7b",
    "imagenet": "resnet50",
    "cifar": "resnet18",
    "gpt2-xl": "gpt2-xl",
}
"""Networks by a word in the file's name."""
_LEARNING = "affects convergence, not step time"
_APART = "outside the training step (logging, checkpoints, profiling)"
_DETAIL = "this ZeRO option is not modelled"
_REASONS: Mapping[str, str] = {
    **dict.fromkeys(
        ("optimizer", "scheduler", "gradient_clipping", "fp16", "bf16"), _LEARNING
    ),
    **dict.fromkeys(
        (
            *("steps_per_print", "wall_clock_breakdown", "dump_state", "tensorboard"),
            *("flops_profiler", "csv_monitor", "wandb", "comms_logger", "checkpoint"),
            *("memory_breakdown", "monitor_config", "autotuning", "elasticity"),
        ),
        _APART,
    ),
    "compression_training": (
        "weight compression is not modelled; weights use training.precision"
    ),
    "curriculum_learning": "the full sequence length is assumed from the first step",
    "data_efficiency": "the full sequence length is assumed from the first step",
    "progressive_layer_drop": "layer dropping is not modelled",
    "sparse_attention": "sparse attention is modelled as dense attention",
    "zero_optimization": _DETAIL,
    "activation_checkpointing": (
        "activation checkpointing is enabled in the model's code, not in this file;"
        ' for full recomputation use --set parallelism.recompute="full"'
    ),
    **dict.fromkeys(
        (*_BATCH, "gradient_accumulation_steps"),
        "no fixed value in the file; see [batch] above for the value assumed",
    ),
    "prescale_gradients": "negligible effect on step time",
    "communication_data_type": "gradients are assumed to be reduced in their own dtype",
}


def read_deepspeed(content: Mapping[str, Any], draft: Draft, path: Path) -> None:
    """Fill in a plan from a configuration.

    Raises:
        PlanError: it has no key of DeepSpeed.
    """
    if not _SPEAKING & content.keys():
        problem = "is JSON, but has no DeepSpeed key such as train_batch_size"
        raise PlanError([Fault("file", problem, "", 1, 1)], str(path))
    used = {DEEPSPEED_COMMENT}
    draft.set("training.library", "deepspeed")
    _read_network(draft, str(path))
    used |= _read_formats(content, draft)
    used |= _read_states(content, draft)
    used |= _read_degrees(content, draft)
    used |= _read_recomputation(content, draft)
    used |= _read_optimizer(content, draft)
    used |= _read_batch(content, draft)
    for key, value in _leaves(content):
        if key not in used:
            reason = _REASONS.get(key.partition(".")[0], "unrecognized option, ignored")
            draft.leave(f"{key} = {value}", reason)


def _table(content: Mapping[str, Any], name: str) -> Mapping[str, Any]:
    value = content.get(name)
    return value if isinstance(value, Mapping) else {}


def _setting(content: Mapping[str, Any], key: str) -> Any:
    """The value that corresponds to a plan key; None if the file has none."""
    table, _, name = DEEPSPEED[key].partition(".")
    return _table(content, table).get(name)


def _leaves(content: Mapping[str, Any], depth: int = 2) -> Iterator[tuple[str, str]]:
    """Dotted keys and values; what is nested deeper stands as it is."""
    for name, value in content.items():
        if isinstance(value, Mapping) and value and depth > 1:
            for key, inner in _leaves(value, depth - 1):
                yield f"{name}.{key}", inner
        else:
            text = " ".join(str(value).split())
            yield name, text if len(text) <= 60 else f"{text[:57]}..."


def _read_network(draft: Draft, name: str) -> None:
    """The network, which the file does not say."""
    if any(key.startswith("model.") for key in draft.values):
        return
    named = re.search("|".join(_USUAL), name.lower())
    model = _USUAL[named[0]] if named else "gpt2-medium"
    note = "assumed: change with --set model.name=… (see `simulate list models`)"
    draft.set("model.name", model, note)


def _read_states(content: Mapping[str, Any], draft: Draft) -> set[str]:
    """ZeRO: its stage, what is on the host, its buckets."""
    zero, found = _table(content, "zero_optimization"), {DEEPSPEED["parallelism.zero"]}
    given = _setting(content, "parallelism.zero") or 0
    stage = integer(given)
    if stage not in range(4):
        stage = 0
        if given != "auto":
            draft.leave(
                f"zero_optimization.stage = {given}",
                "invalid ZeRO stage (allowed: 0 to 3); stage 0 is assumed",
            )
    draft.set("parallelism.zero", stage)
    host = _setting(content, "training.offload")
    is_on_host = isinstance(host, Mapping) and host.get("device") in {"cpu", "nvme"}
    if is_on_host or flag(zero.get("cpu_offload")):
        draft.set("training.offload", True)
        found |= {"zero_optimization.cpu_offload"}
        if isinstance(host, Mapping) and set(host) <= {"device", "pin_memory"}:
            found.add(DEEPSPEED["training.offload"])
    overlaps = flag(_setting(content, "synchronization.overlap"))
    if stage and overlaps is not None:
        # Stage 3 overlaps by default, and stages 1 and 2 do not.
        if overlaps != (stage == 3):
            draft.set("synchronization.overlap", overlaps)
        found.add(DEEPSPEED["synchronization.overlap"])
    elements = _count(_setting(content, "synchronization.bucket"))
    if stage in {1, 2} and elements:
        size = 4 if draft.values.get("training.gradient_precision") == "fp32" else 2
        bucket = format_quantity(float(size * elements), "B", 3)
        draft.set("synchronization.bucket", bucket)
        found.add(DEEPSPEED["synchronization.bucket"])
    return found


def _read_degrees(content: Mapping[str, Any], draft: Draft) -> set[str]:
    """AutoTP, AutoEP and pipeline stages."""
    used = {"expert_parallel.enabled"}
    has_experts = flag(_table(content, "expert_parallel").get("enabled"))
    for name in ("tensor", "pipeline", *["expert"] * bool(has_experts)):
        key = f"parallelism.{name}"
        if degree := _count(_setting(content, key)):
            used.add(DEEPSPEED[key])
        if degree > 1:
            draft.assume(key, degree, "")
    return used


def _read_recomputation(content: Mapping[str, Any], draft: Draft) -> set[str]:
    key, sharded = "parallelism.recompute", "parallelism.recompute_divided"
    interval, used = integer(_setting(content, key)), set()
    is_sharded = flag(_setting(content, sharded))
    if interval is not None and draft.number("parallelism.pipeline") > 1:
        draft.set(key, "full" if interval > 0 else "none")
        used.add(DEEPSPEED[key])
    elif is_sharded is not None:
        draft.set(key, "full", "assumed, because the file configures checkpointing")
    elif _count(_setting(content, "parallelism.tensor")) > 1:
        draft.set(key, "none", "assumed, because the file configures no checkpointing")
    if is_sharded is not None and draft.values.get(key) == "full":
        used.add(DEEPSPEED[sharded])
        if is_sharded and draft.number("parallelism.tensor") > 1:
            draft.set(sharded, True)
    return used


def _read_formats(content: Mapping[str, Any], draft: Draft) -> set[str]:
    precision, used = "fp32", set()
    for name, others in (("fp16", ("fp16",)), ("bf16", ("bf16", "bfloat16"))):
        for spelling in others:
            given = _table(content, spelling).get("enabled")
            enabled = flag(given)
            is_open = enabled is None and isinstance(given, str)  # such as "auto"
            if enabled or (is_open and precision == "fp32"):
                precision = name
            if enabled is not None:
                used.add(f"{spelling}.enabled")
    if precision == "fp32" and flag(_table(content, "amp").get("enabled")):
        precision = "fp16"
        used.add("amp.enabled")
    draft.set("training.precision", precision)
    gradients = _setting(content, "training.gradient_precision")
    if gradients in (precision, "fp32"):
        draft.set("training.gradient_precision", gradients)
        used.add(DEEPSPEED["training.gradient_precision"])
    return used


def _read_optimizer(content: Mapping[str, Any], draft: Draft) -> set[str]:
    name = _setting(content, "training.optimizer")
    if not isinstance(name, str):
        return set()
    folded = name.lower().replace("_", "")
    optimizer = plan_value(DEEPSPEED_OPTIMIZERS, folded)
    if optimizer is None and folded not in _ONE_BIT:
        draft.leave(
            f"optimizer.type = {name}", "unsupported optimizer, modelled as Adam"
        )
    draft.set("training.optimizer", optimizer or "adam")
    if folded in _ONE_BIT:
        draft.set(
            "synchronization.compression",
            "one-bit",
            "1-bit optimizer, modelled after its warm-up phase",
        )
    return {DEEPSPEED["training.optimizer"]}


def _read_batch(content: Mapping[str, Any], draft: Draft) -> set[str]:
    """Batch and the devices that it divides over."""
    whole, micro = (_count(content.get(name)) for name in _BATCH)
    rounds = _count(content.get("gradient_accumulation_steps"))
    devices = 0
    if whole and micro and whole % micro == 0:
        portions = whole // micro
        devices = portions // rounds if rounds and portions % rounds == 0 else 0
        devices = devices or gcd(portions, _PER_NODE)
    elif whole and not micro:
        devices = gcd(whole, _PER_NODE)
        micro = whole // (devices * (rounds or 1)) or 1
    draft.assume("batch.micro", micro or 1, "" if micro else "assumed")
    if whole and whole % draft.number("batch.micro") == 0:
        draft.assume("batch.global", whole, "")
    draft.is_batch_local = not whole
    replica = draft.number("parallelism.tensor") * draft.number("parallelism.pipeline")
    devices *= replica
    per_node = min(devices or _PER_NODE, _PER_NODE)
    nodes = draft.number("cluster.nodes", max(1, devices // per_node))
    per_node = draft.number("cluster.devices_per_node", per_node)
    if "batch.global" not in draft.values:
        replicas = max(1, nodes * per_node // replica)
        portion = draft.number("batch.micro") * (rounds or 1) * replicas
        draft.set(
            "batch.global", portion, "micro-batch size x accumulation steps x replicas"
        )
    # All three batch sizes together fix the number of GPUs.
    is_fixed = whole * replica == micro * rounds * nodes * per_node > 0
    place(draft, Place(nodes * is_fixed, 0, draft.source), sizes=[(nodes, per_node)])
    return {
        name
        for name in (*_BATCH, "gradient_accumulation_steps")
        if _count(content.get(name))
    }


def _count(value: object) -> int:
    """A whole number above 0, or 0 for anything else, such as `"auto"`."""
    return max(integer(value) or 0, 0)
