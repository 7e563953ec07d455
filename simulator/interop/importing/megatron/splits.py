"""How Megatron-LM's arguments divide the work, and what they compute again."""

from __future__ import annotations

import re
from math import gcd

from rehearsal.simulator.interop.importing.draft import Draft
from rehearsal.simulator.interop.importing.megatron.options import Options
from rehearsal.simulator.interop.importing.stages import MOST_BLOCKS, divide_blocks
from rehearsal.simulator.interop.names import (
    MEGATRON,
    MEGATRON_CONTEXT,
    MEGATRON_SHARDING,
    plan_value,
)


def read_degrees(options: Options, draft: Draft) -> None:
    """Fill in how many devices divide what."""
    for name in ("tensor", "pipeline", "context", "expert"):
        degree = options.number(*MEGATRON[f"parallelism.{name}"])
        if degree and degree > 1:
            draft.set(f"parallelism.{name}", degree)
    if options.has("no-pipeline-parallel"):
        draft.values.pop("parallelism.pipeline", None)
    sequence = options.number("ds-sequence-parallel-size")
    if sequence and sequence > 1:
        draft.set("parallelism.context", sequence)
        draft.set("parallelism.context_method", "ulysses")
    whole = options.number(*MEGATRON["parallelism.expert_tensor"])
    has_both = {"parallelism.expert", "parallelism.tensor"} <= draft.values.keys()
    if whole == 1 and has_both:
        draft.set("parallelism.expert_tensor", 1)


def read_splits(options: Options, draft: Draft) -> None:
    """Fill in the pipeline's schedule, states, sequences and recomputation."""
    _read_pipeline(options, draft)
    _read_states(options, draft)
    _read_recomputation(options, draft)
    has_tensor = draft.number("parallelism.tensor") > 1
    if has_tensor and options.has(*MEGATRON["parallelism.sequence"]):
        draft.set("parallelism.sequence", True)
        if options.has(*MEGATRON["parallelism.async_tensor"]):
            draft.set("parallelism.async_tensor", True)
    if draft.number("parallelism.context") > 1:
        kind = options.text(*MEGATRON["parallelism.context_method"])
        method = plan_value(MEGATRON_CONTEXT, kind or "p2p")
        if method is None or len(set(options.values("cp-comm-type"))) > 1:
            draft.lose(options.shown("cp-comm-type"), "modelled as ring attention")
        elif method != "ring":
            draft.set("parallelism.context_method", method)
    is_paired = draft.number("parallelism.pipeline") == 1 or (
        draft.number("parallelism.virtual_stages") > 1
    )
    if is_paired and options.has(*MEGATRON["parallelism.overlap_passes"]):
        draft.set("parallelism.overlap_passes", True)
    if options.has(*MEGATRON["parallelism.order"]):
        draft.set("parallelism.order", "tensor-pipeline-data")


def _read_pipeline(options: Options, draft: Draft) -> None:
    ranks, layers = draft.number("parallelism.pipeline"), draft.number("model.layers")
    chunk = options.number("num-layers-per-virtual-pipeline-stage")
    stages = options.number(*MEGATRON["parallelism.virtual_stages"])
    ends = tuple(
        options.has(f"account-for-{part}-in-pipeline-split") for part in ("embedding", "loss")
    )
    if ranks <= 1:
        return
    if chunk and (layers + sum(ends)) % (ranks * chunk) == 0:
        stages = (layers + sum(ends)) // (ranks * chunk)
    elif chunk and not stages:
        draft.lose(
            options.shown("num-layers-per-virtual-pipeline-stage"),
            "does not divide the layers, so the schedule is not interleaved",
        )
    layout = options.text(*MEGATRON["parallelism.stages"])
    counts = _layout_counts(layout or "")
    if counts and sum(counts) == layers and len(counts) % ranks == 0:
        stages = len(counts) // ranks
        draft.set("parallelism.stages", counts)
    elif layout:
        draft.lose(
            options.shown(*MEGATRON["parallelism.stages"]),
            "the layout does not match the model; layers are split evenly",
        )
    if stages and stages > 1:
        draft.set("parallelism.schedule", "interleaved")
        draft.set("parallelism.virtual_stages", stages)
        if options.has(*MEGATRON["parallelism.overlap_sends"]):
            draft.set("parallelism.overlap_sends", False)
    first = options.number("decoder-first-pipeline-num-layers")
    last = options.number("decoder-last-pipeline-num-layers")
    if first or last:
        _read_end_stages(draft, first or 0, last or 0)
    if "embedding" in (options.text("pp-partition-method") or ""):
        ends = (True, True)
    divide_blocks(draft, layers, ends)


def _read_end_stages(draft: Draft, first: int, last: int) -> None:
    """Stages when the first or last pipeline rank has its own number of layers."""
    ranks = draft.number("parallelism.pipeline")
    chunks = draft.number("parallelism.virtual_stages")
    inner = ranks - bool(first) - bool(last)
    rest = draft.number("model.layers") - first - last
    if ranks * chunks <= MOST_BLOCKS:
        middle = [rest // max(1, inner)] * inner
        counts = [*[first] * bool(first), *middle, *[last] * bool(last)]
        stages = [count // chunks for count in counts] * chunks
        if sum(stages) == draft.number("model.layers") and rest >= 0:
            draft.set("parallelism.stages", stages)
            return
    reason = "the other layers do not divide; all are split evenly"
    draft.lose("--decoder-first/last-pipeline-num-layers", reason)


def _layout_counts(layout: str) -> list[int]:
    """Transformer layers per stage in a pipeline layout; empty if it is invalid.

    >>> _layout_counts("Et*3|(tt|)*2,mL")
    [3, 2, 2, 0]
    """
    text = layout.replace(",", "").replace("\\", "")
    for pattern in (r"\(([^()]+)\)\*(\d{1,6})", r"(.)\*(\d{1,6})"):
        length = sum(len(part) * int(times) for part, times in re.findall(pattern, text))
        if length > 2 * MOST_BLOCKS:
            return []
        text = re.sub(pattern, lambda found: found[1] * int(found[2]), text)
    is_valid = re.fullmatch(r"[EtmL|]+", text)
    return [stage.count("t") for stage in text.split("|")] if is_valid else []


def read_groups(options: Options, draft: Draft) -> None:
    """Fill in the sizes of groups that depend on the cluster, once that is known."""
    per_node = draft.number("cluster.devices_per_node")
    replicas = draft.number("cluster.nodes") * per_node
    replicas //= draft.number("parallelism.tensor") * draft.number("parallelism.pipeline")
    if draft.number("parallelism.zero", 0):
        instances = options.number(*MEGATRON["parallelism.shard"]) or 1
        if instances > 1 and replicas % instances == 0:
            draft.set("parallelism.shard", replicas // instances)
        elif instances > 1:
            line = options.shown(*MEGATRON["parallelism.shard"])
            draft.lose(line, "does not divide the data-parallel size, so it is ignored")
    neighbours = gcd(draft.number("parallelism.expert"), per_node)
    has_deepep = options.has(*MEGATRON["parallelism.expert_neighbours"])
    if has_deepep and draft.number("parallelism.expert") > 1:
        draft.set("training.moe_dispatcher", "deepep")
    if has_deepep and neighbours > 1:
        note = "DeepEP sends a token once to each node"
        draft.set("parallelism.expert_neighbours", neighbours, note)


def _read_states(options: Options, draft: Draft) -> None:
    """ZeRO of the distributed optimizer, of FSDP or of DeepSpeed."""
    stage = options.number("zero-stage") if options.has("deepspeed") else None
    if options.has("use-distributed-optimizer"):
        stage = 1
    if options.has("use-torch-fsdp2"):
        stage = 3
    elif options.has("use-megatron-fsdp", "use-custom-fsdp"):
        strategy = options.text(*MEGATRON["parallelism.zero"])
        named = plan_value(MEGATRON_SHARDING, strategy or "")
        stage = 3 if named is None else named
    if not stage and options.has("deepspeed") and options.has("bf16"):
        stage = 1
        note = "DeepSpeed's BF16 optimizer shards its state even at ZeRO stage 0"
        draft.set("parallelism.zero", 1, note)
        return
    if stage:
        draft.set("parallelism.zero", min(stage, 3))
    if stage in {1, 2} and options.has(*MEGATRON["parallelism.overlap_gather"]):
        draft.set("parallelism.overlap_gather", True)


def _read_recomputation(options: Options, draft: Draft) -> None:
    kind = options.text(*MEGATRON["parallelism.recompute"])
    method = options.text("recompute-method", "activations-checkpoint-method")
    blocks = options.number("recompute-num-layers", "activations-checkpoint-num-layers")
    blocks = blocks or options.number("checkpoint-num-layers")
    if options.has("recompute-activations"):
        kind = "selective"
    if options.has("checkpoint-activations") or (method and not kind):
        kind = "full"
    has_moe = options.has("moe-layer-recompute") and kind != "full"
    has_moe = has_moe and "model.experts" in draft.values
    if has_moe:  # the deprecated spelling of one more recomputed module
        kind = "selective"
    if kind not in {"full", "selective"}:
        return
    if kind == "full" and method == "block" and blocks:
        chosen = {"match": "block", "stage_blocks": f":{blocks}", "recompute": "full"}
        draft.set("parallelism.layers", [chosen])
        return
    draft.set("parallelism.recompute", kind)
    if kind == "selective":
        modules = options.values("recompute-modules")
        if has_moe and "moe" not in modules:
            modules = [*(modules or ["core_attn"]), "moe"]
        draft.set("parallelism.recompute_modules", modules or None)
    if kind == "full" and (blocks or 1) > 1:
        draft.lose(
            f"{blocks} layers per activation checkpoint",
            "modelled with one activation checkpoint per layer",
        )
    divided = MEGATRON["parallelism.recompute_divided"]
    if draft.number("parallelism.tensor") > 1 and options.has(*divided):
        draft.set("parallelism.recompute_divided", True)
