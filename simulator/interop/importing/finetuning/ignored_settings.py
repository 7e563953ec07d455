"""Explain why an imported fine-tuning setting is ignored, and ask or warn if that matters."""

from __future__ import annotations

from collections.abc import Mapping

from rehearsal.simulator.interop.importing.plan_builder import (
    REASON_CONVERGENCE,
    REASON_DATA_LOADING,
    REASON_LAUNCHER,
    REASON_NEGLIGIBLE,
    REASON_OUTSIDE_STEP,
)
from rehearsal.simulator.interop.importing.questions import (
    ASK_CHECKPOINTING,
    ASK_MICRO_BATCH,
    ASK_OPTIMIZER,
    ASK_TILED_MLP,
    ASK_TRAINED_WEIGHTS,
    Question,
)
from rehearsal.simulator.interop.importing.unread_options import UnreadOptions

_DECISIVE_PATTERNS: Mapping[Question, str] = {
    ASK_TRAINED_WEIGHTS: (
        "unfrozen_parameters freeze_parameters* trainable_parameters* freeze_layer* freeze_emb*"
        " freeze_backbone freeze_encoder freeze_llm freeze_language_model use_llama_pro use_badam"
        " lisa_n_layers lisa_activated_layers plugins=*spectrum* spectrum_top_fraction"
        " model.decoder_trainable=f[ar]*"
    ),
    ASK_OPTIMIZER: "galore_proj_type=[frl]* optimizer_cls* optimizer_class",
    ASK_TILED_MLP: "tiled_mlp",
    ASK_MICRO_BATCH: "*use_dynamic_bsz auto_find_batch_size batching_strategy",
    ASK_CHECKPOINTING: "vit_gradient_checkpointing=?* ac_mode selective_checkpointing",
    Question(
        "model.lora_rank",
        "DoRA is not modelled, and saves more activations than LoRA",
        "with its rank, for the lower bound that LoRA gives",
    ): "*use_dora",
    Question(
        "model.lora_rank",
        "a plan has adapters in all layers, which then all save activations",
        "with its rank, for an upper bound",
    ): "*layers_to_transform",
    Question(
        "training.offload_parameters",
        "a plan keeps either all weights on the host or none, but this job keeps some there",
        "with false for an upper bound, or true and parallelism.zero=3 for a lower one",
    ): "use_kt ple_cpu_offload layer_offloading",
    Question(
        "training.reference_model",
        "a plan keeps the teacher on the GPUs, sharded like the student",
        "with its name for that, or precomputed to leave it out",
    ): "offload_teacher_model teacher_deepspeed",
    Question(
        "model.loss_chunks",
        "a plan compares the logits of the whole vocabulary",
        "with 1 for an upper bound",
    ): "gkd_logits_topk",
    Question(
        "model.layers",
        "layers that skip tokens are not modelled",
        "with the model's own number, for an upper bound",
    ): "mixture_of_depths",
}
_UNMODELLED_PATTERNS: Mapping[str, str] = {
    "the plan has no encoder for this model": (
        "freeze_vi* freeze_aligner freeze_multi_modal_projector freeze_mm_modules image_max_*"
        " max_pixels"
    ),
    "these kernels are not modelled, and need less time": (
        "unsloth_* use_*kernels fused_attn_kernel flash_attn_* torch_compile torch_compile_mode"
        " shift_attn *float8_all_gather"
    ),
    "these plugins are not modelled": "plugins",
    "these tensors are modelled in the compute precision": (
        "upcast_* fp32_norms bnb_4bit_compute_dtype=float32"
    ),
    "FSDP is modelled with one unit per layer, and with prefetching": (
        "fsdp_auto_wrap_policy=[ns]* fsdp_min_num_params fsdp_backward_prefetch*=no_*"
        " fsdp_limit_all_gathers=false fsdp_ignored_modules"
    ),
    "this FSDP config was not found; pass it with --with FILE": "fsdp_config",
    "this file is not read, and may change the job": (
        "*_config_file *_cfg_file *args_file *params_file hparams_file"
    ),
}
_HARMLESS_PATTERNS: Mapping[str, str] = {
    REASON_CONVERGENCE: (
        "learning_rate lr lr_* *_lr warmup_* weight_decay adam_beta* adam_eps* max_grad_norm *seed"
        " clip_grad_norm gradient_clipping *epochs *lora_alpha *dropout *use_rslora loraplus_*"
        " lorap_lr_ratio neftune_* train_on_* label_smoothing* optim*.lr* optim*.weight_decay"
        " optim*.*betas optim*.*eps optim*.warmup_* optim*.clip_grad optim*.wd optim*.momentum"
        " optim*.nesterov optim*.ns_steps=5 cosine_* shuffle loss_watchdog_* max_steps_per_epoch"
        " lora_fan_in_fan_out lora_bias early_stop* rope_* mask_history loss_scale min_lr* eta_min"
        " pref_* *_loss_only *_only_loss average_tokens_* pissa_* ema_decay model_ema_decay"
        " *aux_loss_coef problem_type jagged_restart_* embedding_lr_scale fipo_* *_dft_loss"
    ),
    REASON_DATA_LOADING: (
        "data data_[!p]* data_path dataloader* *_tag formatting messages *_data *_data_* *dataset*"
        " *_file *_files *tokenizer* *template* *special_tokens tokens eot_tokens add_tokens"
        " *num_workers preprocessing_* overwrite_cache *cache_dir max_samples max_train_samples"
        " lazy_* streaming* *remove_unused_columns val_* validation_* default_system* system"
        " is_*_derived_model sample_packing_* split *train_split* *test_split* *_file_dir"
        " processor_type *_column columns *_token task_name *_key *_keys *_truncation"
        " data.truncation data.multiturn.* data.custom_cls.* data.*max_samples data.pad_mode"
        " *multiturn load_from_cache_file *num_proc truncation_strategy tokenized_path media_dir"
        " *buffer_size label_names collate_fn min_sample_len curriculum_sampling *_thinking*"
        " excess_length_strategy mix_strategy interleave_prob* disable_shuffling padding_side"
        " image_resize_algorithm *min_pixels image_folder image_aspect_ratio=[ps]* version=[pv]*"
    ),
    REASON_OUTSIDE_STEP: (
        "output output_dir output_path overwrite_output_dir log log_* logg* save* *eval* *wandb*"
        " *mlflow* *swanlab* *comet* *trackio* *otel_metrics* report_to name *run_name plot_loss"
        " hub_* push_to_hub hf_* do_train do_predict do_sample resume_* debug auto_resume_*"
        " load_best_* metric* greater_is_better *checkpointer.* profiler* disable_tqdm"
        " lora_model_dir include_* use_tensorboard predict_* with_tracking checkpointing_steps"
        " skip_memory_metrics trainer.* ckpt_* checkpoint.* load_checkpoint model_author"
        " zero3_save_16bit_model exp_name project* batch_size_val run_val_* merge_lora export_*"
        " sample_backend *max_new_tokens fsdp_*state_dict_type relora* add_version"
    ),
    REASON_LAUNCHER: (
        "compute_environment machine_rank main_* rdzv_* same_network tpu_* num_machines"
        " num_processes gpu_ids downcast_bf16 enable_cpu_affinity master_addr master_port node_rank"
        " local_rank ddp_timeout ddp_backend=nccl deepspeed_*_launcher deepspeed_hostfile"
        " zero3_init_flag multi_gpu *trust_remote_code *revision* model_type base_model_config"
        " strict device config config_file standalone max_restarts tee role hostfile jobid wait"
        " low_cpu_* use_auth_token token model._component_ kill_on_* ntasks* container_* mpi"
        " cpus_per_task cpu_bind nodes gres gpus* use_env use_hf module use_ray init_config.*"
        " fsdp_cpu_ram_efficient_loading fsdp_sync_module_states experimental_skip_move_to_device"
        " lora_on_cpu local_addr"
        " qlora_sharded_model_loading *init_weights peft_init_lora_weights lora_ga_* peft=*loftq*"
        " cls_model_config base_model_ignore_patterns *.dcp_path max_model_len"
        " pretrain_mm_mlp_adapter _description _requires _note _param_docs"
    ),
    REASON_NEGLIGIBLE: (
        "fsdp_auto_wrap_policy fsdp_transformer_* fsdp_*_prefetch* fsdp_limit_all_gathers"
        " fsdp_use_orig_params ddp_find_unused_parameters ddp_broadcast_buffers ddp_static_graph"
        " tensor_parallel_plan.* use_cache heads_k_stride resize_token_embeddings_to_32x"
        " resize_vocab flex_attn_compile_kwargs fp8_backend=torchao torch_compile_backend=inductor"
        " gptq_disable_exllama model_config={?output_router_logits?:?true} optimizer.fused"
        " quantizer.groupsize mm_vision_select_layer=-[12] mm_use_im_*"
    ),
    "layers that FlashAttention cannot run get SDPA anyway": "gemma4_hybrid_attn_impl",
    "samples are assumed to have no video": "video_*",
    "every token is assumed to have a label": "use_logits_to_keep",
    "the plan does not upcast them either": "embeddings_skip_upcast",
    "has no effect with these settings": (
        "bnb_4bit_* double_quant* use_bnb_nested_quant use_nested_quant offload_*_device"
        " fsdp_version fsdp_offload_params lora_*_kernel *modules_to_save additional_target"
    ),
    "only matters together with its method's switch": (
        "galore_* apollo_* badam_* lisa_* llamapro_* freeze_trainable_* freeze_extra_modules kt_*"
        " tiled_mlp_* optim_target_modules"
    ),
    "only matters with batch.mean_length, which assumes randomly drawn micro-batches": (
        "group_by_length group_by_modality_length"
    ),
}
_STRUCTURAL_SWITCH = (
    r"^(use|enable)_(?!.*(reentrant|rslora|fast|cache)).*(lora|galore|badam|apollo|muon|pro$|moe)"
    r"|offload|^adafactor$|^split_batches$"
)
report_unused_setting = UnreadOptions(
    _DECISIVE_PATTERNS, _UNMODELLED_PATTERNS, _HARMLESS_PATTERNS, _STRUCTURAL_SWITCH
).report
