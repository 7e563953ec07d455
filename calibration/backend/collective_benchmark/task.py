"""The task and the report of each rank in a collective benchmark."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from rehearsal.simulator.algorithms.collectives.algorithm import CollectivePattern
from rehearsal.simulator.algorithms.collectives.options import CollectiveOptions
from rehearsal.units import Bytes, Seconds

DTYPE_BYTES = 4  # float32, the default type of nccl-tests
TORCH_NATIVE_COLLECTIVES = frozenset(
    {
        *("all-reduce", "reduce", "broadcast", "reduce-scatter", "all-gather"),
        *("all-to-all", "gather", "scatter"),
    }
)
"""Patterns that torch.distributed implements."""


class CollectiveOperation(NamedTuple):
    """A collective to benchmark and its algorithm; None leaves that to NCCL or Gloo.

    Fields:
        order: The ranks as the algorithm numbers them; empty for rank order.
        options: None for those of the task.
    """

    pattern: CollectivePattern
    algorithm: str | None
    order: tuple[int, ...] = ()
    options: CollectiveOptions | None = None


class CollectiveTask(NamedTuple):
    """A collective plan with everything that a rank needs to run it.

    Fields:
        num_elements: Elements of one call's input buffer; for gathers, of its output.
        num_calls: Calls of each operation in one iteration.
        warm_up, iterations: Numbers of untimed and timed iterations.
    """

    operations: tuple[CollectiveOperation, ...]
    options: CollectiveOptions
    num_elements: int
    num_calls: int
    warm_up: int
    iterations: int
    device: str


class OperationTiming(NamedTuple):
    """One rank's iteration times, wrong elements and sent bytes for one collective.

    Fields:
        times: Duration of each iteration [s].
        num_wrong: Wrong result elements. None if the pattern is not checked.
        wire_bytes: Bytes sent in one iteration; 0 for the backend's own collectives.
    """

    times: tuple[Seconds, ...]
    num_wrong: int | None
    wire_bytes: Bytes


class CollectiveRankReport(NamedTuple):
    """One rank's timings of all collectives, with its device, backend and library versions."""

    operations: tuple[OperationTiming, ...]
    environment: Mapping[str, str]
