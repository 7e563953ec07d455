"""Scale kernel times to match a single-device step time that the user measured.

All estimated kernel times are multiplied by one factor, so that only the cost of adding devices is
left to predict. Gradient compression is such a cost, so it keeps its kernel and launch times.

Limits: host overhead in the measured step counts as kernel time. With a parameter server, the
initial parameter pull is subtracted, and the gradient push is assumed to overlap with compute.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import NamedTuple

from rehearsal.models.kernel_work import ShardSpec
from rehearsal.models.model import Layer
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.formulas.parameter_server import host_copy_time
from rehearsal.simulator.lowering.layers.layer_passes import LayerPasses
from rehearsal.simulator.lowering.stage_lowering import lower_layer
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.primitives.mesh import ParallelDims
from rehearsal.simulator.timing.cost_model import CostModel
from rehearsal.units import Ratio, Seconds


def scale_to_measured_step(plan: ResolvedPlan, cost_model: CostModel) -> CostModel:
    """Scale a cost model's kernel times to match the plan's measured step time, if any.

    scale = (measured time - initial pull) · node contention / estimated time

    Raises:
        PlanError: The pull alone takes longer than the measured step.
    """
    measured_step = plan.device_step
    if measured_step is None:
        return cost_model
    # The measured time already includes the host's overhead.
    no_host_profile = replace(
        cost_model.profile, host_forward=0.0, host_backward=0.0, host_pass=0.0, host_step=0.0
    )
    single_device_model = replace(cost_model, straggler_factor=1.0)  # one device has no stragglers
    compute_time = measured_step.time - _initial_pull_time(plan, single_device_model)
    if compute_time <= 0:
        problem = "is shorter than the parameter pull that it must include"
        raise PlanError([PlanIssue("device_step.time", problem)])
    estimated_time = estimate_single_device_step(plan, single_device_model)
    scale = compute_time * node_contention_slowdown(plan) / estimated_time
    scaled_model = replace(cost_model, profile=no_host_profile, measured_scale=scale)
    return replace(scaled_model, unmeasured_launch_time=cost_model.profile.host_backward)


def node_contention_slowdown(plan: ResolvedPlan) -> Ratio:
    """Return the kernel slowdown while the node's other devices are also busy."""
    measured_step = plan.device_step
    if measured_step is None or plan.cluster.gpus_per_node == 1:
        return 1.0
    return measured_step.crowding


def _initial_pull_time(plan: ResolvedPlan, cost_model: CostModel) -> Seconds:
    """Return the time of one device's parameter pull before its forward pass."""
    sync = plan.synchronization
    servers = cost_model.servers
    if servers is None or sync.sum_on != "host" or sync.pull != "before-forward":
        return 0.0
    size = plan.dtype_bytes * plan.built_model.parameters
    host = cost_model.profile.host
    return host_copy_time(size, 1, host.device, host.root)


def estimate_single_device_step(plan: ResolvedPlan, cost_model: CostModel) -> Seconds:
    """Return the device time of the measured step's micro-batches and optimizer.

    T = micro-batches · Σ over layers (forward + backward) + optimizer
    """
    shard = ShardSpec(
        plan.batch.micro, dtype_bytes=plan.dtype_bytes, grad_dtype_bytes=plan.grad_dtype_bytes
    )
    model = plan.built_model
    passes_by_layer = {layer: lower_layer(plan, layer, shard) for layer in set(model.layers)}
    layer_times = _layer_times(passes_by_layer, cost_model)
    optimizer_kernel = plan.optimizer.build_kernel("optimizer", model.parameters)
    optimizer_time = cost_model.kernel_time(optimizer_kernel)
    num_microbatches = plan.device_step.micro_batches if plan.device_step else 1
    return num_microbatches * sum(layer_times[layer] for layer in model.layers) + optimizer_time


class _CachedLayerTimes(NamedTuple):
    """The cached device time of each layer, with all the inputs that determine it."""

    passes: Mapping[Layer, LayerPasses]
    constants: tuple[object, ...]
    times: Mapping[Layer, Seconds]


_LAYER_TIME_CACHE: dict[int, _CachedLayerTimes] = {}
_MAX_CACHED_MODELS = 64


def _layer_times(
    passes: Mapping[Layer, LayerPasses], cost_model: CostModel
) -> Mapping[Layer, Seconds]:
    """Return the device time of each layer, cached per device and model."""
    # An id can be reused after garbage collection, so a hit is verified below.
    cache_key = min(map(id, passes))
    constants = (
        *(cost_model.profile, cost_model.cluster.device, cost_model.kernel_table),
        *(cost_model.peak_flops, cost_model.low_precision_peak_flops),
        *(cost_model.measured_scale, cost_model.straggler_factor),
    )
    cached = _LAYER_TIME_CACHE.get(cache_key)
    if cached and cached.constants == constants and cached.passes == passes:
        return cached.times
    single_device_model = replace(cost_model, dims=ParallelDims(1, 1, 1))
    layer_times = {
        layer: single_device_model.layer_time(layer_passes)
        for layer, layer_passes in passes.items()
    }
    if len(_LAYER_TIME_CACHE) == _MAX_CACHED_MODELS:
        _LAYER_TIME_CACHE.clear()
    _LAYER_TIME_CACHE[cache_key] = _CachedLayerTimes(passes, constants, layer_times)
    return layer_times
