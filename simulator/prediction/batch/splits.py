"""How the plans of a batch differ: one array per degree."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from typing import cast

import numpy as np
from numpy.typing import NDArray

from rehearsal.topologies.units import Count

Places = NDArray[np.intp]


@dataclass(frozen=True, slots=True, kw_only=True)
class Splits:
    """How each plan of a batch is split; every field has one entry per plan.

    Fields:
        tensor, pipeline, data: degrees; with `context`, their product is the cluster's
            devices [1].
        micro: samples of a micro-batch [1].
        chunks: virtual stages a rank; above 1 means interleaved [1].
        context: ranks that divide the tokens of a sample [1].
        expert: neighbours among data x context ranks that divide the experts [1].
        recompute: what is computed again, by name; None where it is the plan's choice.
    """

    tensor: Count
    pipeline: Count
    data: Count
    micro: Count
    chunks: Count
    context: Count = 1.0
    expert: Count = 1.0
    recompute: NDArray[np.str_] | None = None

    def __len__(self) -> int:
        """Number of plans."""
        return int(np.size(self.tensor))

    @property
    def replicas(self) -> Count:
        """Ranks that hold the same dense parameters [1]."""
        return self.data * self.context

    @classmethod
    def of(cls, columns: Mapping[str, object]) -> Splits:
        """Splits in columns of equal length, as floats."""
        numbers = {
            name: broadcasting(columns[name])
            for name in (column.name for column in fields(cls))
            if name in columns and name != "recompute"
        }
        names = columns.get("recompute")
        return cls(**numbers, recompute=None if names is None else np.asarray(names))

    def groups(self, num_experts: Count) -> Iterator[tuple[Places, Splits]]:
        """Places and splits of all that send the same kinds of messages.

        Of context ranks one sends nothing, two exchange what they have, and several
        pass it around. Experts are not divided, are, or are each on a device.

        Args:
            num_experts: of a layer; 1 of one without [1].
        """
        shape = np.shape(self.tensor)
        context = np.broadcast_to(np.minimum(self.context, 3), shape)
        divided = np.minimum(self.expert, 2) + (self.expert == num_experts)
        kinds = 4 * context + np.broadcast_to(divided, shape)
        for kind in sorted({*kinds.tolist()}):  # `np.unique` would load masked arrays
            places = np.flatnonzero(kinds == kind)
            yield places, self._at(places)

    def _at(self, places: Places) -> Splits:
        names = [each.name for each in fields(self) if each.name != "recompute"]
        numbers = {name: gathered(getattr(self, name), places) for name in names}
        kinds = None if self.recompute is None else self.recompute[places]
        for name in ("context", "expert"):  # of which most batches have one each
            if np.ptp(numbers[name]) == 0:
                numbers[name] = float(np.max(numbers[name]))
        return replace(self, **numbers, recompute=kinds)


def distinct(columns: Sequence[Count], length: int) -> tuple[Places, Places]:
    """Place of each distinct row of some columns, and each row's number among them."""
    number: Places = np.zeros(length, np.intp)
    for column in columns:
        values, places = np.unique(column, return_inverse=True)
        if len(values) > 1:
            number = number * len(values) + places
    _, first, inverse = np.unique(number, return_index=True, return_inverse=True)
    return first, inverse


def gathered(value: float, index: Places) -> float:
    """One entry per plan from one per distinct pair; plain numbers stay."""
    return value if np.ndim(value) == 0 else broadcasting(np.asarray(value)[index])


def broadcasting(values: object) -> float:
    """An array of floats, typed as the one number that formulas take."""
    return cast("float", np.asarray(values, float))
