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
        draft.set(
            "parallelism.context",
            sequence,
            "Ulysses sequence parallelism, modelled as ring attention",
        )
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
        if plan_value(MEGATRON_CONTEXT, kind or "") == "all-gather":
            draft.set("parallelism.context_method", "all-gather")
        elif kind and "a2a" in kind:
            draft.leave(
                options.shown("cp-comm-type"),
                "all-to-all context parallelism is modelled as ring attention",
            )
    if options.has(*MEGATRON["parallelism.order"]):
        draft.set("parallelism.order", "tensor-pipeline-data")


def _read_pipeline(options: Options, draft: Draft) -> None:
    ranks, layers = draft.number("parallelism.pipeline"), draft.number("model.layers")
    chunk = options.number("num-layers-per-virtual-pipeline-stage")
    stages = options.number(*MEGATRON["parallelism.virtual_stages"])
    if ranks == 1:
        return
    if chunk and layers % (ranks * chunk) == 0:
        stages = layers // (ranks * chunk)
    layout = options.text(*MEGATRON["parallelism.stages"])
    counts = _layout_counts(layout or "")
    if counts and sum(counts) == layers and len(counts) % ranks == 0:
        stages = len(counts) // ranks
        draft.set("parallelism.stages", counts)
    elif layout:
        draft.leave(
            options.shown(*MEGATRON["parallelism.stages"]),
            "the layout does not match the model; layers are split evenly",
        )
    if stages and stages > 1:
        draft.set("parallelism.schedule", "interleaved")
        draft.set("parallelism.virtual_stages", stages)
        if options.has(*MEGATRON["parallelism.overlap_sends"]):
            draft.set("parallelism.overlap_sends", False)
        if options.has(*MEGATRON["parallelism.overlap_passes"]):
            draft.set("parallelism.overlap_passes", True)
    first = options.number("decoder-first-pipeline-num-layers")
    last = options.number("decoder-last-pipeline-num-layers")
    chunks = ranks * (stages or 1)
    if (first or last) and chunks <= MOST_BLOCKS:
        inner = chunks - bool(first) - bool(last)
        each, over = divmod(layers - (first or 0) - (last or 0), max(1, inner))
        if inner > 0 and each > 0 and not over:
            ends = [first] if first else [], [last] if last else []
            draft.set("parallelism.stages", [*ends[0], *[each] * inner, *ends[1]])
    method = options.text("pp-partition-method") or ""
    divide_blocks(draft, layers, counts_ends="embedding" in method)


def _layout_counts(layout: str) -> list[int]:
    """Transformer layers per stage in a pipeline layout; empty if it is invalid.

    >>> _layout_counts("Et*3|(tt|)*2,mL")
    [3, 2, 2, 0]
    """
    text = layout.replace(",", "").replace("\\", "")
    for pattern in (r"\(([^()]+)\)\*(\d{1,6})", r"(.)\*(\d{1,6})"):
        length = sum(
            len(part) * int(times) for part, times in re.findall(pattern, text)
        )
        if length > 2 * MOST_BLOCKS:
            return []
        text = re.sub(pattern, lambda found: found[1] * int(found[2]), text)
    is_valid = re.fullmatch(r"[EtmL|]+", text)
    return [stage.count("t") for stage in text.split("|")] if is_valid else []


def read_groups(options: Options, draft: Draft) -> None:
    """Fill in the sizes of groups that depend on the cluster, once that is known."""
    per_node = draft.number("cluster.devices_per_node")
    replicas = draft.number("cluster.nodes") * per_node
    replicas //= draft.number("parallelism.tensor") * draft.number(
        "parallelism.pipeline"
    )
    if draft.number("parallelism.zero", 0):
        instances = options.number(*MEGATRON["parallelism.shard"]) or 1
        if instances > 1 and replicas % instances == 0:
            draft.set("parallelism.shard", replicas // instances)
    neighbours = gcd(draft.number("parallelism.expert"), per_node)
    if neighbours > 1 and options.has(*MEGATRON["parallelism.expert_neighbours"]):
        note = "DeepEP sends a token once to each node"
        draft.set("parallelism.expert_neighbours", neighbours, note)


def _read_states(options: Options, draft: Draft) -> None:
    """ZeRO of the distributed optimizer, of FSDP or of DeepSpeed."""
    stage = options.number("zero-stage") if options.has("deepspeed") else None
    if options.has("use-distributed-optimizer"):
        stage = 1
    if options.has("use-torch-fsdp2", "use-megatron-fsdp", "use-custom-fsdp"):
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
    old = ("checkpoint-activations", "deepspeed-activation-checkpointing")
    if options.has(*old) or (method and not kind):
        kind = "full"
    if kind not in {"full", "selective"}:
        return
    if kind == "full" and method == "block" and blocks:
        chosen = {"match": "block", "stage_blocks": f":{blocks}", "recompute": "full"}
        draft.set("parallelism.layers", [chosen])
        return
    draft.set("parallelism.recompute", kind)
    if kind == "full" and (blocks or 1) > 1:
        draft.leave(
            f"{blocks} layers per activation checkpoint",
            "modelled with one activation checkpoint per layer",
        )
    divided = MEGATRON["parallelism.recompute_divided"]
    if draft.number("parallelism.tensor") > 1 and options.has(*divided):
        draft.set("parallelism.recompute_divided", True)
