"""Run each training library's config validation on an exported file, on the CPU."""

# ruff: noqa: PLC0415 - each check imports only its own library

import argparse
import json
import os
import re
import sys
import typing
from contextlib import contextmanager
from copy import deepcopy
from functools import cache
from itertools import product
from types import SimpleNamespace
from unittest.mock import MagicMock, patch

import pytest
import typing_extensions
from packaging.version import Version

from tests.simulator.interop.exporting.helpers import (
    layers_per_stage,
    load_script,
    run_script,
    script_arguments,
)

_TE_OPTIMIZERS = SimpleNamespace(  # Megatron reads only the signature
    FusedAdam=lambda master_weight_dtype, exp_avg_dtype, exp_avg_sq_dtype, use_decoupled_grad: None
)


def _program_arguments(script, folder, program):
    words = run_script(script, folder)
    world_size = int(words[1]) * int(words[3])
    return world_size, words[words.index(program) + 1 :]


@contextmanager
def _join_fake_group(world_size):
    import torch.distributed as dist
    from torch.testing._internal.distributed.fake_pg import FakeStore

    dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=world_size)
    try:
        yield
    finally:
        dist.destroy_process_group()


def _check_megatron_groups(args):
    from megatron.core import parallel_state

    with _join_fake_group(args.world_size):
        try:
            parallel_state.initialize_model_parallel(
                args.tensor_model_parallel_size,
                args.pipeline_model_parallel_size,
                context_parallel_size=args.context_parallel_size,
                expert_model_parallel_size=args.expert_model_parallel_size,
                expert_tensor_parallel_size=args.expert_tensor_parallel_size,
                num_distributed_optimizer_instances=args.num_distributed_optimizer_instances,
                order="tp-cp-ep-pp-dp" if args.use_tp_pp_dp_mapping else "tp-cp-ep-dp-pp",
                create_gloo_process_groups=False,
            )
        finally:
            parallel_state.destroy_model_parallel()


def _check_megatron_stages(config, plan):
    from megatron.core import parallel_state
    from megatron.core.transformer.transformer_block import get_num_layers_to_build

    pp_size, num_chunks = plan.parallelism.pipeline, plan.parallelism.virtual_stages
    vpp_size = config.virtual_pipeline_model_parallel_size
    parallel_state.set_virtual_pipeline_model_parallel_world_size(vpp_size)
    layer_counts = []
    for chunk, rank in product(range(num_chunks), range(pp_size)):
        parallel_state.set_pipeline_model_parallel_rank(rank)
        layer_counts.append(
            get_num_layers_to_build(config, chunk if num_chunks > 1 else None, rank)
        )
    layer_counts[-1] += config.mtp_num_layers or 0
    assert layer_counts == layers_per_stage(plan)


@cache
def _build_megatron_parser():
    typing.override = typing_extensions.override  # all that it needs of Python 3.12
    from megatron.training import arguments

    return arguments.add_megatron_arguments(argparse.ArgumentParser(allow_abbrev=False))


def check_megatron_lm(plan, script, folder):
    """Check an exported script with Megatron-LM's parser, `validate_args` and config classes."""
    parser = _build_megatron_parser()
    from megatron.training import argument_utils, arguments

    program = next(word for word in script.split() if "pretrain_" in word)
    variables = {"DATA_PATH": "data", "VOCAB_FILE": "vocab.txt"}
    words = run_script(script, folder, **variables)
    args = deepcopy(parser.parse_args(words[words.index(program) + 1 :]))  # of shared defaults
    args.rank, args.world_size = 0, int(words[1]) * int(words[3])
    environment = dict(re.findall(r"^export (\w+)=(.*)", script, re.MULTILINE))
    major = 7 if "v100" in plan.cluster.device else 9
    with (
        patch.dict(os.environ, environment, WORLD_SIZE=str(args.world_size)),
        patch.object(arguments, "get_device_arch_version", return_value=major),
        patch("torch.cuda.get_device_capability", return_value=(major, 0)),
        patch("megatron.core.utils.get_te_version", return_value=Version("2.19")),
    ):
        arguments.validate_args(args)
        # These fused kernels are part of Transformer Engine, which needs a GPU.
        args.apply_rope_fusion = args.moe_permute_fusion = False
        config = arguments.core_transformer_config_from_args(args)
        if hasattr(argument_utils, "gpt_data_config_from_args"):  # 0.21 moved many checks here
            model = argument_utils.gpt_config_from_args(args, config)
            container = argument_utils.pretrain_cfg_container_from_args(args, model)
            with pytest.MonkeyPatch.context() as stubs:
                stubs.setitem(sys.modules, "transformer_engine.pytorch.optimizers", _TE_OPTIMIZERS)
                container.validate()
                container.finalize()
    if config.num_moe_experts:  # the experts' constructors check these, but need a GPU
        assert config.moe_grouped_gemm == (plan.training.grouped_gemm != "loop" and major > 7)
        fuses_bias = config.add_bias_linear and config.bias_dropout_fusion
        assert not (config.moe_grouped_gemm and fuses_bias)
        assert not (config.moe_shared_expert_intermediate_size and config.add_bias_linear)
    _check_megatron_groups(args)
    assert args.data_parallel_size == plan.parallelism.data
    assert args.create_attention_mask_in_dataloader == (plan.build_model().attention != "causal")
    _check_megatron_stages(config, plan)


def _check_torch_schedule(name, plan):
    """Construct PyTorch's schedule for the stages of the first rank."""
    from torch.distributed.pipelining import schedules

    schedule_class, layout = schedules.get_schedule_class(name), plan.parallelism
    sizes = {"num_stages": layout.num_stages, "group_size": layout.pipeline, "group_rank": 0}
    indices = range(0, layout.num_stages, layout.pipeline)
    num_microbatches = plan.num_microbatches
    if layout.schedule.endswith("-v"):
        indices = (0, layout.num_stages - 1)
        # These require only a minimum, and PyTorch takes many minutes to order thousands.
        num_microbatches = min(num_microbatches, 4 * layout.num_stages)
    stages = [MagicMock(stage_index=index, submod=None, **sizes) for index in indices]
    is_single = issubclass(schedule_class, schedules.PipelineScheduleSingle)
    schedule_class(stages[0] if is_single else stages, num_microbatches)


def check_torchtitan(plan, script, folder):
    """Check an exported script with torchtitan's argument parser and `ParallelDims`."""
    from torchtitan.config import ConfigManager
    from torchtitan.distributed import ParallelDims

    world_size, words = _program_arguments(script, folder, "torchtitan.train")
    config = ConfigManager().parse_args(words)
    parallelism, training = config.parallelism, config.training
    dims = ParallelDims(
        dp_replicate=parallelism.data_parallel_replicate_degree,
        dp_shard=parallelism.data_parallel_shard_degree,
        cp=parallelism.context_parallel_degree,
        tp=parallelism.tensor_parallel_degree,
        pp=parallelism.pipeline_parallel_degree,
        ep=parallelism.expert_parallel_degree,
        etp=parallelism.expert_tensor_parallel_degree,
        world_size=world_size,
    )
    dp_size = dims.dp_replicate * dims.dp_shard
    assert dp_size == plan.parallelism.data
    assert training.global_batch_size % (training.local_batch_size * dp_size) == 0
    assert training.seq_len % dims.seq_len_divisor == 0
    if dims.fsdp_enabled:
        assert dims.dp_shard * dims.cp == plan.parallelism.shard
    if dims.pp > 1:
        _check_torch_schedule(parallelism.pipeline_parallel_schedule, plan)
        stage_modules = parallelism.module_fqns_per_model_part
        layer_counts = [
            sum("layers." in name for name in module_names) for module_names in stage_modules
        ]
        assert layer_counts == layers_per_stage(plan)


def check_torchtitan_recipe(plan, text, _):
    """Load an exported recipe with torchtitan 0.4's `ConfigLoader`, and check its mesh."""
    load_script(text)
    from torchtitan.config import ConfigLoader
    from torchtitan.distributed import ParallelismContext

    config = ConfigLoader().load(["--module", "exported_script", "--config", "recipe"])
    parallelism, training = config.parallelism, config.training
    mesh = ParallelismContext(
        dp_replicate=parallelism.data_parallel_replicate_degree,
        dp_shard=parallelism.data_parallel_shard_degree,
        cp=parallelism.context_parallel_degree,
        tp=parallelism.tensor_parallel_degree,
        pp=parallelism.pipeline_parallel_degree,
        ep=parallelism.expert_parallel_degree,
        world_size=plan.world_size,
        enable_sequence_parallel=parallelism.enable_sequence_parallel,
    )
    tokens_per_pass = (
        training.num_tokens_per_microbatch_per_dp_rank * mesh.dp_replicate * mesh.dp_shard
    )
    assert training.num_tokens_per_train_step == tokens_per_pass * plan.num_microbatches
    if stages := parallelism.pipeline_parallel_module_fqns_per_model_part:
        _check_torch_schedule(parallelism.pipeline_parallel_schedule, plan)
        layer_counts = [sum("layers." in name for name in names) for names in stages]
        assert layer_counts == layers_per_stage(plan)


def check_transformers_script(plan, text, _):
    """Check an exported script's settings with the config classes that receive them."""
    from accelerate import FullyShardedDataParallelPlugin, ParallelismConfig
    from transformers import AutoConfig

    job = load_script(text).JOB
    assert AutoConfig.for_model(**job["config"]).vocab_size == job["vocab_size"]
    if job["fsdp"]:
        FullyShardedDataParallelPlugin(**job["fsdp"] | {"mixed_precision_policy": None})
    if job["mesh"]:
        assert ParallelismConfig(**job["mesh"]).total_size == plan.world_size
    samples_per_rank = job["micro_batch_size"] * job["gradient_accumulation_steps"]
    assert samples_per_rank * plan.parallelism.data == plan.batch.global_


def check_deepspeed(plan, text, _):
    """Check an exported config with `DeepSpeedConfig` and DeepSpeed's AutoEP validation."""
    from deepspeed.module_inject.auto_ep_config import validate_autoep_config
    from deepspeed.runtime.config import DeepSpeedConfig

    parallelism = plan.parallelism
    # A pipeline's topology gives the DP size. Otherwise AutoTP's ranks count too.
    world_size = parallelism.num_replicas if parallelism.pipeline > 1 else plan.world_size
    with (
        patch("deepspeed.comm.get_rank", return_value=0),
        patch("deepspeed.comm.get_world_size", return_value=world_size),
    ):
        config = DeepSpeedConfig(json.loads(text))
    validate_autoep_config(
        config.expert_parallel_config,
        world_size=plan.world_size,
        pp_size=parallelism.pipeline,
        tp_size=parallelism.tensor,
        sp_size=1,
    )
    # Misspelt top-level keys are ignored, so read the values back.
    assert config.gradient_accumulation_steps == plan.num_microbatches
    assert config.zero_optimization_stage == parallelism.zero
    assert config.bfloat16_config.enabled == (plan.training.precision == "bf16")
    assert (config.grad_accum_dtype or "fp32") == plan.training.gradient_precision
    assert max(1, config.tensor_parallel_config.autotp_size) == parallelism.tensor
    assert config.expert_parallel_config.autoep_size == parallelism.expert
    assert config.pipeline["stages"] == (
        parallelism.pipeline if parallelism.pipeline > 1 else "auto"
    )


def check_accelerate(plan, text, folder):
    """Check an exported config with the parsers of `accelerate launch` and of TRL."""
    from accelerate import FullyShardedDataParallelPlugin, ParallelismConfig
    from accelerate.commands import launch
    from accelerate.commands.config import load_config_from_file

    path = folder / "accelerate.yaml"
    path.write_text(text)
    config, parser = load_config_from_file(str(path)), launch.launch_command_parser()
    words = ["--config_file", str(path), "--main_process_ip", "127.0.0.1", "train.py"]
    args = parser.parse_args(words)
    # Misspelt nested keys are ignored, so compare them with the parser's options.
    assert {*config.fsdp_config, *config.parallelism_config} <= vars(args).keys()
    args, *_ = launch._validate_launch_command(args)
    parallelism = plan.parallelism
    with patch("accelerate.utils.launch.is_port_in_use", return_value=False):
        environment = launch.prepare_multi_gpu_env(args)
    # Broadcasting the initial weights needs a GPU, and is no part of the export.
    environment["FSDP_SYNC_MODULE_STATES"] = "false"
    environment["FSDP_CPU_RAM_EFFICIENT_LOADING"] = "false"
    with patch.dict(os.environ, environment):
        if config.fsdp_config:
            plugin = FullyShardedDataParallelPlugin()
            assert plugin.activation_checkpointing == (parallelism.recompute == "full")
        if config.parallelism_config:
            dims = ParallelismConfig()
            assert dims.total_size == plan.world_size
            assert dims.dp_replicate_size * dims.dp_shard_size == parallelism.data
    check_trl_arguments(plan, script_arguments(text))


def check_trl_arguments(plan, arguments):
    """Check the arguments of `train.py` with the parser of TRL's script for the objective."""
    from transformers import HfArgumentParser
    from trl import DPOConfig, ModelConfig, SFTConfig

    config_class = DPOConfig if plan.training.objective == "dpo" else SFTConfig
    training_args = HfArgumentParser((config_class, ModelConfig)).parse_args(arguments)
    samples_per_rank = (
        training_args.per_device_train_batch_size * training_args.gradient_accumulation_steps
    )
    assert samples_per_rank * plan.parallelism.data == plan.batch.global_
