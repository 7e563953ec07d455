"""torchtitan, in three versions.

Source: torchtitan 0.2.2, `config`; torchtitan 0.4.0, `config` and
`torchtitan_recipes/models/llama3.py`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from rehearsal.simulator.planning.libraries.computed_defaults import (
    CONTIGUOUS_CP,
    LibraryDefaults,
    SectionValues,
    uses_tensor_parallelism,
)
from rehearsal.simulator.planning.libraries.families.pytorch import FSDP_DEFAULTS
from rehearsal.simulator.planning.libraries.layout_rules import (
    SHARD_GROUP_SPLITS_CP,
    ULYSSES_SPLITS_KV_HEADS,
    checkpoint_interval,
    has_experts,
    is_model_parallel,
    sequence_length,
    splits_kv_head,
)
from rehearsal.simulator.planning.libraries.layout_support_check import (
    LayoutConflict,
    LibrarySupport,
    PlanSections,
)
from rehearsal.simulator.planning.libraries.memory_options import MemoryOptions, Spelling
from rehearsal.simulator.planning.libraries.option_names import OptionNames
from rehearsal.simulator.planning.libraries.pytorch_pipeline_limits import (
    COMPILED_SPLIT_BACKWARD,
    TORCH_LIMITS,
)
from rehearsal.simulator.planning.libraries.record import Library, Successor
from rehearsal.simulator.planning.libraries.traits import Traits
from rehearsal.simulator.planning.model_setup.model_builder import build_model

FLEX_BLOCK_TOKENS = 128
"""Version 0.4 gives each CP rank whole blocks of FlexAttention."""


def reshards_by_default(pp_size: int) -> bool:
    """Return what the policy `default` means: a pipeline keeps its parameters gathered.

    Source: torchtitan 0.4.0, `distributed/fsdp.py`, `get_fsdp_reshard_after_forward_policy`;
        0.2.2, `models/llama3/infra/parallelize.py`.
    """
    return pp_size == 1


def _default_reshard(values: SectionValues) -> bool | None:
    """Return False where torchtitan does not reshard, otherwise None."""
    return None if reshards_by_default(values["parallelism"]["pipeline"]) else False


def _has_no_pipeline(values: SectionValues) -> bool | None:
    """Return True without a pipeline, when torchtitan can use CUDA graphs; otherwise None."""
    return values["parallelism"]["pipeline"] == 1 or None


def _has_no_expert_parallelism(values: SectionValues) -> bool | None:
    """Return True without EP, whose all-to-alls torchtitan cannot capture; otherwise None."""
    return values["parallelism"]["expert"] == 1 or None


def _default_unsharded_experts(values: SectionValues) -> int | None:
    """Return 1 if the EP group can include the TP ranks, otherwise None."""
    parallelism = values["parallelism"]
    if not parallelism["sequence"] or any(rule.expert for rule in parallelism["layers"]):
        return None
    tp_size = parallelism["tensor"]
    ep_size = parallelism["expert"]
    return 1 if tp_size > 1 and ep_size % tp_size == 0 else None


def _has_tied_embeddings(plan: PlanSections) -> bool:
    shape = build_model(plan.model).shape
    return shape is not None and shape.tied


def _model_name_starts_with(plan: PlanSections, *prefixes: str) -> bool:
    name = build_model(plan.model).name
    return name.lower().replace("_", "-").startswith(prefixes)


def _num_microbatches(plan: PlanSections) -> int:
    return plan.batch.global_ // (plan.batch.micro * plan.parallelism.data)


_TORCHTITAN: LibraryDefaults = {
    **FSDP_DEFAULTS,
    "model.kernels": "fused-norm",
    "training.gradient_precision": "fp32",
    "parallelism.reshard": _default_reshard,
    "parallelism.sequence": uses_tensor_parallelism,
    "parallelism.context_method": "all-gather",
    "parallelism.expert_tensor": _default_unsharded_experts,
    "parallelism.recompute": "operators",
    "parallelism.recompute_stops": False,
}
_TORCHTITAN_CONFLICTS = (
    *TORCH_LIMITS,
    SHARD_GROUP_SPLITS_CP,
    LayoutConflict(
        "tensor",
        "more tensor-parallel ranks than key-value heads",
        "lower tensor",
        lambda plan, layout: splits_kv_head(build_model(plan.model), layout.tensor),
    ),
    LayoutConflict(
        "shard",
        "a shard group that does not contain whole expert-parallel groups",
        "use a multiple of parallelism.expert",
        lambda _, layout: (
            layout.zero > 0
            and layout.shard
            * (layout.tensor if layout.has_unsharded_experts else 1)
            % layout.expert
            > 0
        ),
    ),
    LayoutConflict(
        "zero",
        "DDP combined with another kind of parallelism",
        "use zero = 3",
        lambda _, layout: (
            layout.zero == 0 and layout.num_replicas > 1 and is_model_parallel(layout)
        ),
    ),
    LayoutConflict(
        "context",
        "a sequence length that is not a multiple of 2 x tensor x context",
        "lower tensor or context",
        lambda plan, layout: (
            layout.tensor * layout.context > 1
            and sequence_length(plan) % (2 * layout.tensor * layout.context) > 0
        ),
    ),
    LayoutConflict(
        "schedule",
        "the 1f1b schedule with fewer micro-batches than stages",
        'lower batch.micro, or use "gpipe"',
        lambda plan, layout: (
            layout.schedule == "1f1b" and _num_microbatches(plan) < layout.pipeline
        ),
    ),
)
_TORCHTITAN_0_2_CONFLICTS = (
    LayoutConflict(
        "pipeline",
        "FP8 experts with pipeline or context parallelism",
        'set training.quantized = "dense"',
        lambda plan, layout: (
            layout.pipeline * layout.context > 1
            and plan.training.precision == "fp8"
            and plan.training.quantized != "dense"
            and has_experts(plan)
        ),
    ),
    LayoutConflict(
        "tensor",
        "tensor parallelism with compiled MXFP8 layers",
        "remove the key",
        lambda plan, layout: (
            layout.tensor > 1
            and plan.training.precision == "mxfp8"
            and plan.model.kernels == "compiled"
        ),
    ),
    LayoutConflict(
        "sequence",
        "tensor parallelism without sequence parallelism",
        "set sequence = true",
        lambda _, layout: layout.tensor > 1 and not layout.sequence,
    ),
    LayoutConflict(
        "expert_neighbours",
        "DeepEP with expert tensor parallelism",
        "set expert_tensor = 1",
        lambda _, layout: (
            layout.expert_neighbours > 1 and layout.tensor > 1 and not layout.has_unsharded_experts
        ),
    ),
    LayoutConflict(
        "pipeline",
        "pipeline parallelism for Qwen3 and gpt-oss",
        "remove the key",
        lambda plan, layout: (
            layout.pipeline > 1 and _model_name_starts_with(plan, "qwen3", "gpt-oss")
        ),
    ),
    LayoutConflict(
        "context",
        "context parallelism for DeepSeek and gpt-oss, which use FlexAttention",
        "remove the key",
        lambda plan, layout: (
            layout.context > 1 and _model_name_starts_with(plan, "deepseek", "gpt-oss")
        ),
    ),
)
_SUPPORT_0_2 = LibrarySupport(
    version="torchtitan 0.2.2, torch 2.13",
    source="torchtitan/: config/job_config.py, distributed/, models/*/infra/;"
    " torch/distributed/pipelining/schedules.py",
    zero_stages=(0, 3),
    features=(
        *("tensor", "pipeline", "context", "expert", "sequence", "expert_tensor"),
        *("expert_neighbours", "context_balanced", "shard", "reshard", "stages", "balance"),
    ),
    schedules=("1f1b", "gpipe", "interleaved", "zb-v", "dualpipe-v"),
    recompute_modes=("none", "operators", "full"),
    allows_overrides=lambda parallelism: checkpoint_interval(parallelism) is not None,
    conflicts=(*_TORCHTITAN_CONFLICTS, *_TORCHTITAN_0_2_CONFLICTS),
)
_SUPPORT_2026_08 = replace(
    _SUPPORT_0_2,
    version="torchtitan (b5bcd76c)",
    source="torchtitan/: config/configs.py, distributed/activation_checkpoint.py,"
    " models/common/decoder.py",
    features=(*_SUPPORT_0_2.features, "async_tensor"),
    recompute_modes=("none", "operators", "compiled-operators", "full"),
    allows_overrides=lambda _: False,
    conflicts=(
        *_TORCHTITAN_CONFLICTS,
        LayoutConflict(
            "recompute",
            'recompute = "compiled-operators" without compilation',
            'use "operators"',
            lambda plan, layout: (
                layout.recompute == "compiled-operators" and plan.model.kernels != "compiled"
            ),
        ),
        LayoutConflict(
            "expert_tensor",
            "sharding experts over both expert and tensor ranks",
            "set expert_tensor = 1",
            lambda _, layout: (
                min(layout.expert, layout.tensor) > 1 and not layout.has_unsharded_experts
            ),
        ),
    ),
)
_SUPPORT_0_4 = replace(
    _SUPPORT_2026_08,
    version="torchtitan 0.4.0",
    source="torchtitan/: config/validation.py, config/parallelism.py, config/transform/,"
    " distributed/activation_remat.py",
    features=(*_SUPPORT_0_2.features, "async_tensor"),
    context_methods=("all-gather", "ulysses"),
    sharded_scans=("decay", "delta"),
    recompute_modes=("none", "elementwise", "full"),
    conflicts=(
        # It compiles only functions without weights, which a split backward pass runs once.
        *(each for each in _SUPPORT_2026_08.conflicts if each is not COMPILED_SPLIT_BACKWARD),
        ULYSSES_SPLITS_KV_HEADS,
        LayoutConflict(
            "expert",
            "MoE layers with fewer expert-parallel than tensor-parallel ranks",
            "use a multiple of parallelism.tensor",
            lambda plan, layout: layout.expert < layout.tensor and has_experts(plan),
        ),
        LayoutConflict(
            "pipeline",
            "pipeline parallelism with tied embeddings or MTP layers",
            "remove the key",
            lambda plan, layout: (
                layout.pipeline > 1 and (bool(plan.model.mtp_layers) or _has_tied_embeddings(plan))
            ),
        ),
        LayoutConflict(
            "context",
            f"all-gather context parallelism without whole blocks of {FLEX_BLOCK_TOKENS} tokens",
            'lower context, or use context_method = "ulysses"',
            lambda plan, layout: (
                layout.context > 1
                and layout.context_method == "all-gather"
                and plan.batch.micro * sequence_length(plan) % (FLEX_BLOCK_TOKENS * layout.context)
                > 0
            ),
        ),
        LayoutConflict(
            "context_method",
            "Ulysses for gpt-oss",
            'use "all-gather"',
            lambda plan, layout: (
                layout.context > 1
                and layout.context_method == "ulysses"
                and _model_name_starts_with(plan, "gpt-oss")
            ),
        ),
    ),
)

TORCHTITAN_OPTIONS = OptionNames(
    "{name} = {value}",
    {
        "model.sequence_length": "training.seq_len",
        "batch.global": "training.global_batch_size",
        "batch.micro": "parallelism.pipeline_parallel_microbatch_size",
        "parallelism.tensor": "parallelism.tensor_parallel_degree",
        "parallelism.pipeline": "parallelism.pipeline_parallel_degree",
        "parallelism.context": "parallelism.context_parallel_degree",
        "parallelism.expert": "parallelism.expert_parallel_degree",
        "parallelism.expert_tensor": "parallelism.expert_tensor_parallel_degree",
        "parallelism.expert_imbalance=1": "debug.moe_force_load_balance",
        "parallelism.expert_neighbours": "parallelism.expert_parallel_comm_backend",
        "parallelism.data": "parallelism.data_parallel_replicate_degree",
        "parallelism.shard": "parallelism.data_parallel_shard_degree",
        "parallelism.reshard": "parallelism.fsdp_reshard_after_forward",
        "parallelism.async_tensor": "parallelism.enable_async_tensor_parallel",
        "parallelism.context_method": "parallelism.context_parallel_rotate_method",
        "parallelism.context_balanced": "parallelism.context_parallel_load_balancer",
        "parallelism.schedule": "parallelism.pipeline_parallel_schedule",
        "parallelism.recompute": "activation_checkpoint.mode",
        "parallelism.layers": "activation_checkpoint.selective_ac_option",
        "training.precision": "training.mixed_precision_param",
        "training.offload": "training.enable_cpu_offload",
        "run.steps": "training.steps",
        "local_batch_size": "training.local_batch_size",
        "stage_modules": "parallelism.module_fqns_per_model_part",
        "compile": "compile.enable",
        "compiled_components": "compile.components",
        "converters": "model.converters",
    },
)
TORCHTITAN_0_4_OPTIONS = OptionNames(
    "{name} = {value}",
    {
        "model.sequence_length": "training.max_context_length",
        "micro_batch_tokens": "training.num_tokens_per_microbatch_per_dp_rank",
        "step_tokens": "training.num_tokens_per_train_step",
        "num_microbatches": "parallelism.num_pp_microbatches",
        "stage_modules": "parallelism.pipeline_parallel_module_fqns_per_model_part",
        "parallelism.sequence": "parallelism.enable_sequence_parallel",
        "training.cuda_graph=false": "training.disable_cuda_graphs",
    },
)
"""The options that version 0.4 has renamed or added."""

TORCHTITAN_SCHEDULES: Mapping[str, tuple[str, ...]] = {
    "1f1b": ("1F1B",),
    "gpipe": ("GPipe",),
    "interleaved": ("Interleaved1F1B", "FlexibleInterleaved1F1B"),
    "zb-v": ("ZBVZeroBubble",),
    "dualpipe-v": ("DualPipeV",),
}

_option = TORCHTITAN_OPTIONS.format
_OPTIONS: Mapping[str, Spelling] = {
    "parallelism.zero": {3: _option("parallelism.shard", -1)},
    "parallelism.shard": _option("parallelism.data", "{shard_groups}"),
    "parallelism.reshard": _option("parallelism.reshard", '"always"'),
    **{
        f"parallelism.{axis}": _option(f"parallelism.{axis}")
        for axis in ("tensor", "pipeline", "context", "expert")
    },
    "parallelism.schedule": {"1f1b": _option("parallelism.schedule", '"1F1B"')},
    "training.offload_parameters": _option("training.offload", "true"),
}
_MEMORY_OPTIONS_0_2 = MemoryOptions(
    {
        **_OPTIONS,
        "batch.micro": lambda plan: _option(
            "batch.micro" if plan.parallelism.pipeline > 1 else "local_batch_size", plan.batch.micro
        ),
        "parallelism.recompute": {
            "operators": ", ".join(
                [
                    _option("parallelism.recompute", '"selective"'),
                    _option("parallelism.layers", '"op"'),
                ]
            ),
            "full": _option("parallelism.recompute", '"full"'),
        },
        "model.fused_loss": ", ".join(
            [_option("compile", "true"), _option("compiled_components", '["loss"]')]
        ),
        "model.sequence_length": _option("model.sequence_length"),
    }
)
_MEMORY_OPTIONS_0_4 = MemoryOptions(
    {
        **_OPTIONS,
        "batch.micro": TORCHTITAN_0_4_OPTIONS.format(
            "micro_batch_tokens", "{value} * max_context_length"
        ),
        "parallelism.recompute": {"full": "activation_remat = FullActivationRematConfig()"},
        "model.sequence_length": TORCHTITAN_0_4_OPTIONS.format("model.sequence_length"),
        "training.optimizer": {"adam-bf16": 'AdamW.Config(moment_dtype="bfloat16")'},
    }
)

_TRAITS = Traits(
    moe_router="torchtitan",
    moe_dispatchers=("deepep", "nccl"),
    moe_permutation="sorted-scatter",
    balances_round_robin=True,
    shards_experts_evenly=True,
)
_VERSION_0_2 = Library(
    name="torchtitan",
    defaults=_TORCHTITAN,
    traits=replace(
        _TRAITS,
        moe_permutation="padded-bmm",
        compiles_moe_dispatch=False,
        has_projection_modules=True,
        gathers_moe_tokens=True,
        expert_padding_release="torchtitan-0.2.2",
    ),
    support=_SUPPORT_0_2,
    option_names=(TORCHTITAN_OPTIONS,),
    memory_options=_MEMORY_OPTIONS_0_2,
    export_formats=("torchtitan",),
    successor=Successor("torchtitan-0.4", "torchtitan", since=(0, 4)),
)
LIBRARIES = (
    _VERSION_0_2,
    replace(
        _VERSION_0_2,
        name="torchtitan-0.2.2",
        traits=replace(
            _VERSION_0_2.traits,
            # Its `apply_fsdp` shards dimension 1 only under EP, which later commits corrected.
            shards_experts_evenly=False,
            expert_padding_release="",
            prefers_cudnn_attention=True,  # the first of its `sdpa_backends`
        ),
    ),
    Library(
        name="torchtitan-0.4",
        defaults={
            **_TORCHTITAN,
            # It compiles RoPE, SwiGLU and the loss, and the norm is fused.
            "model.kernels": "compiled",
            "model.fused_loss": True,
            "model.loss_chunks": 8,
            **CONTIGUOUS_CP,  # its `context_parallel_load_balancer` is None
            "parallelism.recompute": "elementwise",
            "training.cuda_graph": _has_no_expert_parallelism,
            "training.fused_accumulation": lambda values: not values["parallelism"]["async_tensor"],
        },
        # Its variable-length attention calls FlashAttention 3, where the GPU has it.
        traits=replace(
            _TRAITS,
            compiles_moe_dispatch=False,
            moe_dispatchers=("hybridep", *_TRAITS.moe_dispatchers),
            attention_kernel="flash-3",
            defers_hsdp_all_reduce=True,  # `set_requires_all_reduce` in `training_engine.py`
        ),
        support=_SUPPORT_0_4,
        option_names=(TORCHTITAN_0_4_OPTIONS,),
        memory_options=_MEMORY_OPTIONS_0_4,
        export_formats=("torchtitan-0.4",),
    ),
    Library(
        name="torchtitan-2026-08",
        defaults={
            **_TORCHTITAN,
            "training.cuda_graph": _has_no_pipeline,
            "model.loss_chunks": 8,
        },
        traits=replace(_TRAITS, prefers_cudnn_attention=True),
        support=_SUPPORT_2026_08,
    ),
    replace(
        _VERSION_0_2,
        name="torchtitan-compiled",
        defaults={
            **_TORCHTITAN,
            "model.kernels": "compiled",
            "model.fused_loss": True,
            "parallelism.recompute": "compiled-operators",
        },
        traits=replace(_VERSION_0_2.traits, compiles_blocks=True),
        support=replace(
            _SUPPORT_0_2,
            features=(*_SUPPORT_0_2.features, "async_tensor"),
            recompute_modes=("none", "operators", "compiled-operators", "full"),
        ),
    ),
)
