"""How Megatron-LM's arguments divide the work, and what they compute again."""

from __future__ import annotations

from rehearsal.simulator.interop.importing.draft import Draft
from rehearsal.simulator.interop.importing.megatron.options import Options
from rehearsal.simulator.interop.importing.stages import MOST_BLOCKS, divide_blocks


def read_degrees(options: Options, draft: Draft) -> None:
    """Fill in how many devices divide what."""
    degrees = {
        "tensor": ("tensor-model-parallel-size", "model-parallel-size"),
        "pipeline": ("pipeline-model-parallel-size",),
        "context": ("context-parallel-size",),
        "expert": ("expert-model-parallel-size", "moe-expert-parallel-size"),
    }
    for name, spellings in degrees.items():
        degree = options.number(*spellings)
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
    whole = options.number("expert-tensor-parallel-size")
    has_both = {"parallelism.expert", "parallelism.tensor"} <= draft.values.keys()
    if whole == 1 and has_both:
        draft.set("parallelism.expert_tensor", 1)


def read_splits(options: Options, draft: Draft) -> None:
    """Fill in the pipeline's schedule, states, sequences and recomputation."""
    _read_pipeline(options, draft)
    _read_states(options, draft)
    _read_recomputation(options, draft)
    has_tensor = draft.number("parallelism.tensor") > 1
    if has_tensor and options.has("sequence-parallel"):
        draft.set("parallelism.sequence", True)
        if options.has("tp-comm-overlap"):
            draft.set("parallelism.async_tensor", True)
    if draft.number("parallelism.context") > 1:
        kind = options.text("cp-comm-type")
        if kind == "allgather":
            draft.set("parallelism.context_method", "all-gather")
        elif kind and "a2a" in kind:
            draft.leave(
                options.shown("cp-comm-type"),
                "all-to-all context parallelism is modelled as ring attention",
            )
    if options.has("use-tp-pp-dp-mapping"):
        draft.set("parallelism.order", "tensor-pipeline-data")


def _read_pipeline(options: Options, draft: Draft) -> None:
    ranks, layers = draft.number("parallelism.pipeline"), draft.number("model.layers")
    chunk = options.number("num-layers-per-virtual-pipeline-stage")
    stages = options.number("num-virtual-stages-per-pipeline-rank")
    if ranks == 1:
        return
    if chunk and layers % (ranks * chunk) == 0:
        stages = layers // (ranks * chunk)
    if stages and stages > 1:
        draft.set("parallelism.schedule", "interleaved")
        draft.set("parallelism.virtual_stages", stages)
        if options.has("overlap-moe-expert-parallel-comm"):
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


def _read_states(options: Options, draft: Draft) -> None:
    """ZeRO of the distributed optimizer, of FSDP or of DeepSpeed."""
    stage = options.number("zero-stage") if options.has("deepspeed") else None
    if options.has("use-distributed-optimizer"):
        stage = 1
    if options.has("use-torch-fsdp2", "use-megatron-fsdp", "use-custom-fsdp"):
        strategy = options.text("data-parallel-sharding-strategy")
        by_name = {"no_shard": 0, "optim": 1, "optim_grads": 2}
        stage = by_name.get(strategy or "", 3)
    if not stage and options.has("deepspeed") and options.has("bf16"):
        stage = 1
        note = "DeepSpeed's BF16 optimizer shards its state even at ZeRO stage 0"
        draft.set("parallelism.zero", 1, note)
        return
    if stage:
        draft.set("parallelism.zero", min(stage, 3))
    if stage in {1, 2} and options.has("overlap-param-gather"):
        draft.set("parallelism.overlap_gather", True)


def _read_recomputation(options: Options, draft: Draft) -> None:
    kind = options.text("recompute-granularity", "activations-checkpoint-granularity")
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
    divided = ("distribute-saved-activations", "distribute-checkpointed-activations")
    if draft.number("parallelism.tensor") > 1 and options.has(*divided):
        draft.set("parallelism.recompute_divided", True)
