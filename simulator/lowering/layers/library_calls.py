"""Count the calls of PyTorch's wrappers in a block, which take host time but launch no kernels.

`tools/host_time` measures what each call costs. The counts follow the block's linear
layers and norms, since the wrappers hook modules and parameters.

Limits: embeddings and heads have only FSDP's calls, and count as a part of its root unit. FSDP1 has
`use_orig_params`, as in the Trainer; without it, a tensor costs a quarter as much. FSDP costs the
same in micro-batches that skip the reduction, and nothing in a pipeline, which gathers once per
step. Compiled kernels are taken to mean a compiled block. Passes without gradients run DTensor's
TP, which transformers bypasses. An expert's own modules cost as much as dense ones, even inside a
leaf module of ZeRO-3.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import replace
from typing import NamedTuple

from rehearsal.models.captured.operators import CapturedWithWeights
from rehearsal.models.experts.moe import ExpertLinear
from rehearsal.models.model import Layer
from rehearsal.models.operators import Linear, Operator, Split
from rehearsal.models.parameter_shapes import operator_parameter_shapes
from rehearsal.models.transformer_layers.transformer_shape import HF_KERNELS, HF_MODULE_KERNELS
from rehearsal.simulator.lowering.layers.layer_passes import LayerPasses
from rehearsal.simulator.lowering.layers.recompute_early_stop import uses_early_stop
from rehearsal.simulator.lowering.library_parallelism import is_fsdp_block, is_lora_a
from rehearsal.simulator.planning.model_setup.moe_implementation import has_expert_modules
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.sections.value_types import PER_OP_RECOMPUTE_MODES, Recompute
from rehearsal.simulator.primitives.workload import HostTask, Repeat, SequenceItem

CallCounts = dict[str, int]

# In kernel launches. On an H200 whose host launches in 35 us, the Trainer leaves the GPU idle for
# about 0.4 ms per block and step, and 0.15 ms more per adapter (`calibration/gpu_jobs`).
_BLOCK_WALK_COST = 12.0
_ADAPTER_WALK_COST = 4.0


class _BlockModules(NamedTuple):
    """The numbers of a block's modules and tensors.

    Fields:
        modules: Those that have parameters, whether trained or frozen.
        tp_linears: The linear layers that TP would shard.
        expert_linears: The gate, up and down projections of all experts.
    """

    modules: int
    parameters: int
    frozen_parameters: int
    tp_linears: int
    expert_linears: int
    adapters: int
    has_head_norms: bool


def add_library_calls(
    plan: ResolvedPlan, layer: Layer, recompute: Recompute, passes: LayerPasses
) -> LayerPasses:
    """Append the host work of a block's wrappers to its passes.

    It is really spread over the block. At the end, it delays the GPU only if the host is slower.
    """
    inner_calls = {}
    calls = count_sharding_calls(plan, layer, recompute)
    if has_wrappers := _has_wrappers(plan, layer):
        inner_calls = _count_module_calls(plan, layer)
        calls = inner_calls | calls | _count_checkpoint_calls(plan, layer, recompute)
    task = build_library_task(calls)
    if not task.calls:
        return passes
    if not layer.has_backward:
        return replace(passes, forward=(*passes.forward, task))
    backward: tuple[SequenceItem, ...] = (task,)
    if has_wrappers and _reruns_block(plan, recompute):
        backward += (Repeat((build_library_task(inner_calls),), 1, "forward"),)
    return replace(
        passes,
        forward=(*passes.forward, task),
        backward=(*passes.backward, *backward),
        backward_input=(*passes.backward_input, *backward),
        operator_backwards=(*passes.operator_backwards, (backward, ())),
    )


def compute_walk_cost(plan: ResolvedPlan, layers: Iterable[Layer]) -> float:
    """Return the host time of the Trainer's walks over all modules in a step, in kernel launches.

    It waits for the loss, and then lists the parameters to count FLOP and to clip gradients. The
    next step starts by setting each module to training mode.
    """
    if not plan.traits.runs_hf_trainer:
        return 0.0
    return sum(
        count * (_BLOCK_WALK_COST + _ADAPTER_WALK_COST * _get_modules(plan, layer).adapters)
        for layer, count in Counter(layers).items()
        if layer.is_block and layer.has_backward
    )


def build_library_task(calls: CallCounts) -> HostTask:
    """Return the host task that makes the counted calls."""
    counts = tuple((name, count) for name, count in calls.items() if count)
    return HostTask("library calls", "library", calls=counts)


def count_sharding_calls(plan: ResolvedPlan, layer: Layer, recompute: str) -> CallCounts:
    """Count the hooks that FSDP or DeepSpeed's ZeRO-3 runs in each pass of a layer."""
    settings = plan.layer_settings(layer)
    traits = plan.traits
    if settings.zero_stage < 2 or not _runs_in_pytorch(plan, layer):
        return {}
    block = _get_modules(plan, layer)
    has_sharded_parameters = settings.zero_stage == 3
    if traits.has_zero_3_hooks:  # they also run on a single GPU
        num_hooked = block.modules if has_sharded_parameters and _has_wrappers(plan, layer) else 0
        prefix = "zero3_binding" if traits.binds_hook_arguments else "zero3"
        return {
            f"{prefix}_module": num_hooked,
            f"{prefix}_recomputed_module": num_hooked if recompute == "full" else 0,
        }
    if plan.sharding is None or plan.sharding.keeps_params_until_step_end:
        return {}
    is_block = is_fsdp_block(plan, layer)
    num_units = 1 if is_block and block.parameters > 0 else 0
    if layer is plan.built_model.layers[-1]:  # it stands for the root unit
        num_units += 1
    calls = count_fsdp_calls(
        "fsdp2" if plan.has_dtensor_parameters else "fsdp1",
        num_units,
        (block.parameters - block.frozen_parameters, block.frozen_parameters),
        is_root=not is_block,
        reshards=has_sharded_parameters and settings.reshard,
    )
    num_tp_parameters = _count_dtensor_linears(plan, block) if plan.has_dtensor_parameters else 0
    return calls | {"fsdp2_tp_parameter": num_tp_parameters}


def count_fsdp_calls(
    fsdp: str, num_units: int, num_tensors: tuple[int, int], *, is_root: bool, reshards: bool
) -> CallCounts:
    """Count the calls of `fsdp1` or `fsdp2` for units with trained and frozen `num_tensors`."""
    # FSDP1 keeps the root's memory, but still switches its tensors to their shards and back.
    is_resharded = reshards and (fsdp == "fsdp1" or not is_root)
    return {
        f"{fsdp}_root": num_units if is_root else 0,
        f"{fsdp}_unit": num_units,
        f"{fsdp}_resharded_unit": num_units if is_resharded else 0,
        f"{fsdp}_parameter": sum(num_tensors),
        f"{fsdp}_resharded_parameter": sum(num_tensors) if is_resharded else 0,
        "fsdp2_gradient": num_tensors[0] if fsdp == "fsdp2" else 0,  # FSDP1 has one flat gradient
    }


def _runs_in_pytorch(plan: ResolvedPlan, layer: Layer) -> bool:
    return plan.traits.uses_torch_sharding and plan.model.kernels != "xla" and layer.has_forward


def _has_wrappers(plan: ResolvedPlan, layer: Layer) -> bool:
    return _runs_in_pytorch(plan, layer) and layer.is_block and plan.built_model.attention != "none"


def _count_module_calls(plan: ResolvedPlan, layer: Layer) -> CallCounts:
    """Count the calls inside a block, which recomputation repeats."""
    block = _get_modules(plan, layer)
    kernels = plan.model.kernels
    num_dtensor_linears = _count_dtensor_linears(plan, block)
    if kernels == "compiled":
        return {"compiled_block": 1, "compiled_tp_linear": num_dtensor_linears}
    has_sp = bool(num_dtensor_linears and plan.parallelism.sequence)
    return {
        # The time per launch covers Python's modules only where they launch many small kernels.
        "fused_block": int(kernels not in {None, "eager", "engine", *HF_KERNELS}),
        "lora_adapter": 0 if plan.model.has_fused_lora else block.adapters,
        "dtensor_sp_linear" if has_sp else "dtensor_linear": num_dtensor_linears,
        # Norms of Q and K keep RoPE and attention on DTensors too.
        "dtensor_attention": int(has_sp and block.has_head_norms),
    }


def _count_checkpoint_calls(plan: ResolvedPlan, layer: Layer, recompute: Recompute) -> CallCounts:
    if not _reruns_block(plan, recompute):
        return {}
    block = _get_modules(plan, layer)
    num_dtensor_linears = _count_dtensor_linears(plan, block)
    if recompute != "full":  # a dispatch mode sees every operator
        return {"selective_module": block.modules, "selective_tp_linear": num_dtensor_linears}
    if plan.model.kernels in HF_MODULE_KERNELS and not uses_early_stop(plan):
        return {"reentrant_checkpoint": 1}
    return {"checkpoint_module": block.modules, "checkpoint_tp_linear": num_dtensor_linears}


def _reruns_block(plan: ResolvedPlan, recompute: Recompute) -> bool:
    """Return whether the backward pass runs the block's Python code again."""
    return recompute in {"full", *PER_OP_RECOMPUTE_MODES} and plan.model.kernels != "compiled"


def _count_dtensor_linears(plan: ResolvedPlan, block: _BlockModules) -> int:
    return block.tp_linears if plan.parallelism.tensor > 1 and plan.traits.has_dtensors else 0


def _get_modules(plan: ResolvedPlan, layer: Layer) -> _BlockModules:
    """Return a block's modules. In the loop of transformers 4, each expert has its own."""
    if layer.measurements and layer.measurements.reused_layer:
        layer = plan.built_model.layers[layer.measurements.reused_layer]
    block = _count_modules(layer)
    has_hf_experts = block.expert_linears and plan.model.kernels in HF_MODULE_KERNELS
    if not has_hf_experts or not has_expert_modules(plan.source):
        return block
    num_local = block.expert_linears // plan.layer_settings(layer).ep_size
    return block._replace(
        modules=block.modules + num_local, parameters=block.parameters + num_local
    )


def _count_modules(layer: Layer) -> _BlockModules:
    owners = [op for op in (*layer.operators, *layer.frozen_operators) if op.parameters]
    linears = [op for op in owners if isinstance(op, Linear)]
    num_experts = max((op.num_experts for op in owners if isinstance(op, ExpertLinear)), default=0)
    return _BlockModules(
        modules=sum(map(count_projections, owners)),
        parameters=sum(map(_count_tensors, owners)),
        frozen_parameters=sum(map(_count_tensors, layer.frozen_operators)),
        tp_linears=sum(count_projections(op) for op in linears if op.split is not Split.NONE),
        expert_linears=3 * num_experts,
        adapters=sum(map(is_lora_a, linears)),
        has_head_norms=any(op.name == "head norms" for op in layer.operators),
    )


def _count_tensors(operator: Operator) -> int:
    """Return the number of an operator's parameter tensors, all of which a capture lists."""
    num_copies = 1 if isinstance(operator, CapturedWithWeights) else count_projections(operator)
    return num_copies * len(operator_parameter_shapes(operator))


def count_projections(operator: Operator) -> int:
    """Return the number of modules that an operator stands for, such as three for Q, K and V."""
    if isinstance(operator, Linear) and operator.is_unfused:
        return len(operator.split_sizes)
    return 1
