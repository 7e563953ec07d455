"""A memory-mapped token file, in which a sample is a run of consecutive tokens.

A `.npy` file holds a one-dimensional integer array. Any other file holds raw native-endian uint16,
or uint32 if the vocabulary has more than 65,536 entries.

Source: the raw format is that of nanoGPT's `data/*/prepare.py` (from memory).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from rehearsal.calibration.torch_engine.data.issues import data_issue
from rehearsal.simulator.errors import PlanIssue

Array = np.ndarray[Any, np.dtype[Any]]
_UINT16_VOCABULARY_LIMIT = 2**16


@dataclass(frozen=True, slots=True, kw_only=True)
class TokenFileDataset:
    """Token sequences for next-token prediction.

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
        return (len(self._memory_map()) - 1) // self.seq_len

    def find_issues(self) -> Iterator[PlanIssue]:
        """Yield issues of the file's format and of the selected samples' tokens."""
        try:
            tokens = self._memory_map()
        except (OSError, ValueError) as error:
            yield data_issue(f"{self.path}: {error}", "pass a token file")
            return
        if tokens.ndim != 1 or tokens.dtype.kind not in "iu":
            problem = f"{self.path} has {tokens.ndim} dimensions and dtype {tokens.dtype}"
            yield data_issue(problem, "provide a one-dimensional integer array")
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
                yield data_issue(problem, "set model.vocabulary to the tokenizer's vocabulary size")
                return

    def inputs(self, indices: Sequence[int]) -> Array:
        """Read the tokens of the samples at `indices`, one row per sample."""
        return self._read_rows(indices, 0)

    def targets(self, indices: Sequence[int]) -> Array:
        """Read the next token for every input token."""
        return self._read_rows(indices, 1)

    def _read_rows(self, indices: Sequence[int], shift: int) -> Array:
        tokens = self._memory_map()
        starts = (self.sample_order[index] * self.seq_len + shift for index in indices)
        rows = [tokens[start : start + self.seq_len] for start in starts]
        return np.stack(rows).astype(np.int64)

    def _memory_map(self) -> Array:
        if self.path.suffix == ".npy":
            tokens: Array = np.load(self.path, mmap_mode="r")
            return tokens
        dtype = np.uint16 if self.vocab_size <= _UINT16_VOCABULARY_LIMIT else np.uint32
        return np.memmap(self.path, dtype=dtype, mode="r")
