"""Fit the cost of each library call to measured blocks, and score the predicted host times.

A CPU run has no CUDA launches and no NCCL calls, so predictions are compared without them. What
then remains of the plain block's prediction is the unit of all measurements.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import cache, partial
from typing import Any

import numpy as np
from numpy.typing import NDArray
from scipy.optimize import nnls

from rehearsal.simulator.lowering.layers.layer_passes import LayerPasses
from rehearsal.simulator.lowering.layers.library_calls import build_library_task, count_fsdp_calls
from rehearsal.simulator.lowering.stage_lowering import lower_layer
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.step.cost_model_builder import build_cost_model
from rehearsal.simulator.primitives.workload import HostTask
from rehearsal.simulator.timing.cost_model import CostModel
from rehearsal.simulator.timing.library_host import CallCosts, library_host_time
from rehearsal.units import Ratio, Seconds
from tools.host_time.configurations import (
    FITTED,
    PLAIN,
    STACKS,
    ZERO_3_LIBRARIES,
    Configuration,
    Stack,
)

BlockTimes = Mapping[str, Sequence[Ratio]]
"""The results of `measure_blocks` by configuration."""

_CUDA_LAUNCH: Seconds = 5.4e-6
"""The median `cudaLaunchKernel` of five profiler traces, which range from 4 to 12 us
(modded-nanogpt, HolisticTraceAnalysis, kineto)."""
_MODELS = {
    "llama": "llama3-8b",
    "qwen2": "qwen2.5-7b",
    "qwen3": "qwen3-8b",
    "qwen3_moe": "qwen3-30b-a3b",
}
_RECOMPUTE_MODES = {"": "none", "selective": "operators"}
_WEIGHTS = np.array([1.0, 0.3, 0.3])  # a step's time follows the sum of both passes


def build_plan(configuration: Configuration) -> Plan:
    """Return a full-size job that runs a configuration's code."""
    sharding = configuration.sharding
    checkpointing = configuration.checkpointing
    model: dict[str, Any] = {"name": _MODELS[configuration.model], "sequence_length": 1024}
    parallelism = {
        "tensor": 2 if configuration.tensor else 1,
        "sequence": configuration.tensor == "sp",
        "zero": 3 if sharding else 0,
        "fsdp_version": 1 if sharding == "fsdp1" else 2,
        "reshard": sharding != "fsdp2-no-reshard",
        "recompute": _RECOMPUTE_MODES.get(checkpointing, "full"),
    }
    library = "torchtitan-compiled" if configuration.compiler else "torchtitan"
    if configuration.library == "transformers":
        library = ZERO_3_LIBRARIES.get(sharding, "hf-fsdp")
        # A plan cannot say that ZeRO-3 runs with non-reentrant checkpointing.
        parallelism["recompute_stops"] = checkpointing == "non-reentrant" and library == "hf-fsdp"
    if configuration.adapters:
        model["lora_rank"] = 8
    return Plan.model_validate(
        {
            "model": model,
            "parallelism": parallelism,
            "training": {"library": library},
            "batch": {"global": 16, "micro": 1},
            "cluster": {"device": "h100", "gpus_per_node": 8},
        }
    )


@cache
def _lower_block(name: str) -> tuple[CostModel, LayerPasses, LayerPasses]:
    """Return a configuration's cost model, and its block with and without checkpointing."""
    plan = resolve_plan(build_plan(Configuration.parse(name)))
    block = plan, plan.built_model.layers[1], plan.timing_shard_spec
    return build_cost_model(plan), lower_layer(*block), lower_layer(*block, "none")


def predict_python_times(name: str, costs: CallCosts) -> NDArray[np.float64]:
    """Predict a block's time in training, in its forward pass, and without gradients [s]."""
    cost_model, passes, frozen_passes = _lower_block(name)
    profile = cost_model.profile
    python_share = 1 - _CUDA_LAUNCH / profile.host_forward
    profile = replace(
        profile,
        host_forward=profile.host_forward - _CUDA_LAUNCH,
        host_backward=profile.host_backward - _CUDA_LAUNCH,
        host_message=0.0,
        host_collective=0.0,
        host_calls={call: cost / python_share for call, cost in costs.items()},
    )
    time_items = replace(cost_model, profile=profile).items_timing
    forward = time_items(passes.forward, "forward").host_time
    backward = time_items(passes.backward, "backward").host_time
    frozen = time_items(frozen_passes.forward, "forward").host_time
    return np.array([forward + backward, forward, frozen])


def predict_stack_times(stack: Stack, costs: CallCosts) -> NDArray[np.float64]:
    """Predict what FSDP adds to a stack's forward and backward pass [s]."""
    fsdp, _, variant = stack.sharding.partition("-")
    count = partial(count_fsdp_calls, fsdp, reshards=not variant)
    tensors = stack.num_trained, stack.num_frozen
    calls = Counter(count(stack.num_blocks, tensors, is_root=not stack.num_blocks))
    task = build_library_task(calls + Counter(count(1, (0, 0), is_root=True)))
    profile = replace(_lower_block(PLAIN)[0].profile, host_calls=costs)
    return np.array([library_host_time(task, phase, profile) for phase in ("forward", "backward")])


def scale_to_gpu_host(times: Sequence[Ratio]) -> NDArray[np.float64]:
    """Convert a block's measurements to the three times of `predict_python_times` [s]."""
    forward, backward, frozen = times
    unit = float(predict_python_times(PLAIN, {})[0])
    return unit * np.array([forward + backward, forward, frozen])


def fit_call_costs(measured: BlockTimes) -> CallCosts:
    """Return the non-negative costs with the least squared relative error on blocks and stacks."""
    items = (item for name in FITTED for item in _lower_block(name)[1].forward)
    names = {call for item in items if isinstance(item, HostTask) for call, _ in item.calls}
    names |= {"fsdp1_root", "fsdp2_root"}  # which only stacks have
    calls = [(phase, name) for phase in ("forward", "backward") for name in sorted(names)]
    rows = []
    targets = []
    unit = predict_python_times(PLAIN, {})[0]
    for name in FITTED:
        actual = scale_to_gpu_host(measured[name])
        launches = predict_python_times(name, {})
        weights = _WEIGHTS / actual
        if Configuration.parse(name).skips_wrappers_without_gradients:
            weights[-1] = 0.0
        slopes = np.array([predict_python_times(name, {call: 1.0}) - launches for call in calls])
        rows.append((slopes * weights).T)
        targets.append((actual - launches) * weights)
    for stack in STACKS:
        actual = unit * np.array(measured[stack.name])
        slopes = np.array([predict_stack_times(stack, {call: 1.0}) for call in calls])
        rows.append((slopes / actual).T)
        targets.append(np.ones_like(actual))
    costs, _ = nnls(np.vstack(rows), np.concatenate(targets))
    return dict(zip(calls, costs.round(2).tolist(), strict=True))


def compute_errors(name: str, measured: BlockTimes, costs: CallCosts) -> NDArray[np.float64]:
    """Return predicted / measured - 1 for the three times of `predict_python_times`."""
    return predict_python_times(name, costs) / scale_to_gpu_host(measured[name]) - 1
