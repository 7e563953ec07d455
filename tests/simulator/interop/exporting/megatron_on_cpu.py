"""A `pretrain_gpt.py` that runs Megatron's own set-up, data, schedule and optimizer on a CPU.

CUDA is redirected to the CPU, and Megatron's local layers stand in for Transformer Engine's. They
have no ring attention, so a CP rank attends only to its own tokens.
"""

# ruff: noqa: PLC0415 - CUDA must be replaced before Megatron is imported

import argparse
import copy
import runpy
import sys
import typing
from collections import defaultdict
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock, patch

import torch
import typing_extensions
from torch.overrides import TorchFunctionMode

LOCAL_LAYERS = (
    *("--transformer-impl", "local", "--no-rope-fusion", "--no-persist-layer-norm"),
    *("--no-masked-softmax-fusion", "--no-gradient-accumulation-fusion"),
)


def _is_gpu(device):
    return isinstance(device, int) or (
        isinstance(device, str | torch.device) and str(device).startswith("cuda")
    )


class _CudaAsCpu(TorchFunctionMode):
    def __torch_function__(self, function, types, args=(), kwargs=None):
        options = {name: value for name, value in (kwargs or {}).items() if name != "pin_memory"}
        if _is_gpu(options.get("device")):
            options["device"] = "cpu"
        if function is torch.Tensor.to and any(map(_is_gpu, args[1:2])):
            args = (args[0], "cpu", *args[2:])
        result = function(*args, **options)
        is_type_name = function is torch.Tensor.type and isinstance(result, str)
        return result.replace("torch.", "torch.cuda.") if is_type_name else result


class _Stream:
    def __init__(self, *_, **__):
        pass

    def __getattr__(self, _):
        return _Stream


def _replace_cuda():
    properties = SimpleNamespace(major=9, minor=0, name="CPU", total_memory=2**36)
    results = {
        "current_device": 0,
        "device_count": 1,
        "get_device_capability": (9, 0),
        "get_device_properties": properties,
        "memory_stats": defaultdict(int),
        "stream": nullcontext(),
        **dict.fromkeys(("current_stream", "default_stream"), _Stream()),
        **dict.fromkeys(
            ("set_device", "reset_peak_memory_stats", "synchronize", "is_current_stream_capturing")
        ),
    }
    for name, result in results.items():
        setattr(torch.cuda, name, lambda *_, result=result, **__: result)
    torch.cuda.Stream = torch.cuda.Event = _Stream
    torch.accelerator.is_available = lambda: False  # or a data loader would pin its memory
    torch.autograd.has_torch_function = lambda _: False  # so that the mode covers backward
    torch.random.fork_rng = lambda *_, **__: nullcontext()
    torch.cuda.nvtx = torch.accelerator.memory.empty_host_cache = MagicMock()
    torch.cuda.get_rng_state = torch.cuda.random.get_rng_state = lambda **_: torch.get_rng_state()
    torch.Tensor.cuda = torch.Tensor.record_stream = lambda tensor, *_, **__: tensor


def _adapt_megatron():
    from megatron.core.transformer.dot_product_attention import DotProductAttention
    from megatron.core.transformer.moe import token_dispatcher
    from megatron.core.transformer.torch_norm import WrappedTorchNorm
    from megatron.training import training

    def without(config, **changes):
        config = copy.copy(config)
        vars(config).update(changes)
        return config

    create_norm, init_attention = WrappedTorchNorm.__new__, DotProductAttention.__init__

    def create_sharded_norm(cls, config, *args, **kwargs):
        norm = create_norm(cls, without(config, sequence_parallel=False), *args, **kwargs)
        norm.weight.sequence_parallel = config.sequence_parallel
        return norm

    WrappedTorchNorm.__new__ = create_sharded_norm
    DotProductAttention.__init__ = lambda self, config, **kwargs: init_attention(
        self, without(config, context_parallel_size=1), **kwargs
    )
    token_dispatcher.maybe_move_tensor_to_cpu = lambda tensor, as_numpy=False, **_: (
        tensor.numpy() if as_numpy and torch.is_tensor(tensor) else tensor
    )
    training.initialize_megatron = partial(training.initialize_megatron, allow_no_cuda=True)


def _log_zeros(module, inputs):
    """Log the share of zeros that reach each MLP. A GPU multiplies them faster."""
    if type(module).__name__ in {"MLP", "MoELayer"} and inputs[0].numel():
        print(f"share of zeros: {(inputs[0] == 0).float().mean():.2f}")  # noqa: T201 - to the log


def _forward_step(batches, model):
    from megatron.core import parallel_state, utils
    from megatron.training.losses import language_model_loss

    group = parallel_state.get_context_parallel_group()
    batch = utils.get_batch_on_this_cp_rank(next(batches), dynamic_cp=False, cp_group=group)
    losses = model(batch["tokens"], batch["position_ids"], None, labels=batch["labels"])
    return losses, partial(language_model_loss, batch["loss_mask"])


def _pretrain_from_wheel():
    """Call Megatron's trainer. The wheel has no script, and its dataset helpers are built."""
    from megatron.core.enums import ModelType
    from megatron.training import argument_utils, arguments, global_vars, pretrain
    from megatron.training.datasets.providers import build_gpt_datasets

    args = arguments.parse_and_validate_args()
    config = argument_utils.pretrain_cfg_container_from_args(
        args,
        argument_utils.gpt_config_from_args(args),
        data_cfg=argument_utils.gpt_data_config_from_args(args),
    )
    global_vars.set_run_config(config)
    with patch("megatron.core.datasets.utils.compile_helpers"):
        pretrain(config, build_gpt_datasets, ModelType.encoder_or_decoder, _forward_step)


def main():
    typing.override = typing_extensions.override  # all that it needs of Python 3.12
    sys.argv += LOCAL_LAYERS
    torch.compiler.set_stance("force_eager")
    _replace_cuda()
    _adapt_megatron()
    torch.nn.modules.module.register_module_forward_pre_hook(_log_zeros)
    script = Path(sys.modules["megatron.core"].__file__).resolve().parents[2] / "pretrain_gpt.py"
    with _CudaAsCpu():
        if script.exists():
            sys.path.insert(0, str(script.parent))
            runpy.run_path(str(script), run_name="__main__")
        else:
            _pretrain_from_wheel()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.parse_known_args(sys.argv[1:2])  # all other arguments are Megatron's
    main()
