"""Why no key stands for an option of Megatron-LM, and what is assumed instead."""

from __future__ import annotations

from collections.abc import Mapping
from fnmatch import fnmatchcase

_LEARNING = "affects convergence, not step time"
_DATA = (
    "data loading is assumed not to stall training (to limit it, set cluster.read_rate)"
)
_APART = "outside the training step (logging, checkpoints, evaluation, exit conditions)"
_LAUNCH = "launcher, rendezvous and initialization options"
_SMALL = "negligible effect on step time"
_OTHER = "unrecognized option, ignored"

_REASONS: Mapping[str, tuple[str, ...]] = {
    _LEARNING: (
        *("lr", "lr-*", "min-lr", "decoupled-*", "weight-decay*", "start-weight-*"),
        *("end-weight-*", "adam-*", "sgd-*", "muon-*", "clip-grad", "init-method-*"),
        *("seed", "loss-scale*", "initial-loss-*", "min-loss-*", "hysteresis"),
        *("override-*", "use-checkpoint-*", "warmup", "moe-*-coeff", "moe-router-*"),
        *("bert-no-binary-head", "rotary-*", "norm-epsilon", "layernorm-epsilon"),
        *("use-rope-scaling", "rope-*", "mscale*", "beta-*", "yarn-*", "*-loss-coeff"),
        *("moe-z-loss*", "mtp-loss-*", "calculate-per-token-loss", "reset-*"),
        *("eod-mask-loss", "no-weight-decay*", "warmup-*", "curriculum*", "mup*"),
        *("skip-train-*", "universal-checkpoint", "finetune", "norm-target-loss"),
    ),
    _DATA: (
        *("data-*", "*data-path", "split", "vocab-file", "merge-file", "tokenizer-*"),
        *("num-workers", "*-num-workers", "mock-data", "dataloader-*", "*-split-*"),
        *("*mmap*", "no-create-*", "tiktoken-*", "mask-prob", "short-seq-*"),
        *("vocab-extra-ids", "legacy-tokenizer", "trust-remote-code", "train-data-*"),
        *("valid-data-*", "test-data-*", "dataset-*", "blend*", "per-split-*"),
        *("*-idx-path", "num-dataset-*", "loss-on-targets-only", "reweight-*"),
    ),
    _APART: (
        *("log-*", "tensorboard-*", "wandb-*", "eval-*", "save*", "load*", "ckpt-*"),
        *("exit-*", "timing-*", "profile*", "no-load-*", "no-save-*", "dist-ckpt-*"),
        *("auto-detect-*", "async-save", "check-for-*", "no-check-*", "logging-*"),
        *("kill-switch-*", "partial-*", "codecarbon*", "use-dist-ckpt", "one-logger*"),
        *("enable-one-logger", "record-*", "use-pytorch-profiler", "non-persistent-*"),
        *("pretrained-checkpoint", "checkpoint-*", "skip-casting-*", "straggler-*"),
        *("enable-ft-package", "calc-ft-timeouts", "error-injection-*", "inspect-*"),
        *("deepscale*", "fully-parallel-*", "verify-*", "ignore-unused-*"),
    ),
    _LAUNCH: (
        *("master-*", "rdzv-*", "node-rank", "max-restarts", "tee", "local-rank"),
        *("distributed-*", "jobid", "wait", "kill-on-*", "ntasks*", "container-*"),
        *("mpi", "hostfile", "include", "exclude", "launcher*", "standalone", "role"),
        *("use-mcore-models", "use-legacy-models", "transformer-impl", "no-python"),
        *("use-cpu-*", "lazy-mpu-*", "nccl-communicator-*", "high-priority-*"),
        *("deepspeed-config", "no-requeue", "label", "output*", "enable-experimental"),
        *("init-model-with-*", "te-rng-tracker", "force", "no-local-rank"),
    ),
    _SMALL: (
        *("position-embedding-*", "no-position-*", "use-rotary-*", "embed-layernorm"),
        *("apply-layernorm-*", "apply-query-key-*", "qk-layernorm", "disable-bias-*"),
        *("add-qkv-bias", "no-bias-*", "no-masked-*", "masked-softmax-*", "*-fusion"),
        *("attention-softmax-*", "manual-gc*", "empty-unused-*", "fp8-*", "fp4-*"),
        *("no-persist-*", "distribute-*", "sync-tp-*", "abort-on-*", "openai-gelu"),
        *("squared-relu", "onnx-safe", "fp32-residual-*", "no-rope-fusion", "gelu"),
        *("attention-backend", "cross-entropy-*", "use-nccl-ub", "no-scatter-*"),
        *("normalization", "softmax-type", "align-*", "overlap-p2p-*", "use-ring-*"),
    ),
}
_ALONE: Mapping[str, str] = {
    "untie-embeddings-and-output-weights": (
        "weight tying follows the model family: tied for GPT, untied for Llama"
    ),
    "mtp-num-layers": "multi-token prediction layers are not modelled",
    "hybrid-override-pattern": (
        "state-space layers are modelled as attention layers; to model them, set file"
        ' = "config.json" in [model] to a Hugging Face config'
    ),
    "step-batch-size-schedule": (
        "batch size ramp-up is not modelled; the full batch is used from the first step"
    ),
    "window-size": "sliding-window attention is modelled as full attention",
    "overlap-param-gather": (
        "the parameter all-gather is modelled after the optimizer step, without overlap"
    ),
    "sequence-parallel": "has no effect without tensor parallelism",
    "overlap-moe-expert-parallel-comm": (
        "expert-parallel all-to-all is modelled without overlap"
    ),
    "max-position-embeddings": (
        "the number of position embeddings is taken to be the sequence length"
    ),
    "num-query-groups": "has no effect without --group-query-attention",
    "tp-comm-overlap": "has no effect without tensor and sequence parallelism",
    "recompute-modules": (
        "per-module recomputation is not modelled; only --recompute-granularity is used"
    ),
    "spec": (
        "custom layer specs are not modelled; Megatron-LM's default GPT layer is"
        " assumed"
    ),
}
_ALONE = {
    **_ALONE,
    **dict.fromkeys(
        ("hybrid-layer-pattern", "hybrid-attention-ratio", "is-hybrid-model"),
        _ALONE["hybrid-override-pattern"],
    ),
}


def reason_for(option: str) -> str:
    """What is assumed where no key stands for an option.

    >>> reason_for("rampup-of-something")
    'unrecognized option, ignored'
    """
    if option in _ALONE:
        return _ALONE[option]
    for reason, patterns in _REASONS.items():
        if any(fnmatchcase(option, pattern) for pattern in patterns):
            return reason
    return _OTHER
