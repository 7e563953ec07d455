"""Whole training steps on one device, measured: eager, compiled or a graph."""

from __future__ import annotations

import gc
import math
import statistics
import time
from collections.abc import Callable
from typing import Any, Literal, NamedTuple

import torch
from torch import nn

from rehearsal.calibration.devices import device_of
from rehearsal.calibration.modules import build, example_batch, loss
from rehearsal.calibration.torch_engine.task import DROPOUT
from rehearsal.simulator.planning.plan import Plan
from rehearsal.topologies.units import Bytes, Ratio, Seconds

FORMATS = {
    "fp32": torch.float32,
    "tf32": torch.float32,
    "fp16": torch.float16,
    "bf16": torch.bfloat16,
}
"""Torch's number formats by the names that plans have for them."""
Mode = Literal["eager", "compiled", "graph"]
_RATE = 0.002
_WARM_UP = 3


class Step(NamedTuple):
    """What was measured of one plan.

    Fields:
        time: of a step, median; on a CPU of the thread that computes [s].
        wall: the same by the clock on the wall [s].
        spread: half the range of the middle half of the steps, over the median [1].
        peak: of the allocator, on a GPU; nan elsewhere [B].
    """

    time: Seconds
    wall: Seconds
    spread: Ratio
    peak: Bytes


def optimizer_of(name: str, parameters: list[nn.Parameter]) -> torch.optim.Optimizer:
    """Torch's optimizer of a plan's name."""
    if name == "adam":
        return torch.optim.Adam(parameters, lr=_RATE)
    return torch.optim.SGD(parameters, lr=_RATE, momentum=0.9 * (name == "momentum"))


def one_step(plan: Plan, device: str, mode: Mode = "eager") -> Callable[[], None]:
    """A training step of a plan for one device, as a call."""
    dtype = FORMATS[plan.training.precision]
    model = plan.build_model()
    network: Any = build(model, dtype=dtype, device=device, dropout=DROPOUT)
    optimizer = optimizer_of(plan.training.optimizer, list(network.parameters()))
    inputs, targets = example_batch(model, plan.batch.global_, device=device)
    given = in_format(inputs, dtype)
    wanted = loss(model)
    called = torch.compile(network) if mode == "compiled" else network

    def step() -> None:
        optimizer.zero_grad(set_to_none=True)
        wanted(called(*given), targets).backward()
        optimizer.step()

    if mode != "graph":
        return step
    for group in optimizer.param_groups:
        if "capturable" in group:
            group["capturable"] = True
    return device_of(device).captured(step)


def measured_step(plan: Plan, device: str, *, mode: Mode = "eager", steps: int = 9) -> Step:
    """Time of steps, once they are warm.

    Args:
        plan: for one device.
        device: `cpu` or `cuda`.
        mode: how the step is run.
        steps: that are timed [1].
    """
    hardware = device_of(device)
    times, walls = [], []
    with hardware.tf32(enabled=plan.training.precision == "tf32"):
        step = one_step(plan, device, mode)
        for _ in range(_WARM_UP):
            step()
        gc.collect()  # unreachable tensors must not count towards the peak
        hardware.reset_peak_memory()
        for _ in range(steps):
            begin = time.thread_time()
            walls.append(hardware.timed(step))
            times.append(time.thread_time() - begin)
    mine = walls if hardware.is_asynchronous else times
    peak = hardware.peak_memory() or math.nan
    ordered, quarter = sorted(mine), len(mine) // 4
    middle = ordered[quarter : len(ordered) - quarter]
    median = statistics.median(mine)
    spread = (middle[-1] - middle[0]) / 2 / median
    return Step(median, statistics.median(walls), spread, peak)


def in_format(inputs: Any, dtype: torch.dtype) -> tuple[Any, ...]:
    """Inputs of a network in a number format; whole numbers stay what they are."""
    values = inputs if isinstance(inputs, tuple) else (inputs,)
    return tuple(value.to(dtype) if value.is_floating_point() else value for value in values)
