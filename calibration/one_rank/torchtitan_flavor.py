"""Run torchtitan 0.2.2 with fewer layers, on random tokens or on a CPU; it has no such options."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from importlib import import_module
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import torch

_TOKENIZER = SimpleNamespace(eos_id=-1)
"""FlexAttention's masks ask for the end of a document. No token is one, as the plan assumes."""
_MODULES_WITH_DEVICE = (
    *("tools.utils", "components.metrics"),
    *("distributed.parallel_dims", "distributed.utils"),
)


def use_cpu() -> None:
    """Replace torchtitan's device, which is CUDA even on a machine that has none."""
    device_module = Mock(
        current_device=lambda: 0, get_device_name=lambda _: "CPU", memory_stats=lambda _: {}
    )
    device_module.get_device_properties().total_memory = 1  # only for its log
    for name in _MODULES_WITH_DEVICE:
        module = import_module(f"torchtitan.{name}")
        vars(module).update(device_type="cpu", device_module=device_module)


def use_reduced_flavor(name: str, flavor: str, num_layers: int) -> None:
    """Change a built-in model, so that it needs neither a tokenizer nor a data set."""
    specs: Any = import_module("torchtitan.protocols.train_spec")
    spec = specs.get_train_spec(name)
    model_args = replace(spec.model_args[flavor], n_layers=num_layers)

    def iter_batches(job_config: Any, **_: Any) -> Iterator[Any]:
        shape = job_config.training.local_batch_size, job_config.training.seq_len
        while True:
            tokens = torch.randint(model_args.vocab_size, shape)
            yield {"input": tokens}, tokens

    reduced = replace(
        spec,
        model_args={flavor: model_args},
        build_tokenizer_fn=lambda _: _TOKENIZER,
        build_dataloader_fn=iter_batches,
        state_dict_adapter=None,
    )
    specs.register_train_spec(name, reduced)
