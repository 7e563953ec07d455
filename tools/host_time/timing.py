"""Time one block of each configuration, relative to the plain block.

A block's time is the difference between a deep and a shallow model. Each round times the plain
block next to the configuration, so that a change in the CPU's speed cancels.
"""

from __future__ import annotations

import time
import warnings
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from scipy.stats import trim_mean

from rehearsal.calibration.capture.user_module import compute_loss
from rehearsal.simulator.process.garbage_collection import gc_disabled
from rehearsal.units import Ratio, Seconds
from tools.host_time import tiny_models
from tools.host_time.configurations import PLAIN, Configuration
from tools.host_time.tiny_models import TinyModel, build_tiny_model, fake_mesh

_DEPTHS = (1, 5)
_WARMUP_ROUNDS = 3  # DTensor fills its caches, and ZeRO-3 records the order of modules


def measure_blocks(
    names: Iterable[str], num_rounds: int
) -> Iterator[tuple[str, list[Ratio], Seconds]]:
    """Yield each configuration's name, the times of its passes, and their unit.

    The passes are forward, backward, and forward without gradients. The unit is the CPU time of the
    plain block's forward and backward pass.
    """
    torch.set_num_threads(1)
    with fake_mesh() as mesh, warnings.catch_warnings(record=True):

        def build(name: str) -> list[TinyModel]:
            return [build_tiny_model(Configuration.parse(name), depth, mesh) for depth in _DEPTHS]

        plain = build(PLAIN)
        for name in names:
            torch.compiler.reset()
            # ZeRO-3 stops prefetching if a model alternates between training and inference.
            trained = build(name)
            frozen = build(name)
            with gc_disabled():
                rounds = [
                    _time_round(plain, trained, frozen) for _ in range(_WARMUP_ROUNDS + num_rounds)
                ]
            unit, *times = trim_mean(rounds[_WARMUP_ROUNDS:], 0.2).tolist()
            yield name, [round(each / unit, 3) for each in times], unit


def measure_fsdp(build: Callable[[], Any], sharding: str, num_rounds: int) -> list[Ratio]:
    """Return what FSDP adds to a model's forward and backward pass, in `measure_blocks`' unit."""
    torch.set_num_threads(1)
    with fake_mesh() as mesh, warnings.catch_warnings(record=True):
        plain = [build_tiny_model(Configuration.parse(PLAIN), depth, mesh) for depth in _DEPTHS]
        unsharded, _, inputs = build()
        model, blocks, _ = build()
        sharded = tiny_models.apply_fsdp(model, blocks, sharding, mesh["dp"])

        def time_passes(module: torch.nn.Module) -> NDArray[np.float64]:
            return np.array(_time_passes(TinyModel(lambda: compute_loss(module, inputs)[0])))

        rounds = []
        with gc_disabled():
            for _ in range(_WARMUP_ROUNDS + num_rounds):
                shallow, deep = _time_each_depth(plain, needs_gradients=True).sum(axis=1)
                unit = (deep - shallow) / (_DEPTHS[1] - _DEPTHS[0])
                rounds.append((time_passes(sharded) - time_passes(unsharded)) / unit)
    return list(np.median(rounds[_WARMUP_ROUNDS:], axis=0).round(3).tolist())


def _time_round(
    plain: Sequence[TinyModel], trained: Sequence[TinyModel], frozen: Sequence[TinyModel]
) -> NDArray[np.float64]:
    """Return the time of the plain block, followed by those of the other block's three passes."""
    times = [
        _time_each_depth(plain, needs_gradients=True).sum(axis=1, keepdims=True),
        _time_each_depth(trained, needs_gradients=True),
        _time_each_depth(frozen, needs_gradients=False),
    ]
    shallow, deep = np.hstack(times)
    return np.asarray((deep - shallow) / (_DEPTHS[1] - _DEPTHS[0]))


def _time_each_depth(models: Sequence[TinyModel], *, needs_gradients: bool) -> NDArray[np.float64]:
    with torch.set_grad_enabled(needs_gradients):
        _time_passes(models[0])  # or only the shallow model would start with cold CPU caches
        return np.array([_time_passes(model) for model in models])


def _time_passes(model: TinyModel) -> list[Seconds]:
    start = time.thread_time()
    loss = model.forward()
    middle = time.thread_time()
    if not torch.is_grad_enabled():
        return [middle - start]
    model.backward(loss)
    end = time.thread_time()
    if model.step:
        model.step()
    return [middle - start, end - middle]
