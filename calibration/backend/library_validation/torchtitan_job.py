"""Run an exported launch script in the trainer of torchtitan 0.2.2.

The script's options go through torchtitan's parser. What the user's `CONFIG_FILE` would supply is
replaced: the data are constant tokens, and a model without a built-in flavor is registered with the
plan's dimensions. Experts get equally many tokens, and no metrics are logged.
"""

from __future__ import annotations

import re
import shlex
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import replace
from importlib import import_module
from importlib.util import find_spec
from itertools import repeat
from typing import Any
from unittest.mock import MagicMock, patch

import torch
from torch.utils import checkpoint

from rehearsal.calibration.backend.library_validation.recording import (
    RecordedStep,
    call_after,
    record_step,
)
from rehearsal.calibration.backend.private_api.torch_api import (
    RANGE_ENTER_OP,
    RANGE_EXIT_OP,
    FSDPParamGroup,
    get_dispatch_mode,
    pop_dispatch_mode,
)
from rehearsal.models.transformer_layers.transformer_shape import TransformerShape
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan

_UNUSED_MODULES = {
    "datasets": ("datasets", "datasets.distributed"),
    "torchdata": ("torchdata", "torchdata.stateful_dataloader"),
    "tensorboard": ("torch.utils.tensorboard",),
}
"""Modules that torchtitan imports for data and logs, by package. They need not be installed."""


def run_job(plan: ResolvedPlan, script: str) -> RecordedStep:
    """Run the script's options in torchtitan's `Trainer`, and record one step."""
    shape = plan.built_model.shape
    assert shape is not None, "the export accepts only transformers"
    trainer_class = _import_trainer()
    config_manager = import_module("torchtitan.config").ConfigManager()

    def train(end_step: Callable[[], None]) -> None:
        config = config_manager.parse_args(_read_options(script))
        is_built_in = "--model.flavor" in script
        if not is_built_in:
            config.model.name = _select_architecture(shape)
        config.debug.moe_force_load_balance = True
        config.debug.seed = 0
        with _without_gpu_or_data(config, None if is_built_in else shape):
            trainer = trainer_class(config)
            trainer.train_step = call_after(trainer.train_step, end_step)
            trainer.train()

    return record_step(plan, train)


def _read_options(script: str) -> list[str]:
    """Return the command-line overrides of a launch script, without the user's config file."""
    array = re.search(r"^OVERRIDES=\($(.*?)^\)$", script, re.MULTILINE | re.DOTALL)
    assert array is not None
    return shlex.split(re.sub(r"--job\.config_file .*", "", array[1]))


def _import_trainer() -> Any:
    placeholder = MagicMock(StatefulDataLoader=type("StatefulDataLoader", (), {}))
    missing = [
        name
        for package, names in _UNUSED_MODULES.items()
        if find_spec(package) is None
        for name in names
    ]
    sys.modules.update(dict.fromkeys(missing, placeholder))
    try:
        for name in ("llama3", "qwen3", "deepseek_v3"):
            import_module(f"torchtitan.models.{name}")
        return import_module("torchtitan.train").Trainer
    finally:
        for name in missing:
            del sys.modules[name]


def _select_architecture(shape: TransformerShape) -> str:
    return "qwen3" if shape.experts or shape.traits.has_head_norms else "llama3"


def _build_model_args(name: str, shape: TransformerShape) -> Any:
    """Return torchtitan's model arguments for the dimensions of a plan's model."""
    models = import_module(f"torchtitan.models.{name}")
    sizes = {
        "dim": shape.hidden,
        "n_layers": shape.layers,
        "n_heads": shape.heads,
        "n_kv_heads": shape.kv_heads,
        "vocab_size": shape.vocabulary,
    }
    if name == "llama3":
        # The FFN size is a multiple of the hidden size, rounded up to `multiple_of`.
        return models.TransformerModelArgs(
            **sizes, ffn_dim_multiplier=1 / shape.hidden, multiple_of=shape.feed_forward
        )
    model_args = models.Qwen3ModelArgs(
        **sizes,
        head_dim=shape.head_dim,
        hidden_dim=shape.feed_forward,
        qk_norm=shape.traits.has_head_norms,
    )
    if (moe := shape.experts) is None:
        return model_args
    moe_args = replace(
        models.qwen3_args["30B-A3B"].moe_args,
        num_experts=moe.experts,
        top_k=moe.top_k,
    )
    return replace(
        model_args, moe_enabled=True, moe_inter_dim=moe.expert_feed_forward, moe_args=moe_args
    )


@contextmanager
def _without_gpu_or_data(config: Any, custom_shape: TransformerShape | None) -> Iterator[None]:
    """Replace torchtitan's device queries, data, weight initialization and Triton kernel."""
    specs = import_module("torchtitan.protocols.train_spec")
    name = config.model.name
    training = config.training
    tokens = torch.zeros(training.local_batch_size, training.seq_len, dtype=torch.int64)
    spec = replace(
        specs.get_train_spec(name),
        build_tokenizer_fn=None,
        build_dataloader_fn=lambda **_: repeat(({"input": tokens}, tokens)),
        state_dict_adapter=None,
    )
    if custom_shape:
        spec.model_args = {config.model.flavor: _build_model_args(name, custom_shape)}
    device_module = MagicMock(get_device_name=lambda _: "H100", memory_stats=lambda _: {})
    device_module.get_device_properties().total_memory = 1
    replacements = {
        "protocols.train_spec.get_train_spec": lambda _: spec,
        "tools.utils.device_module": device_module,
        "tools.utils.device_type": "cpu",
        "tools.utils.get_peak_flops": lambda _: 1.0,
        "components.metrics.device_module": device_module,
        "components.metrics.MetricsProcessor.should_log": lambda *_: False,
        "distributed.parallel_dims.device_type": "cpu",
        "distributed.activation_checkpoint._layer_sac_count": 0,
        "distributed.utils.set_determinism": lambda *_, **__: None,
        "distributed.utils.set_pg_timeouts": lambda **_: None,
        "models.moe.kernels.fill_indices_wrapper": _fill_permutation,
    }
    parallelize = import_module(spec.parallelize_fn.__module__)
    # Selective checkpointing saves attention, which has another operator here.
    saved_ops = {*parallelize._op_sac_save_list, torch.ops.rehearsal.attention.default}  # noqa: SLF001 - no public API
    # FSDP's profiler ranges differ between the forward pass and recomputation.
    ignored_ops = {*checkpoint.SAC_IGNORED_OPS, RANGE_ENTER_OP, RANGE_EXIT_OP}
    with ExitStack() as stack:
        for target, replacement in replacements.items():
            stack.enter_context(patch(f"torchtitan.{target}", replacement))
        stack.enter_context(patch.object(parallelize, "_op_sac_save_list", saved_ops))
        stack.enter_context(patch.object(spec.model_cls, "init_weights", lambda *_, **__: None))
        stack.enter_context(patch.object(checkpoint, "SAC_IGNORED_OPS", ignored_ops))
        for method in ("unshard", "wait_for_unshard"):
            original = getattr(FSDPParamGroup, method)
            stack.enter_context(patch.object(FSDPParamGroup, method, _unchecked(original)))
        yield


def _unchecked(function: Callable[..., Any]) -> Callable[..., Any]:
    """Hide a function's operators from selective checkpointing.

    FSDP all-gathers the last block's experts during recomputation, and torch 2.13 raises on any
    operator that the forward pass lacked.
    """

    def call(*args: Any, **kwargs: Any) -> Any:
        is_checkpointed = type(get_dispatch_mode()).__module__ == checkpoint.__name__
        with pop_dispatch_mode() if is_checkpointed else nullcontext():
            return function(*args, **kwargs)

    return call


def _fill_permutation(*arguments: Any) -> torch.Tensor:
    """Stand in for the Triton kernel that sorts tokens by expert; its last argument is a length."""
    return torch.zeros(arguments[-1], dtype=torch.int32)
