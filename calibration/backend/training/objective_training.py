"""Train with DPO or distillation: run a frozen model after each stage, and compute the loss.

A stage passes the reference's hidden states on after its own, and the last stage returns the logits
of both models. The chosen and the rejected sequence of a pair are adjacent in the batch.

Source: Rafailov et al., arXiv:2305.18290, equation 7; Hinton et al., arXiv:1503.02531, section 2;
both from memory.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule
from torch.nn import functional

from rehearsal.calibration.backend.models import LayerModule
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan

_TEACHER_WEIGHT = 0.5  # the labels have the rest


def has_objective_loss(plan: ResolvedPlan) -> bool:
    """Return whether a plan trains with `ObjectiveLossFn` and not with cross-entropy."""
    return plan.training.objective in {"dpo", "distillation"}


def reference_seed(plan: ResolvedPlan, seed: int) -> int:
    """Return the seed of the reference's weights: DPO starts from them, and a teacher differs."""
    return seed + 1 if plan.training.objective == "distillation" else seed


class ReferenceHooks:
    """Runs one stage of the reference after the same stage of the policy.

    Hooks keep the stage's type, by which torch's pipeline runtime recognizes DDP and FSDP.
    """

    def __init__(self, stage: nn.Module, reference: nn.Module | None) -> None:
        """Register the hooks on `stage`; without `reference`, it runs again without adapters."""
        self._reference = reference
        self._reference_input: Tensor | None = None
        self._is_scoring = False
        stage.register_forward_pre_hook(self._take_input, prepend=True)
        stage.register_forward_hook(self._append_output)

    def _take_input(self, _: nn.Module, inputs: tuple[Tensor, ...]) -> tuple[Tensor, ...]:
        """Keep the reference's input, which in the first stage is the policy's tokens."""
        self._reference_input = inputs[-1].detach()
        return inputs[:1]

    def _append_output(self, stage: nn.Module, _: Any, output: Tensor) -> Any:
        if self._is_scoring:
            return output
        reference_input = self._reference_input
        self._reference_input = None
        with torch.no_grad():
            if self._reference is None:
                with self._as_reference(stage):
                    return output, stage(reference_input)
            reference_output = self._reference(reference_input)
        for module in self._reference.modules():
            if isinstance(module, FSDPModule):  # no backward pass will free the root
                module.reshard()
        return output, reference_output

    @contextmanager
    def _as_reference(self, stage: nn.Module) -> Iterator[None]:
        """Disable the stage's adapters, its dropout and these hooks."""
        layers = [module for module in stage.modules() if isinstance(module, LayerModule)]
        for is_scoring in (True, False):
            self._is_scoring = is_scoring
            stage.train(not is_scoring)
            for layer in layers:
                layer.uses_adapters = not is_scoring
            if is_scoring:
                yield
        self._reference_input = None


@dataclass(frozen=True, slots=True)
class ObjectiveLossFn:
    """The loss of a micro-batch under length-normalized DPO or under distillation.

    Without a reference, DPO compares the policy's own log-probabilities, and distillation has only
    its labels.

    Fields:
        tp_group, cp_group: The ranks that shard the vocabulary and the sequence, if any.
    """

    objective: str
    tp_group: dist.ProcessGroup | None = None
    cp_group: dist.ProcessGroup | None = None

    def __call__(self, outputs: Tensor | tuple[Tensor, Tensor], targets: Tensor) -> Tensor:
        """Return the mean loss, given the policy's logits or those of both models."""
        logits, reference = outputs if isinstance(outputs, tuple) else (outputs, None)
        if self.objective == "dpo":
            return self._preference_loss(logits, reference, targets)
        return self._distillation_loss(logits.float(), reference, targets)

    def _preference_loss(self, logits: Tensor, reference: Tensor | None, targets: Tensor) -> Tensor:
        log_ratios = self.log_probabilities(logits.float(), targets)
        if reference is not None:
            log_ratios = log_ratios - self.log_probabilities(reference.detach().float(), targets)
        # Summed over the tokens, one update would saturate the loss and blind the loss check.
        log_ratios = log_ratios.mean(-1)
        if self.cp_group is not None:
            # Gradients are averaged over these ranks, but each has only its tokens' part.
            cp_size = self.cp_group.size()
            log_ratios = _all_reduce(log_ratios / cp_size, self.cp_group, cp_size)
        chosen, rejected = log_ratios.view(-1, 2).unbind(-1)
        return -functional.logsigmoid(chosen - rejected).mean()

    def _distillation_loss(self, logits: Tensor, teacher: Tensor | None, targets: Tensor) -> Tensor:
        """Return a weighted sum of KL(teacher ‖ student) and the cross-entropy with the labels."""
        if teacher is None:
            return -self.log_probabilities(logits, targets).mean()
        teacher = teacher.detach().float()
        teacher = teacher - self._log_sum_exp(teacher).unsqueeze(-1)
        probabilities = teacher.exp()
        negative_entropy = _all_reduce((probabilities * teacher).sum(-1), self.tp_group)
        columns = min(logits.shape[-1], teacher.shape[-1])  # the rest is padding
        soft = (probabilities[..., :columns] * logits[..., :columns]).sum(-1)
        mixed = torch.lerp(self._select(logits, targets), soft, _TEACHER_WEIGHT)
        cross_entropy = self._log_sum_exp(logits) - _all_reduce(mixed, self.tp_group)
        return (cross_entropy + _TEACHER_WEIGHT * negative_entropy).mean()

    def log_probabilities(self, logits: Tensor, targets: Tensor) -> Tensor:
        """Return the log-probability of each target, from this rank's columns of the logits."""
        return _all_reduce(self._select(logits, targets), self.tp_group) - self._log_sum_exp(logits)

    def _select(self, logits: Tensor, targets: Tensor) -> Tensor:
        """Return each target's logit, or 0 where another rank has it."""
        num_columns = logits.shape[-1]
        columns = targets - num_columns * (self.tp_group.rank() if self.tp_group else 0)
        selected = logits.gather(-1, columns.clamp(0, num_columns - 1).unsqueeze(-1)).squeeze(-1)
        return selected * ((columns >= 0) & (columns < num_columns))

    def _log_sum_exp(self, logits: Tensor) -> Tensor:
        if self.tp_group is None:
            return logits.logsumexp(-1)
        maximum = logits.detach().amax(-1)
        dist.all_reduce(maximum, dist.ReduceOp.MAX, self.tp_group)
        sums = (logits - maximum.unsqueeze(-1)).exp().sum(-1)
        return maximum + _all_reduce(sums, self.tp_group).log()


def _all_reduce(values: Tensor, group: dist.ProcessGroup | None, grad_scale: int = 1) -> Tensor:
    """Sum `values` over `group`; all ranks get the same gradient, so backward sends nothing."""
    if group is None:
        return values
    total = values.detach().clone()
    dist.all_reduce(total, group=group)
    return total + grad_scale * (values - values.detach())
