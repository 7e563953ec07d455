"""Number formats, optimizer, batch and messages of Megatron-LM's arguments."""

from __future__ import annotations

from rehearsal.simulator.interop.importing.draft import Draft
from rehearsal.simulator.interop.importing.megatron.options import Options
from rehearsal.simulator.interop.names import (
    MEGATRON,
    MEGATRON_FP8_RECIPES,
    MEGATRON_OPTIMIZERS,
    plan_value,
)
from rehearsal.topologies.units import format_quantity

# Options that Megatron-LM dropped, or that only its descendants of that time have.
_OLD = (
    *("checkpoint-activations", "activations-checkpoint-method", "DDP-impl"),
    *("data-impl", "deepspeed", "model-parallel-size", "batch-size"),
    *("scaled-upper-triang-masked-softmax-fusion", "checkpoint-num-layers"),
)
_KERNELS = {"flash": "flash-2", "fused": "cudnn"}
_FORMATS = {"fp32": "fp32", "bf16": "bf16", "fp16": "fp16"}


def read_batch(options: Options, draft: Draft) -> None:
    """Fill in the table `batch`, and how long the run is."""
    micro = options.number(*MEGATRON["batch.micro"])
    draft.set("batch.micro", micro)
    draft.guess("batch.micro", 1, "--micro-batch-size has no known value")
    whole = options.number(*MEGATRON["batch.global"])
    draft.set("batch.global", whole)
    for option, key in (
        ("train-tokens", "tokens"),
        ("train-samples", "samples"),
        (*MEGATRON["run.steps"], "steps"),
    ):
        amount = options.number(option)
        if amount and not any(name.startswith("run.") for name in draft.values):
            draft.set(f"run.{key}", amount)
    if options.has("rampup-batch-size"):
        draft.lose(
            options.shown("rampup-batch-size"),
            ("batch size ramp-up is not modelled; the full batch is used from the first step"),
        )


def read_training(options: Options, draft: Draft) -> None:
    """Fill in the tables `training` and `synchronization`."""
    is_old = options.has(*_OLD) and not options.has("use-mcore-models")
    if not is_old:
        draft.set("training.library", "megatron-lm")
    _read_formats(options, draft)
    name = (options.text(*MEGATRON["training.optimizer"]) or "adam").lower()
    optimizer = plan_value(MEGATRON_OPTIMIZERS, name)
    if optimizer is None:
        draft.lose(options.shown("optimizer"), "unsupported optimizer, modelled as Adam")
    draft.set("training.optimizer", optimizer or "adam")
    if options.has(*MEGATRON["training.offload"]):
        draft.set("training.offload", True)
    if options.has(*MEGATRON["training.cuda_graph"]) and (
        options.text("cuda-graph-impl") != "none" or options.has("enable-cuda-graph")
    ):
        draft.set("training.cuda_graph", True)
    if not is_old and options.has(*MEGATRON["training.fused_accumulation"]):
        draft.set("training.fused_accumulation", False)
    if options.text("cross-entropy-fusion-impl") == "te":
        draft.set("model.fused_loss", True)
    backend = options.text("attention-backend")
    if options.has("use-flash-attn", "use-flash-attn-v2", "use-flash-attn-triton"):
        draft.set("model.attention", "flash")
    elif not is_old:
        is_stored = backend in {"unfused", "local"}
        draft.set("model.attention", "materialized" if is_stored else "flash")
    elif draft.values.get("model.family") == "llama":
        draft.set("model.attention", "materialized")
    draft.set("training.attention_kernel", _KERNELS.get(backend or ""))
    _read_messages(options, draft, is_old=is_old)


def _read_formats(options: Options, draft: Draft) -> None:
    precision = "bf16" if options.has("bf16") else "fp32"
    if options.has("fp16"):
        precision = "fp16"
    whole_sums = options.has(
        "accumulate-allreduce-grads-in-fp32", "accumulate-all-reduce-grads-in-fp32"
    )
    gradients = precision if precision == "fp16" and not whole_sums else "fp32"
    if options.has("grad-reduce-in-bf16"):
        gradients = "bf16"
    chosen = options.text("main-grads-dtype", "megatron-fsdp-main-grads-dtype")
    gradients = _FORMATS.get(chosen or "", gradients)
    options.raw("fp8-format", "fp4-format")
    if options.has("fp8-format", "fp8-hybrid", "fp8-e4m3"):
        recipe = plan_value(MEGATRON_FP8_RECIPES, options.text("fp8-recipe") or "delayed")
        if recipe is None:
            draft.lose(options.shown("fp8-recipe"), "modelled with one scale per tensor")
        precision = recipe or "fp8"
    if options.has("fp4-format"):
        precision = "nvfp4"
    if precision == "fp32" and not options.has_defaults:
        draft.guess("training.precision", precision, "neither --bf16 nor --fp16 is set")
    draft.assume("training.precision", precision, "")
    draft.set("training.gradient_precision", gradients)


def _read_messages(options: Options, draft: Draft, *, is_old: bool) -> None:
    is_beside = (
        options.has(*MEGATRON["synchronization.overlap"]) or options.text("DDP-impl") == "torch"
    )
    draft.set("synchronization.overlap", is_beside)
    elements = options.number(*MEGATRON["synchronization.bucket"])
    if elements:
        size = 4 if draft.values["training.gradient_precision"] == "fp32" else 2
        bucket = format_quantity(float(elements * size), "B", 3)
        draft.set("synchronization.bucket", bucket)
    if is_old and options.has("deepspeed") and draft.number("parallelism.zero", 0) == 1:
        draft.set("training.gradient_copies", True)
