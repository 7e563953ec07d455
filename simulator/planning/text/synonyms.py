"""Names that users may try for plan keys and values, for suggestions.

The records of libraries and tools supply their own option names. The tables here add the names of
programs without a record, and common variants. Names are compared in lower case, with `_` for `-`.
Unlike key aliases, a plan does not accept them.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import cache

from rehearsal.simulator.key_aliases import ALIASES
from rehearsal.simulator.planning.libraries.registry import LIBRARIES, TOOLS

KEY_SYNONYMS: dict[str, tuple[str, ...]] = {
    "model.layers": ("n_layers", "n_layer", "depth", "num_blocks", "n_blocks"),
    "model.hidden": ("d_model", "n_embd", "dim", "hidden_dim", "embed_dim", "width"),
    "model.heads": ("num_heads", "n_heads", "n_head"),
    "model.kv_heads": ("n_kv_heads", "num_kv_heads", "query_groups", "gqa"),
    "model.head_dim": ("d_head",),
    "model.feed_forward": ("ffn_dim", "d_ff", "ffn", "n_inner", "ffn_hidden"),
    "model.sequence_length": (
        *("seqlen", "max_seq_len", "block_size", "max_position_embeddings", "n_positions"),
        *("context_length", "tokens_per_sample"),
    ),
    "model.vocabulary": ("vocab", "padded_vocab_size", "n_vocab"),
    "model.attention": ("attn_implementation", "flash_attention"),
    "model.experts": ("n_experts", "moe_num_experts"),
    "model.top_k": ("topk", "moe_top_k"),
    "model.capacity_factor": ("expert_capacity",),
    "model.image": ("resolution", "img_size"),
    "batch.global": ("global_batch", "batch_size"),
    "batch.micro": (
        *("micro_batch", "microbatch", "microbatch_size", "local_batch_size"),
        *("device_batch_size", "per_gpu_batch_size"),
    ),
    "parallelism.tensor": (
        *("tp_size", "tp_degree", "tensor_parallel", "tensor_parallelism"),
        *("tensor_model_parallel", "mp", "mp_size"),
    ),
    "parallelism.pipeline": (
        *("pp_size", "pp_degree", "pipeline_parallel", "pipeline_parallelism", "num_stages"),
        "pipeline_model_parallel",
    ),
    "parallelism.context": (
        *("cp_size", "cp_degree", "context_parallel", "context_parallelism", "ring_attention"),
    ),
    "parallelism.data": (
        *("dp_size", "dp_degree", "data_parallel", "data_parallelism", "replicas", "ddp"),
        "dp_replicate",
    ),
    "parallelism.expert": ("ep_size", "ep_degree", "expert_parallel", "expert_parallelism"),
    "parallelism.expert_tensor": ("moe_tensor_parallel_size",),
    "parallelism.zero": ("zero_optimization", "stage", "sharding_strategy", "sharding"),
    "parallelism.shard": ("dp_shard", "shard_size", "hsdp", "zero_hpz_partition_size"),
    "parallelism.sequence": ("sequence_parallelism", "sp"),
    "parallelism.async_tensor": ("async_tp",),
    "parallelism.overlap_passes": ("moe_fb_overlap",),
    "parallelism.order": ("rank_order", "mesh_order"),
    "parallelism.virtual_stages": (
        *("vp", "interleave", "num_virtual_stages", "virtual_pipeline", "num_model_chunks"),
        *("virtual_pipeline_parallel_size", "chunks"),
    ),
    "parallelism.recompute": ("checkpointing", "activation_checkpoint", "recomputation", "remat"),
    "training.precision": ("torch_dtype", "mixed_precision", "amp", "params_dtype"),
    "training.gradient_precision": (
        *("grad_dtype", "grad_reduce_in_fp32", "mixed_precision_reduce", "main_grads_dtype"),
    ),
    "training.optimizer": ("optim", "optimizer_name", "optimizer_type"),
    "training.cuda_graph": ("cuda_graphs", "use_cuda_graph"),
    "synchronization.overlap": ("overlap_gradients", "delay_allreduce"),
    "synchronization.bucket": ("bucket_cap_mb", "allreduce_bucket_size"),
    "synchronization.algorithm": ("nccl_algo", "allreduce_algorithm"),
    "cluster.device": ("gpu_type", "device_type", "accelerator"),
    "parallelism.site_axis": ("axis", "crossing_axis"),
    "cluster.sites.count": ("num_sites", "datacenters", "data_centres"),
    "cluster.gpus": (
        *("world_size", "num_processes", "total_gpus", "num_gpus", "ngpu", "devices"),
        "num_devices",
    ),
    "cluster.nodes": ("n_nodes", "hosts", "machines"),
    "cluster.gpus_per_node": ("num_gpus_per_node", "gpus_per_host"),
    "cluster.fabric": ("nvlink", "intra_node", "intranode", "intra_node_link"),
    "cluster.peer_to_peer": ("nccl_p2p_disable", "p2p_disable", "gpudirect_p2p"),
    "cluster.network.link": ("interconnect", "inter_node", "internode", "network_link"),
    "cluster.network.nics_per_node": (
        *("nics", "num_nics", "adapters", "hcas", "num_hcas", "rails"),
    ),
    "cluster.network.oversubscription": ("oversubscription_ratio", "blocking_factor"),
    "run.tokens": ("total_tokens", "num_tokens", "token_budget"),
    "run.samples": ("total_samples",),
    "run.steps": ("num_steps", "total_steps", "training_steps", "iterations"),
    "run.epochs": ("num_epochs", "max_epochs"),
    "run.checkpoint_interval": ("save_interval", "checkpoint_every"),
    "cluster": ("hardware", "machine", "system"),
    "cluster.network": ("network", "fabric_network"),
    "training": ("train",),
    "synchronization": ("sync", "communication", "comm"),
    "parallelism": ("parallel", "mesh", "distributed", "strategy"),
    "model.lora_rank": ("lora", "lora_dim"),
    "model.quantization": ("qlora",),
    "cluster.nvls": ("nccl_nvls_enable", "sharp"),
    "cluster.network.window": ("nccl_buffsize", "buffsize", "tcp_wmem"),
    "cluster.network.queue_pairs": ("qps", "qps_per_connection", "nccl_ib_qps_per_connection"),
    "cluster.network.multipath": ("ecmp", "adaptive_routing", "load_balancing"),
    "cluster.network.sockets": ("nccl_socket_nthreads", "nccl_nsocks_perthread"),
    "training.offload": ("cpu_offload",),
    "training.ema": ("use_ema", "model_ema", "ema_decay"),
    "training.optimizer_in_backward": ("optimizer_in_bwd",),
    "model.num_labels": ("num_classes", "labels"),
}

_OPTIONS_BY_SETTING: dict[str, tuple[str, ...]] = {
    "parallelism.zero = 1": ("use_distributed_optimizer", "distributed_optimizer"),
    "parallelism.zero = 2": ("zero2",),
    "parallelism.zero = 3": ("fsdp", "fsdp2", "fully_shard", "zero3"),
    'model.kernels = "liger"': ("liger", "use_liger_kernel", "enable_liger_kernel"),
    'training.library = "unsloth"': ("unsloth", "use_unsloth"),
    'training.optimizer = "adam-bf16"': ("exp_avg_dtype", "exp_avg_sq_dtype", "moment_dtype"),
    'batch.padding = "packed"': ("packing", "sample_packing"),
    "model.decoder_length": ("max_target_length",),
    'model.kernels = "compiled"': ("compile", "torch_compile"),
    'training.precision = "bf16"': ("bf16", "bfloat16"),
    'training.precision = "fp16"': ("fp16", "half"),
    'training.precision = "fp8"': ("fp8", "float8"),
}

_NO_EFFECT_ADVICE = "it does not affect step time, so remove it"
ADVICE_BY_OPTION: dict[str, str] = {
    **{
        name: f"set {setting} instead"
        for setting, names in _OPTIONS_BY_SETTING.items()
        for name in names
    },
    **dict.fromkeys(
        (
            *("gradient_accumulation_steps", "gradient_accumulation", "accumulation"),
            *("num_microbatches", "microbatches", "grad_accum"),
        ),
        "it is derived as batch.global / (batch.micro * data-parallel size)",
    ),
    **dict.fromkeys(
        ("batch.tokens", "tokens_per_batch", "tokens_per_step", "global_tokens"),
        "batch sizes count sequences, so set batch.global to the tokens per step"
        " divided by model.sequence_length",
    ),
    **dict.fromkeys(
        (
            *("lr", "learning_rate", "weight_decay", "momentum", "beta1", "beta2"),
            *("eps", "warmup", "warmup_steps", "lora_alpha"),
            *("clip_grad", "gradient_clipping", "loss_scale", "dataset", "data_path"),
        ),
        _NO_EFFECT_ADVICE,
    ),
}

VALUE_SYNONYMS: dict[str, dict[str, str]] = {
    "precision": {
        **dict.fromkeys(("bfloat16", "torch.bfloat16", "bf16_mixed"), "bf16"),
        **dict.fromkeys(("float16", "half", "torch.float16", "fp16_mixed"), "fp16"),
        **dict.fromkeys(("float32", "float", "single", "torch.float32"), "fp32"),
        **dict.fromkeys(("tensorfloat32", "tensorfloat_32"), "tf32"),
        **dict.fromkeys(("float8", "e4m3", "fp8_e4m3", "fp8_hybrid"), "fp8"),
        **dict.fromkeys(("fp8_block", "blockwise", "fp8_blockwise"), "fp8-block"),
        **dict.fromkeys(("fp4", "e2m1"), "nvfp4"),
    },
    "objective": {
        **dict.fromkeys(("sft", "pretraining"), "supervised"),
        **dict.fromkeys(("ipo", "orpo", "simpo", "cpo"), "dpo"),
        **dict.fromkeys(("kd", "gkd"), "distillation"),
        **dict.fromkeys(("rloo", "dapo", "gspo"), "grpo"),
    },
    "optimizer": {
        **dict.fromkeys(("adamw", "fusedadam", "fused_adam"), "adam"),
        **dict.fromkeys(("adamw_torch", "adamw_torch_fused"), "adam"),
        **dict.fromkeys(("adamw_8bit", "adamw_bnb_8bit", "paged_adamw_8bit"), "adam-8bit"),
        **dict.fromkeys(("adamw_4bit", "adamw_torch_4bit"), "adam-4bit"),
    },
    "library": {
        **dict.fromkeys(("megatron", "megatron_core", "mcore"), "megatron-lm"),
        **dict.fromkeys(("torch_ddp", "pytorch_ddp", "torch", "pytorch"), "ddp"),
        **dict.fromkeys(("fsdp1", "fsdp2", "pytorch_fsdp", "torch_fsdp"), "fsdp"),
        **dict.fromkeys(("transformers", "hf", "huggingface", "hf_trainer"), "hf-ddp"),
        **dict.fromkeys(("composer", "mosaicml", "mpt"), "llm-foundry"),
        **dict.fromkeys(("tf", "distributed_tensorflow"), "tensorflow"),
    },
    "schedule": {
        **dict.fromkeys(("interleaved1f1b", "interleaved_1f1b", "vpp"), "interleaved"),
        **dict.fromkeys(("pipedream_flush", "one_f_one_b", "dapple"), "1f1b"),
        **dict.fromkeys(("zbvzerobubble", "zbv"), "zb-v"),
        **dict.fromkeys(("zb1p", "zbh1"), "zb-h1"),
        **dict.fromkeys(("zb2p", "zbh2"), "zb-h2"),
        "dual_pipe": "dualpipe",
        **dict.fromkeys(("dualpipev", "dual_pipe_v"), "dualpipe-v"),
    },
    "recompute": {
        **dict.fromkeys(("uniform", "block", "all", "true"), "full"),
        **dict.fromkeys(("false", "no", "off"), "none"),
        **dict.fromkeys(("op", "selective_op", "per_op_sac"), "operators"),
        "save_dot_with_context_except_mlp": "feed-forward",
        "save_qkv_proj": "all-but-qkv",
    },
    "attention": {
        **dict.fromkeys(
            ("flash_attention", "flash_attention_2", "flash_attn", "sdpa", "fused"), "flash"
        ),
        **dict.fromkeys(("eager", "math", "standard", "unfused"), "materialized"),
    },
    "context_method": {
        **dict.fromkeys(("p2p", "alltoall", "ring_attention"), "ring"),
        "allgather": "all-gather",
        **dict.fromkeys(("a2a", "deepspeed_ulysses"), "ulysses"),
    },
    "scheme": {
        "a": "all-at-once",
        "b": "in-turn",
        "c": "in-slices",
        **dict.fromkeys(("ddp", "allreduce", "nccl", "horovod", "bsp"), "all-reduce"),
        **dict.fromkeys(("ps", "parameter_servers"), "parameter-server"),
    },
}
VALUE_SYNONYMS["gradient_precision"] = VALUE_SYNONYMS["parameter_precision"] = VALUE_SYNONYMS[
    "precision"
]


def normalize_option(name: str) -> str:
    """Return a name in lower case, without leading dashes and with `_` for `-`.

    >>> normalize_option("--Micro-Batch-Size")
    'micro_batch_size'
    """
    return name.strip().lstrip("-").lower().replace("-", "_")


def _iter_recorded_options() -> Iterator[tuple[str, str]]:
    """Yield the option names in the records of tools and libraries, each with its plan key."""
    tables = [tool.option_names for tool in TOOLS.values()]
    tables += [table for library in LIBRARIES.values() for table in library.option_names]
    for table in tables:
        for key in table.names:
            if "." not in key:  # the option has no plan key
                continue
            for option in table.accepted(key):
                name = normalize_option(option.rpartition(".")[2])
                if "_" in name:  # a single word, such as `mode`, needs its section to be clear
                    yield name, key.partition("=")[0]


@cache
def _index_synonyms() -> Mapping[str, str]:
    tables = (*KEY_SYNONYMS.items(), *ALIASES.items())
    return dict(_iter_recorded_options()) | {name: key for key, names in tables for name in names}


def key_for_synonym(name: str) -> str | None:
    """Return the dotted plan key or section that other libraries call `name`.

    >>> key_for_synonym("TP"), key_for_synonym("colour")
    ('parallelism.tensor', None)
    """
    return _index_synonyms().get(normalize_option(name))


def advice_for_option(table: str, name: str) -> str | None:
    """Return advice for another library's option that has no equivalent plan key."""
    return ADVICE_BY_OPTION.get(f"{table}.{normalize_option(name)}") or ADVICE_BY_OPTION.get(
        normalize_option(name)
    )


def value_for_synonym(key: str, value: str) -> str | None:
    """Return the plan's term for another library's value of the undotted `key`.

    >>> value_for_synonym("precision", "bfloat16")
    'bf16'
    """
    return VALUE_SYNONYMS.get(key, {}).get(normalize_option(value))
