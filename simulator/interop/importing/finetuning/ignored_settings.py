"""Explain why an imported fine-tuning setting is ignored, and warn if that matters."""

from __future__ import annotations

import re
from collections.abc import Mapping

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

_UNMODELLED_PATTERNS: Mapping[str, str] = {
    "modules that are trained besides the LoRA adapters are not modelled": (
        "*modules_to_save additional_target"
    ),
    "partly frozen models are not modelled; all weights are trained": (
        "unfrozen_parameters freeze_* lisa_* *layers_to_transform"
    ),
    "DoRA is modelled as LoRA": "*use_dora",
    "these kernels are not modelled, and need less time or memory": (
        "unsloth_* lora_*_kernel cut_cross_entropy chunked_cross_entropy"
        " tiled_mlp liger_cross_entropy"
    ),
    "not modelled, so gradients need more memory than in the job": "optimizer_in_bwd",
    "this FSDP config was not found; pass it with --with FILE": "fsdp_config",
    "micro-batches of a token budget are modelled with a fixed number of samples": (
        "*use_dynamic_bsz auto_find_batch_size"
    ),
    "this file is not read, and may change the job": (
        "*_config_file *_cfg_file *args_file *params_file hparams_file"
    ),
}
_HARMLESS_PATTERNS: Mapping[str, str] = {
    REASON_CONVERGENCE: (
        "learning_rate lr lr_* *_lr warmup_* weight_decay adam_* max_grad_norm *seed clip_grad_norm"
        " gradient_clipping *epochs lora_alpha *dropout use_rslora loraplus_* neftune_* train_on_*"
        " label_smoothing* optimizer.* cosine_* shuffle loss_watchdog_* max_steps_per_epoch"
        " model.lora_alpha lora_fan_in_fan_out lora_bias early_stopping_* rope_* mask_history"
        " optim.* *.lora_alpha loss_scale"
        " min_lr* pref_* *_loss_only completion_only_* average_tokens_* pissa_*"
        " ema_decay model_ema_decay"
    ),
    REASON_DATA_LOADING: (
        "data data_[!p]* data_path dataloader* *_tag formatting messages *_data *_data_* *dataset*"
        " *_file *_files *tokenizer* *template* special_tokens tokens *num_workers preprocessing_*"
        " overwrite_cache *cache_dir max_samples max_train_samples lazy_* streaming"
        " remove_unused_columns val_* validation_* group_by_length system default_system_message"
        " is_*_derived_model sample_packing_* *split *splits *_file_dir processor_type *_column"
        " *_token *_tokens task_name *_key *_keys *_truncation data.truncation data.multiturn.*"
        " data.custom_cls.* data.*max_samples data.pad_mode *multiturn load_from_cache_file"
        " split_dataset_ratio *num_proc truncation_strategy"
    ),
    REASON_OUTSIDE_STEP: (
        "output* overwrite_output_dir log* save* *eval* wandb_* mlflow_* swanlab_* report_to"
        " run_name plot_loss hub_* push_to_hub hf_* do_* resume_* debug auto_resume_* load_best_*"
        " metric* greater_is_better checkpointer.* profiler* disable_tqdm lora_model_dir include_*"
        " use_wandb use_tensorboard predict_* with_tracking checkpointing_steps skip_memory_metrics"
        " trainer.* ckpt_* checkpoint.* load_checkpoint"
        " model_author zero3_save_16bit_model exp_name project*"
    ),
    REASON_LAUNCHER: (
        "compute_environment machine_rank main_* rdzv_* same_network tpu_* use_cpu num_machines"
        " num_processes gpu_ids downcast_bf16 enable_cpu_affinity master_* node_rank local_rank"
        " ddp_* deepspeed_*_launcher deepspeed_hostfile zero3_init_flag multi_gpu trust_remote_code"
        " *revision model_type base_model_config strict device config config_file standalone"
        " max_restarts tee role hostfile jobid wait low_cpu_mem_usage use_auth_token token"
        " model._component_ kill_on_* ntasks* container_* mpi cpus_per_task cpu_bind nodes gres"
        " gpus* use_env use_hf module *.trust_remote_code"
    ),
    REASON_NEGLIGIBLE: (
        "fsdp_* gradient_checkpointing_kwargs use_reentrant bnb_4bit_* plugins offload_*_device"
        " custom_sharded_layers* tensor_parallel_plan.* sdp_attention"
        " flash_attn_* use_cache pure_bf16 double_quant* heads_k_stride use_bnb_nested_quant"
        " use_nested_quant upcast_layernorm"
    ),
}
"""Space-separated glob patterns of option names, by the reason to ignore them."""
_STRUCTURAL_SWITCH = re.compile(
    r"^(use|enable)_(?!.*(reentrant|rslora|fast|cache)).*(lora|galore|badam|apollo|muon|pro$|moe)"
    r"|offload|^adafactor$|^split_batches$"
)


def report_unused_setting(
    name: str, line: str, builder: PlanBuilder, *, is_printed: bool = False
) -> None:
    """Record a fine-tuning setting that has no plan key, with a warning if it may matter.

    Args:
        is_printed: Whether it comes from a log. A log mostly prints defaults, which are not listed.
    """
    is_off = line.lower().endswith(("= false", "= 0", "= 0.0") if is_printed else "= false")
    unmodelled_reason = find_reason(name, _UNMODELLED_PATTERNS)
    if unmodelled_reason and not is_off:
        builder.warn(line, unmodelled_reason)
    elif is_printed:
        if line.endswith("= True") and _STRUCTURAL_SWITCH.search(name):
            builder.warn(line, REASON_UNRECOGNIZED)
    elif harmless_reason := find_reason(name, _HARMLESS_PATTERNS):
        builder.ignore(line, harmless_reason)
    elif is_off:
        builder.ignore(line, "switched off")
    else:
        builder.warn(line, REASON_UNRECOGNIZED)
