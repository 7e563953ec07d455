"""Which samples does a run read, and in which order?

All samples of an epoch come once, in an order that the seed and the epoch alone decide;
what does not fill a batch is left out.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import numpy as np

from rehearsal.calibration.torch_engine.data.faults import data_fault
from rehearsal.calibration.torch_engine.data.folders import Folders
from rehearsal.calibration.torch_engine.data.tokens import Tokens, least_tokens
from rehearsal.models.model import Model
from rehearsal.models.operators import Embedding
from rehearsal.models.samples import first_operator, loss_kind, rows_and_classes, sample_shape
from rehearsal.simulator.errors import PlanError
from rehearsal.topologies.units import Count

Samples = Tokens | Folders
"""Samples of a run; `inputs` and `targets` read those at some places of its order."""


def samples_of(path: Path, model: Model, batch: Count, steps: Count, seed: int) -> Samples:
    """Samples that a run reads.

    Args:
        path: of a file of tokens, or of a folder with a folder a class.
        model: that learns from them.
        batch: samples of a step [1].
        steps: of the run [1].
        seed: of the order.

    Raises:
        PlanError: these data are not for this model, or something is wrong with them.
    """
    offered = _all_samples(path, model)
    first = list(offered.faults()) if isinstance(offered, Tokens) else []
    if first:
        raise PlanError(first)
    if offered.count < batch:
        problem = f"{path} has {offered.count} samples, but a global batch needs {batch}"
        if isinstance(offered, Tokens):
            least = least_tokens(offered.length, batch)
            problem += f" samples of {offered.length} tokens (at least {least} tokens in the file)"
        raise PlanError([data_fault(problem, "provide more data, or lower batch.global")])
    order = _order(offered.count, int(batch), int(steps), seed)
    chosen: Samples
    if isinstance(offered, Tokens):
        chosen = replace(offered, chosen=tuple(order))
    else:
        chosen = replace(offered, files=tuple(offered.files[place] for place in order))
    faults = list(chosen.faults())
    if faults:
        raise PlanError(faults)
    return chosen


def _all_samples(path: Path, model: Model) -> Samples:
    """All samples of a path.

    Raises:
        PlanError: there are none, or they are not for this model.
    """
    rows, classes = rows_and_classes(model) if loss_kind(model) else (0, 0)
    shape = sample_shape(model)
    first = first_operator(model)
    is_plain = loss_kind(model) in {"cross entropy", "distance"}
    is_plain = is_plain and not model.layers[-1].leaves
    is_language = isinstance(first, Embedding) and model.attention == "causal"
    if not is_plain or not (is_language or (rows == 1 and shape)):
        problem = f"{model.name} does not support data from disk"
        remedy = "remove --data to use synthetic data"
        raise PlanError([data_fault(problem, remedy)])
    if not path.exists():
        problem = f"{path} does not exist"
        raise PlanError([data_fault(problem, "pass a file or a directory")])
    if is_language != path.is_file():
        kind = (
            "a single token file" if is_language else "a directory with one subdirectory per class"
        )
        problem = f"{path} is a {'directory' if path.is_dir() else 'file'}"
        raise PlanError([data_fault(problem, f"{model.name} needs {kind}")])
    if isinstance(first, Embedding):
        length = model.tokens_per_sample
        return Tokens(path=path, length=length, vocabulary=first.entries)
    assert shape is not None, "it was asked for"
    return Folders.of(path, shape, classes)


def _order(count: int, batch: int, steps: int, seed: int) -> list[int]:
    """Numbers of the samples of all steps."""
    steps_per_epoch = count // batch
    order: list[int] = []
    for epoch in range(-(-steps // steps_per_epoch)):
        shuffled = np.random.default_rng((seed, epoch)).permutation(count)
        order += shuffled[: steps_per_epoch * batch].tolist()
    return order[: steps * batch]
