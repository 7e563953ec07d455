"""Measure the steps of a training loop that knows nothing of it.

The probe wraps every optimizer's `step`. There the loop pauses, reports the step that has ended,
and waits to be told how to measure the next one. Each request names an `Observation`.
"""

from __future__ import annotations

import sys
import traceback
from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from multiprocessing.connection import Connection
from typing import Any

import torch
from torch.distributed.tensor import DTensor
from torch.optim import Optimizer

from rehearsal.calibration.backend.private_api.torch_api import get_graph_task_id
from rehearsal.calibration.devices import Cuda, Device, get_device
from rehearsal.calibration.one_rank.observers import Observer, Observers
from rehearsal.calibration.one_rank.result_file import to_one_line
from rehearsal.calibration.one_rank.turns import Reply

_LIBRARIES = (
    *("transformers", "accelerate", "peft", "trl"),
    *("deepspeed", "torchtitan", "megatron.core"),
)


class MeasurementFinished(BaseException):
    """Ends the training loop. It is no `Exception`, because libraries catch and log those."""


class StepProbe:
    """Pauses a training loop after each optimizer step, and serves requests from a connection."""

    def __init__(self, connection: Connection, device: str) -> None:
        """Wrap the `step` of all optimizers that are created from now on."""
        self._connection = connection
        self._device = device
        self._marker: Optimizer | None = None
        self._last_backward = -1
        self._is_in_step = False
        self._observers = Observers(device)
        self._observer: Observer | None = None
        self._reply: Reply | None = None
        sys.excepthook = self._report_failure
        # The public step hooks run inside the profiler's annotation of the optimizer.
        annotate = Optimizer.profile_hook_step
        Optimizer.profile_hook_step = staticmethod(lambda step: self._wrap(annotate(step)))

    def _wrap(self, step: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(step)
        def probed_step(optimizer: Optimizer, *args: Any, **kwargs: Any) -> Any:
            if self._is_in_step or not self._ends_step(optimizer):
                return step(optimizer, *args, **kwargs)

            # The observer takes two turns per step: after the passes, and after the optimizer.
            self._is_in_step = True
            self._advance_observer()
            result = step(optimizer, *args, **kwargs)
            self._is_in_step = False
            self._advance_observer()
            self._report_and_wait(optimizer)
            return result

        return probed_step

    def _ends_step(self, optimizer: Optimizer) -> bool:
        """Return whether this call is the first of its training step. A job may make several."""
        self._marker = self._marker or optimizer
        # An fp16 loss scaler tells a fused optimizer to skip a step whose gradients overflowed.
        if optimizer is not self._marker or getattr(optimizer, "found_inf", None):
            return False
        if "deepspeed" not in sys.modules:
            return True
        # ZeRO-3 calls the same optimizer for each sub-group, with no backward pass in between.
        previous = self._last_backward
        self._last_backward = _count_backward_passes()
        return self._last_backward > previous + 1

    def _advance_observer(self) -> None:
        """Let the observer take its next turn. If it fails, training goes on without it."""
        if self._observer is None or self._reply:
            return
        try:
            next(self._observer)
        except StopIteration as stop:
            self._reply = Reply(stop.value)
        except Exception as error:  # noqa: BLE001 - reported to the driver
            traceback.print_exc()
            self._reply = Reply(error=_describe_exception(error))

    def _report_and_wait(self, optimizer: Optimizer) -> None:
        device = get_device(self._device)
        reply = self._reply or Reply(_describe_machine(device))  # after the first step
        if not device.is_mock():
            reply = reply._replace(has_finite_weights=_has_finite_weights(optimizer))
        if reply.has_finite_weights is False:
            reply = reply._replace(error="the weights are not finite", has_ended=True)
        device.synchronize()
        try:
            self._connection.send(reply)
            request = self._connection.recv()
        except (EOFError, OSError):
            raise MeasurementFinished from None
        self._observer = self._observers.start(request)
        self._reply = None
        self._advance_observer()

    def _report_failure(self, _type: Any, error: BaseException, _traceback: Any) -> None:
        """Name the exception that ends the program. Its log often goes on long after that."""
        traceback.print_exception(error)
        with suppress(OSError):
            self._connection.send(Reply(error=_describe_exception(error), has_ended=True))


def _describe_exception(error: BaseException) -> str:
    return to_one_line(f"{type(error).__name__}: {error}")


def _has_finite_weights(optimizer: Optimizer) -> bool | None:
    """Return whether the trained weights are finite; None if their type does not tell.

    A NaN in the passes reaches them through the gradients, and stays. Frozen weights are skipped,
    as quantized ones may be stored as floating-point numbers with arbitrary bits.
    """
    weights = (weight for group in optimizer.param_groups for weight in group["params"])
    trained = (weight for weight in weights if weight.requires_grad or weight in optimizer.state)
    shards = (weight.to_local() if isinstance(weight, DTensor) else weight for weight in trained)
    try:
        # Unlike `isfinite` on a whole shard, this allocates nothing that would raise the peak.
        extremes = [torch.stack(shard.detach().aminmax()) for shard in shards if shard.numel()]
        return all(pair.isfinite().all() for pair in extremes) if extremes else None
    except (RuntimeError, TypeError):
        traceback.print_exc()
        return None


def _count_backward_passes() -> int:
    """Run an empty backward pass, and return its number within this process."""
    numbers = []
    with torch.enable_grad():
        leaf = torch.zeros((), requires_grad=True, device="cpu")
        leaf.register_hook(lambda _: numbers.append(get_graph_task_id()))
        leaf.backward()
    return int(numbers[0])


def _describe_machine(device: Device) -> dict[str, Any]:
    modules = {name: sys.modules.get(name) for name in _LIBRARIES}
    versions = {name: getattr(module, "__version__", None) for name, module in modules.items()}
    known = {name: str(version) for name, version in versions.items() if version}
    environment = {"environment": {"device": device.name(), **device.versions(), **known}}
    if not isinstance(device, Cuda):
        return environment
    return environment | {"gpu_sms": device.num_sms(), "gpu_memory_bytes": device.total_memory()}
