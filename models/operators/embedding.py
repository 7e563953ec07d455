"""Tables of which a sample reads a few rows."""

from __future__ import annotations

from dataclasses import dataclass

from rehearsal.models.operators.operator import Split, degree
from rehearsal.models.work import Share, Work, memory_work

_ROW_ELEMENT = 4.0
"""Bytes of a number of a table with sparse gradients."""


@dataclass(frozen=True, slots=True)
class Embedding:
    """A table look-up.

    Fields:
        entries: rows of the table, such as the vocabulary [1].
        width: features of a row [1].
        rows: look-ups a sample, such as tokens [1].
        is_frozen: whether the table does not learn [bool].
        owns_table: False where the table is another layer's [bool].
    """

    name: str
    entries: int
    width: int
    rows: int
    split: Split = Split.VOCABULARY
    is_frozen: bool = False
    owns_table: bool = True

    is_core_attention = False

    @property
    def parameters(self) -> int:
        """The table, if it is its own and learns [1]."""
        is_counted = self.owns_table and not self.is_frozen
        return self.entries * self.width if is_counted else 0

    def _size(self, share: Share) -> float:
        return 2.0 * share.element * share.samples * self.rows * self.width

    def forward(self, share: Share) -> tuple[Work, ...]:
        """Gather of the rows looked up.

        A divided table masks and clamps its indices before, and clears the rows of
        other ranks after.
        """
        launches = 4 if self.split is Split.VOCABULARY else 1
        return (
            memory_work(
                f"{self.name} F", self._size(share), launches=launches, function="embedding forward"
            ),
        )

    def backward_input(self, share: Share) -> tuple[Work, ...]:
        """Nothing: indices have no gradient."""
        del share
        return ()

    def backward_weight(self, share: Share) -> tuple[Work, ...]:
        """Scatter-add of the gradients into a dense table."""
        if self.is_frozen:
            return ()
        table = share.element * self.entries * self.width / degree(self.split, share)
        size = self._size(share) + table
        return (memory_work(f"{self.name} W", size, function="embedding weight"),)

    def saved_bytes(self, share: Share) -> float:
        """Indices, 8 bytes each [B]."""
        return 8.0 * share.samples * self.rows


@dataclass(frozen=True, slots=True)
class EmbeddingBag:
    """A table of which a sample reads a few rows and adds them up.

    Its gradient is sparse: the rows that the samples read, and no table. The table is
    kept in fp32, whatever the format of compute.

    Fields:
        entries: rows of the table [1].
        width: features of a row [1].
        rows: look-ups a sample, summed to one vector [1].
        replicas: devices for whose samples one looks up [1].
    """

    name: str
    entries: int
    width: int
    rows: int = 1
    replicas: int = 1

    split = Split.NONE
    is_core_attention = False

    @property
    def parameters(self) -> int:
        """The table [1]."""
        return self.entries * self.width

    def _moved(self, share: Share) -> float:
        """Bytes of a row for every look-up, and of a vector for every sample [B]."""
        row_bytes = _ROW_ELEMENT * self.rows + share.element
        return share.samples * self.replicas * self.width * row_bytes

    def forward(self, share: Share) -> tuple[Work, ...]:
        """Gather and sum: reads the rows, writes one vector a sample."""
        return (memory_work(f"{self.name} F", self._moved(share)),)

    def backward_input(self, share: Share) -> tuple[Work, ...]:
        """Nothing: indices have no gradient."""
        del share
        return ()

    def backward_weight(self, share: Share) -> tuple[Work, ...]:
        """Sparse gradient: reads a vector a sample, writes it a look-up."""
        return (memory_work(f"{self.name} W", self._moved(share)),)

    def saved_bytes(self, share: Share) -> float:
        """Indices, 8 bytes each [B]."""
        return 8.0 * share.samples * self.replicas * self.rows


@dataclass(frozen=True, slots=True)
class VectorExchange:
    """Vectors looked up, on their way from the devices with tables to the samples.

    Their gradients take the opposite way.

    Fields:
        elements: that the device with most tables looks up, for a sample of each
            replica [1].
    """

    name: str
    elements: int

    split = Split.NONE
    parameters = 0
    is_core_attention = False

    def forward(self, share: Share) -> tuple[Work, ...]:
        """No kernel."""
        del share
        return ()

    def backward_input(self, share: Share) -> tuple[Work, ...]:
        """No kernel."""
        del share
        return ()

    def backward_weight(self, share: Share) -> tuple[Work, ...]:
        """Nothing: there is no weight."""
        del share
        return ()

    def saved_bytes(self, share: Share) -> float:
        """Nothing [B]."""
        del share
        return 0.0

    def exchanged_bytes(self, share: Share) -> float:
        """Buffer of the fullest device in an all-to-all [B]."""
        return share.element * share.samples * self.elements
