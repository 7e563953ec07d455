"""Benchmark single-device training steps: eager, compiled or as a CUDA graph."""

from __future__ import annotations

import gc
import math
import statistics
import time
from collections.abc import Callable
from typing import Any, Literal, NamedTuple

import torch
from torch import nn

from rehearsal.calibration.backend.models import build_module, get_loss_function, make_random_batch
from rehearsal.calibration.backend.parallelism.gradient_reduction import sum_squares
from rehearsal.calibration.backend.plan_support.attention_choice import find_attention_kernel
from rehearsal.calibration.backend.plan_support.plan_key_support import apply_backend_overrides
from rehearsal.calibration.backend.training.batches import as_tuple, cast_inputs
from rehearsal.calibration.backend.training.local_model import TORCH_DTYPES
from rehearsal.calibration.backend.training.mixed_precision import LossScaler
from rehearsal.calibration.backend.training.optimizers import make_optimizer
from rehearsal.calibration.backend.training.training_task import DROPOUT
from rehearsal.calibration.devices import get_device
from rehearsal.calibration.machine.timer import relative_spread
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.units import Bytes, Ratio, Seconds

ExecutionMode = Literal["eager", "compiled", "graph"]
_WARMUP_STEPS = 3


class StepMeasurement(NamedTuple):
    """The measured step time and peak memory of a single-device plan.

    Fields:
        time: Median step time; thread time on a CPU [s].
        wall_time: Median wall-clock time [s].
        spread: Half the interquartile range, relative to the median.
        peak_memory: The allocator's peak on a GPU, NaN on a CPU [B].
        peak_reserved_memory: That peak including the allocator's cache; None on a CPU [B].
    """

    time: Seconds
    wall_time: Seconds
    spread: Ratio
    peak_memory: Bytes
    peak_reserved_memory: Bytes | None = None


def resolve_as_run(plan: Plan, device: str) -> ResolvedPlan:
    """Resolve a single-device plan with the software that its steps run on this machine."""
    plan = apply_backend_overrides(plan)
    if kernel := find_attention_kernel(resolve_plan(plan), device):
        plan = plan.replace({"training.attention_kernel": kernel})
    return resolve_plan(plan)


def build_update_fn(
    plan: ResolvedPlan, parameters: list[nn.Parameter], device: str, *, is_captured: bool = False
) -> Callable[[], None]:
    """Return a function that takes the gradient norm and steps the optimizer, as real runs do."""
    loss_scaler = LossScaler() if plan.training.precision == "fp16" else None
    optimizer = make_optimizer(plan, parameters, loss_scaler)
    # Adam must keep its step counter on the GPU to be captured in a CUDA graph.
    for group in optimizer.param_groups:
        if "capturable" in group:
            group["capturable"] = is_captured

    def update() -> None:
        sum_squares((weight.grad for weight in parameters if weight.grad is not None), device)
        optimizer.step()

    return update


def build_step_fn(
    plan: ResolvedPlan, device: str, mode: ExecutionMode = "eager"
) -> Callable[[], None]:
    """Return a function that runs one training step of a single-device plan."""
    dtype = TORCH_DTYPES[plan.training.precision]
    model = plan.built_model
    module: Any = build_module(model, dtype=dtype, device=device, dropout=DROPOUT)
    update = build_update_fn(plan, list(module.parameters()), device, is_captured=mode == "graph")
    inputs, targets = make_random_batch(model, plan.batch.global_, device=device)
    cast_batch = cast_inputs(as_tuple(inputs), dtype)
    loss_fn = get_loss_function(model)
    forward = torch.compile(module) if mode == "compiled" else module

    def step() -> None:
        module.zero_grad(set_to_none=True)
        loss_fn(forward(*cast_batch), targets).backward()
        update()

    return get_device(device).capture_graph(step) if mode == "graph" else step


def measure_step(
    plan: ResolvedPlan, device: str, *, mode: ExecutionMode = "eager", num_steps: int = 9
) -> StepMeasurement:
    """Warm up a single-device plan, then time `num_steps` steps."""
    hardware = get_device(device)
    thread_times = []
    wall_times = []
    # What earlier benchmarks have left on the GPU is no part of this step.
    gc.collect()
    hardware.empty_cache()
    hardware.reset_peak_memory()
    earlier_allocated = hardware.peak_memory()
    earlier_reserved = hardware.peak_reserved_memory()
    with hardware.tf32(enabled=plan.training.precision == "tf32"):
        step = build_step_fn(plan, device, mode)
        for _ in range(_WARMUP_STEPS):
            step()
        gc.collect()  # unreachable tensors must not count towards the peak
        if mode != "graph":  # a replay allocates nothing, so its peak is that of the capture
            hardware.reset_peak_memory()
        for _ in range(num_steps):
            start = time.thread_time()
            wall_times.append(hardware.measure_time(step))
            thread_times.append(time.thread_time() - start)
    step_times = wall_times if hardware.is_asynchronous else thread_times
    allocated = (hardware.peak_memory() or math.nan) - (earlier_allocated or 0.0)
    reserved = (hardware.peak_reserved_memory() or 0.0) - (earlier_reserved or 0.0)
    median = statistics.median(step_times)
    spread = relative_spread(step_times)
    return StepMeasurement(
        median, statistics.median(wall_times), spread, allocated, reserved or None
    )
