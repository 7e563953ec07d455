"""A replica's samples of a step, the same whatever the split."""

from __future__ import annotations

from typing import Any

import torch

from rehearsal.calibration.modules import example_batch
from rehearsal.calibration.modules.batch import Batch
from rehearsal.calibration.torch_engine.building import FORMATS, Local, token_places
from rehearsal.calibration.torch_engine.groups import Groups
from rehearsal.calibration.torch_engine.task import Assignment
from rehearsal.models.model import Model


def own_batch(task: Assignment, local: Local, groups: Groups, number: int) -> tuple[Any, Any]:
    """This rank's samples of a step, and what it should have put out.

    Args:
        task: of the run.
        local: this rank's part of the model.
        groups: of this rank.
        number: of the step.
    """
    plan = task.plan
    replicas = plan.parallelism.data
    if task.samples is None:
        batch = whole_batch(task, local.model, number)
        inputs, targets = (cut(values, replicas)[groups.data] for values in batch)
        all_targets = batch[1]
    else:
        places = _places(task, number)
        samples = cut(torch.tensor(places), replicas)[groups.data].tolist()
        inputs, targets = (
            torch.from_numpy(values(samples)).to(task.device)
            for values in (task.samples.inputs, task.samples.targets)
        )
        all_targets = torch.from_numpy(task.samples.targets(places)).to(task.device)
    if local.neurons is not None:
        targets = of_all(all_targets, replicas, plan.num_microbatches)
    if plan.parallelism.context > 1:
        tokens = token_places(plan, task.device)[groups.context]
        inputs, targets = inputs[:, tokens], targets[:, tokens]
    return in_format(inputs, FORMATS[plan.training.precision]), targets


def whole_batch(task: Assignment, model: Model, number: int) -> Batch:
    """Samples of all replicas in a step, and what they should give."""
    if task.samples is None:
        size, seed = task.plan.batch.global_, task.seed + number
        return example_batch(model, size, seed=seed, device=task.device)
    places = _places(task, number)
    arrays = task.samples.inputs(places), task.samples.targets(places)
    inputs, targets = (torch.from_numpy(values).to(task.device) for values in arrays)
    return inputs, targets


def _places(task: Assignment, number: int) -> list[int]:
    """Positions of a step's samples among those of the run."""
    size = task.plan.batch.global_
    return list(range(number * size, (number + 1) * size))


def cut(values: Any, count: int) -> list[Any]:
    """Equal parts of a batch."""
    if isinstance(values, tuple):
        return list(zip(*(cut(part, count) for part in values), strict=True))
    return list(values.chunk(count))


def of_all(values: torch.Tensor, replicas: int, count: int) -> torch.Tensor:
    """A batch as micro-batches x replicas x samples of each."""
    return torch.unflatten(values, 0, (replicas, count, -1)).transpose(0, 1)


def in_format(values: Any, dtype: torch.dtype) -> Any:
    """Inputs in a number format; whole numbers stay what they are."""
    if isinstance(values, tuple):
        return tuple(in_format(value, dtype) for value in values)
    return values.to(dtype) if values.is_floating_point() else values
