"""Axolotl.

Source: Axolotl 0.18, `utils/schemas/`, `utils/distributed.py` and `integrations/`.
"""

from __future__ import annotations

from dataclasses import replace

from rehearsal.simulator.planning.libraries.computed_defaults import LibraryDefaults, SectionValues
from rehearsal.simulator.planning.libraries.families.huggingface import (
    CP_WITH_WINDOWS,
    DDP_SUPPORT,
    TRAINER_OPTIONS,
    spell_8_bit_adam,
)
from rehearsal.simulator.planning.libraries.layout_rules import FSDP_WITH_INT8
from rehearsal.simulator.planning.libraries.layout_support_check import LayoutConflict, PlanSections
from rehearsal.simulator.planning.libraries.memory_options import join_options
from rehearsal.simulator.planning.libraries.option_names import OptionNames
from rehearsal.simulator.planning.libraries.tool_record import Backend, FinetuningDefaults, Tool
from rehearsal.simulator.planning.libraries.tools.hf_trainer import FSDP
from rehearsal.simulator.planning.libraries.trainer_backends import (
    DEEPSPEED_SPELLINGS,
    TRAINER_DEEPSPEED_SUPPORT,
    TRAINER_FSDP_SUPPORT,
    YAML_PRECISION,
    default_to_reentrant,
    find_fsdp1_strategy,
    is_supervised,
    list_trainer_backends,
    spell_mesh,
    spell_micro_batch,
    spell_sync_each_batch,
)
from rehearsal.simulator.planning.sections.section import DERIVED

_OPTIONS = OptionNames(
    "{name}: {value}",
    {
        "model.name": "base_model",
        "model.sequence_length": "sequence_len",
        "model.lora_targets=all": "lora_target_linear",
        "model.quantize_experts": "quantize_moe_experts",
        "batch.micro": "micro_batch_size",
        "batch.evaluation": "eval_batch_size",
        "batch.padding=packed": "sample_packing",
        "batch.padding=none": "batch_flattening",
        "parallelism.data": "dp_replicate_size",
        "parallelism.shard": "dp_shard_size",
        "parallelism.tensor": "tensor_parallel_size",
        "parallelism.context": ("context_parallel_size", "sequence_parallel_degree"),
        "parallelism.expert": "expert_parallel_size",
        "parallelism.fsdp_version": "fsdp_version",
        "parallelism.reshard": "fsdp_config.reshard_after_forward",
        "training.offload_parameters": "fsdp_config.offload_params",
        "training.optimizer": "optimizer",
        "method": "adapter",
    },
)
_KEYS = replace(_OPTIONS, names={**TRAINER_OPTIONS.names, **_OPTIONS.names})
_key = _KEYS.format
_FLASH_ATTENTION = _key("training.attention_kernel", "flash_attention_2")


def _default_fused_lora(values: SectionValues) -> bool | None:
    """Return True where `check_auto_enable_lora_kernels` switches its LoRA kernels on."""
    model = values["model"]
    is_supported = model["quantization"] != "int8" and values["parallelism"]["fsdp_version"] == 2
    return True if model["lora_rank"] and is_supported and is_supervised(values) else None


def _default_master_weights(values: SectionValues) -> bool | None:
    """Return False under FSDP2, whose patch in Axolotl omits accelerate's upcast to fp32."""
    layout = values["parallelism"]
    is_bf16 = values["training"]["precision"] in {"bf16", "fp8"}
    is_fsdp2 = layout["fsdp_version"] == 2 and layout["zero"] != 2
    return False if is_fsdp2 and is_bf16 and not values["model"]["lora_rank"] else None


def _list_fsdp_job_defaults(_: Tool, values: SectionValues) -> LibraryDefaults:
    """Return FSDP1, unless the layout needs the device mesh of FSDP2."""
    layout = values["parallelism"]
    cluster = values["cluster"]
    node_size = cluster["gpus_per_node"]
    has_mesh = layout["shard"] not in {DERIVED, node_size, cluster["nodes"] * node_size} or any(
        layout[axis] > 1 for axis in ("tensor", "context", "expert")
    )
    return {"parallelism.zero": 3, "parallelism.fsdp_version": 2 if has_mesh else 1}


def _spell_plugin(name: str) -> str:
    return f"add axolotl.integrations.{name} to plugins"


def _spell_liger(plan: PlanSections) -> str | None:
    """Return None outside supervised training without TP, where Liger's loss does not run."""
    if plan.training.objective != "supervised" or plan.parallelism.tensor > 1:
        return None
    # Only one patch of the loss is allowed.
    loss = [] if plan.model.fused_loss else ["fused_linear_cross_entropy"]
    switches = (f"liger_{name}: true" for name in ("rope", "rms_norm", "glu_activation", *loss))
    return join_options(_spell_plugin("liger.LigerPlugin"), *switches)


def _spell_fsdp(plan: PlanSections) -> str:
    if strategy := find_fsdp1_strategy(plan):
        return join_options(
            _key("parallelism.fsdp_version", 1), f"fsdp: [{strategy.lower()}, auto_wrap]"
        )
    return join_options(
        _key("parallelism.fsdp_version", 2),
        _key("parallelism.reshard", str(plan.parallelism.reshard).lower()),
        spell_mesh(_KEYS, plan),
    )


def _spell_deepspeed(plan: PlanSections) -> str:
    # Its `zero2.json` offloads the optimizer.
    return f"deepspeed: deepspeed_configs/zero{3 if plan.parallelism.zero == 3 else 1}.json"


_CONFLICTS = (
    LayoutConflict(
        "tensor",
        "tensor parallelism with Liger",
        "remove the key",
        lambda plan, layout: layout.tensor > 1 and plan.model.kernels == "liger",
    ),
    LayoutConflict(
        "context",
        "context parallelism with several packed sequences in a micro-batch",
        "use batch.micro = 1",
        lambda plan, layout: (
            layout.context > 1 and plan.batch.padding == "packed" and plan.batch.micro > 1
        ),
    ),
)
_COMMON = Backend(
    defaults={
        "model.fused_lora": _default_fused_lora,
        "training.expandable_segments": True,  # `set_pytorch_cuda_alloc_conf`
        **default_to_reentrant(is_supervised),
    },
    memory_options={
        **_KEYS.spell("model.sequence_length", "batch.evaluation"),
        # With `true`, offloading would replace checkpointing under LoRA.
        "training.offload_activations": _key("training.offload_activations", "hidden_states"),
        "batch.micro": spell_micro_batch(_KEYS),
        "parallelism.recompute": _KEYS.spell_checkpointing(),
        "parallelism.context": join_options(_key("parallelism.context"), _FLASH_ATTENTION),
        "model.attention": _FLASH_ATTENTION,
        "model.kernels": _spell_liger,
        "model.lora_rank": lambda plan: join_options(
            _key("method", "qlora" if plan.model.quantization == "nf4" else "lora"),
            _key("model.lora_rank", plan.model.lora_rank),
            f"lora_alpha: {plan.model.lora_rank}",  # it has no default
            _key("model.lora_targets=all", "true"),
        ),
        "model.quantization": join_options(
            _key("method", "qlora"),
            _key("model.quantization=nf4", "true"),
            _key("model.quantization=int8", "false"),
        ),
        "model.quantize_experts": _key("model.quantize_experts", "true"),
        "training.precision": YAML_PRECISION,
        "training.reference_model": {
            "precomputed": _key("training.reference_model=precomputed", "true")
        },
    },
)
# `monkeypatch/fsdp2_qlora.py` teaches FSDP2 to shard int8 weights.
_REPLACED_CONFLICTS = (FSDP_WITH_INT8, CP_WITH_WINDOWS)  # its CP calls ring-flash-attn instead
_FSDP1_WITH_INT8 = FSDP_WITH_INT8._replace(
    name="sharding bitsandbytes' int8 weights with FSDP1",
    hint="use zero = 3 and fsdp_version = 2",
    applies=lambda plan, layout: (
        find_fsdp1_strategy(plan) is not None and FSDP_WITH_INT8.applies(plan, layout)
    ),
)
_SHARDED_SCANS = ("decay",)  # `monkeypatch/models/mamba_utils.py`
_EXPERT_OPTIONS = join_options(
    _spell_plugin("expert_parallel.ExpertParallelPlugin"), _key("parallelism.expert")
)
_DDP = Backend(
    support=replace(
        DDP_SUPPORT,
        features=("context", "expert"),
        context_methods=("ring",),
        sharded_scans=_SHARDED_SCANS,
        conflicts=(*DDP_SUPPORT.conflicts, *_CONFLICTS),
    ),
    memory_options={**spell_8_bit_adam(_KEYS), "parallelism.expert": _EXPERT_OPTIONS},
)
_FSDP = Backend(
    defaults={**FSDP.defaults, "training.master_weights": _default_master_weights},
    job_defaults=_list_fsdp_job_defaults,
    patched_keys=frozenset({"training.master_weights"}),
    support=replace(
        TRAINER_FSDP_SUPPORT,
        features=(*TRAINER_FSDP_SUPPORT.features, "expert"),
        context_methods=("ring",),
        sharded_scans=_SHARDED_SCANS,
        conflicts=(
            *(each for each in TRAINER_FSDP_SUPPORT.conflicts if each not in _REPLACED_CONFLICTS),
            _FSDP1_WITH_INT8,
            *_CONFLICTS,
        ),
    ),
    memory_options={
        **_KEYS.spell("parallelism.tensor", "parallelism.reshard", "training.offload_parameters"),
        "training.library": "fsdp_config.auto_wrap_policy: TRANSFORMER_BASED_WRAP",
        "parallelism.zero": _spell_fsdp,
        "parallelism.shard": _spell_fsdp,
        "parallelism.expert": _EXPERT_OPTIONS,
        "parallelism.recompute": {
            "full": _key("parallelism.recompute", "true"),
            "none": join_options(
                _key("parallelism.recompute", "false"),
                "fsdp_config.activation_checkpointing: false",
            ),
        },
        "parallelism.reduce_each": spell_sync_each_batch,
    },
)
_DEEPSPEED = Backend(
    support=replace(
        TRAINER_DEEPSPEED_SUPPORT,
        context_methods=("ring",),
        sharded_scans=_SHARDED_SCANS,
        conflicts=(*TRAINER_DEEPSPEED_SUPPORT.conflicts, *_CONFLICTS),
    ),
    memory_options={
        **DEEPSPEED_SPELLINGS,
        **_KEYS.spell("parallelism.tensor"),
        "training.library": _spell_deepspeed,
    },
)
_BACKENDS = list_trainer_backends(_COMMON, ddp=_DDP, fsdp=_FSDP, deepspeed=_DEEPSPEED)
AXOLOTL = Tool(
    name="axolotl",
    # `utils/ctx_managers/sequence_parallel.py` cuts the sequence, and zigzag kernels are off.
    backends={name: backend.with_contiguous_cp() for name, backend in _BACKENDS.items()},
    option_names=_OPTIONS,
    option_defaults={_OPTIONS["model.sequence_length"]: 512},
    host_loading=join_options(  # `_build_model` in `loaders/model.py`
        "qlora_sharded_model_loading: true", "fsdp_config.cpu_ram_efficient_loading: true"
    ),
    finetuning=FinetuningDefaults(
        owner="Axolotl",
        is_config_driven=True,
        has_fixed_option_names=True,
        micro_batch_size=1,
        evaluation_batch_size=None,
        evaluation_conditions=(
            ("val_set_size", "test_datasets"),
            ("eval_strategy", "evaluation_strategy", "eval_steps", "evals_per_epoch"),
        ),
        local_batch_option="batch_size",
        has_checkpointing=False,
        enables_bf16=True,
        loads_16_bit=True,
        has_double_quantization=True,
        fsdp_options_enable_fsdp=True,
    ),
)
TOOLS = (AXOLOTL,)
