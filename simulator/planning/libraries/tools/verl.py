"""verl: its RL trainers, and its supervised trainers.

Source: volcengine/verl @b178a3cd, `trainer/config/` (`_generated_ppo_*trainer.yaml`,
`sft_trainer.yaml`, `sft_trainer_engine.yaml`) and the configs in `experimental/one_step_off_policy`
and `fully_async_policy`.
"""

from __future__ import annotations

from rehearsal.simulator.planning.libraries.option_names import OptionNames
from rehearsal.simulator.planning.libraries.tool_record import Backend, FinetuningDefaults, Tool

ACTOR, MODEL, ROLLOUT = (f"actor_rollout_ref.{name}." for name in ("actor", "model", "rollout"))

VERL_OPTIONS = OptionNames(
    "{name}={value}",
    {
        "model.name": f"{MODEL}path",
        "model.adapter_rank": (f"{MODEL}lora_rank", f"{MODEL}lora.rank"),
        "model.adapter_matrices": f"{MODEL}target_modules",
        "model.kernels=liger": f"{MODEL}use_liger",
        "model.fused_loss": f"{MODEL}use_fused_kernels",
        "batch.micro": f"{ACTOR}ppo_micro_batch_size_per_gpu",
        "batch.padding=none": f"{MODEL}use_remove_padding",
        "parallelism.recompute": f"{MODEL}enable_gradient_checkpointing",
        "parallelism.shard": f"{ACTOR}fsdp_config.fsdp_size",
        "parallelism.reshard": f"{ACTOR}fsdp_config.reshard_after_forward",
        "training.offload_parameters": f"{ACTOR}fsdp_config.offload_policy",
        "training.offload_activations": f"{MODEL}enable_activation_offload",
        "rollout.prompts": "data.train_batch_size",
        "rollout.samples_per_prompt": f"{ROLLOUT}n",
        "rollout.max_response_length": "data.max_response_length",
        "rollout.tensor": f"{ROLLOUT}tensor_model_parallel_size",
        "rollout.memory_fraction": f"{ROLLOUT}gpu_memory_utilization",
        "rollout.cuda_graph=false": f"{ROLLOUT}enforce_eager",
        "rollout.max_sequences": f"{ROLLOUT}max_num_seqs",
        "rollout.max_staleness": "async_training.staleness_threshold",
        "rollout.in_flight_updates": "async_training.partial_rollout",
        "run.steps": "trainer.total_training_steps",
        "prompt_limit": "data.max_prompt_length",
        "prompts_per_update": f"{ACTOR}ppo_mini_batch_size",
        "token_budget": f"{ACTOR}ppo_max_token_len_per_gpu",
        "batches_per_update": "async_training.require_batches",
        "updates_per_sync": "async_training.trigger_parameter_sync_step",
        "trainer_nodes": "trainer.nnodes",
        "trainer_gpus_per_node": "trainer.n_gpus_per_node",
        "rollout_nodes": "rollout.nnodes",
        "rollout_gpus_per_node": "rollout.n_gpus_per_node",
    },
)
_DEFAULTS = {
    "model.adapter_matrices": "all-linear",
    "rollout.prompts": 1024,
    "rollout.samples_per_prompt": 1,
    "rollout.max_response_length": 512,
    "rollout.tensor": 2,
    "rollout.memory_fraction": 0.5,
    "rollout.max_sequences": 256,
    "rollout.max_staleness": 0.1,
    "prompt_limit": 512,
    "prompts_per_update": 256,
    "token_budget": 16384,
    "batches_per_update": 1,
    "updates_per_sync": 4,
    "trainer_nodes": 1,
    "trainer_gpus_per_node": 8,
    "rollout_nodes": 1,
    "rollout_gpus_per_node": 8,
}
VERL = Tool(
    name="verl",
    version="b178a3cd",
    backends={"hf-fsdp": Backend(), "megatron-lm": Backend()},
    option_names=VERL_OPTIONS,
    option_defaults={VERL_OPTIONS[key]: value for key, value in _DEFAULTS.items()},
    finetuning=FinetuningDefaults(
        has_fixed_option_names=True,
        trainer_names={
            "model.partial_pretrain": "model_name_or_path",
            "model.path": "model_name_or_path",
            "data.train_batch_size": "global_batch_size",
            "data.micro_batch_size_per_gpu": "per_device_train_batch_size",
            "model.enable_gradient_checkpointing": "gradient_checkpointing",
            "model.enable_activation_offload": "activation_offloading",
            "model.fsdp_config.cpu_offload": "fsdp_offload_params",
            "engine.offload_policy": "fsdp_offload_params",
            "engine.reshard_after_forward": "fsdp_reshard_after_forward",
            "engine.dtype": "mixed_precision",
            "ulysses_sequence_parallel_size": "sequence_parallel_size",
            "engine.ulysses_sequence_parallel_size": "sequence_parallel_size",
            "trainer.total_training_steps": "max_steps",
            "trainer.total_epochs": "num_train_epochs",
            "data.max_length": "max_length",
            **{
                f"model.{name}": name
                for name in ("lora_rank", "target_modules", "use_liger", "use_remove_padding")
            },
        },
        option_values={
            "global_batch_size": 256,
            "per_device_train_batch_size": 4,
            "max_length": 1024,
            "gradient_checkpointing": True,
            "target_modules": "all-linear",
            "mixed_precision": "bf16",
            "attn_implementation": "flash_attention_2",
            "use_fsdp": True,
        },
    ),
)
TOOLS = (VERL,)
