"""torchtune, whose recipes use PyTorch's FSDP directly.

Source: torchtune 0.6, `recipes/` and `models/*/_model_builders.py`.
"""

from __future__ import annotations

from rehearsal.simulator.planning.libraries.layout_rules import (
    SHARD_GROUP_SPLITS_CP,
    TP_WITH_LORA,
    has_experts,
    is_model_parallel,
)
from rehearsal.simulator.planning.libraries.layout_support_check import (
    LayoutConflict,
    LibrarySupport,
    PlanSections,
    is_hybrid_sharded,
)
from rehearsal.simulator.planning.libraries.memory_options import join_options
from rehearsal.simulator.planning.libraries.option_names import OptionNames
from rehearsal.simulator.planning.libraries.tool_record import Backend, FinetuningDefaults, Tool
from rehearsal.simulator.planning.libraries.trainer_backends import (
    spell_mesh,
    spell_micro_batch,
)

_OPTIONS = OptionNames(
    "{name}={value}",
    {
        "accumulation_steps": "gradient_accumulation_steps",
        "batch.micro": "batch_size",
        "batch.evaluation": "batch_size_val",
        "model.lora_rank": "model.lora_rank",
        "model.quantization=nf4": "model.quantize_base",
        "model.sequence_length": "tokenizer.max_seq_len",
        "parallelism.context": "context_parallel_dim",
        "parallelism.data": "data_parallel_replicate_dim",
        "parallelism.recompute": "enable_activation_checkpointing",
        "parallelism.reshard": "fsdp_reshard_after_forward",
        "parallelism.shard": "data_parallel_shard_dim",
        "parallelism.tensor": "tensor_parallel_dim",
        "training.offload_activations": "enable_activation_offloading",
        "training.offload_parameters": "fsdp_cpu_offload",
        "training.optimizer": "optimizer._component_",
        "training.optimizer_in_backward": "optimizer_in_bwd",
        "training.precision": "dtype",
    },
)
_override = _OPTIONS.format


def _spell_lora(plan: PlanSections) -> str:
    recipe = "single_device" if plan.cluster.num_devices == 1 else "distributed"
    task = "dpo" if plan.training.objective == "dpo" else "finetune"
    return join_options(
        f"tune run lora_{task}_{recipe} with the model's LoRA config",
        _override("model.lora_rank", plan.model.lora_rank),
        "model.lora_attn_modules=[q_proj,k_proj,v_proj,output_proj]",
        "model.apply_lora_to_mlp=true",
    )


def _spell_tensor_parallelism(plan: PlanSections) -> str:
    size = plan.parallelism.tensor
    name = "llama4.decoder_only" if has_experts(plan) else "llama3.base_llama"
    tp_plan = f"tensor_parallel_plan._component_=torchtune.models.{name}_tp_plan"
    return join_options(_override("parallelism.tensor", size), tp_plan if size > 1 else "")


_FSDP = Backend(
    # It wraps the embedding and the head only if the config lists them.
    job_defaults=lambda *_: {"parallelism.zero": 3, "parallelism.root_embeddings": True},
    support=LibrarySupport(
        version="torchtune 0.6",
        source="recipes/",
        zero_stages=(3,),
        features=("tensor", "context", "shard", "reshard"),
        conflicts=(
            TP_WITH_LORA,
            SHARD_GROUP_SPLITS_CP,
            LayoutConflict(
                "tensor",
                "tensor parallelism of other models than Llama",
                "remove the key",
                lambda plan, layout: (
                    layout.tensor > 1
                    and "llama" not in str(plan.model.name or plan.model.file).lower()
                ),
            ),
            LayoutConflict(
                "shard",
                "HSDP, tensor or context parallelism outside supervised fine-tuning",
                "remove those keys",
                lambda plan, layout: (
                    plan.training.objective != "supervised"
                    and (is_hybrid_sharded(layout) or is_model_parallel(layout))
                ),
            ),
        ),
    ),
    memory_options={
        **_OPTIONS.spell(
            *("model.sequence_length", "parallelism.context", "parallelism.reshard"),
            *("training.offload_activations", "training.optimizer_in_backward", "batch.evaluation"),
        ),
        "batch.micro": spell_micro_batch(_OPTIONS),
        "parallelism.recompute": _OPTIONS.spell_checkpointing(),
        "parallelism.shard": lambda plan: spell_mesh(_OPTIONS, plan),
        "parallelism.tensor": _spell_tensor_parallelism,
        "model.lora_rank": _spell_lora,
        "model.quantization": _override("model.quantization=nf4", "true"),
        "training.offload_parameters": lambda plan: (
            _override("training.offload_parameters", "true")
            if plan.parallelism.num_replicas > 1
            else None
        ),
        "training.optimizer": {
            "adam-8bit": join_options(
                _override("training.optimizer", "torchao.optim.AdamW8bit"), "remove optimizer.fused"
            )
        },
        "training.precision": {"bf16": _override("training.precision")},
    },
)
TORCHTUNE = Tool(
    name="torchtune",
    version="0.6",
    backends={"fsdp": _FSDP},
    option_names=_OPTIONS,
    stacks_experts=True,  # `modules/moe/experts.py`
    quantizes_with_torchao=True,
    finetuning=FinetuningDefaults(
        owner="torchtune",
        is_config_driven=True,
        has_fixed_option_names=True,
        trainer_names={
            _OPTIONS["batch.micro"]: "per_device_train_batch_size",
            _OPTIONS["model.sequence_length"]: "max_seq_len",
            "dataset.max_seq_len": "max_seq_len",
            "dataset.packed": "packing",
            _OPTIONS["model.lora_rank"]: "lora_rank",
            "model.use_dora": "use_dora",
            _OPTIONS["training.optimizer"]: "optim",
            _OPTIONS["parallelism.recompute"]: "gradient_checkpointing",
            _OPTIONS["training.offload_activations"]: "activation_offloading",
            _OPTIONS["training.offload_parameters"]: "fsdp_offload_params",
            _OPTIONS["parallelism.tensor"]: "tensor_parallel_size",
            _OPTIONS["parallelism.context"]: "context_parallel_size",
            _OPTIONS["parallelism.shard"]: "dp_shard_size",
            _OPTIONS["parallelism.data"]: "dp_replicate_size",
            _OPTIONS["training.precision"]: "mixed_precision",
            "compile.model": "compile",
        },
        micro_batch_size=1,
        evaluation_batch_size=None,
        evaluation_conditions=(("run_val_every_n_steps",),),
        has_checkpointing=False,
        defaults_to_fp32=True,
        loads_16_bit=True,
        has_master_weights=False,
        lora_rank=8,
        adapter_precision="base",
        has_double_quantization=True,
        has_quantization_methods=False,
        fsdp_library="fsdp",
        always_uses_fsdp=True,
        has_command_in_comments=True,
    ),
)
TOOLS = (TORCHTUNE,)
