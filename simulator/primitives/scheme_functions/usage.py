"""The account of what a worker's vectors take: memory, passes over it, and calls of codecs."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from rehearsal.simulator.primitives.compression.compressed_sizes import Encoding
from rehearsal.simulator.primitives.scheme_functions import extents
from rehearsal.simulator.primitives.scheme_functions.extents import Extent
from rehearsal.units import Bytes, Count

CodecCall = Literal["encode", "decode", "average"]
MemoryEvent = Literal["allocate", "free", "step"] | CodecCall


class Form(NamedTuple):
    """What decides the size of a vector.

    Fields:
        encoding: None for a plain vector, which has the parameters' dtype.
    """

    extent: Extent = extents.WHOLE
    encoding: Encoding | None = None

    def count_bytes(self, num_parameters: int, dtype_bytes: Bytes) -> Bytes:
        """Return the size in memory and in a send."""
        length = extents.count_elements(self.extent, num_parameters)
        if self.encoding is None:
            return length * dtype_bytes
        return self.encoding.count_bytes(length, dtype_bytes)


PLAIN = Form()


class VectorWork(NamedTuple):
    """Operators on vectors.

    Fields:
        passes: Reads and writes of whole plain vectors. A slice counts as its share.
    """

    passes: Count
    codec_calls: tuple[tuple[CodecCall, Form], ...]


@dataclass(slots=True)
class Storage:
    """The memory of one vector. That of a receive gets its form and seed from the matching send.

    Fields:
        seed: Of the indices of random-k; 0 for other methods.
        copies: How many messages it holds, if it is the buffer of an all-reduce.
    """

    form: Form = PLAIN
    seed: int = 0
    copies: int = 1

    def describe(self) -> str:
        """Return the vector in words, such as `slice 0 of 4 in int8`."""
        extent, encoding = self.form
        text = extents.describe(extent)
        if encoding:
            text += f" in {encoding.method}"
        if encoding and encoding.share < 1:
            text += f" with share {encoding.share:g}"
        if self.seed:
            text += f" (its draw {self.seed})"
        return text


@dataclass(slots=True)
class VectorUsage:
    """What all vectors of a worker share.

    Fields:
        num_parameters, dtype: Of the parameters' array, if vectors have values.
        live, num_created: The number of vectors now, and so far.
        passes, codec_calls: The `VectorWork` since the last batch.
        log: What has happened to memory so far, if it is recorded.
    """

    num_parameters: int = 0
    dtype: str = ""
    live: int = 0
    num_created: int = 0
    passes: Count = 0
    codec_calls: list[tuple[CodecCall, Form]] = field(default_factory=list)
    log: list[tuple[MemoryEvent, Storage]] | None = None

    def record(self, event: MemoryEvent, storage: Storage) -> None:
        """Add an event to the log, if there is one."""
        if self.log is not None:
            self.log.append((event, storage))

    def charge_passes(self, count: int, extent: Extent) -> None:
        """Count reads and writes of a plain vector."""
        self.passes += count * extents.get_fraction(extent)

    def charge_codec(self, call: CodecCall, storage: Storage) -> None:
        """Count the kernels and the temporary tensors of a codec."""
        self.codec_calls.append((call, storage.form))
        self.record(call, storage)

    def take_work(self) -> VectorWork:
        """Return the work since the last call."""
        work = VectorWork(self.passes, tuple(self.codec_calls))
        self.passes = 0
        self.codec_calls.clear()
        return work
