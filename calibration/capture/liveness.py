"""Each layer's fullest moments, as functions of batch size, length and sharding.

The bytes alive during each call are a polynomial. Which call has the most depends on
the sizes, so every moment is kept that is the fullest somewhere on a grid of sizes.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from itertools import product

import numpy as np
from numpy.typing import NDArray

from rehearsal.calibration.capture.layers import TracedLayer
from rehearsal.calibration.capture.trace import Storage, Trace
from rehearsal.models.captured.recorded import PeakKind
from rehearsal.models.captured.sizes import Size

_BATCHES = (1, 2, 4, 16, 128, 4096)
_LENGTHS = (1 / 16, 1 / 4, 1, 4, 64)
"""Relative to the captured length."""
_DEGREES = ((1, 1, 1), (8, 1, 1), (8, 8, 1), (1, 1, 16))
_NOISE = 0.01
"""Bytes by which sums of equal moments may differ."""

_Rows = NDArray[np.float64]


class Liveness:
    """Bytes alive during each call of a trace.

    Args:
        trace: with its lifetimes.
        sizes: of all storages but parameters [B].
        is_fresh: whether a storage is a weight's gradient, or a part of one.
        length: the captured sequence length [1].
    """

    def __init__(
        self,
        trace: Trace,
        sizes: Mapping[Storage, Size],
        is_fresh: Callable[[Storage], bool],
        length: int,
    ) -> None:
        self._trace, self._sizes = trace, sizes
        terms = {powers for size in sizes.values() for powers, _ in size.terms}
        self._columns = {powers: place for place, powers in enumerate(sorted(terms))}
        points = np.array(
            [
                (batch, length * part, *(1 / degree for degree in degrees))
                for batch, part, degrees in product(_BATCHES, _LENGTHS, _DEGREES)
            ]
        )
        self._grid = (points ** np.array(sorted(terms))[:, None]).prod(axis=2)
        self._gradients = [each for each in sizes if each.origin == "gradient"]
        others = [each for each in sizes if each.origin != "gradient"]
        fresh = {each for each in others if is_fresh(each)}
        self._activations = self._alive((s, s.died) for s in others if s not in fresh)
        passing = self._activations + self._alive((s, s.died) for s in fresh)
        ready = ((each, trace.ready[each.name]) for each in self._gradients)
        self._accumulating = passing + self._alive(ready)
        self._allocating = passing + self._alive((s, None) for s in self._gradients)

    def _row(self, storages: Iterable[Storage]) -> _Rows:
        row = np.zeros(len(self._columns))
        for storage in storages:
            for powers, value in self._sizes[storage].terms:
                row[self._columns[powers]] += value
        return row

    def _alive(self, lifetimes: Iterable[tuple[Storage, int | None]]) -> _Rows:
        changes = np.zeros((len(self._trace.calls) + 1, len(self._columns)))
        for storage, end in lifetimes:
            row = self._row([storage])
            changes[max(storage.born, 0)] += row
            changes[-1 if end is None else end] -= row
        return np.cumsum(changes, axis=0)

    def peaks(
        self, layers: list[TracedLayer], of_segment: list[TracedLayer]
    ) -> list[dict[PeakKind, list[Size]]]:
        """For each layer, the moments that `Recorded.peaks` describes."""
        trace = self._trace
        moments: dict[tuple[int, bool], list[int]] = defaultdict(list)
        for index, call in enumerate(trace.calls):
            moments[of_segment[call.segment].index, call.forward is None].append(index)
        saved: dict[TracedLayer, list[Storage]] = defaultdict(list)
        for storage in filter(trace.is_saved, trace.storages):
            saved[of_segment[trace.saver(storage).segment]].append(storage)
        gradients = {each.name: each for each in self._gradients}
        before, later = self._row(()), self._row(self._gradients)
        peaks: list[dict[PeakKind, list[Size]]] = []
        for layer in layers:
            forward, backward = moments[layer.index, True], moments[layer.index, False]
            held = before + self._row(saved[layer])
            later -= self._row(gradients[n] for n in layer.parameters if n in gradients)
            peaks.append(
                {
                    "forward": self._most(self._activations[forward] - before),
                    "backward": self._most(self._activations[backward] - held),
                    "accumulating": self._most(self._accumulating[backward] - held),
                    "allocating": self._most(self._allocating[backward] - held - later),
                }
            )
            before = held
        return peaks

    def _most(self, rows: _Rows) -> list[Size]:
        if not len(rows):
            return []
        rows = np.where(np.abs(rows * self._grid.max(axis=1)) < _NOISE, 0.0, rows)
        fullest = np.unique(np.round(rows @ self._grid).argmax(axis=0))
        return [Size.of(zip(self._columns, rows[place].tolist(), strict=True)) for place in fullest]
