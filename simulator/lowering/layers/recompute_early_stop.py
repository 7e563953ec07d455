"""Early stop of recomputation, once all saved tensors are restored.

torch stops recomputing a block once it has as many tensors as the forward pass saved. A GEMM saves
its operands before it runs, so a block's last GEMM is not recomputed. Neither are later operators
that save nothing, such as the residual addition and the TP collective. Dropout saves its mask, so
everything before it is recomputed.

For s tokens and hidden size h, a GPT block without dropout recomputes 16 s h² of its 24 s h²
weight-GEMM FLOP.

Limits: a final element-wise operator is recomputed even if torch would stop inside it. Experts that
send their outputs to other GPUs are recomputed in full.

Source: pytorch/pytorch, pull requests 90105 and 96866 (non-reentrant checkpoints, since torch 2.1);
the operators that torch 2.13 executes.
"""

from __future__ import annotations

from collections.abc import Sequence

from rehearsal.models.experts.moe import ExpertLinear, TokenExchange
from rehearsal.models.kernel_work import ShardSpec
from rehearsal.models.operators import BatchedMatmul, Convolution, Linear, Operator
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan

_ONE_SAMPLE = ShardSpec(samples=1)


def uses_early_stop(plan: ResolvedPlan) -> bool:
    """Return whether the plan's recomputation stops early.

    The default is True for PyTorch, except with early recomputation (GPipe) or per-weight
    all-gathers (DeepSpeed).
    """
    parallelism = plan.parallelism
    if parallelism.recompute_stops is not None:
        return parallelism.recompute_stops
    is_standard_checkpoint = parallelism.gather != "weight" and not parallelism.recompute_early
    return is_standard_checkpoint and plan.traits.stops_recompute_early


def operators_until_early_stop(operators: Sequence[Operator]) -> Sequence[Operator]:
    """Return the operators of a block that are recomputed before the early stop."""
    end = len(operators)
    while end and _saves_nothing(operators[end - 1]):
        end -= 1
    return operators[: end - 1 if end and _is_gemm(operators[end - 1]) else end]


def _is_gemm(operator: Operator) -> bool:
    """Return whether an operator is a matrix multiplication or a convolution."""
    return isinstance(operator, BatchedMatmul | Convolution | ExpertLinear | Linear)


def _saves_nothing(operator: Operator) -> bool:
    """Return whether an operator saves nothing for the backward pass.

    As in torch, a GEMM saves its input even if another operator already did.
    """
    if isinstance(operator, TokenExchange) or _is_gemm(operator):
        return False
    return not operator.saved_bytes(_ONE_SAMPLE)
