"""A dataset with one subdirectory per class, like torchvision's `ImageFolder`.

A sample is an image, which requires Pillow, or an `.npy` array of the model's input shape. Classes
are numbered in name order. uint8 values are divided by 255; there is no other preprocessing and no
resizing.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from typing import Any

import numpy as np

from rehearsal.calibration.torch_engine.data.issues import data_issue
from rehearsal.simulator.errors import MissingOptional, PlanIssue

Array = np.ndarray[Any, np.dtype[Any]]
_IMAGE_SUFFIXES = (".png", ".jpg", ".jpeg", ".bmp", ".ppm", ".webp")
_PILLOW_MODES = {1: "L", 3: "RGB"}  # by number of channels
_UINT8_MAX = 255


@dataclass(frozen=True, slots=True, kw_only=True)
class ImageFolderDataset:
    """Sample files with their class indices.

    Fields:
        shape: Shape of one sample: (channels, height, width) or (features,).
        files: `(relative path, class index)` of all samples or, after sampling, of the run's
            samples in reading order.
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
        folders = sorted(entry for entry in path.iterdir() if entry.is_dir())
        files = tuple(
            (str(file.relative_to(path)), class_index)
            for class_index, folder in enumerate(folders)
            for file in sorted(folder.iterdir())
            if file.suffix.lower() in (*_IMAGE_SUFFIXES, ".npy")
        )
        return cls(path=path, shape=shape, num_classes=num_classes, files=files)

    @property
    def num_samples(self) -> int:
        """Number of samples."""
        return len(self.files)

    def find_issues(self) -> Iterator[PlanIssue]:
        """Yield the first class index and the first file that do not fit the model."""
        name, max_class = max(self.files, key=lambda file: file[1], default=("", -1))
        if max_class >= self.num_classes:
            problem = (
                f"{name} has class index {max_class}, but the model has {self.num_classes} classes"
            )
            yield data_issue(
                f"{problem}, numbered from 0", "use at most one subdirectory per model class"
            )
        for name, _ in self.files:
            try:
                shape = self._read_shape(name)
            except (OSError, ValueError) as error:
                yield data_issue(f"{self.path / name}: {error}", "remove the file")
                return
            if shape != self.shape:
                problem = f"{self.path / name} has shape {_format_shape(shape)}"
                hint = f"the model expects {_format_shape(self.shape)}"
                yield data_issue(problem, hint)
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
