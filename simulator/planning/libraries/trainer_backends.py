"""What the tools that are built on Hugging Face's Trainer share: its backends and config files.

Source: accelerate 1.16, `commands/launch.py`; DeepSpeed 0.20.3, `runtime/zero/config.py`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace

from rehearsal.models.transformer_layers.hf_implementation import LLAMA
from rehearsal.simulator.planning.libraries.computed_defaults import (
    LibraryDefaults,
    SectionValues,
    lookup_shape,
)
from rehearsal.simulator.planning.libraries.families.deepspeed import (
    CPU_OPTIMIZER,
    CPU_PARAMETERS,
    DEEPSPEED_OPTIONS,
    DEEPSPEED_SUPPORT,
    get_hpz_size,
)
from rehearsal.simulator.planning.libraries.families.huggingface import (
    ACCELERATE_OPTIONS,
    FSDP_SUPPORT,
    SYNC_EACH_BATCH,
    TRAINER_OPTIONS,
)
from rehearsal.simulator.planning.libraries.layout_rules import (
    TP_WITH_EXPERTS,
    TP_WITH_LORA,
    is_model_parallel,
)
from rehearsal.simulator.planning.libraries.layout_support_check import (
    LayoutConflict,
    PlanSections,
    is_hybrid_sharded,
)
from rehearsal.simulator.planning.libraries.memory_options import Spelling, join_options
from rehearsal.simulator.planning.libraries.option_names import OptionNames
from rehearsal.simulator.planning.libraries.tool_record import Backend
from rehearsal.topologies.hardware import FULL_PRECISIONS

Spellings = Mapping[str, Spelling | None]

_IN_DEEPSPEED = " (DeepSpeed config)"
DEEPSPEED_FILE = replace(DEEPSPEED_OPTIONS, template=DEEPSPEED_OPTIONS.template + _IN_DEEPSPEED)
ACCELERATE_FILE = replace(ACCELERATE_OPTIONS, template="{name}: {value} (accelerate config)")
TRAINER_YAML = replace(TRAINER_OPTIONS, template="{name}: {value}")
YAML_PRECISION = dict.fromkeys(("bf16", "fp16"), "{value}: true")


def is_supervised(values: SectionValues) -> bool:
    """Return whether a job runs a tool's SFT trainer."""
    return bool(values["training"]["objective"] == "supervised")


def default_lora_dropout(values: SectionValues) -> float | None:
    """Return the dropout of TRL's and ms-swift's adapters in supervised training."""
    return 0.05 if values["model"]["lora_rank"] and is_supervised(values) else None


def default_to_padding(values: SectionValues, padding: object) -> LibraryDefaults:
    """Return a tool's default of `batch.padding`, which a token budget replaces."""
    return {"batch.padding": None if values["batch"]["max_tokens"] else padding}


def default_to_flash_attention(values: SectionValues) -> LibraryDefaults:
    """Return the default of a tool that asks for FlashAttention 2, unless attention is eager."""
    is_eager = values["model"]["attention"] == "materialized"
    return {"training.attention_kernel": None if is_eager else "flash-2"}


FP32_MODEL_DEFAULTS: LibraryDefaults = {
    "training.parameter_precision": lambda values: (
        "fp32" if values["training"]["master_weights"] else None  # FSDP keeps no other copy
    ),
    "training.gradient_precision": "fp32",
    "training.foreach": True,
}
"""The defaults of an RL trainer that runs an fp32 model under FSDP's mixed precision."""


def default_to_reentrant(
    applies: Callable[[SectionValues], bool] = lambda _: True,
) -> LibraryDefaults:
    """Return the defaults of a tool that checkpoints with `use_reentrant=True` where `applies`."""

    def default_stops(values: SectionValues) -> bool | None:
        return False if values["parallelism"]["recompute"] == "full" and applies(values) else None

    return {"parallelism.recompute_stops": default_stops}


def spell_micro_batch(options: OptionNames) -> str:
    """Return the spelling of a micro-batch size that keeps the global batch."""
    accumulation = options.format("accumulation_steps", "{accumulation}")
    return join_options(options.format("batch.micro"), accumulation)


def spell_sync_each_batch(_: PlanSections) -> str:
    """Return the YAML with which FSDP reduce-scatters gradients after every micro-batch."""
    return TRAINER_YAML.format("parallelism.reduce_each", SYNC_EACH_BATCH)


def get_16_bit_dtype(plan: PlanSections) -> str:
    """Return PyTorch's name for the dtype of frozen weights."""
    return "float16" if plan.training.precision == "fp16" else "bfloat16"


def spell_4_bit_storage(plan: PlanSections) -> str:
    """Return the flag that stores 4-bit weights in a dtype that ZeRO-3 and FSDP can shard."""
    dtype = get_16_bit_dtype(plan)
    return TRAINER_OPTIONS.format("4_bit_storage", dtype) if plan.parallelism.zero == 3 else ""


def find_fsdp1_strategy(plan: PlanSections) -> str | None:
    """Return FSDP1's sharding strategy for a layout, or None if it runs on FSDP2."""
    layout = plan.parallelism
    if layout.zero == 2:
        return "SHARD_GRAD_OP"
    if layout.fsdp_version == 2:
        return None
    return "HYBRID_SHARD" if is_hybrid_sharded(layout) else "FULL_SHARD"


def spell_mesh(options: OptionNames, plan: PlanSections) -> str:
    """Return the data-parallel sizes of FSDP2's device mesh; empty if it has only one axis."""
    layout = plan.parallelism
    if not (is_hybrid_sharded(layout) or is_model_parallel(layout)):
        return ""
    return join_options(
        options.format("parallelism.data", layout.num_replicas // layout.shard),
        options.format("parallelism.shard", layout.shard // (layout.context * layout.expert)),
    )


def _spell_accelerate_sharding(plan: PlanSections) -> str:
    setting = ACCELERATE_FILE.format
    strategy = find_fsdp1_strategy(plan)
    if strategy:
        return join_options(
            setting("parallelism.fsdp_version", 1), setting("parallelism.zero", strategy)
        )
    return join_options(
        setting("parallelism.fsdp_version", 2),
        setting("parallelism.reshard", str(plan.parallelism.reshard).lower()),
        spell_mesh(ACCELERATE_FILE, plan),
    )


ACCELERATE_SPELLINGS: Spellings = {
    "training.library": join_options(
        ACCELERATE_FILE.format("backend", "FSDP"),
        ACCELERATE_FILE.format("wrap_policy", "TRANSFORMER_BASED_WRAP"),
    ),
    "parallelism.zero": _spell_accelerate_sharding,
    "parallelism.shard": _spell_accelerate_sharding,
    **ACCELERATE_FILE.spell("parallelism.reshard", "training.offload_parameters"),
}
OPTIMIZER_OFFLOAD = CPU_OPTIMIZER + _IN_DEEPSPEED
DEEPSPEED_SPELLINGS: Spellings = {
    **DEEPSPEED_FILE.spell("parallelism.zero", "parallelism.tensor", "training.offload_fraction"),
    "parallelism.shard": lambda plan: DEEPSPEED_FILE.format(
        "parallelism.shard", get_hpz_size(plan)
    ),
    "training.offload": OPTIMIZER_OFFLOAD,
    "training.offload_parameters": join_options(CPU_PARAMETERS + _IN_DEEPSPEED, OPTIMIZER_OFFLOAD),
}

# Source: ms-swift @3602360a, the manual of `deepspeed_autotp_size`.
_AUTO_TP_WITH_ZERO_3 = LayoutConflict(
    "zero",
    "AutoTP with ZeRO stage 3",
    "use zero = 2",
    lambda _, layout: layout.tensor > 1 and layout.zero == 3,
)
TRAINER_DEEPSPEED_SUPPORT = replace(
    DEEPSPEED_SUPPORT,
    features=("tensor", "context", "shard"),
    conflicts=(*DEEPSPEED_SUPPORT.conflicts, TP_WITH_LORA, TP_WITH_EXPERTS, _AUTO_TP_WITH_ZERO_3),
)
"""Pipelines need a model that is written for them, which those of transformers are not."""
_FSDP1_WITH_MESH = LayoutConflict(
    "shard",
    "FSDP1 with other parallelism, or with a shard group other than a node",
    "use fsdp_version = 2",
    lambda plan, layout: (
        layout.fsdp_version == 1
        and (
            is_model_parallel(layout)
            or layout.shard not in {layout.num_replicas, plan.cluster.gpus_per_node}
        )
    ),
)
TRAINER_FSDP_SUPPORT = replace(FSDP_SUPPORT, conflicts=(*FSDP_SUPPORT.conflicts, _FSDP1_WITH_MESH))


def _default_16_bit_kernels(values: SectionValues) -> str:
    """Select the kernels of a model that is loaded in 16 bits.

    `--bf16` turns autocast on even then. It runs `nn.LayerNorm` and `pow` in fp32, which changes
    nothing in models whose own RMSNorm upcasts anyway.
    """
    shape = lookup_shape(values)
    has_layer_norm = shape is not None and (shape.modeling or LLAMA).norm == "native"
    has_autocast = values["training"]["precision"] not in FULL_PRECISIONS
    return "huggingface-autocast" if has_layer_norm and has_autocast else "huggingface"


def list_trainer_backends(
    common: Backend, *, ddp: Backend, fsdp: Backend, deepspeed: Backend
) -> dict[str, Backend]:
    """Return a tool's backends by library.

    Args:
        common: The defaults and options of all backends. Its RL options add to the others.
        ddp, fsdp, deepspeed: The layouts, and the further defaults and options, of each backend.
    """

    def merge(own: Backend) -> Backend:
        options = {**common.memory_options, **own.memory_options}
        return replace(
            own,
            defaults={**common.defaults, **own.defaults},
            job_defaults=own.job_defaults or common.job_defaults,
            rl_defaults={**common.rl_defaults, **own.rl_defaults},
            memory_options=options,
            rl_memory_options={**options, **common.rl_memory_options},
        )

    sharded = {"hf-fsdp": fsdp, "deepspeed": deepspeed}
    selectable = tuple(
        name for name in sharded if "training.library" in sharded[name].memory_options
    )
    unsharded = merge(replace(ddp, alternatives=selectable))
    autocast_defaults = {"model.kernels": _default_16_bit_kernels, **unsharded.defaults}
    return {
        "hf-ddp": unsharded,
        "hf-ddp-5": replace(unsharded, defaults=autocast_defaults),
        "hf-fsdp": merge(fsdp),
        **dict.fromkeys(("deepspeed", "deepspeed-0.20"), merge(deepspeed)),
        "unsloth": merge(ddp),
    }
