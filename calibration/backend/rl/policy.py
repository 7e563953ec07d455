"""The trainer's side of GRPO: rewards, log-probability passes and clipped updates.

The reward is the fraction of a response's tokens that are even, which a policy can learn.

Source: Shao et al., arXiv:2402.03300, equations 3 and 4, from memory. The loss is divided by the
padded length, so that it does not depend on the parallel layout.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from statistics import fmean

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.fsdp import FSDPModule

from rehearsal.calibration.backend.communication.process_groups import ProcessGroups
from rehearsal.calibration.backend.private_api.torch_api import clear_forward_order
from rehearsal.calibration.backend.rl.generation import Sample
from rehearsal.calibration.backend.rl.log_probabilities import compute_log_probabilities
from rehearsal.calibration.backend.rl.task import RolloutTask
from rehearsal.calibration.backend.training.local_model import (
    TORCH_DTYPES,
    LocalModel,
    build_local_model,
    build_reference_task,
    get_cp_token_indices,
    get_layers,
)
from rehearsal.calibration.backend.training.trainer import Trainer
from rehearsal.simulator.prediction.rollout.generators import get_rollout

_CLIP_RANGE = 0.2
_KL_WEIGHT = 0.04
_STD_EPSILON: float = 1e-6
# Torch's pipeline runtime takes one target tensor, so these are its last dimension. The last three
# are log-probabilities: from the generator, the policy before its update, and the reference model.
_TOKEN, _MASK, _ADVANTAGE, _SAMPLED, _OLD, _REFERENCE = _COLUMNS = range(6)

LogProbFn = Callable[[Tensor, Tensor], Tensor]


def compute_grpo_loss(
    logprob_fn: LogProbFn, kl_weight: float, logits: Tensor, targets: Tensor
) -> Tensor:
    """Return a micro-batch's clipped surrogate loss plus its KL penalty."""
    tokens, mask, advantages, _, old, reference = targets.unbind(-1)
    logprobs = logprob_fn(logits, tokens.long())
    ratios = (mask * (logprobs - old)).exp()
    reference_log_ratios = mask * (reference - logprobs)
    clipped = ratios.clamp(1 - _CLIP_RANGE, 1 + _CLIP_RANGE)
    surrogate = torch.minimum(ratios * advantages, clipped * advantages)
    kl = reference_log_ratios.exp() - reference_log_ratios - 1
    return (mask * (kl_weight * kl - surrogate)).mean()


class Policy:
    """One rank's shard of the policy model and of the reference model."""

    def __init__(
        self, task: RolloutTask, groups: ProcessGroups, progress: Callable[[str], None]
    ) -> None:
        self._rollout = get_rollout(task.plan)
        self._groups = groups
        self._plan = task.update.plan
        self._has_reference = bool(task.reference_layer_ranges)
        tp_group = groups.group("tensor") if groups.has_group("tensor") else None
        self._logprob_fn = partial(compute_log_probabilities, tp_group)
        kl_weight = _KL_WEIGHT if self._has_reference else 0.0
        loss_fn = partial(compute_grpo_loss, self._logprob_fn, kl_weight)
        self.trainer = Trainer(task.update, groups, None, progress, loss_fn)
        reference_task = build_reference_task(
            replace(task.update, reference_layer_ranges=task.reference_layer_ranges)
        )
        self._reference = reference_task and build_local_model(
            reference_task, groups, None, progress, is_frozen=True
        )

    def build_batch(self, samples: Sequence[Sample]) -> tuple[Tensor, Tensor]:
        """Return this rank's inputs and targets, with the dimensions (update, sample, token)."""
        plan = self._plan
        groups = self._groups
        samples = samples[: self._rollout.num_samples]  # oversampling discards the others
        inputs = torch.zeros(len(samples), plan.built_model.tokens_per_sample, dtype=torch.long)
        targets = torch.zeros(*inputs.shape, len(_COLUMNS))
        advantages = self._compute_advantages(samples)
        for row, (_, tokens, logprobs) in enumerate(samples):
            inputs[row, : len(tokens)] = torch.tensor(tokens)
            response = targets[row, len(tokens) - len(logprobs) - 1 : len(tokens) - 1]
            response[:, _TOKEN] = torch.tensor(tokens[-len(logprobs) :])
            response[:, _MASK] = 1.0
            response[:, _ADVANTAGE] = advantages[row]
            response[:, _SAMPLED] = torch.tensor(logprobs)
        positions = get_cp_token_indices(plan, "cpu")[groups.cp_rank]
        inputs = self._select_local_samples(inputs[:, positions])
        targets = self._select_local_samples(targets[:, positions])
        return inputs, targets

    def fill_logprobs(self, inputs: Tensor, targets: Tensor) -> None:
        """Write the policy's and the reference's log-probabilities into `targets`."""
        policy = self.trainer.local_model
        targets[..., _OLD] = self._compute_logprobs(policy, inputs, targets)
        if not self._has_reference:
            return
        layers = [layer for stage in policy.stages for layer in get_layers(stage.chunk)]
        for layer in layers:  # under LoRA, the base weights are the reference
            layer.uses_adapters = False
        targets[..., _REFERENCE] = self._compute_logprobs(
            self._reference or policy, inputs, targets
        )
        for layer in layers:
            layer.uses_adapters = True

    def measure_logprob_gap(self, targets: Tensor) -> float:
        """Return the largest difference between the trainer's and generators' log-probabilities."""
        gaps = targets[..., _MASK] * (targets[..., _OLD] - targets[..., _SAMPLED])
        return float(gaps.abs().max())

    def update(self, inputs: Tensor, targets: Tensor) -> None:
        """Run an RL step's optimizer steps, and leave the updated parameters on all ranks."""
        for batch in zip(inputs, targets, strict=True):
            self.trainer.step(*batch)
        if self.trainer.zero2_optimizer is not None:
            self.trainer.zero2_optimizer.sync_parameters()

    def _select_local_samples(self, batch: Tensor) -> Tensor:
        """Split the samples into updates, and return this data-parallel rank's part of each."""
        dp_size = self._plan.parallelism.data
        by_rank = torch.unflatten(batch, 0, (-1, dp_size, self._plan.batch.global_ // dp_size))
        return by_rank[:, self._groups.dp_rank].contiguous().to(self._groups.device)

    def _compute_advantages(self, samples: Sequence[Sample]) -> Tensor:
        """Standardize rewards within each prompt's group; over the batch if groups have size 1."""
        responses = (sample.tokens[-len(sample.logprobs) :] for sample in samples)
        rewards = torch.tensor([fmean(token % 2 == 0 for token in tokens) for tokens in responses])
        group_size = self._rollout.samples_per_prompt
        rewards = rewards.view(-1, group_size if group_size > 1 else len(samples))
        std = rewards.std(1, correction=0, keepdim=True) + _STD_EPSILON
        return ((rewards - rewards.mean(1, keepdim=True)) / std).flatten()

    @torch.no_grad()
    def _compute_logprobs(self, model: LocalModel, inputs: Tensor, targets: Tensor) -> Tensor:
        """Run the micro-batches forward through the pipeline; every stage gets the result."""
        logprobs = targets.new_zeros(inputs.shape)
        micro_batch_size = self._plan.batch.micro
        tensors = (inputs, targets[..., _TOKEN].long(), logprobs)
        for tokens, labels, out in zip(
            *(tensor.flatten(0, 1).split(micro_batch_size) for tensor in tensors), strict=True
        ):
            if (logits := self._run_stages(model, tokens)) is not None:
                out.copy_(self._logprob_fn(logits, labels))
        for module in (module for stage in model.stages for module in stage.chunk.modules()):
            if isinstance(module, FSDPModule):  # no backward pass will free the root
                module.reshard()
                clear_forward_order(module)
        if self._groups.has_group("pipeline"):
            last_rank = self._plan.parallelism.placement[-1][0]
            dist.broadcast(logprobs, group=self._groups.group("pipeline"), group_src=last_rank)
        return logprobs

    def _run_stages(self, model: LocalModel, tokens: Tensor) -> Tensor | None:
        """Run this rank's stages on one micro-batch; return the logits if it has the last one."""
        parallelism = self._plan.parallelism
        groups = self._groups
        shape = model.model.shape
        assert shape is not None
        ranks = [stage_ranks[0] for stage_ranks in parallelism.placement]
        num_tokens = tokens.shape[1] // (parallelism.tensor if parallelism.sequence else 1)
        dtype = TORCH_DTYPES[self._plan.training.precision]
        activations = tokens
        for index, chunk, _ in model.stages:
            if ranks[index] != groups.pp_rank:
                continue
            if index and ranks[index - 1] != groups.pp_rank:
                activations = tokens.new_empty((len(tokens), num_tokens, shape.hidden), dtype=dtype)
                dist.recv(activations, group=groups.group("pipeline"), group_src=ranks[index - 1])
            activations = chunk(activations)
            if index + 1 < len(ranks) and ranks[index + 1] != groups.pp_rank:
                dist.send(activations, group=groups.group("pipeline"), group_dst=ranks[index + 1])
        return activations if ranks[-1] == groups.pp_rank else None
