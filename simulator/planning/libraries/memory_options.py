"""The settings with which each training library saves GPU memory, in its own option names.

A plan key that a library's table lacks has no option there, and is never suggested for it.

Source: the versions in `supported_layouts.py`; TRL 1.20 for the options of its scripts.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from rehearsal.simulator.planning.libraries.layout_support_check import PlanSections

_Spelling = str | Mapping[Any, str] | Callable[[PlanSections], str]
"""A format string, one for each value, or a function. The fields are those of `format_option`."""


class MemoryOptions(NamedTuple):
    """How a training library is told to use less GPU memory.

    Fields:
        spellings: The library's options by plan key.
        alternatives: Libraries that run the same code, and that can shard or offload more.
    """

    spellings: Mapping[str, _Spelling]
    alternatives: tuple[str, ...] = ()

    def format_option(self, key: str, value: object, plan: PlanSections) -> str:
        """Return the options that give a plan key its value; empty if it has none of its own."""
        spelling = self.spellings.get(key, "")
        if isinstance(spelling, Mapping):
            spelling = spelling.get(value, "")
        if callable(spelling):
            return spelling(plan)
        accumulation = plan.batch.global_ // (plan.batch.micro * plan.parallelism.data)
        return spelling.format(value=value, accumulation=accumulation)

    def has_option(self, key: str, value: object) -> bool:
        """Return whether the library has an option that gives a plan key this value."""
        spelling = self.spellings.get(key)
        return value in spelling if isinstance(spelling, Mapping) else spelling is not None


def _format_trainer_precision(plan: PlanSections) -> str:
    return f"--{plan.training.precision} true"


_TRAINER: Mapping[str, _Spelling] = {
    "batch.micro": "--per_device_train_batch_size {value}"
    " --gradient_accumulation_steps {accumulation}",
    "parallelism.recompute": {"full": "--gradient_checkpointing true"},
    "model.attention": "--attn_implementation flash_attention_2",
    "model.kernels": "--use_liger_kernel true",
    "model.adapter_rank": "--use_peft true --lora_r {value} --lora_target_modules all-linear",
    "model.quantization": "--load_in_4bit true",
    "model.sequence_length": "--max_length {value}",
    "training.offload_activations": "--activation_offloading true",
    "training.optimizer": {"adam-8bit": "--optim adamw_bnb_8bit"},
    "training.precision": _format_trainer_precision,
    "training.reference_model": {"precomputed": "--precompute_ref_log_probs true"},
}
HF_DDP = MemoryOptions(_TRAINER, ("hf-fsdp", "deepspeed"))
HF_FSDP = MemoryOptions(
    {
        # bitsandbytes' optimizers do not take DTensors.
        **{key: _TRAINER[key] for key in _TRAINER if key != "training.optimizer"},
        "training.library": "distributed_type: FSDP",
        "parallelism.zero": {3: "fsdp_reshard_after_forward: true"},
        "parallelism.reshard": "fsdp_reshard_after_forward: true",
        "parallelism.shard": "parallelism_config_dp_replicate_size: 1",
        "parallelism.reduce_each": "--accelerator_config"
        """ '{{"gradient_accumulation_kwargs": {{"sync_each_batch": true}}}}'""",
        "parallelism.tensor": "parallelism_config_tp_size: {value}",
        "parallelism.context": "parallelism_config_cp_size: {value}",
        "training.offload_parameters": "fsdp_offload_params: true",
    },
    ("deepspeed",),
)
DEEPSPEED = MemoryOptions(
    {
        **{key: _TRAINER[key] for key in _TRAINER if key != "training.optimizer"},
        "training.library": "--deepspeed CONFIG",
        "parallelism.zero": "zero_optimization.stage: {value}",
        "parallelism.context": "sequence_parallel_size: {value}",
        "parallelism.expert": "expert_parallel.autoep_size: {value}",
        "training.offload": "zero_optimization.offload_optimizer.device: cpu",
        "training.offload_parameters": "zero_optimization.offload_param.device: cpu,"
        " zero_optimization.offload_optimizer.device: cpu",
    }
)
MEGATRON_DEEPSPEED = MemoryOptions(
    {
        "batch.micro": "--micro-batch-size {value}",
        "parallelism.recompute": {"full": "--checkpoint-activations"},
        "parallelism.zero": "zero_optimization.stage: {value}",
        "parallelism.tensor": "--tensor-model-parallel-size {value}",
        "parallelism.pipeline": "--pipeline-model-parallel-size {value}",
        "model.attention": "--use-flash-attn",
        "model.sequence_length": "--seq-length {value}",
        "training.offload": "--cpu-optimizer, zero_optimization.offload_optimizer.device: cpu",
    }
)
"""DeepSpeed with tensor or pipeline parallelism."""
UNSLOTH = MemoryOptions(
    {
        **{key: _TRAINER[key] for key in ("batch.micro", "training.optimizer")},
        "parallelism.recompute": {"full": 'use_gradient_checkpointing="unsloth"'},
        "training.offload_activations": 'use_gradient_checkpointing="unsloth"',
        "model.adapter_rank": "get_peft_model(r={value})",
        "model.quantization": "load_in_4bit=True",
        "model.sequence_length": "max_seq_length={value}",
    },
    HF_DDP.alternatives,
)
MEGATRON = MemoryOptions(
    {
        "batch.micro": "--micro-batch-size {value}",
        "parallelism.recompute": {
            "selective": "--recompute-granularity selective",
            "full": "--recompute-granularity full --recompute-method uniform"
            " --recompute-num-layers 1",
        },
        "parallelism.zero": {
            1: "--use-distributed-optimizer",
            2: "--use-megatron-fsdp --data-parallel-sharding-strategy optim_grads",
            3: "--use-megatron-fsdp --data-parallel-sharding-strategy optim_grads_params",
        },
        "parallelism.shard": "--num-distributed-optimizer-instances 1",
        "parallelism.balance": "--pipeline-model-parallel-layout from `simulate export`",
        "parallelism.sequence": "--sequence-parallel",
        "parallelism.tensor": "--tensor-model-parallel-size {value}",
        "parallelism.pipeline": "--pipeline-model-parallel-size {value}",
        "parallelism.context": "--context-parallel-size {value}",
        "parallelism.expert": "--expert-model-parallel-size {value}",
        "model.attention": "--attention-backend flash",
        "model.sequence_length": "--seq-length {value}",
        "training.offload": "--optimizer-cpu-offload --use-precision-aware-optimizer",
        "training.optimizer": {
            "adam-bf16": "--use-precision-aware-optimizer --exp-avg-dtype bf16"
            " --exp-avg-sq-dtype bf16"
        },
    }
)
"""NeMo and Megatron-Bridge have the same names, as fields of their configs."""
_TORCHTITAN: Mapping[str, _Spelling] = {
    "parallelism.zero": {3: "parallelism.data_parallel_shard_degree = -1"},
    "parallelism.shard": "parallelism.data_parallel_replicate_degree = 1",
    "parallelism.reshard": 'parallelism.fsdp_reshard_after_forward = "always"',
    **{
        f"parallelism.{axis}": f"parallelism.{axis}_parallel_degree = {{value}}"
        for axis in ("tensor", "pipeline", "context", "expert")
    },
    "training.offload_parameters": "training.enable_cpu_offload = true",
}
TORCHTITAN = MemoryOptions(
    {
        **_TORCHTITAN,
        "batch.micro": lambda plan: (
            f"parallelism.pipeline_parallel_microbatch_size = {plan.batch.micro}"
            if plan.parallelism.pipeline > 1
            else f"training.local_batch_size = {plan.batch.micro}"
        ),
        "parallelism.recompute": {
            "operators": 'activation_checkpoint.mode = "selective"',
            "full": 'activation_checkpoint.mode = "full"',
        },
        "model.fused_loss": 'compile.enable = true, compile.components = ["loss"]',
        "model.sequence_length": "training.seq_len = {value}",
    }
)
TORCHTITAN_0_4 = MemoryOptions(
    {
        **_TORCHTITAN,
        "batch.micro": "training.num_tokens_per_microbatch_per_dp_rank ="
        " {value} * max_context_length",
        "parallelism.recompute": {"full": "activation_remat = FullActivationRematConfig()"},
        "model.sequence_length": "training.max_context_length = {value}",
        "training.optimizer": {"adam-bf16": 'AdamW.Config(moment_dtype="bfloat16")'},
    }
)
_TORCH: Mapping[str, _Spelling] = {
    "batch.micro": "DataLoader(batch_size={value}), accumulating {accumulation} batches",
    "parallelism.recompute": {"full": "torch.utils.checkpoint on each layer"},
    "model.attention": "scaled_dot_product_attention",
    "model.sequence_length": "",
    "training.precision": "torch.autocast",
}
DDP = MemoryOptions(
    {**_TORCH, "training.optimizer": {"adam-8bit": "bitsandbytes.optim.AdamW8bit"}},
    ("fsdp", "deepspeed"),
)
FSDP = MemoryOptions(
    {
        **_TORCH,
        "training.library": "fully_shard on each layer",
        "parallelism.zero": {3: "fully_shard(reshard_after_forward=True)"},
        "parallelism.reshard": "fully_shard(reshard_after_forward=True)",
        "parallelism.shard": "fully_shard on a 1-D mesh",
        "parallelism.reduce_each": "set_requires_gradient_sync(True)",
        "training.offload_parameters": "fully_shard(offload_policy=CPUOffloadPolicy())",
    }
)
_LAYOUT_ONLY = MemoryOptions(
    dict.fromkeys(
        (
            *("batch.micro", "model.sequence_length", "parallelism.recompute", "parallelism.zero"),
            *("parallelism.shard", "parallelism.reshard", "parallelism.tensor"),
            *("parallelism.pipeline", "parallelism.context", "parallelism.expert"),
        ),
        "",
    )
)
"""For the other libraries, `LibrarySupport` decides, and the plan's keys name the settings."""
_OPTIONS_BY_LIBRARY: Mapping[str, MemoryOptions] = {
    **dict.fromkeys(("hf-ddp", "hf-ddp-5"), HF_DDP),
    **dict.fromkeys(("megatron-lm", "megatron-recipe", "nemo", "nemo-performance"), MEGATRON),
    **dict.fromkeys(("megatron-bridge", "megatron-bridge-performance"), MEGATRON),
    **dict.fromkeys(("torchtitan", "torchtitan-compiled"), TORCHTITAN),
    "torchtitan-0.4": TORCHTITAN_0_4,
    "hf-fsdp": HF_FSDP,
    "deepspeed": DEEPSPEED,
    "unsloth": UNSLOTH,
    "ddp": DDP,
    "fsdp": FSDP,
}


def get_memory_options(library: str, plan: PlanSections) -> MemoryOptions:
    """Return the memory options of a library, as it would run a plan's layout."""
    if library == "deepspeed" and plan.parallelism.tensor * plan.parallelism.pipeline > 1:
        return MEGATRON_DEEPSPEED
    return _OPTIONS_BY_LIBRARY.get(library, _LAYOUT_ONLY)
