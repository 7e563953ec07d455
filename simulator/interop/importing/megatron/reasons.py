"""Why no key stands for an option of Megatron-LM, and what is assumed instead."""

from __future__ import annotations

from collections.abc import Mapping
from fnmatch import fnmatchcase

_LEARNING = "changes what is learned, not what a step costs"
_DATA = "data are there in time (`cluster.read_rate` bounds them)"
_APART = "no part of a step: logs, checkpoints, evaluation and ends"
_LAUNCH = "how processes are started and find each other"
_SMALL = "of no account in a step's time"
_OTHER = "not known here, and not priced"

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
    "untie-embeddings-and-output-weights": "GPTs here share the table of embeddings"
    " with the output, Llamas do not",
    "mtp-num-layers": "blocks that predict further tokens are left out",
    "hybrid-override-pattern": "layers with states are priced as blocks with attention:"
    ' a config.json in model.file, as file = "config.json", has them',
    "step-batch-size-schedule": "the whole batch from the first step on",
    "pipeline-model-parallel-layout": "blocks are divided evenly",
    "window-size": "attention looks back over all tokens",
    "overlap-param-gather": "parameters are gathered after the optimizer",
    "sequence-parallel": "nothing to divide without tensor ranks",
    "overlap-moe-expert-parallel-comm": "messages to experts are not hidden",
    "max-position-embeddings": "as many positions as tokens in a sample",
    "num-query-groups": "only with --group-query-attention",
    "tp-comm-overlap": "nothing to hide without tensor ranks that divide sequences",
    "recompute-modules": "what `recompute_granularity` says, and no module more",
    "spec": "the blocks of Megatron-LM's own GPT",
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
    'not known here, and not priced'
    """
    if option in _ALONE:
        return _ALONE[option]
    for reason, patterns in _REASONS.items():
        if any(fnmatchcase(option, pattern) for pattern in patterns):
            return reason
    return _OTHER
