"""Load the user's `build` function, and get its module, inputs and loss."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import fields, is_dataclass
from importlib.util import module_from_spec, spec_from_file_location
from typing import Any

import torch
from torch import nn

from rehearsal.calibration.capture.build_function_path import split_build_function_path
from rehearsal.calibration.capture.errors import CaptureError

BuildFunction = Callable[..., tuple[nn.Module, Any]]
_BUILD_CONTRACT = "build(batch_size) must return a module and a tuple or dict of inputs"


def load_build(target: str) -> BuildFunction:
    """Execute the file of `FILE.py:FUNCTION`, and return the function.

    Raises:
        CaptureError: the file or the function is missing, or the file raises.
    """
    file, name = split_build_function_path(target)
    if not file.is_file():
        raise CaptureError(f"{file}: no such file; expected FILE.py:FUNCTION")
    folder = str(file.resolve().parent)
    if folder not in sys.path:  # as for a script, which imports its neighbours
        sys.path.insert(0, folder)
    module_spec = spec_from_file_location(f"{file.stem}_captured", file)
    if module_spec is None or module_spec.loader is None:
        raise CaptureError(f"{file}: is not a Python file; expected FILE.py:FUNCTION")
    # transformers looks the module of a model's class up by name.
    script = sys.modules[module_spec.name] = module_from_spec(module_spec)
    try:
        module_spec.loader.exec_module(script)
    except Exception as error:
        raise CaptureError(f"{file}: {type(error).__name__}: {error}") from error
    build: BuildFunction | None = getattr(script, name, None)
    if not callable(build):
        raise CaptureError(f"{file} has no function {name}; {_BUILD_CONTRACT}")
    return build


def default_sequence_length(build: BuildFunction) -> int | None:
    """Return the default of `build`'s `sequence_length` argument, if any."""
    argument = inspect.signature(build).parameters.get("sequence_length")
    return argument.default if argument and type(argument.default) is int else None


def accepts_sequence_length(build: BuildFunction) -> bool:
    """Return whether `build` has a `sequence_length` argument."""
    return "sequence_length" in inspect.signature(build).parameters


def call_build(build: BuildFunction, batch_size: int, seq_len: int | None) -> tuple[nn.Module, Any]:
    """Call `build`, and return the module and its inputs as a tuple or dict."""
    has_length = seq_len and accepts_sequence_length(build)
    result: Any = build(batch_size, sequence_length=seq_len) if has_length else build(batch_size)
    is_pair = isinstance(result, tuple | list) and len(result) == 2
    if not is_pair or not isinstance(result[0], nn.Module):
        raise CaptureError(f"{_BUILD_CONTRACT}, but it returned {type(result).__name__}")
    module, inputs = result
    if any(map(nn.parameter.is_lazy, module.parameters())):
        raise CaptureError(
            "lazy modules have no shapes yet; give them their input sizes, as in"
            " nn.Linear instead of nn.LazyLinear"
        )
    if isinstance(inputs, Mapping):
        return module, dict(inputs)
    return module, tuple(inputs) if isinstance(inputs, tuple | list) else (inputs,)


def compute_loss(module: Callable[..., Any], inputs: Any) -> tuple[torch.Tensor, bool]:
    """Run forward; return the loss, and whether the module computed it itself.

    The loss is the output's `loss`, or its first scalar. Otherwise it is the sum of the
    means of all outputs that require a gradient.
    """
    output = module(**inputs) if isinstance(inputs, dict) else module(*inputs)
    is_mapping = isinstance(output, Mapping)
    named_loss = output.get("loss") if is_mapping else getattr(output, "loss", None)
    outputs = [tensor for tensor in _iter_tensors([named_loss, output]) if tensor.requires_grad]
    if not outputs:
        raise CaptureError(
            "no output of the module requires a gradient; return a loss or a tensor"
            " that depends on a trainable parameter"
        )
    if outputs[0] is named_loss or outputs[0].numel() == 1:
        return outputs[0].mean() if outputs[0].dim() else outputs[0], True
    return sum((tensor.mean() for tensor in outputs[1:]), outputs[0].mean()), False


def _iter_tensors(value: Any) -> Iterator[torch.Tensor]:
    if isinstance(value, torch.Tensor):
        yield value
    elif isinstance(value, Mapping):
        yield from _iter_tensors([*value.values()])
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _iter_tensors(item)
    elif is_dataclass(value):
        yield from _iter_tensors([getattr(value, field.name) for field in fields(value)])
