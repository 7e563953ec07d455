"""Each layer's peak memory, as a function of batch size, length and sharding.

The bytes in use during each traced call are a polynomial in those sizes. Which call has the peak
depends on them, so every polynomial is kept that is the largest at some point of a grid of sizes.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from itertools import product

import numpy as np
from numpy.typing import NDArray

from rehearsal.calibration.capture.layer_grouping import TracedLayer
from rehearsal.calibration.capture.trace import ModuleTrace, TracedStorage
from rehearsal.models.captured.layer_measurements import PeakKind
from rehearsal.models.captured.symbolic_size import SymbolicSize

_GRID_BATCH_SIZES = (1, 2, 4, 16, 128, 4096)
_GRID_LENGTH_FACTORS = (1 / 16, 1 / 4, 1, 4, 64)
"""Sequence lengths, relative to the captured one."""
_GRID_PARALLEL_SIZES = ((1, 1, 1), (8, 1, 1), (8, 8, 1), (1, 1, 16))
_TOLERANCE_BYTES = 0.01
"""Terms smaller than this everywhere on the grid are rounding noise."""

_Coefficients = NDArray[np.float64]


class MemoryLiveness:
    """The memory in use during each traced call, as a polynomial in batch size and length.

    Args:
        sizes: The bytes of all storages except parameters.
        is_weight_gradient: Whether a storage is a weight gradient or part of one.
        seq_len: The captured sequence length.
    """

    def __init__(
        self,
        trace: ModuleTrace,
        sizes: Mapping[TracedStorage, SymbolicSize],
        is_weight_gradient: Callable[[TracedStorage], bool],
        seq_len: int,
    ) -> None:
        self._trace = trace
        self._sizes = sizes

        # A size is a row of coefficients, one per monomial. `_grid` holds the value of each
        # monomial at each grid point, so that one matmul evaluates many sizes.
        terms = {powers for size in sizes.values() for powers, _ in size.terms}
        self._column_by_term = {powers: column for column, powers in enumerate(sorted(terms))}
        grid = product(_GRID_BATCH_SIZES, _GRID_LENGTH_FACTORS, _GRID_PARALLEL_SIZES)
        points = np.array(
            [(b, seq_len * factor, 1 / tp, 1 / sp, 1 / ep) for b, factor, (tp, sp, ep) in grid]
        )
        self._grid = (points ** np.array(sorted(terms))[:, None]).prod(axis=2)

        # Each array below has the live bytes during every call, for one kind of peak.
        self._gradients = [storage for storage in sizes if storage.origin == "gradient"]
        non_gradients = [storage for storage in sizes if storage.origin != "gradient"]
        new_gradients = {storage for storage in non_gradients if is_weight_gradient(storage)}
        self._activations = self._live_bytes(
            (storage, storage.freed_at) for storage in non_gradients if storage not in new_gradients
        )
        transient = self._activations + self._live_bytes(
            (storage, storage.freed_at) for storage in new_gradients
        )
        # When gradients accumulate, a new one lives until it is added to `.grad`. Otherwise it
        # becomes `.grad`, and stays.
        gradient_lifetimes = (
            (storage, trace.gradient_ready_at[storage.name]) for storage in self._gradients
        )
        self._accumulating = transient + self._live_bytes(gradient_lifetimes)
        self._allocating = transient + self._live_bytes(
            (storage, None) for storage in self._gradients
        )

    def _total_bytes(self, storages: Iterable[TracedStorage]) -> _Coefficients:
        coefficients = np.zeros(len(self._column_by_term))
        for storage in storages:
            for powers, value in self._sizes[storage].terms:
                coefficients[self._column_by_term[powers]] += value
        return coefficients

    def _live_bytes(self, lifetimes: Iterable[tuple[TracedStorage, int | None]]) -> _Coefficients:
        deltas = np.zeros((len(self._trace.calls) + 1, len(self._column_by_term)))
        for storage, end in lifetimes:
            storage_coefficients = self._total_bytes([storage])
            deltas[max(storage.allocated_at, 0)] += storage_coefficients
            deltas[-1 if end is None else end] -= storage_coefficients
        return np.cumsum(deltas, axis=0)

    def peaks(
        self, layers: list[TracedLayer], layer_by_segment: list[TracedLayer]
    ) -> list[dict[PeakKind, list[SymbolicSize]]]:
        """Return for each layer and phase the symbolic sizes whose maximum is its peak memory."""
        trace = self._trace
        # The key is a layer's index, and whether the calls are of its forward pass.
        calls_by_pass: dict[tuple[int, bool], list[int]] = defaultdict(list)
        for index, call in enumerate(trace.calls):
            layer_index = layer_by_segment[call.segment].index
            calls_by_pass[layer_index, call.forward_call is None].append(index)
        saved: dict[TracedLayer, list[TracedStorage]] = defaultdict(list)
        for storage in filter(trace.is_saved, trace.storages):
            saved[layer_by_segment[trace.saving_call(storage).segment]].append(storage)
        gradients = {storage.name: storage for storage in self._gradients}

        # A layer's peak excludes the saved activations, and the gradients of later layers, whose
        # backward passes have already run. The memory model counts both separately.
        saved_before = self._total_bytes(())
        later_gradients = self._total_bytes(self._gradients)
        peaks: list[dict[PeakKind, list[SymbolicSize]]] = []
        for layer in layers:
            forward_calls = calls_by_pass[layer.index, True]
            backward_calls = calls_by_pass[layer.index, False]
            saved_through_layer = saved_before + self._total_bytes(saved[layer])
            later_gradients -= self._total_bytes(
                gradients[name] for name in layer.parameters if name in gradients
            )
            allocating = self._allocating[backward_calls] - saved_through_layer - later_gradients
            rows: dict[PeakKind, _Coefficients] = {
                "forward": self._activations[forward_calls] - saved_before,
                "backward": self._activations[backward_calls] - saved_through_layer,
                "accumulating": self._accumulating[backward_calls] - saved_through_layer,
                "allocating": allocating,
            }
            peaks.append({kind: self._peak_candidates(rows[kind]) for kind in rows})
            saved_before = saved_through_layer
        return peaks

    def _peak_candidates(self, rows: _Coefficients) -> list[SymbolicSize]:
        if not len(rows):
            return []
        rows = np.where(np.abs(rows * self._grid.max(axis=1)) < _TOLERANCE_BYTES, 0.0, rows)
        peak_call_indices = np.unique(np.round(rows @ self._grid).argmax(axis=0))
        return [
            SymbolicSize.from_terms(zip(self._column_by_term, rows[index].tolist(), strict=True))
            for index in peak_call_indices
        ]
