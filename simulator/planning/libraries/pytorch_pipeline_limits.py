"""The limits of PyTorch's pipelines, FSDP and optimizers, for every library that runs that code.

Real runs refuse the `BACKEND_LIMITS` too. A schedule that splits the backward pass calls
`autograd.grad` once for the inputs, and once more for each module with weights.

Source: torch 2.13 and 2.16 on a CPU; `torch/distributed/pipelining/`, `_backward.py`, `stage.py`
and `schedules.py`.
"""

from __future__ import annotations

from collections.abc import Iterator

from rehearsal.simulator.planning.libraries.layout_support_check import LayoutConflict, PlanSections
from rehearsal.simulator.planning.model_setup.layer_settings import (
    neuron_split_layers,
    resolve_layer_settings,
)
from rehearsal.simulator.planning.model_setup.model_builder import build_model
from rehearsal.simulator.planning.sections.parallelism import ParallelismSection
from rehearsal.simulator.planning.sections.value_types import PER_OP_RECOMPUTE_MODES
from rehearsal.simulator.primitives.schedules.registry import SCHEDULES

_SPLIT = "a schedule that splits the backward pass"
_UNSPLIT = 'use the "1f1b" or "interleaved" schedule'


def splits_backward(layout: ParallelismSection) -> bool:
    """Return whether a pipeline computes input and weight gradients in separate passes."""
    return layout.pipeline > 1 and SCHEDULES[layout.schedule].splits_backward


def _iter_recompute_modes(plan: PlanSections, layout: ParallelismSection) -> Iterator[str]:
    if not layout.layers:
        yield layout.recompute
        return
    for layer in build_model(plan.model).layers:
        yield resolve_layer_settings(layout, layer).recompute


def _is_fsdp_pipeline(layout: ParallelismSection) -> bool:
    return layout.zero == 3 and layout.pipeline > 1 and layout.num_replicas > 1


def _reshards(layout: ParallelismSection) -> bool:
    return layout.reshard or any(rule.reshard for rule in layout.layers)


def _has_tied_stages_on_one_rank(plan: PlanSections, layout: ParallelismSection) -> bool:
    if set(layout.placement[0]).isdisjoint(layout.placement[-1]):
        return False
    return any(layer.tied_to is not None for layer in build_model(plan.model).layers)


def _shards_gradient(plan: PlanSections, layout: ParallelismSection) -> bool:
    """Return whether the optimizer sees only a part of the gradient."""
    if neuron_split_layers(layout, build_model(plan.model)):
        return True
    if plan.synchronization.has_central_servers:  # which run the optimizer
        return False
    is_model_sharded = layout.tensor * layout.pipeline * layout.expert > 1
    sync = plan.synchronization
    needs_servers = layout.num_replicas > 1 or sync.sum_on == "host"
    uses_servers = needs_servers and sync.scheme == "parameter-server"
    return is_model_sharded or layout.zero > 0 or uses_servers


RECOMPUTE_PER_WEIGHT = LayoutConflict(
    "schedule",
    f"full checkpointing with {_SPLIT}",
    f'set recompute = "none", or {_UNSPLIT}',
    lambda plan, layout: splits_backward(layout) and "full" in _iter_recompute_modes(plan, layout),
    is_fatal=False,
    slowdown="PyTorch recomputes a block once more for each of its weights",
)
COMPILED_SPLIT_BACKWARD = LayoutConflict(
    # The schedule refuses the wrapper of `torch.compile`. After `Module.compile`, the backward pass
    # fails on its donated buffers, or runs whole in both passes.
    "schedule",
    f"compiled blocks with {_SPLIT}",
    f"{_UNSPLIT}, or do not compile",
    lambda plan, layout: (
        splits_backward(layout)
        and (plan.model.kernels == "compiled" or plan.training.traits.compiles_blocks)
    ),
)
DDP_SPLIT_BACKWARD = LayoutConflict(
    "zero",  # `autograd.grad` calls none of DDP's hooks, so the replicas would drift apart
    f"all-reducing DDP's gradients with {_SPLIT}",
    f"use zero = 3, or {_UNSPLIT}",
    lambda _, layout: splits_backward(layout) and layout.zero < 2 and layout.num_replicas > 1,
    is_fatal=False,
)

BACKEND_LIMITS = (
    RECOMPUTE_PER_WEIGHT,
    LayoutConflict(
        "schedule",  # such a region allows only one backward pass
        f"per-operator checkpointing with {_SPLIT}",
        f'set recompute = "none", or {_UNSPLIT}',
        lambda plan, layout: (
            splits_backward(layout)
            and not PER_OP_RECOMPUTE_MODES.isdisjoint(_iter_recompute_modes(plan, layout))
        ),
    ),
    LayoutConflict(
        "reshard",  # the stage looks for the shards in the graph, and so skips weight gradients
        f"resharding after the forward pass with {_SPLIT}",
        "set reshard = false",
        lambda _, layout: (
            _is_fsdp_pipeline(layout) and splits_backward(layout) and _reshards(layout)
        ),
    ),
    LayoutConflict(
        "reduce_each",
        "reduce-scattering FSDP's gradients in every micro-batch of a pipeline",
        "remove the key",
        lambda _, layout: _is_fsdp_pipeline(layout) and bool(layout.reduce_each),
        is_fatal=False,
    ),
    LayoutConflict(
        "zero",  # FSDP would shard them twice
        "FSDP of tied embeddings in two stages of one rank",
        "set zero = 0 or 1, or use another schedule",
        lambda plan, layout: (
            _is_fsdp_pipeline(layout) and _has_tied_stages_on_one_rank(plan, layout)
        ),
        is_fatal=False,
    ),
    LayoutConflict(
        "training.optimizer",
        "L-BFGS on a shard of the gradient",
        "choose another optimizer",
        lambda plan, layout: plan.training.optimizer == "lbfgs" and _shards_gradient(plan, layout),
        is_fatal=False,
    ),
)
TORCH_LIMITS = (*BACKEND_LIMITS, COMPILED_SPLIT_BACKWARD, DDP_SPLIT_BACKWARD)
"""Real runs escape the last two: they do not compile, and they have buckets of their own."""
