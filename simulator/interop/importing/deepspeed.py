"""A plan from a DeepSpeed JSON, which says how to train, and not what or on what."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from math import gcd, prod
from typing import Any

from rehearsal.simulator.interop.importing.draft import (
    CONVERGENCE,
    NEGLIGIBLE,
    OUTSIDE_STEP,
    UNRECOGNIZED,
    Draft,
)
from rehearsal.simulator.interop.importing.kinds import Document
from rehearsal.simulator.interop.importing.machine import Place, place
from rehearsal.simulator.interop.importing.numbers import flag, integer
from rehearsal.simulator.interop.importing.settings import short
from rehearsal.simulator.interop.names import (
    DEEPSPEED,
    DEEPSPEED_COMMENT,
    DEEPSPEED_OPTIMIZERS,
    plan_value,
)
from rehearsal.topologies.units import format_quantity

_BATCH = (DEEPSPEED["batch.global"], DEEPSPEED["batch.micro"])
_ROUNDS = "gradient_accumulation_steps"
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
_REASONS: Mapping[str, str] = {
    **dict.fromkeys(
        ("optimizer", "scheduler", "gradient_clipping", "fp16", "bf16", "bfloat16"), CONVERGENCE
    ),
    **dict.fromkeys(
        (
            *("steps_per_print", "wall_clock_breakdown", "dump_state", "tensorboard"),
            *("flops_profiler", "csv_monitor", "wandb", "comms_logger", "checkpoint"),
            *("memory_breakdown", "monitor_config", "autotuning", "elasticity"),
        ),
        OUTSIDE_STEP,
    ),
    "zero_optimization": "this ZeRO option is not modelled",
    "activation_checkpointing": (
        "activation checkpointing is enabled in the model's code, not in this file;"
        ' for full recomputation use --set parallelism.recompute="full"'
    ),
    **dict.fromkeys((*_BATCH, _ROUNDS), "see [batch] above for the value used"),
    **dict.fromkeys(
        (
            *("prescale_gradients", "zero_allow_untested_optimizer", "aio", "amp"),
            *("zero_force_ds_cpu_optimizer", "gradient_predivide_factor"),
            *("torch_autocast", "sparse_gradients"),
        ),
        NEGLIGIBLE,
    ),
}
_LOSSY: Mapping[str, str] = {
    "compression_training": "weight compression is not modelled",
    **dict.fromkeys(
        ("curriculum_learning", "data_efficiency"),
        "the full sequence length is assumed from the first step",
    ),
    "progressive_layer_drop": "layer dropping is not modelled",
    "sparse_attention": "sparse attention is modelled as dense attention",
    "communication_data_type": "gradients are assumed to be reduced in their own dtype",
    "activation_checkpointing.cpu_checkpointing": "checkpoints stay on the GPU",
    **{
        f"zero_optimization.zero_{name}": "ZeRO++ is modelled as ZeRO-3"
        for name in ("hpz_partition_size", "quantized_weights", "quantized_gradients")
    },
}
"""Settings that change the job unless they are switched off."""


def read_deepspeed(config: Document, said: Place, draft: Draft) -> None:
    """Fill in a plan from a config alone, and the GPUs that a launcher states."""
    content = config.content
    draft.set("training.library", "deepspeed")
    _read_network(draft, str(config.path))
    precision = stated_precision(content)
    draft.set("training.precision", precision)
    for name in ("bf16", "fp16"):
        given = _table(content, name).get("enabled")
        if isinstance(given, str) and flag(given) is None:
            remark = f'{name}.enabled is "{short(given)}"'
            draft.guess("training.precision", name, remark)
    draft.assume("training.precision", "fp32", "")
    used = _read_degrees(content, draft) | _read_recomputation(content, draft)
    _read_engine(content, draft, used | _read_batch(content, said, draft))


def read_engine(config: Document, draft: Draft) -> None:
    """Apply a config to a job whose model and batch are stated elsewhere."""
    content = config.content
    whole, micro, _ = stated_batch(content)
    if "batch.micro" in draft.values:  # Megatron-DeepSpeed has both
        for name, key, count in zip(
            _BATCH, ("batch.global", "batch.micro"), (whole, micro), strict=True
        ):
            if count and count != draft.number(key, count):
                draft.lose(f"{name} = {count}", "the command line has another value")
            draft.assume(key, count or None, "")
    _read_engine(content, draft, _read_degrees(content, draft))


def stated_precision(content: Mapping[str, Any]) -> str | None:
    """The 16-bit format that a config enables, if any."""
    for name, table in (("bf16", "bf16"), ("bf16", "bfloat16"), ("fp16", "fp16")):
        if flag(_table(content, table).get("enabled")):
            return name
    autocast = _table(content, "torch_autocast")
    if flag(autocast.get("enabled")):
        return "bf16" if "bf" in str(autocast.get("dtype")) else "fp16"
    return "fp16" if flag(_table(content, "amp").get("enabled")) else None


def stated_batch(content: Mapping[str, Any]) -> tuple[int, int, int]:
    """Global batch, micro-batch and accumulation steps; 0 for `"auto"` or none."""
    whole, micro, rounds = (_count(content.get(name)) for name in (*_BATCH, _ROUNDS))
    return whole, micro, rounds


def _read_engine(content: Mapping[str, Any], draft: Draft, used: set[str]) -> None:
    """Gradient format, ZeRO and optimizer; then list what was not used."""
    used = used | {DEEPSPEED_COMMENT} | _read_formats(content, draft)
    used |= _read_states(content, draft) | _read_optimizer(content, draft)
    for key, value in _leaves(content):
        table = key.partition(".")[0]
        is_off = value.lower() in {"false", "0", "1", "none", "{}"} or (
            flag(_table(content, table).get("enabled")) is False
        )
        lossy = _LOSSY.get(key) or _LOSSY.get(table)
        line = f"{key} = {value}"
        if key in used or (key.endswith(".enabled") and is_off):
            continue
        if lossy and not is_off:
            draft.lose(line, lossy)
        elif table in _REASONS or is_off:
            draft.leave(line, _REASONS.get(table, "switched off"))
        else:
            draft.lose(line, UNRECOGNIZED)


def _table(content: Mapping[str, Any], name: str) -> Mapping[str, Any]:
    value = content.get(name)
    return value if isinstance(value, Mapping) else {}


def _setting(content: Mapping[str, Any], key: str) -> Any:
    """The value that corresponds to a plan key; None if the file has none."""
    table, _, name = DEEPSPEED[key].partition(".")
    return _table(content, table).get(name) if name else content.get(table)


def _leaves(content: Mapping[str, Any], depth: int = 2) -> Iterator[tuple[str, str]]:
    """Dotted keys and values; what is nested deeper stands as it is."""
    for name, value in content.items():
        if isinstance(value, Mapping) and value and depth > 1:
            for key, inner in _leaves(value, depth - 1):
                yield f"{name}.{key}", inner
        else:
            yield str(name), short(value)


def _read_network(draft: Draft, name: str) -> None:
    """The network, which the file does not say."""
    if draft.has_model or "model.family" in draft.fixed:
        return
    named = re.search("|".join(_USUAL), name.lower())
    model = _USUAL[named[0]] if named else "gpt2-medium"
    draft.guess("model.name", model, "a DeepSpeed config names no model")


def _read_states(content: Mapping[str, Any], draft: Draft) -> set[str]:
    """ZeRO: its stage, what is on the host, its buckets."""
    zero, found = _table(content, "zero_optimization"), {DEEPSPEED["parallelism.zero"]}
    given = _setting(content, "parallelism.zero") or 0
    stage = integer(given)
    if stage not in range(4):
        stage = draft.number("parallelism.zero", 0)
        reason = f"not a ZeRO stage (0 to 3); stage {stage} is assumed"
        draft.lose(f"zero_optimization.stage = {short(given)}", reason)
    assert stage is not None
    if stage or "parallelism.zero" not in draft.notes:  # the BF16 optimizer's stays
        draft.set("parallelism.zero", stage)
    found |= _read_offload(zero, stage, draft)
    if stage == 3 and (group := _count(zero.get("mics_shard_size"))):
        draft.set("parallelism.shard", group, "MiCS")
        found.add("zero_optimization.mics_shard_size")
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


def _read_offload(zero: Mapping[str, Any], stage: int, draft: Draft) -> set[str]:
    """Offload of the optimizer, and of the parameters under stage 3."""
    used = set()
    for key, name, older in (
        ("training.offload", "offload_optimizer", "cpu_offload"),
        ("training.offload_parameters", "offload_param", "cpu_offload_params"),
    )[: 1 + (stage == 3)]:
        table = _table(zero, name)
        device = str(table.get("device")).lower()
        line = f"zero_optimization.{name} = {short(table)}"
        if device in {"cpu", "nvme"} or flag(zero.get(older)):
            draft.set(key, True)
        if device == "nvme" or table.get("ratio", 1) != 1:
            draft.lose(line, "modelled as full offload to host RAM")
        elif device not in {"cpu", "none"}:
            draft.lose(line, "not a device (cpu, nvme or none), so nothing is offloaded")
        used |= {f"zero_optimization.{name}", f"zero_optimization.{older}"}
    if draft.values.get("training.offload_parameters") and not draft.values.get("training.offload"):
        draft.lose("offload_param", "modelled with the optimizer offloaded too")
    return used


def _read_degrees(content: Mapping[str, Any], draft: Draft) -> set[str]:
    """AutoTP, AutoEP and pipeline stages."""
    used = {"expert_parallel.enabled"}
    has_experts = flag(_table(content, "expert_parallel").get("enabled"))
    for name in ("tensor", "pipeline", "context", *["expert"] * bool(has_experts)):
        key = f"parallelism.{name}"
        if degree := _count(_setting(content, key)):
            used.add(DEEPSPEED[key])
        if degree > 1:
            draft.assume(key, degree, "")
    if _count(_setting(content, "parallelism.context")) > 1:
        draft.set("parallelism.context_method", "ulysses")
    return used


def _read_recomputation(content: Mapping[str, Any], draft: Draft) -> set[str]:
    key, sharded = "parallelism.recompute", "parallelism.recompute_divided"
    interval, used = integer(_setting(content, key)), set()
    is_sharded = flag(_setting(content, sharded))
    if interval is not None and draft.number("parallelism.pipeline") > 1:
        draft.set(key, "full" if interval > 0 else "none")
        used.add(DEEPSPEED[key])
    elif is_sharded is not None:
        draft.guess(key, "full", "the file configures checkpointing")
    elif _count(_setting(content, "parallelism.tensor")) > 1:
        draft.guess(key, "none", "the file configures no checkpointing")
    if is_sharded is not None and draft.values.get(key) == "full":
        used.add(DEEPSPEED[sharded])
        if is_sharded and draft.number("parallelism.tensor") > 1:
            draft.set(sharded, True)
    return used


def _read_formats(content: Mapping[str, Any], draft: Draft) -> set[str]:
    precision = draft.values.get("training.precision")
    used = {f"{name}.enabled" for name in ("fp16", "bf16", "bfloat16", "amp")}
    if flag(_table(content, "torch_autocast").get("enabled")):
        used |= {"torch_autocast.enabled", "torch_autocast.dtype"}
        if not any(flag(_table(content, n).get("enabled")) for n in ("bf16", "fp16")):
            draft.set("training.autocast", True)
            draft.set("training.parameter_precision", "fp32")
            draft.set("training.gradient_precision", "fp32")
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
        draft.lose(f"optimizer.type = {name}", "unsupported optimizer, modelled as Adam")
    draft.set("training.optimizer", optimizer or "adam")
    if folded in _ONE_BIT:
        draft.set(
            "synchronization.compression",
            "one-bit",
            "1-bit optimizer, modelled after its warm-up phase",
        )
    return {DEEPSPEED["training.optimizer"]}


def _read_batch(content: Mapping[str, Any], said: Place, draft: Draft) -> set[str]:
    """The batch, and the GPUs over which it divides."""
    whole, micro, rounds = stated_batch(content)
    replicas = 0
    if whole and micro and whole % micro == 0:
        portions = whole // micro
        each = rounds or int(_ROUNDS not in content)
        is_even = each and portions % each == 0
        replicas = portions // each if is_even else gcd(portions, _PER_NODE)
    elif whole and not micro:
        replicas = gcd(whole, _PER_NODE)
    degrees = ("tensor", "pipeline", "context")
    replica = max(1, prod(draft.number(f"parallelism.{name}") for name in degrees))
    likely = Place.of(replicas * replica or max(replica, _PER_NODE))
    # All three batch sizes together fix the number of GPUs.
    if whole == micro * rounds * replicas > 0 and not any(said):
        said = Place(likely.nodes, likely.per_node if likely.nodes == 1 else 0)
    nodes = draft.number("cluster.nodes", said.nodes or likely.nodes)
    per_node = draft.number("cluster.devices_per_node", said.per_node or likely.per_node)
    replicas = max(1, nodes * per_node // replica)
    draft.set("batch.micro", micro or None)
    usual = max(1, whole // (replicas * (rounds or 1)))
    draft.guess("batch.micro", usual, "the file has no fixed micro-batch size")
    if whole and whole % max(1, draft.number("batch.micro")) == 0:
        draft.set("batch.global", whole)
    draft.is_batch_local = "batch.global" not in draft.values
    portion = draft.number("batch.micro") * (rounds or 1) * replicas
    note = "micro-batch size x accumulation steps x replicas"
    if whole or (_ROUNDS in content and not rounds):
        draft.guess("batch.global", portion, note)
    draft.assume("batch.global", portion, note)
    place(draft, said, [Place(nodes, per_node)])
    return {name for name in (*_BATCH, _ROUNDS) if _count(content.get(name))}


def _count(value: object) -> int:
    """A whole number above 0, or 0 for anything else, such as `"auto"`."""
    return max(integer(value) or 0, 0)
