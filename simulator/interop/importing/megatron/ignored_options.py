"""Explain why an imported Megatron-LM option is ignored, and what is assumed instead.

Source: NVIDIA/Megatron-LM @d98e8a64, `training/arguments.py` and the config classes behind it.
"""

from __future__ import annotations

from rehearsal.simulator.interop.importing.megatron.command_options import CommandOptions
from rehearsal.simulator.interop.importing.megatron.kernel_options import has_shared_experts
from rehearsal.simulator.interop.importing.plan_builder import (
    REASON_CONVERGENCE,
    REASON_DATA_LOADING,
    REASON_LAUNCHER,
    REASON_NEGLIGIBLE,
    REASON_OUTSIDE_STEP,
    PlanBuilder,
    find_reason,
)
from rehearsal.simulator.interop.importing.questions import (
    ASK_MODEL,
    ASK_OFFLOADED_ACTIVATIONS,
    ASK_OPTIMIZER,
    Question,
)
from rehearsal.simulator.interop.importing.unread_options import UnreadOptions

_REASON_NO_EFFECT = "has no effect with these settings"
_REASON_UNFUSED = "fused kernels are assumed, which need less time"
_DECISIVE_PATTERNS = {
    ASK_MODEL: "spec use-checkpoint-args yaml-cfg",
    ASK_OFFLOADED_ACTIVATIONS: "cpu-offloading* fine-grained-activation-offloading",
    ASK_OPTIMIZER: "main-params-dtype=fp16",
    Question(
        "parallelism.recompute",
        "the job stores its MLP's activations more compactly than any plan",
        "with the job's own, for an upper bound",
    ): "activation-func-fp8-input-store moe-paged-stash",
    Question(
        "model.kernels",
        "an unfused SwiGLU saves one more activation, but Megatron-LM's is modelled as fused",
        "with eager for an upper bound, or engine for a lower one",
    ): "no-bias-swiglu-fusion",
    Question(
        "parallelism.tensor",
        "the checkpoint, which sets the layout, is not read",
        "with its size, and set parallelism.pipeline too",
    ): "use-mp-args-from-checkpoint-args",
    Question(
        "training.fp8_param_gather",
        "quantized parameters are only modelled in FP8, under ZeRO-1 and without LoRA",
        "with false, for an upper bound",
    ): "fp[48]-param-gather",
}
_UNMODELLED_PATTERNS = {
    "batch size ramp-up is not modelled; the full batch is used from the first step": (
        "rampup-batch-size step-batch-size-schedule"
    ),
    "sliding-window attention is modelled as full attention": "window-size sliding-window",
    "attention is modelled across whole sequences": "dataloader-inter-document-masking",
    "the norms of queries and keys are only modelled with --set model.name=…": "qk-layernorm",
    "all layers are modelled in the same precision": "first-last-layers-bf16",
    "attention, residuals and the output layer are modelled in 16 bits": (
        "fp8-*-attention fp8-output-proj fp32-residual-connection"
    ),
    "shared experts are modelled without overlap, which takes longer": "moe-shared-expert-overlap",
    _REASON_UNFUSED: "no-bias-*-fusion no-rope-fusion no-masked-softmax-fusion",
    "registered and persistent communication buffers are not modelled": (
        "use-nccl-ub fsdp-double-buffer fsdp-manual-registration"
    ),
    "the time to free and reallocate memory is not modelled": "empty-unused-memory-level",
}
_HARMLESS_PATTERNS = {
    REASON_CONVERGENCE: (
        "lr lr-* min-lr decoupled-* weight-decay* start-weight-* end-weight-* adam-* sgd-*"
        " muon-momentum muon-*nesterov muon-*scale-* muon-coefficient-type clip-grad *init-method*"
        " seed loss-scale* initial-loss-* min-loss-* hysteresis override-*-scheduler"
        " use-checkpoint-*-scheduler warmup warmup-* moe-*-coeff moe-z-loss* mtp-loss-*"
        " moe-router-load-balancing-type moe-router-score-function moe-router-pre-softmax"
        " moe-router-*-scaling-factor moe-router-bias-update-rate moe-router-enable-expert-bias"
        " moe-token-drop-policy bert-no-binary-head rotary-* norm-epsilon layernorm-epsilon"
        " use-rope-scaling rope-* mscale* beta-* yarn-* calculate-per-token-loss reset-*"
        " eod-mask-loss no-weight-decay* apply-wd-* mup* lora-alpha skip-train-*"
        " universal-checkpoint finetune norm-target-loss"
    ),
    REASON_DATA_LOADING: (
        "data-[!p]* data-parallel-random-init *data-path split vocab-file merge-file tokenizer-*"
        " num-workers *-num-workers mock-data dataloader-* *-weighted-split-* *mmap* no-create-*"
        " tiktoken-* mask-prob short-seq-* vocab-extra-ids fim-* train-data valid-data"
        " legacy-tokenizer trust-remote-code train-data-* valid-data-* test-data-* dataset-* blend*"
        " per-split-* *-idx-path num-dataset-* loss-on-targets-only reweight-* no-data-sharding"
        " data-path[0-9]"
    ),
    REASON_OUTSIDE_STEP: (
        "log-* tensorboard-* wandb-* eval-* save* load load-safetensors load-main-params-* ckpt-*"
        " exit-* timing-* profile* no-load-* no-save-* dist-ckpt-* auto-detect-* async-save"
        " check-for-* no-check-* logging-* kill-switch-* codecarbon* use-dist-ckpt *one-logger*"
        " no-log-* record-* use-pytorch-profiler non-persistent-* pretrained-checkpoint"
        " straggler-* enable-ft-package calc-ft-timeouts error-injection-* inspect-*"
        " structured-logs* epochs fully-parallel-* verify-* use-persistent-ckpt-worker"
    ),
    REASON_LAUNCHER: (
        "master-* rdzv-* node-rank max-restarts tee local-rank distributed-timeout-* jobid wait"
        " local-addr"
        " kill-on-* ntasks* container-* mpi hostfile include launcher* standalone role"
        " use-mcore-models no-python membind cpunodebind physcpubind use-cpu-initialization"
        " lazy-mpu-* deepspeed-config no-requeue label output output-dir output-filename"
        " enable-experimental init-model-with-* nodes gres gpus* cpus-* cpu-bind export nv bind*"
        " allow-run-as-root mca no-container-* rm module te-rng-tracker force no-local-rank"
    ),
    REASON_NEGLIGIBLE: (
        "position-embedding-* no-position-* use-rotary-* embed-layernorm apply-layernorm-*"
        " apply-query-key-* no-query-key-* disable-bias-* add-qkv-bias attention-softmax-*"
        " manual-gc* fp8-amax-* fp8-margin fp8-interval no-persist-* sync-tp-* abort-on-*"
        " openai-gelu squared-relu gelu normalization softmax-type moe-per-layer-logging"
        " moe-router-dtype moe-router-padding-* ddp-average-in-collective ddp-pad-buckets-*"
    ),
    "the library's usual kernels and overlap are assumed": (
        "bias-*-fusion masked-softmax-fusion apply-rope-fusion gradient-accumulation-fusion"
        " use-fused-rmsnorm use-fused-swiglu use-fused-rotary-pos-emb"
        " align-* overlap-p2p-comm overlap-p2p-communication distributed-backend=nccl"
        " transformer-impl=transformer_engine main-params-dtype=fp32"
    ),
    "has no effect without the distributed optimizer": "overlap-param-gather",
    "has no effect without tensor parallelism": "sequence-parallel",
    "the number of position embeddings is taken to be the sequence length": (
        "max-position-embeddings"
    ),
    "has no effect without --group-query-attention": "num-query-groups",
    "has no effect without tensor and sequence parallelism": "tp-comm-overlap",
    _REASON_NO_EFFECT: (
        "recompute-modules deepspeed-activation-checkpointing partition-activations fp[48]-recipe"
        " no-overlap-p2p-communication distribute-*-activations no-gradient-accumulation-fusion"
        " checkpoint-in-cpu offload-modules"
    ),
}
_UNREAD_OPTIONS = UnreadOptions(
    _DECISIVE_PATTERNS,
    _UNMODELLED_PATTERNS,
    _HARMLESS_PATTERNS,
    "moe|expert|lora|freeze|offload|glu|attention-|fsdp|zero",
)


def is_listed_option(name: str) -> bool:
    """Return whether this module has a reason to ignore an option."""
    reason = find_reason(name, _UNMODELLED_PATTERNS | _HARMLESS_PATTERNS)
    question = find_reason(name, _DECISIVE_PATTERNS)
    return bool(reason or question)


def report_unused_options(options: CommandOptions, builder: PlanBuilder) -> None:
    """Record the options that have no plan key, with a warning for those that may matter."""
    for name in options.unread_names():
        line = options.describe(name)
        if name == "no-bias-swiglu-fusion" and not _saves_swiglu(options, builder):
            builder.warn(line, _REASON_UNFUSED)
        elif not _has_no_effect(name, options.peek(name), builder):
            _UNREAD_OPTIONS.report(name, line, builder, is_printed=options.has_defaults)
        elif not options.has_defaults:
            builder.ignore(line, _REASON_NO_EFFECT)


def _saves_swiglu(options: CommandOptions, builder: PlanBuilder) -> bool:
    is_recomputed = builder.values.get("parallelism.recompute") == "full"
    return options.mentions("swiglu") and not is_recomputed


def _has_no_effect(name: str, value: str, builder: PlanBuilder) -> bool:
    """Return whether an option that matters elsewhere leaves this job as the plan describes it."""
    match name:
        case "moe-shared-expert-overlap":
            return not ("training.moe_dispatcher" in builder.values and has_shared_experts(builder))
        case "moe-expert-capacity-factor" | "moe-router-topk":
            return not builder.has_experts()
        case "moe-pad-expert-input-to-capacity":  # `model.capacity_factor` implies it
            return True
        case "no-masked-softmax-fusion":
            default = "flash" if "training.library" in builder.values else "materialized"
            return bool(builder.values.get("model.attention", default) == "flash")
        case "megatron-fsdp-grad-comm-dtype":
            return value == builder.values.get("training.gradient_precision")
        case "spec":  # Megatron-Core's own GPT layers are what a plan has
            return value.startswith("megatron.core.models.gpt.gpt_layer_specs")
        case "qk-layernorm":
            return "model.kv_lora_rank" in builder.values or builder.has_user_model
    return False
