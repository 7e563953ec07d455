"""Build tiny models in real library code, as rank 0 of a fake process group."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib import import_module
from typing import Any, NamedTuple
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch.distributed import fsdp
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp.wrap import CustomPolicy
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

from rehearsal.calibration.backend.private_api.torch_api import FakeStore
from rehearsal.calibration.backend.private_api.transformers_api import apply_tp_plan
from tools.host_time.configurations import (
    ZERO_3_LIBRARIES,
    Configuration,
    Stack,
)
from tools.host_time.cpu_substitutes import substitute_gpu_kernels

_TP_SIZE = 2
_DP_SIZE = 2
_WIDTH = 16
_HEAD_DIM = 8
_VOCABULARY = 16
_NUM_TOKENS = 4
_NUM_EXPERTS = 2  # a CPU runs a grouped GEMM as a loop
_COLUMN_LINEARS = ("self_attn.[qkv]_proj", "mlp.gate_proj", "mlp.up_proj")
_ROW_LINEARS = ("self_attn.o_proj", "mlp.down_proj")


class TinyModel(NamedTuple):
    """The calls of one training step. `forward` returns the loss."""

    forward: Callable[[], torch.Tensor]
    backward: Callable[[torch.Tensor], object] = torch.Tensor.backward
    step: Callable[[], object] | None = None


@contextmanager
def fake_mesh() -> Iterator[Any]:
    """Yield a device mesh of a fake process group, with the dimensions `dp` and `tp`."""
    world_size = _DP_SIZE * _TP_SIZE
    variables = {"DS_ACCELERATOR": "cpu", "LOCAL_RANK": "0", "WORLD_SIZE": str(world_size)}
    variables["LOCAL_SIZE"] = str(world_size)  # or DeepSpeed runs numactl for every reduction
    dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=world_size)
    try:
        # oneDNN takes longer to set up a tiny GEMM than Python takes to call it.
        with patch.dict(os.environ, variables), torch.backends.mkldnn.flags(False, allow_tf32=None):
            yield init_device_mesh("cpu", (_DP_SIZE, _TP_SIZE), mesh_dim_names=("dp", "tp"))
    finally:
        dist.destroy_process_group()


def build_tiny_model(configuration: Configuration, num_blocks: int, mesh: Any) -> TinyModel:
    """Build a model whose tensors are so small that its time is that of Python and dispatch."""
    tokens = torch.arange(_NUM_TOKENS).unsqueeze(0)
    if configuration.library == "torchtitan":
        model = _build_torchtitan(configuration, num_blocks, mesh)
        return TinyModel(lambda: torch.sum(model(tokens)))
    model = _build_transformers(configuration, num_blocks, mesh)
    if configuration.sharding in ZERO_3_LIBRARIES:
        return _wrap_in_zero_3(model, tokens)
    return TinyModel(lambda: torch.sum(model(input_ids=tokens).logits))


def _build_transformers(configuration: Configuration, num_blocks: int, mesh: Any) -> Any:
    transformers = import_module("transformers")
    tp_size = _TP_SIZE if configuration.tensor else 1  # keeps the local shapes equal
    config = transformers.AutoConfig.for_model(
        configuration.model,
        hidden_size=_WIDTH,
        intermediate_size=_WIDTH * tp_size,
        num_hidden_layers=num_blocks,
        num_attention_heads=2 * tp_size,
        num_key_value_heads=tp_size,
        head_dim=_HEAD_DIM,
        vocab_size=_VOCABULARY,
        moe_intermediate_size=_WIDTH,
        num_experts=_NUM_EXPERTS,
        num_experts_per_tok=_NUM_EXPERTS,
        use_cache=False,
    )
    model = transformers.AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16).train()
    blocks = list(model.model.layers)
    if configuration.checkpointing:
        is_reentrant = configuration.checkpointing == "reentrant"
        model.gradient_checkpointing_enable({"use_reentrant": is_reentrant})
    if configuration.tensor == "tp-plan":
        apply_tp_plan(model, mesh["tp"])
    elif configuration.tensor:
        styles = {name: ColwiseParallel() for name in _COLUMN_LINEARS}
        styles |= {name: RowwiseParallel() for name in _ROW_LINEARS}
        for block in blocks:
            parallelize_module(block, mesh["tp"], styles)
    if configuration.adapters:
        peft = import_module("peft")
        lora = peft.LoraConfig(r=4, target_modules="all-linear")
        model = peft.get_peft_model(model, lora, autocast_adapter_dtype=False)
    return apply_fsdp(model, blocks, configuration.sharding, mesh["dp"])


def build_stack(stack: Stack) -> tuple[torch.nn.Module, list[Any], Any]:
    """Return a stack's unsharded model, its blocks and its inputs."""
    num_tensors = stack.num_trained + stack.num_frozen
    linears = [torch.nn.Linear(_HEAD_DIM, _HEAD_DIM) for _ in range(num_tensors // 2)]
    if stack.num_frozen:
        for linear in linears[1::2]:
            linear.requires_grad_(False)
    blocks = [torch.nn.Sequential(*linears[i :: stack.num_blocks]) for i in range(stack.num_blocks)]
    return torch.nn.Sequential(*(blocks or linears)), blocks, (torch.ones(_NUM_TOKENS, _HEAD_DIM),)


def apply_fsdp(model: Any, blocks: list[Any], sharding: str, mesh: Any) -> Any:
    """Apply any FSDP to the blocks and the root, and return the module to call."""
    reshards = not sharding.endswith("no-reshard")
    if sharding.startswith("fsdp1"):
        return fsdp.FullyShardedDataParallel(
            model,
            mesh.get_group(),
            fsdp.ShardingStrategy.FULL_SHARD if reshards else fsdp.ShardingStrategy.SHARD_GRAD_OP,
            auto_wrap_policy=CustomPolicy(lambda module: module in blocks),
            device_id=torch.device("cpu"),
            use_orig_params=True,
        )
    if sharding.startswith("fsdp2"):
        policy = fsdp.MixedPrecisionPolicy(next(model.parameters()).dtype, torch.float32)
        for module in (*blocks, model.float()):
            frees = reshards and module is not model
            fsdp.fully_shard(module, mesh=mesh, mp_policy=policy, reshard_after_forward=frees)
    return model


def _wrap_in_zero_3(model: Any, tokens: torch.Tensor) -> TinyModel:
    # DeepSpeed replaces `linear` for the whole process, which would slow all other models too.
    functional = torch.nn.functional
    with patch.object(functional, "linear", functional.linear):
        engine = _initialize_zero_3(model)
        with_its_linear = patch.object(functional, "linear", functional.linear)
    forward = with_its_linear(lambda: torch.sum(engine(input_ids=tokens).logits))
    return TinyModel(forward, with_its_linear(engine.backward), engine.step)


def _initialize_zero_3(model: Any) -> Any:
    config = {
        "train_micro_batch_size_per_gpu": 1,
        "bf16": {"enabled": True},
        # As at full size, norms stay gathered, a bucket holds a few weights, and a recomputed
        # block keeps its weights for the backward pass.
        "zero_optimization": {
            "stage": 3,
            "stage3_param_persistence_threshold": _WIDTH,
            "stage3_prefetch_bucket_size": 2 * _WIDTH**2,
            "stage3_max_reuse_distance": 12 * _WIDTH**2,
            "reduce_bucket_size": 8 * _WIDTH**2,
        },
    }
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = torch.optim.AdamW(trained, lr=0.0)
    # On a CPU, DeepSpeed would compile its shared-memory collectives.
    with patch.object(import_module("deepspeed.comm.torch"), "build_shm_op", return_value=None):
        deepspeed = import_module("deepspeed")
        return deepspeed.initialize(model=model, optimizer=optimizer, config=config)[0]


def _build_torchtitan(configuration: Configuration, num_blocks: int, mesh: Any) -> Any:
    family = "llama3" if configuration.model == "llama" else "qwen3"
    parallelize = import_module(f"torchtitan.models.{family}.infra.parallelize")
    job = import_module("torchtitan.config").JobConfig()
    substitute_gpu_kernels()
    model = _create_torchtitan_model(configuration, num_blocks)
    for parameter in model.parameters():
        parameter.data = torch.randn_like(parameter, dtype=torch.bfloat16) / _WIDTH
    options = {"loss_parallel": False, "enable_float8_tensorwise_tp": False, "cp_enabled": False}
    if configuration.tensor and family == "llama3":
        parallelize.apply_tp(model, mesh["tp"], **options)
    elif configuration.tensor:
        parallelize.apply_non_moe_tp(model, mesh["tp"], enable_async_tp=False, **options)
    if configuration.checkpointing:
        checkpointing = job.activation_checkpoint
        checkpointing.mode = "selective" if configuration.checkpointing == "selective" else "full"
        checkpointing.selective_ac_option = "op"
        parallelize.apply_ac(
            model,
            checkpointing,
            model_compile_enabled=bool(configuration.compiler),
            op_sac_save_list=vars(parallelize)["_op_sac_save_list"],
        )
    if configuration.compiler:
        # A compiled block cannot return the gradient of a pending collective's output.
        model.tok_embeddings.register_forward_hook(lambda _module, _inputs, output: output.clone())
        import_module("torchtitan.models.llama3.infra.parallelize").apply_compile(
            model, job.compile
        )
    return apply_fsdp(model, list(model.layers.values()), configuration.sharding, mesh["dp"])


def _create_torchtitan_model(configuration: Configuration, num_blocks: int) -> Any:
    sizes = {"dim": _WIDTH, "n_layers": num_blocks, "n_heads": 4, "n_kv_heads": 2}
    sizes |= {"vocab_size": _VOCABULARY, "max_seq_len": _NUM_TOKENS}
    if configuration.model == "llama":
        llama = import_module("torchtitan.models.llama3")
        arguments = llama.TransformerModelArgs(**sizes, multiple_of=8, ffn_dim_multiplier=0.3)
        return llama.Transformer(arguments)
    qwen = import_module("torchtitan.models.qwen3")
    arguments = qwen.Qwen3ModelArgs(
        **sizes,
        head_dim=_HEAD_DIM // 2,
        hidden_dim=_WIDTH,
        moe_enabled=configuration.model == "qwen3_moe",
        moe_inter_dim=_WIDTH,
        moe_args=qwen.MoEArgs(
            _NUM_EXPERTS, 0, "softmax", route_norm=True, score_before_experts=False, top_k=2
        ),
    )
    return qwen.Qwen3Model(arguments)
