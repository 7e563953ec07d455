"""What a device keeps for every parameter: the parameter, its gradient, its state.

Parameters are kept in the format of compute, beside an fp32 master copy if that is
narrower (Micikevicius et al., arXiv:1710.03740), or in fp32 alone and cast when they
are used, as torch's FSDP does.

Source: Rajbhandari et al., arXiv:1910.02054, section 3.1 and figure 1 (bytes by stage).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from rehearsal.models.model import Layer
from rehearsal.simulator.lowering.formats import (
    element_bytes,
    is_mixed,
    optimizer_bytes,
    optimizer_traffic,
    working_bytes,
)
from rehearsal.simulator.lowering.quantized_weights import quantized_copy_bytes
from rehearsal.simulator.lowering.replicas.held_parameters import Held, added
from rehearsal.simulator.lowering.replicas.sharding.rule import sharding_of
from rehearsal.simulator.lowering.stages import frozen_weights
from rehearsal.simulator.planning.building import build_model
from rehearsal.simulator.planning.layer_settings import layer_settings
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.primitives.workload import HostTask
from rehearsal.topologies.units import Bytes, Count

if TYPE_CHECKING:
    from rehearsal.simulator.lowering.stage_work import LoweredStage


class States(NamedTuple):
    """Bytes that one device keeps, for each parameter or for all [B each]."""

    weights: Bytes
    gradients: Bytes
    optimizer: Bytes


def kept_precision(plan: Plan) -> str:
    """Format in which parameters are kept from step to step."""
    training, rule = plan.training, sharding_of(plan)
    is_divided = rule is not None and rule.stage == 3
    # The shards are the fp32 master copy, unless there is none or the host has it.
    is_master = is_divided and training.master_weights and not training.has_cpu_optimizer
    usual = "fp32" if is_master else training.precision
    return training.parameter_precision or usual


def whole_states(plan: Plan, *, replicas: int | None = None) -> States:
    """Bytes that a device keeps for each parameter, if it divides nothing [B each].

    With 16-bit parameters and gradients and Adam, 2 + 2 + 12 bytes. Casts that
    autocast keeps count as weights, and buffers of gradients as gradients.

    Args:
        plan: of the step.
        replicas: instead of the plan's number. One replica runs without DDP, and so
            without the buckets that its library would have.
    """
    training, kept = plan.training, kept_precision(plan)
    is_cast = training.autocast and kept == "fp32" != training.precision
    # A capture has the casts among its saved tensors.
    is_cast = is_cast and not build_model(plan.model).is_captured
    cast = element_bytes(training.precision) if is_cast else 0
    second = training.gradient_buffers
    is_written = "gradient_buffers" in training.model_fields_set
    is_alone = (replicas or plan.parallelism.replicas) == 1
    if is_alone and training.framework == "torch" and not is_written:
        second = None
    on_device = not training.has_cpu_optimizer
    weights = element_bytes(kept) + cast + quantized_copy_bytes(plan)
    gradients = element_bytes(training.gradient_precision)
    gradients += element_bytes(second) if second else 0
    return States(
        0 if training.offload_parameters else weights,
        0 if offloads_gradients(plan) else gradients,
        on_device
        * optimizer_bytes(
            training.optimizer, kept, training.history, has_master=training.master_weights
        ),
    )


def offloads_gradients(plan: Plan) -> bool:
    """Whether gradient shards go to the host as they are reduced (ZeRO-Offload)."""
    return plan.training.has_cpu_optimizer and plan.parallelism.zero > 1


def bucket_bytes(plan: Plan) -> Bytes:
    """Bytes of a gradient's second copy, in the bucket that is sent [B].

    torch's DDP keeps buckets for all gradients. Megatron-LM sums them where they are,
    and of a library that the plan names `gradient_buffers` has them.

    Source: torch 2.13, `torch/nn/parallel/distributed.py`, `gradient_as_bucket_view`.
    """
    training = plan.training
    is_said = training.library is not None or training.gradient_buffers is not None
    is_ddp = training.framework == "torch" and plan.synchronization.overlap
    if is_said or not is_ddp:
        return 0.0
    return float(element_bytes(training.gradient_precision))


def step_bytes(plan: Plan) -> Bytes:
    """Bytes for each updated parameter that only the optimizer's step needs [B].

    An fp32 copy of a 16-bit gradient, where there are fp32 master copies to be updated.
    DeepSpeed has a copy in the gradient's own format besides.

    Source: Megatron-LM, `_copy_model_grads_to_main_grads`; DeepSpeed of February 2022,
    runtime/zero/stage_1_and_2.py, `step`.
    """
    training = plan.training
    if training.has_cpu_optimizer:
        return 0.0
    gradient = element_bytes(training.gradient_precision)
    needed = working_bytes(training.optimizer)
    if training.gradient_copies:
        return needed + gradient + 4.0
    has_master = is_mixed(kept_precision(plan)) and training.master_weights
    return needed + 4.0 * (has_master and gradient < 4)


def held_by_zero(stages: tuple[LoweredStage, ...]) -> dict[int, Held]:
    """Parameters of some stages, by which states of them are divided."""
    return added(each for low in stages for each in low.by_zero.items())


def frozen_bytes(plan: Plan, stages: tuple[LoweredStage, ...]) -> Bytes:
    """A GPU's share of the frozen weights of some stages [B]."""
    if not any(layer.frozen for low in stages for layer in set(low.stage.layers)):
        return 0.0
    runs = (run for low in stages for run in low.stage.runs())
    return sum((count * frozen_shard(plan, layer) for layer, count in runs), 0.0)


def frozen_shard(plan: Plan, layer: Layer) -> Bytes:
    """A GPU's share of a layer's frozen weights; ZeRO-3 shards them too [B]."""
    if not layer.frozen or plan.training.offload_parameters:
        return 0.0
    mesh, element = plan.parallelism, element_bytes(plan.training.precision)
    if layer.recorded and plan.training.autocast:
        element = element_bytes(kept_precision(plan))
    settings, rule = layer_settings(mesh, layer), sharding_of(plan)
    has_copy = set(mesh.placement[0]) != set(mesh.placement[-1])
    whole, experts = frozen_weights(layer, mesh.tensor, settings.expert, element, has_tied=has_copy)
    if rule is None or settings.zero < 3:
        return whole
    return (whole - experts) / rule.shards + experts / rule.expert_shards


def host_precision(plan: Plan) -> str:
    """Format of the CPU optimizer's parameters, gradients and state."""
    training = plan.training
    return "fp32" if training.master_weights else kept_precision(plan)


def host_update(plan: Plan, parameters: Count) -> HostTask:
    """Update of a device's parameters by its host, between two copies.

    Args:
        plan: of the step.
        parameters: that the device's replica has to update [1].
    """
    training = plan.training
    stored = host_precision(plan)
    moved = optimizer_traffic(
        training.optimizer, stored, stored, training.history, has_master=False
    )
    returned = 0.0 if training.offload_parameters else parameters
    return HostTask(
        "CPU optimizer step",
        "update",
        sent=element_bytes(training.gradient_precision) * parameters,
        received=element_bytes(training.precision) * returned,
        moved=moved * parameters,
    )


def plan_traffic(plan: Plan) -> Bytes:
    """Bytes that a plan's optimizer moves for each of its parameters [B]."""
    training = plan.training
    kept, gradient = kept_precision(plan), training.gradient_precision
    return optimizer_traffic(
        training.optimizer, kept, gradient, training.history, has_master=training.master_weights
    )
