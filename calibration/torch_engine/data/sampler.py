"""Select and order the samples that a run reads.

Each epoch visits every sample once, in an order that depends only on the seed and the epoch. The
last incomplete batch is dropped.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import numpy as np

from rehearsal.calibration.torch_engine.data.image_folder import ImageFolderDataset
from rehearsal.calibration.torch_engine.data.issues import data_issue
from rehearsal.calibration.torch_engine.data.token_file import TokenFileDataset
from rehearsal.models.input_output import first_operator, logits_shape, loss_kind, sample_shape
from rehearsal.models.model import Model
from rehearsal.models.operators import Embedding
from rehearsal.simulator.errors import PlanError
from rehearsal.topologies.units import Count

DiskDataset = TokenFileDataset | ImageFolderDataset
"""A run's samples; `inputs` and `targets` take positions in its sample order."""


def load_dataset(
    path: Path, model: Model, batch_size: Count, num_steps: Count, seed: int
) -> DiskDataset:
    """Open the dataset at `path`, and select the samples of all steps.

    Raises:
        PlanError: The data is invalid or does not match the model.
    """
    dataset = _open_dataset(path, model)
    if isinstance(dataset, TokenFileDataset) and (issues := list(dataset.find_issues())):
        raise PlanError(issues)
    if dataset.num_samples < batch_size:
        problem = f"{path} has {dataset.num_samples} samples, but a global batch needs {batch_size}"
        if isinstance(dataset, TokenFileDataset):
            min_tokens = int(batch_size) * dataset.seq_len + 1
            problem += (
                f" samples of {dataset.seq_len} tokens (at least {min_tokens} tokens in the file)"
            )
        raise PlanError([data_issue(problem, "provide more data, or lower batch.global")])
    order = _shuffled_indices(dataset.num_samples, int(batch_size), int(num_steps), seed)
    selected: DiskDataset
    if isinstance(dataset, TokenFileDataset):
        selected = replace(dataset, sample_order=tuple(order))
    else:
        selected = replace(dataset, files=tuple(dataset.files[index] for index in order))
    # Check the contents only now, so that samples that the run skips are never read.
    if issues := list(selected.find_issues()):
        raise PlanError(issues)
    return selected


def _open_dataset(path: Path, model: Model) -> DiskDataset:
    """Open a dataset; raise `PlanError` if it is missing or unsuitable."""
    outputs_per_sample, num_classes = logits_shape(model) if loss_kind(model) else (0, 0)
    shape = sample_shape(model)
    first_op = first_operator(model)
    has_simple_loss = loss_kind(model) in {"cross entropy", "distance"}
    has_simple_loss = has_simple_loss and not model.layers[-1].skip_outputs
    is_language_model = isinstance(first_op, Embedding) and model.attention == "causal"
    if not has_simple_loss or not (is_language_model or (outputs_per_sample == 1 and shape)):
        problem = f"{model.name} does not support data from disk"
        hint = "remove --data to use synthetic data"
        raise PlanError([data_issue(problem, hint)])
    if not path.exists():
        problem = f"{path} does not exist"
        raise PlanError([data_issue(problem, "pass a file or a directory")])
    if is_language_model != path.is_file():
        expected_layout = "a directory with one subdirectory per class"
        if is_language_model:
            expected_layout = "a single token file"
        problem = f"{path} is a {'directory' if path.is_dir() else 'file'}"
        raise PlanError([data_issue(problem, f"{model.name} needs {expected_layout}")])
    if isinstance(first_op, Embedding):
        seq_len = model.tokens_per_sample
        return TokenFileDataset(path=path, seq_len=seq_len, vocab_size=first_op.num_embeddings)
    assert shape is not None, "checked above"
    return ImageFolderDataset.from_directory(path, shape, num_classes)


def _shuffled_indices(num_samples: int, batch_size: int, num_steps: int, seed: int) -> list[int]:
    """Return the sample indices of all steps."""
    steps_per_epoch = num_samples // batch_size
    order: list[int] = []
    for epoch in range(-(-num_steps // steps_per_epoch)):
        shuffled = np.random.default_rng((seed, epoch)).permutation(num_samples)
        order += shuffled[: steps_per_epoch * batch_size].tolist()
    return order[: num_steps * batch_size]
