"""Each library's own checks, applied to an exported text on the CPU."""

# ruff: noqa: PLC0415 - each check imports only its own library

import argparse
import dataclasses
import json
import os
import sys
import typing
from itertools import product
from unittest.mock import patch

import typing_extensions

from tests.exporting.jobs import layers_per_stage, run_script, trainer_arguments


def _program_arguments(script, folder, program):
    words = run_script(script, folder)
    processes = int(words[1]) * int(words[3])
    return processes, words[words.index(program) + 1 :]


def _check_megatron_stages(config, plan):
    from megatron.core import parallel_state
    from megatron.core.transformer.transformer_block import get_num_layers_to_build

    ranks, chunks = plan.parallelism.pipeline, plan.parallelism.virtual_stages
    virtual = config.virtual_pipeline_model_parallel_size
    parallel_state.set_virtual_pipeline_model_parallel_world_size(virtual)
    counts = []
    for chunk, rank in product(range(chunks), range(ranks)):
        parallel_state.set_pipeline_model_parallel_rank(rank)
        counts.append(get_num_layers_to_build(config, chunk if chunks > 1 else None, rank))
    assert counts == layers_per_stage(plan)


def check_megatron_core(plan, script, folder):
    """`TransformerConfig`, from the options that are named after its fields."""
    import torch
    from megatron.core.transformer import MLATransformerConfig, TransformerConfig
    from megatron.core.transformer.pipeline_parallel_layer_layout import PipelineParallelLayerLayout

    _, words = _program_arguments(script, folder, "pretrain_gpt.py")
    renamed = {
        "num_experts": "num_moe_experts",
        "num_virtual_stages_per_pipeline_rank": "virtual_pipeline_model_parallel_size",
    }
    given = {}
    for word, following in zip(words, [*words[1:], "--"], strict=True):
        if word.startswith("--"):
            name = word[2:].replace("-", "_")
            value = int(following) if following.isdigit() else following
            given[renamed.get(name, name)] = following.startswith("--") or value
    kind = MLATransformerConfig if "kv_lora_rank" in given else TransformerConfig
    names = {field.name for field in dataclasses.fields(kind)} - {"attention_backend"}
    values = {name: given[name] for name in names & given.keys()}
    if layout := values.get("pipeline_model_parallel_layout"):
        stages = PipelineParallelLayerLayout.get_num_stages_from_str(layout)
        chunks = stages // values["pipeline_model_parallel_size"]
        values["virtual_pipeline_model_parallel_size"] = chunks if chunks > 1 else None
    has_bias = "disable_bias_linear" not in given
    config = kind(**values, add_bias_linear=has_bias, pipeline_dtype=torch.bfloat16)
    _check_megatron_stages(config, plan)


def check_megatron_lm(plan, script, folder):
    """The argument parser and `validate_args` of a Megatron-LM checkout."""
    if sys.version_info < (3, 12):
        typing.override = typing_extensions.override
    from megatron.training import arguments

    program = next(word for word in script.split() if "pretrain_" in word)
    variables = {"DATA_PATH": "data", "VOCAB_FILE": "vocab.txt"}
    words = run_script(script, folder, **variables)
    parser = arguments.add_megatron_arguments(argparse.ArgumentParser(allow_abbrev=False))
    args = parser.parse_args(words[words.index(program) + 1 :])
    args.rank, args.world_size = 0, int(words[1]) * int(words[3])
    queues = script.partition("CUDA_DEVICE_MAX_CONNECTIONS=")[2].split()[0]
    with (
        patch.dict(os.environ, CUDA_DEVICE_MAX_CONNECTIONS=queues),
        patch.object(arguments, "get_device_arch_version", return_value=9),  # H100
        patch("torch.cuda.get_device_capability", return_value=(9, 0)),
    ):
        arguments.validate_args(args)
        # The fused RoPE kernel is part of Transformer Engine, which needs a GPU.
        args.apply_rope_fusion = False
        config = arguments.core_transformer_config_from_args(args)
    assert args.data_parallel_size == plan.parallelism.data
    _check_megatron_stages(config, plan)


def check_torchtitan(plan, script, folder):
    """torchtitan's command-line parser and `ParallelDims`."""
    from torch.distributed.pipelining.schedules import get_schedule_class
    from torchtitan.config import ConfigManager
    from torchtitan.distributed import ParallelDims

    processes, words = _program_arguments(script, folder, "torchtitan.train")
    config = ConfigManager().parse_args(words)
    mesh, training = config.parallelism, config.training
    dims = ParallelDims(
        dp_replicate=mesh.data_parallel_replicate_degree,
        dp_shard=mesh.data_parallel_shard_degree,
        cp=mesh.context_parallel_degree,
        tp=mesh.tensor_parallel_degree,
        pp=mesh.pipeline_parallel_degree,
        ep=mesh.expert_parallel_degree,
        etp=mesh.expert_tensor_parallel_degree,
        world_size=processes,
    )
    get_schedule_class(mesh.pipeline_parallel_schedule)
    data = dims.dp_replicate * dims.dp_shard
    assert data == plan.parallelism.data
    assert training.global_batch_size % (training.local_batch_size * data) == 0
    assert training.seq_len % dims.seq_len_divisor == 0
    if dims.fsdp_enabled:
        assert dims.dp_shard * dims.cp == plan.parallelism.shard
    if dims.pp > 1:
        parts = mesh.module_fqns_per_model_part
        counts = [sum("layers." in name for name in part) for part in parts]
        assert counts == layers_per_stage(plan)


def check_deepspeed(plan, text, _):
    """`DeepSpeedConfig`, and the checks of AutoEP."""
    from deepspeed.module_inject.auto_ep_config import validate_autoep_config
    from deepspeed.runtime.config import DeepSpeedConfig

    mesh = plan.parallelism
    with (
        patch("deepspeed.comm.get_rank", return_value=0),
        patch("deepspeed.comm.get_world_size", return_value=mesh.data),
    ):
        config = DeepSpeedConfig(json.loads(text))
    validate_autoep_config(
        config.expert_parallel_config,
        world_size=plan.world_size,
        pp_size=mesh.pipeline,
        tp_size=mesh.tensor,
        sp_size=1,
    )
    # Misspelt top-level keys are ignored, so read the values back.
    assert config.gradient_accumulation_steps == plan.num_microbatches
    assert config.zero_optimization_stage == mesh.zero
    assert config.bfloat16_config.enabled == (plan.training.precision == "bf16")
    assert config.grad_accum_dtype == plan.training.gradient_precision
    assert max(1, config.tensor_parallel_config.autotp_size) == mesh.tensor
    assert config.expert_parallel_config.autoep_size == mesh.expert
    assert config.pipeline["stages"] == (mesh.pipeline if mesh.pipeline > 1 else "auto")


def check_accelerate(plan, text, folder):
    """`accelerate launch` up to the start of processes, and the Trainer's parser."""
    from accelerate import FullyShardedDataParallelPlugin, ParallelismConfig
    from accelerate.commands import launch
    from accelerate.commands.config import load_config_from_file
    from transformers import HfArgumentParser, TrainingArguments

    path = folder / "accelerate.yaml"
    path.write_text(text)
    config, parser = load_config_from_file(str(path)), launch.launch_command_parser()
    words = ["--config_file", str(path), "--main_process_ip", "127.0.0.1", "train.py"]
    args = parser.parse_args(words)
    # Misspelt nested keys are ignored, so compare them with the parser's options.
    assert {*config.fsdp_config, *config.parallelism_config} <= vars(args).keys()
    args, *_ = launch._validate_launch_command(args)
    mesh = plan.parallelism
    with patch("accelerate.utils.launch.is_port_in_use", return_value=False):
        environment = launch.prepare_multi_gpu_env(args)
    # Broadcasting the initial weights needs a GPU, and is no part of the export.
    environment["FSDP_SYNC_MODULE_STATES"] = "false"
    environment["FSDP_CPU_RAM_EFFICIENT_LOADING"] = "false"
    with patch.dict(os.environ, environment):
        if config.fsdp_config:
            plugin = FullyShardedDataParallelPlugin()
            assert plugin.activation_checkpointing == (mesh.recompute == "full")
        if config.parallelism_config:
            dims = ParallelismConfig()
            assert dims.total_size == plan.world_size
            assert dims.dp_replicate_size * dims.dp_shard_size == mesh.data
    trainer = HfArgumentParser(TrainingArguments).parse_args(trainer_arguments(text))
    samples = trainer.per_device_train_batch_size * trainer.gradient_accumulation_steps
    assert samples * mesh.data == plan.batch.global_
