"""The state, memory traffic and temporaries of an optimizer, per parameter.

Mixed precision (Micikevicius et al., arXiv:1710.03740) keeps an fp32 master copy of fp16 or bf16
weights. In bytes per parameter, its optimizer step

    copies the gradient to fp32 (reads 2, writes 4), reads it for the norm (4), scales
    it (8), reads and writes master weight and states (8 each, plus 4 for the
    gradient), copies the weight back (reads 4, writes 2), clears the gradient (2).

L-BFGS stores n pairs of steps and gradient differences, the last gradient and the search direction.
In the two-loop recursion, each pair costs two dot products (two vector reads each) and two
additions (two reads and one write each). Further memory passes form the new pair (3 + 2), scale (2)
and save the gradient (2). The update then reads the direction.

Source: Nocedal and Wright, Numerical Optimization, algorithm 7.4, for L-BFGS; torch's
`optim/lbfgs.py` for its state; both from memory.

Limits: with sharded optimizer state, the all-reduces of L-BFGS dot products are not modelled.
Neither is the line search, whose extra passes count as separate steps.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal, NamedTuple

from rehearsal.models.elementwise.memory_passes import MemoryPass, MemoryPasses, scale_passes
from rehearsal.models.kernel_work import KernelWork, memory_kernel
from rehearsal.models.model import Model
from rehearsal.simulator.planning.model_setup.model_customization import stacks_experts
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.precision.dtype_sizes import get_dtype_bytes, is_mixed_precision
from rehearsal.simulator.planning.specs.gradient_projection import (
    GradientProjection,
    project_gradients,
)
from rehearsal.units import Bytes, Count

_LBFGS_PASSES_PER_PAIR = 2 * (2 + 3)
_LBFGS_FIXED_PASSES = 1 + 3 + 2 + 2 + 2
_FOREACH_ADAM_EXTRA_PASSES = 20 - 7
"""Tensors that foreach AdamW reads or writes, less those of the fused kernel. It runs mul (2),
lerp (3), mul (2), addcmul (3), sqrt (2), div (2), add (2) and addcdiv (4): torch 2.13,
`optim/adam.py`, `_multi_tensor_adam`."""
_CLIPPING_PASSES = 2
"""`clip_grad_norm_` multiplies every gradient, even by 1. Its norm replaces the clearing."""
_TRAINER_ADAFACTOR_BYTES: Bytes = 102
"""Transformers' Adafactor runs tensor by tensor in fp32: two upcasts (12), two norms (8), the
square (8) and its offset (8), two means (8), an outer product (4), the update (12), three scalings
(24), its addition (12) and a downcast (6). Source: transformers 5.27, `optimization.py`."""
_MULTI_TENSOR_OPTIMIZERS = frozenset({"sgd", "momentum", "adagrad", "adam"})


class UpdateRule(NamedTuple):
    """What an optimizer stores and accesses per parameter, wherever and in whichever dtype it runs.

    Fields:
        num_states: State tensors in the dtype of the update.
        extra_passes: Reads and writes in that dtype, apart from one read of the gradient, and one
            read and write of the weight.
        compact_state_bytes: State in a format of its own, which a step reads and writes once.
        scratch_bytes: Temporary memory of a step.
        projection: How gradients are reduced to `training.projection_rank`, if they are. The other
            fields are those of a parameter without a projection.
    """

    num_states: float = 0
    extra_passes: int = 0
    compact_state_bytes: Bytes = 0.0
    scratch_bytes: Bytes = 0.0
    projection: Literal["svd", "random"] | None = None

    def state_bytes(self, precision: str, *, has_master: bool = False) -> Bytes:
        """Return the state per parameter, including any fp32 master weight [B].

        `precision` is the dtype in which parameters are stored.
        """
        if has_master:
            return 4 * (self.num_states + 1) + self.compact_state_bytes
        return get_dtype_bytes(precision) * self.num_states + self.compact_state_bytes

    def bytes_accessed(self, precision: str) -> Bytes:
        """Return the bytes that a step reads and writes per parameter, all in one dtype."""
        # The gradient is read and cleared, and the weight read and written.
        return get_dtype_bytes(precision) * (4 + self.extra_passes) + 2 * self.compact_state_bytes

    def mixed_bytes_accessed(
        self, precision: str, grad_precision: str, *, is_clipped: bool = True
    ) -> Bytes:
        """Return the bytes that a step on fp32 master weights reads and writes per parameter.

        The module docstring lists the terms. Gradients reduced in fp32 need no upcast.

        Args:
            is_clipped: False for the step of `simulate run`. It takes the norm before the upcast,
                scales only fp16 gradients, and frees gradients instead of clearing them.
        """
        grad_bytes = get_dtype_bytes(grad_precision)
        upcast_bytes = 0 if grad_bytes == 4 else grad_bytes + 4
        if is_clipped:
            norm_bytes = 4
            scale_bytes = 8
            clear_bytes = grad_bytes
        else:
            norm_bytes = grad_bytes
            scale_bytes = 8 if precision == "fp16" else 0
            clear_bytes = 0
        update_bytes = 4 * (3 + self.extra_passes) + 2 * self.compact_state_bytes
        return upcast_bytes + norm_bytes + scale_bytes + update_bytes + (4 + 2) + clear_bytes


_ONE_STATE = UpdateRule(num_states=1, extra_passes=2)
_ADAM = UpdateRule(num_states=2, extra_passes=4)
_ADAM_8_BIT = UpdateRule(compact_state_bytes=2 * (1 + 4 / 256))
UPDATE_RULES = {
    "sgd": UpdateRule(),
    **dict.fromkeys(("momentum", "adagrad", "muon", "adam-mini"), _ONE_STATE),
    **dict.fromkeys(("lion", "came"), UpdateRule(compact_state_bytes=4.0)),
    "adam": _ADAM,
    "adam-fp32": UpdateRule(compact_state_bytes=2 * 4.0),
    "adam-bf16": UpdateRule(compact_state_bytes=2 * 2.0),
    "adam-8bit": _ADAM_8_BIT,
    "adam-4bit": UpdateRule(compact_state_bytes=2 * (0.5 + 4 / 128)),
    "adafactor": UpdateRule(extra_passes=3),
    "galore": _ADAM._replace(projection="svd"),
    "galore-8bit": _ADAM_8_BIT._replace(projection="svd"),
    "apollo": _ADAM._replace(projection="random"),
}
"""Every optimizer but L-BFGS, which depends on its history.

8-bit Adam stores two one-byte moments, with an fp32 scale per 256 values (bitsandbytes; Dettmers et
al., arXiv:2110.02861). Adafactor stores only row and column sums of squares, which are negligible,
but sums the squares of the gradient and of the update (Shazeer and Stern, arXiv:1804.04235). Both
are from memory. `adam-bf16` stores both moments in bf16 whatever the weights' dtype, as
Megatron-LM's precision-aware optimizer and torchtitan 0.4.0's `moment_dtype` do. 4-bit Adam has an
fp32 scale per 128 values (torchao 0.18, `AdamW4bit`). `adam-fp32` has fp32 moments even for 16-bit
weights (bitsandbytes 0.50, `AdamW32bit`). Adam-mini's second moment is one value per row or head,
which is negligible (adam-mini 1.1.1). Lion and CAME have one fp32 moment (bitsandbytes 0.50,
`Lion32bit`; came-pytorch 0.1.3).
"""


def get_update_rule(optimizer: str, history: int = 0) -> UpdateRule:
    """Return an optimizer's update rule; `history` is the number of pairs that L-BFGS stores."""
    if optimizer != "lbfgs":
        return UPDATE_RULES[optimizer]
    return UpdateRule(
        num_states=2 * history + 2,
        extra_passes=_LBFGS_PASSES_PER_PAIR * history + _LBFGS_FIXED_PASSES,
        scratch_bytes=4.0,  # a working vector in addition to the last search direction
    )


def _apply_projection(
    rule: UpdateRule, projection: GradientProjection, dtype_bytes: int, *, is_in_backward: bool
) -> UpdateRule:
    """Return the mean rule of a model's parameters, of which some have projected gradients."""
    # The tensors are updated one by one. Each needs the root of its second moment and a quotient.
    temp_bytes = 2.0 * dtype_bytes * projection.largest_tensor if rule.num_states else 0.0
    if rule.projection == "svd":
        temp_bytes = max(temp_bytes, get_dtype_bytes("fp32") * projection.svd_elements)
    num_updated = projection.largest_tensor if is_in_backward else projection.num_params
    return rule._replace(
        num_states=rule.num_states * projection.moment_ratio + projection.projection_ratio,
        compact_state_bytes=rule.compact_state_bytes * projection.moment_ratio,
        scratch_bytes=temp_bytes / num_updated,
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class OptimizerSpec:
    """The memory and memory traffic of a plan's optimizer, per updated parameter.

    Fields:
        rule: For updates in another dtype, as on parameter servers.
        projection: The weights whose gradients are projected; None if the optimizer has none.
        state_precision: The dtype of the state, and of the CPU optimizer's weights and gradients.
        state_bytes: The state on a GPU or in a checkpoint, including any master weight.
        gpu_state_bytes: What stays on the GPU after any offload.
        bytes_accessed: What a step on a GPU reads and writes.
        passes: The part of those bytes that does not stream.
        temp_bytes: The GPU memory that a step needs temporarily.
        foreach_temp_bytes: What foreach Adam adds to `temp_bytes`.
        cpu_state_bytes, cpu_bytes_accessed: The same for the CPU optimizer, without the weight.
    """

    rule: UpdateRule
    projection: GradientProjection | None
    state_precision: str
    state_bytes: Bytes
    gpu_state_bytes: Bytes
    bytes_accessed: Bytes
    passes: MemoryPasses
    temp_bytes: Bytes
    foreach_temp_bytes: Bytes
    cpu_state_bytes: Bytes
    cpu_bytes_accessed: Bytes

    def build_kernel(self, name: str, num_params: Count, function: str = "") -> KernelWork:
        """Build the kernel that updates `num_params` on a GPU."""
        passes = scale_passes(self.passes, num_params)
        size = self.bytes_accessed * num_params
        return memory_kernel(name, size, function=function, passes=passes)


def build_optimizer_spec(plan: Plan, model: Model, param_precision: str) -> OptimizerSpec:
    """Describe a plan's optimizer, given the dtype in which parameters are stored.

    Updating fp32 master weights takes an fp32 copy of a 16-bit gradient. DeepSpeed makes another
    copy in the gradient's own dtype. Foreach Adam takes the square root of all second moments at
    once. The part that an offload leaves on the GPU keeps whole master weights and fp32 gradients.

    Source: Megatron-LM, `_copy_model_grads_to_main_grads`, `store_param_remainders` and
    `HybridDeviceOptimizer`; DeepSpeed of February 2022, runtime/zero/stage_1_and_2.py, `step`, and
    0.20, `subgroup_to_device`; torch 2.13, `torch/optim/adam.py`, `_multi_tensor_adam`.
    """
    training = plan.training
    rule = get_update_rule(training.optimizer, training.history)
    has_master = training.master_weights and is_mixed_precision(param_precision)
    state_precision = "fp32" if training.master_weights else param_precision
    projection = None
    if rule.projection:
        is_stacked = stacks_experts(plan.model, training)
        projection = project_gradients(
            model, training.projection_rank, has_stacked_experts=is_stacked
        )
        dtype_bytes = get_dtype_bytes(state_precision)
        is_in_backward = training.optimizer_in_backward
        rule = _apply_projection(rule, projection, dtype_bytes, is_in_backward=is_in_backward)
    is_foreach = training.foreach and training.optimizer == "adam"
    foreach_pass_bytes = get_dtype_bytes(state_precision) if is_foreach else 0

    if has_master:
        is_eager = training.traits.defaults_to_eager_kernels and plan.model.kernels == "eager"
        bytes_accessed = rule.mixed_bytes_accessed(
            param_precision, training.gradient_precision, is_clipped=not is_eager
        )
    else:
        bytes_accessed = _count_unmixed_bytes(plan, rule, param_precision)
    bytes_accessed += _FOREACH_ADAM_EXTRA_PASSES * foreach_pass_bytes
    passes: MemoryPasses = ()
    if training.traits.defaults_to_eager_kernels and training.optimizer in _MULTI_TENSOR_OPTIMIZERS:
        num_accesses = bytes_accessed / get_dtype_bytes(state_precision)
        passes = (MemoryPass("multi-tensor", bytes_accessed, num_accesses),)

    grad_bytes = get_dtype_bytes(training.gradient_precision)
    state_bytes = rule.state_bytes(param_precision, has_master=has_master)
    offloadable_bytes = state_bytes
    if grad_bytes < 4 or plan.parallelism.zero > 1:  # the optimizer has its own fp32 gradients
        offloadable_bytes += 4
    remaining_bytes = (1 - training.offload_fraction) * offloadable_bytes

    grad_copy_bytes: Bytes = 0
    if training.precision_aware_optimizer and training.optimizer in {"adam", "adam-bf16"}:
        if has_master and param_precision == "bf16":
            state_bytes -= 2  # a bf16 parameter is the upper half of its fp32 master weight
    elif training.gradient_copies:
        grad_copy_bytes = grad_bytes + 4
    elif has_master and grad_bytes < 4:
        grad_copy_bytes = 4

    return OptimizerSpec(
        rule=rule,
        projection=projection,
        state_precision=state_precision,
        state_bytes=state_bytes,
        gpu_state_bytes=remaining_bytes if training.has_cpu_optimizer else state_bytes,
        bytes_accessed=bytes_accessed,
        passes=passes,
        temp_bytes=0.0 if training.has_cpu_optimizer else rule.scratch_bytes + grad_copy_bytes,
        foreach_temp_bytes=0.0 if training.has_cpu_optimizer else foreach_pass_bytes,
        cpu_state_bytes=rule.state_bytes(state_precision),
        cpu_bytes_accessed=rule.bytes_accessed(state_precision),
    )


def _count_unmixed_bytes(plan: Plan, rule: UpdateRule, param_precision: str) -> Bytes:
    """Return the bytes that a step without master weights reads and writes per parameter."""
    update_bytes = rule.bytes_accessed(param_precision)
    if not plan.training.traits.runs_hf_trainer:
        return update_bytes
    if plan.training.optimizer == "adafactor":
        update_bytes = _TRAINER_ADAFACTOR_BYTES
    return update_bytes + _CLIPPING_PASSES * get_dtype_bytes(param_precision)
