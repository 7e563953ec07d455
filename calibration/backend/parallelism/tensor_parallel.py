"""Tensor and sequence parallelism with DTensor activations, by operator `Split`.

A rank stores its weight shard as a plain parameter, so that other kinds of parallelism can treat it
like any other. DTensor derives the collectives from these placements:

* column: weight and bias sharded by row; replicated input, feature-sharded output.
* row: weight sharded by column; feature-sharded input, replicated output.
* vocabulary: weight sharded by row; replicated input and output.
* none: replicated weights and unchanged activations.

The heads of multi-head latent attention share one rotary key. Each rank needs it for all tokens,
and holds only its own heads' part of the gradient.

Under sequence parallelism, replicated activations are sharded by token instead, except for an
embedding's input. Gradients of replicated weights are then all-reduced.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor, Partial, Placement, Replicate, Shard

from rehearsal.calibration.backend.models import LayerModule
from rehearsal.calibration.backend.models.attention import MlaLayout
from rehearsal.calibration.backend.models.initialization import keep_chunk
from rehearsal.calibration.backend.private_api.torch_api import get_parameter_dict
from rehearsal.models.experts.moe import ExpertLinear
from rehearsal.models.operators import Embedding, Split

_SEQUENCE_DIM = 1  # activations are (batch, sequence, features)


class ModulePlacements(NamedTuple):
    """The DTensor placements of one module's parameters, input and output."""

    parameters: Mapping[str, Placement]
    inputs: Placement
    outputs: Placement


def apply_tensor_parallel(
    layers: list[LayerModule], mesh: DeviceMesh, *, is_sequence_parallel: bool
) -> None:
    """Shard `layers` across the tensor-parallel `mesh`, in place."""
    for layer in layers:
        for module in layer.children():
            placements = _get_placements(module, is_sequence_parallel=is_sequence_parallel)
            if isinstance(module, MlaLayout):
                tokens = Shard(_SEQUENCE_DIM) if is_sequence_parallel else Replicate()
                module.register_forward_pre_hook(partial(_share_rotary_key, mesh, tokens))
            if placements is None:
                continue
            for name, placement in placements.parameters.items():
                _shard_parameter(module, name, placement, mesh)
            module.forward = partial(
                _dtensor_forward, module, type(module).forward, placements, mesh
            )


def iter_sharded_parameters(
    layers: list[LayerModule], *, is_sequence_parallel: bool
) -> Iterator[tuple[nn.Parameter, Placement]]:
    """Yield each sharded parameter with its placement."""
    for layer in layers:
        for module in layer.children():
            placements = _get_placements(module, is_sequence_parallel=is_sequence_parallel)
            if not placements:
                continue
            for name, placement in placements.parameters.items():
                if isinstance(placement, Shard):
                    yield getattr(module, name), placement


def _get_placements(module: nn.Module, *, is_sequence_parallel: bool) -> ModulePlacements | None:
    """Return a module's placements, or None if TP does not affect it."""
    operator = getattr(module, "operator", None)
    if isinstance(operator, ExpertLinear):
        return None  # see `expert_parallel`
    split = getattr(operator, "split", Split.NONE)
    token_placement: Placement = Shard(_SEQUENCE_DIM) if is_sequence_parallel else Replicate()
    feature_placement = Shard(-1)
    has_bias = getattr(module, "bias", None) is not None
    if split is Split.COLUMN:
        parameters = {"weight": Shard(0)} | ({"bias": Shard(0)} if has_bias else {})
        return ModulePlacements(parameters, token_placement, feature_placement)
    if split is Split.ROW:
        bias = {"bias": Replicate()} if has_bias else {}
        return ModulePlacements({"weight": Shard(1), **bias}, feature_placement, token_placement)
    if split is Split.VOCABULARY:
        return ModulePlacements({"weight": Shard(0)}, Replicate(), token_placement)
    names = [name for name, _ in module.named_parameters(recurse=False)]
    if split is Split.NONE and is_sequence_parallel and names:
        if isinstance(operator, Embedding):  # looks up all tokens
            return ModulePlacements({}, Replicate(), token_placement)
        return ModulePlacements(dict.fromkeys(names, Replicate()), token_placement, token_placement)
    return None


def _share_rotary_key(
    mesh: DeviceMesh, token_placement: Placement, module: MlaLayout, inputs: tuple[Tensor, ...]
) -> tuple[Tensor, ...]:
    """Replace MLA's down projection by the rotary key of all tokens, whose gradient is summed."""
    *up_projections, down_projection = inputs
    local_key = down_projection[..., -module.function.qk_rope_head_dim :].contiguous()
    key = DTensor.from_local(local_key, mesh, [token_placement], run_check=False)
    full_key = key.redistribute(placements=[Replicate()]).to_local(grad_placements=[Partial()])
    return *up_projections, full_key


def _shard_parameter(module: nn.Module, name: str, placement: Placement, mesh: DeviceMesh) -> None:
    """Replace a parameter by this rank's shard, only once if it is tied."""
    parameter = getattr(module, name)
    if not isinstance(placement, Shard) or hasattr(parameter, "is_tp_shard"):
        return
    keep_chunk(parameter, placement.dim, mesh.size(), mesh.get_local_rank())
    parameter.is_tp_shard = True


def _dtensor_forward(
    module: nn.Module,
    forward: Callable[..., Any],
    placements: ModulePlacements,
    mesh: DeviceMesh,
    *inputs: Tensor,
) -> Any:
    """Run a module on DTensors, and return its local output."""
    if not placements.parameters:
        full_output = DTensor.from_local(forward(module, *inputs), mesh, [placements.inputs])
        return full_output.redistribute(placements=[placements.outputs]).to_local()
    first_input, *other_inputs = inputs
    distributed_input = DTensor.from_local(first_input, mesh, [placements.inputs], run_check=False)
    # Sequence parallelism: all-gather the tokens before a column-parallel GEMM.
    if placements.inputs == Shard(_SEQUENCE_DIM) and placements.outputs == Shard(-1):
        distributed_input = distributed_input.redistribute(placements=[Replicate()])
    with _parameters_as_dtensors(module, placements.parameters, mesh):
        output = forward(module, distributed_input, *other_inputs)
    return output.redistribute(placements=[placements.outputs]).to_local()


@contextmanager
def _parameters_as_dtensors(
    module: nn.Module, placements: Mapping[str, Placement], mesh: DeviceMesh
) -> Iterator[None]:
    """Let a module see its parameters as DTensors."""
    local_parameters = {name: getattr(module, name) for name in placements}
    for name, placement in placements.items():
        distributed = DTensor.from_local(local_parameters[name], mesh, [placement], run_check=False)
        get_parameter_dict(module)[name] = distributed
    try:
        yield
    finally:
        get_parameter_dict(module).update(local_parameters)
