"""Datasets on disk: a token file, or a directory of images or arrays per class.

The sample order is fixed before any rank starts and does not depend on the parallel layout. Each
rank then reads only its own samples. Each epoch visits every sample once, in an order that depends
only on the seed and the epoch. The last incomplete batch is dropped.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from importlib import import_module
from pathlib import Path
from typing import Any

import numpy as np

from rehearsal.models.model import Model
from rehearsal.models.operators import Embedding
from rehearsal.models.sample_and_logit_shapes import (
    first_non_elementwise_operator,
    logits_shape,
    loss_kind,
    sample_shape,
)
from rehearsal.simulator.errors import MissingOptional, PlanError, PlanIssue
from rehearsal.units import Count

Array = np.ndarray[Any, np.dtype[Any]]
_IMAGE_SUFFIXES = (".png", ".jpg", ".jpeg", ".bmp", ".ppm", ".webp")
_PILLOW_MODES = {1: "L", 3: "RGB"}  # by number of channels
_UINT8_MAX = 255

_UINT16_VOCABULARY_LIMIT = 2**16


def _make_data_issue(problem: str, hint: str) -> PlanIssue:
    """Build a plan issue for the `--data` option."""
    return PlanIssue("--data", problem, hint)


@dataclass(frozen=True, slots=True, kw_only=True)
class TokenFileDataset:
    """Token sequences for next-token prediction.

    The file is memory-mapped, and a sample is a run of consecutive tokens. A `.npy` file holds a
    one-dimensional integer array. Any other file holds raw native-endian uint16, or uint32 if the
    vocabulary has more than 65,536 entries.

    Source: the raw format is that of nanoGPT's `data/*/prepare.py` (from memory).

    Fields:
        sample_order: Indices of the run's samples, in reading order.
    """

    path: Path
    seq_len: int
    vocab_size: int
    sample_order: tuple[int, ...] = ()

    @property
    def num_samples(self) -> int:
        """Number of complete samples in the file."""
        # The last token is only a target.
        return (len(self._mmap_tokens()) - 1) // self.seq_len

    def find_issues(self) -> Iterator[PlanIssue]:
        """Yield an issue if the file is malformed or a sample has an out-of-vocabulary token."""
        try:
            tokens = self._mmap_tokens()
        except (OSError, ValueError) as error:
            yield _make_data_issue(f"{self.path}: {error}", "pass a token file")
            return
        if tokens.ndim != 1 or tokens.dtype.kind not in "iu":
            problem = f"{self.path} has {tokens.ndim} dimensions and dtype {tokens.dtype}"
            yield _make_data_issue(problem, "provide a one-dimensional integer array")
            return
        for sample_index in self.sample_order:
            sample = tokens[sample_index * self.seq_len : (sample_index + 1) * self.seq_len + 1]
            is_invalid = (sample >= self.vocab_size) | (sample < 0)
            if is_invalid.any():
                position = sample_index * self.seq_len + int(np.argmax(is_invalid))
                problem = (
                    f"token {position} of {self.path} is {tokens[position]}, but the"
                    f" vocabulary has {self.vocab_size} entries"
                )
                yield _make_data_issue(
                    problem, "set model.vocabulary to the tokenizer's vocabulary size"
                )
                return

    def inputs(self, indices: Sequence[int]) -> Array:
        """Read the tokens of the samples at `indices`, one row per sample."""
        return self._read_token_sequences(indices, 0)

    def targets(self, indices: Sequence[int]) -> Array:
        """Read the next token for every input token."""
        return self._read_token_sequences(indices, 1)

    def _read_token_sequences(self, indices: Sequence[int], token_offset: int) -> Array:
        tokens = self._mmap_tokens()
        starts = (self.sample_order[index] * self.seq_len + token_offset for index in indices)
        token_sequences = [tokens[start : start + self.seq_len] for start in starts]
        return np.stack(token_sequences).astype(np.int64)

    def _mmap_tokens(self) -> Array:
        if self.path.suffix == ".npy":
            tokens: Array = np.load(self.path, mmap_mode="r")
            return tokens
        dtype = np.uint16 if self.vocab_size <= _UINT16_VOCABULARY_LIMIT else np.uint32
        return np.memmap(self.path, dtype=dtype, mode="r")


@dataclass(frozen=True, slots=True, kw_only=True)
class ImageFolderDataset:
    """An image classification dataset on disk: sample files and their class indices.

    There is one subdirectory per class, as in torchvision's `ImageFolder`. A sample is an image,
    which requires Pillow, or an `.npy` array of the model's input shape. Classes are numbered in
    name order. uint8 values are divided by 255; there is no other preprocessing and no resizing.

    Fields:
        shape: Shape of one sample: (channels, height, width) or (features,).
        files: `(relative path, class index)` of each sample. `load_dataset` keeps only those that
            the run reads, in reading order.
    """

    path: Path
    shape: tuple[int, ...]
    num_classes: int
    files: tuple[tuple[str, int], ...]

    @classmethod
    def from_directory(
        cls, path: Path, shape: tuple[int, ...], num_classes: int
    ) -> ImageFolderDataset:
        """List all samples below `path`."""
        folders = sorted(child_path for child_path in path.iterdir() if child_path.is_dir())
        files = tuple(
            (str(file.relative_to(path)), class_index)
            for class_index, folder in enumerate(folders)
            for file in sorted(folder.iterdir())
            if file.suffix.lower() in (*_IMAGE_SUFFIXES, ".npy")
        )
        return cls(path=path, shape=shape, num_classes=num_classes, files=files)

    @property
    def num_samples(self) -> int:
        """Number of sample files in the dataset."""
        return len(self.files)

    def find_issues(self) -> Iterator[PlanIssue]:
        """Yield issues for an out-of-range class index and an unreadable or wrong-shape file."""
        file_name, max_class = max(self.files, key=lambda file: file[1], default=("", -1))
        if max_class >= self.num_classes:
            problem = (
                f"{file_name} has class index {max_class}, but the"
                f" model has {self.num_classes} classes"
            )
            yield _make_data_issue(
                f"{problem}, numbered from 0", "use at most one subdirectory per model class"
            )
        for file_name, _ in self.files:
            try:
                shape = self._read_shape(file_name)
            except (OSError, ValueError) as error:
                yield _make_data_issue(f"{self.path / file_name}: {error}", "remove the file")
                return
            if shape != self.shape:
                problem = f"{self.path / file_name} has shape {_format_shape(shape)}"
                hint = f"the model expects {_format_shape(self.shape)}"
                yield _make_data_issue(problem, hint)
                return

    def inputs(self, indices: Sequence[int]) -> Array:
        """Read the samples at `indices`."""
        return np.stack([self._read_sample(self.files[index][0]) for index in indices])

    def targets(self, indices: Sequence[int]) -> Array:
        """Return the class indices of the samples at `indices`."""
        return np.array([self.files[index][1] for index in indices], dtype=np.int64)

    def _read_shape(self, name: str) -> tuple[int, ...]:
        """Read a file's shape from its header; images get the model's channel count."""
        path = self.path / name
        if path.suffix == ".npy":
            shape: tuple[int, ...] = np.load(path, mmap_mode="r").shape
            return shape
        with _import_pillow().open(path) as image:
            width, height = image.size
        return (self.shape[0] if len(self.shape) == 3 else 3, height, width)

    def _read_sample(self, name: str) -> Array:
        path = self.path / name
        if path.suffix == ".npy":
            values: Array = np.load(path)
        else:
            with _import_pillow().open(path) as image:
                pixels = np.asarray(image.convert(_PILLOW_MODES[self.shape[0]]))
            values = pixels.reshape(*pixels.shape[:2], -1).transpose(2, 0, 1)
        scale = _UINT8_MAX if values.dtype == np.uint8 else 1
        return values.astype(np.float32) / scale


def _import_pillow() -> Any:
    try:
        return import_module("PIL.Image")
    except ImportError:
        raise MissingOptional("Pillow", "pip install Pillow") from None


def _format_shape(shape: tuple[int, ...]) -> str:
    return " x ".join(map(str, shape)) or "() (a scalar)"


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
        raise PlanError([_make_data_issue(problem, "provide more data, or lower batch.global")])
    sample_order = _shuffled_indices(dataset.num_samples, int(batch_size), int(num_steps), seed)
    sampled_dataset: DiskDataset
    if isinstance(dataset, TokenFileDataset):
        sampled_dataset = replace(dataset, sample_order=tuple(sample_order))
    else:
        sampled_dataset = replace(
            dataset, files=tuple(dataset.files[index] for index in sample_order)
        )
    # Check the contents only now, so that samples that the run skips are never read.
    if issues := list(sampled_dataset.find_issues()):
        raise PlanError(issues)
    return sampled_dataset


def _open_dataset(path: Path, model: Model) -> DiskDataset:
    """Open a dataset; raise `PlanError` if it is missing or unsuitable."""
    outputs_per_sample, num_classes = logits_shape(model) if loss_kind(model) else (0, 0)
    shape = sample_shape(model)
    first_op = first_non_elementwise_operator(model)
    has_simple_loss = loss_kind(model) in {"cross entropy", "distance"}
    has_simple_loss = has_simple_loss and not model.layers[-1].skip_outputs
    is_language_model = isinstance(first_op, Embedding) and model.attention == "causal"
    if not has_simple_loss or not (is_language_model or (outputs_per_sample == 1 and shape)):
        problem = f"{model.name} does not support data from disk"
        hint = "remove --data to use synthetic data"
        raise PlanError([_make_data_issue(problem, hint)])
    if not path.exists():
        problem = f"{path} does not exist"
        raise PlanError([_make_data_issue(problem, "pass a file or a directory")])
    if is_language_model != path.is_file():
        expected_layout = "a directory with one subdirectory per class"
        if is_language_model:
            expected_layout = "a single token file"
        problem = f"{path} is a {'directory' if path.is_dir() else 'file'}"
        raise PlanError([_make_data_issue(problem, f"{model.name} needs {expected_layout}")])
    if isinstance(first_op, Embedding):
        seq_len = model.tokens_per_sample
        return TokenFileDataset(path=path, seq_len=seq_len, vocab_size=first_op.num_embeddings)
    assert shape is not None, "checked above"
    return ImageFolderDataset.from_directory(path, shape, num_classes)


def _shuffled_indices(num_samples: int, batch_size: int, num_steps: int, seed: int) -> list[int]:
    """Return the dataset indices that `num_steps` steps read, reshuffled every epoch."""
    steps_per_epoch = num_samples // batch_size
    sample_order: list[int] = []
    for epoch in range(-(-num_steps // steps_per_epoch)):
        shuffled = np.random.default_rng((seed, epoch)).permutation(num_samples)
        sample_order += shuffled[: steps_per_epoch * batch_size].tolist()
    return sample_order[: num_steps * batch_size]
