"""Explain why an imported Megatron-LM option is ignored, and what is assumed instead."""

from __future__ import annotations

import re
from collections.abc import Mapping

from rehearsal.simulator.interop.importing.megatron.command_options import CommandOptions
from rehearsal.simulator.interop.importing.plan_builder import (
    REASON_CONVERGENCE,
    REASON_DATA_LOADING,
    REASON_LAUNCHER,
    REASON_NEGLIGIBLE,
    REASON_OUTSIDE_STEP,
    REASON_UNRECOGNIZED,
    PlanBuilder,
    find_reason,
)

_HARMLESS_PATTERNS: Mapping[str, str] = {
    REASON_CONVERGENCE: (
        "lr lr-* min-lr decoupled-* weight-decay* start-weight-* end-weight-* adam-* sgd-* muon-*"
        " clip-grad init-method-* seed loss-scale* initial-loss-* min-loss-* hysteresis override-*"
        " use-checkpoint-* warmup moe-*-coeff moe-router-* bert-no-binary-head rotary-*"
        " norm-epsilon layernorm-epsilon use-rope-scaling rope-* mscale* beta-* yarn-*"
        " *-loss-coeff moe-z-loss* mtp-loss-* calculate-per-token-loss reset-* eod-mask-loss"
        " no-weight-decay* warmup-* mup* lora-alpha skip-train-* universal-checkpoint finetune"
        " norm-target-loss"
    ),
    REASON_DATA_LOADING: (
        "data-[!p]* data-parallel-random-init *data-path split vocab-file merge-file tokenizer-*"
        " num-workers *-num-workers mock-data dataloader-* *-split-* *mmap* no-create-* tiktoken-*"
        " mask-prob short-seq-* vocab-extra-ids fim-* train-data valid-data legacy-tokenizer"
        " trust-remote-code train-data-* valid-data-* test-data-* dataset-* blend* per-split-*"
        " *-idx-path num-dataset-* loss-on-targets-only reweight-*"
    ),
    REASON_OUTSIDE_STEP: (
        "log-* tensorboard-* wandb-* eval-* save* load* ckpt-* exit-* timing-* profile* no-load-*"
        " no-save-* dist-ckpt-* auto-detect-* async-save check-for-* no-check-* logging-*"
        " kill-switch-* partial-* codecarbon* use-dist-ckpt one-logger* no-log-* enable-one-logger"
        " record-* use-pytorch-profiler non-persistent-* pretrained-checkpoint checkpoint-*"
        " skip-casting-* straggler-* enable-ft-package calc-ft-timeouts error-injection-*"
        " inspect-* deepscale* structured-logs* epochs fully-parallel-* verify-* ignore-unused-*"
    ),
    REASON_LAUNCHER: (
        "master-* rdzv-* node-rank max-restarts tee local-rank distributed-* jobid wait kill-on-*"
        " ntasks* container-* mpi hostfile include exclude launcher* standalone role"
        " use-mcore-models use-legacy-models transformer-impl no-python membind cpunodebind"
        " physcpubind use-cpu-* lazy-mpu-* nccl-communicator-* high-priority-* deepspeed-config"
        " no-requeue label output* enable-experimental init-model-with-* nodes gres gpus* cpus-*"
        " cpu-bind export nv bind* allow-run-as-root mca no-container-* rm gpus module"
        " te-rng-tracker force no-local-rank"
    ),
    REASON_NEGLIGIBLE: (
        "position-embedding-* no-position-* use-rotary-* embed-layernorm apply-layernorm-*"
        " apply-query-key-* qk-layernorm disable-bias-* add-qkv-bias no-bias-* no-masked-*"
        " masked-softmax-* *-fusion attention-softmax-* manual-gc* empty-unused-* fp8-* fp4-*"
        " no-persist-* distribute-* sync-tp-* abort-on-* openai-gelu squared-relu onnx-safe"
        " fp32-residual-* no-rope-fusion gelu attention-backend cross-entropy-* use-nccl-ub"
        " no-scatter-* normalization softmax-type no-async-tensor-*"
        " no-query-key-* use-fused-* no-contiguous-* contigious-* contiguous-*"
        " synchronize-each-layer moe-per-layer-logging align-* overlap-p2p-* use-ring-*"
    ),
}
"""Space-separated glob patterns of option names, by the reason to ignore them."""

_NO_EFFECT_REASONS: Mapping[str, str] = {
    "overlap-param-gather": "has no effect without the distributed optimizer",
    "sequence-parallel": "has no effect without tensor parallelism",
    "max-position-embeddings": (
        "the number of position embeddings is taken to be the sequence length"
    ),
    "num-query-groups": "has no effect without --group-query-attention",
    "tp-comm-overlap": "has no effect without tensor and sequence parallelism",
    **dict.fromkeys(
        (
            "recompute-modules",
            "deepspeed-activation-checkpointing",
            "partition-activations",
            "no-overlap-p2p-communication",
        ),
        "has no effect with these settings",
    ),
}
_UNMODELLED_REASONS: Mapping[str, str] = {
    "step-batch-size-schedule": (
        "batch size ramp-up is not modelled; the full batch is used from the first step"
    ),
    **dict.fromkeys(
        ("window-size", "sliding-window"), "sliding-window attention is modelled as full attention"
    ),
    "spec": "custom layer specs are not modelled; the default GPT layer is assumed",
    "first-last-layers-bf16": "all layers are modelled in the same precision",
    "cpu-offloading-num-layers": "offloading some layers' activations is not modelled",
    "yaml-cfg": "Megatron-LM's YAML configs are not read",
}
_STRUCTURAL_OPTION = re.compile(r"moe|expert|lora|freeze|offload|glu|attention-|fsdp|zero")
"""In a log, only switches with such names can matter; the rest are mostly defaults."""


def report_unused_option(name: str, options: CommandOptions, builder: PlanBuilder) -> None:
    """Record a Megatron-LM option that has no plan key, with a warning if it may matter."""
    option_text = options.describe(name)
    reason = _NO_EFFECT_REASONS.get(name) or find_reason(name, _HARMLESS_PATTERNS)
    if name in _UNMODELLED_REASONS and not option_text.endswith(" 0"):
        builder.warn(option_text, _UNMODELLED_REASONS[name])
    elif options.has_defaults:
        if not reason and " " not in option_text and _STRUCTURAL_OPTION.search(name):
            builder.warn(option_text, REASON_UNRECOGNIZED)
    elif reason:
        builder.ignore(option_text, reason)
    else:
        builder.warn(option_text, REASON_UNRECOGNIZED)
