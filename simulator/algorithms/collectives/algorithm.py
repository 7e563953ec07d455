"""A collective algorithm: its cost, its message schedule and its constraints.

The cost is a closed form, so a plain prediction needs no NumPy. The modules that build message
schedules use NumPy and are imported on demand.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass, replace
from functools import cache
from importlib import import_module
from inspect import signature
from typing import TYPE_CHECKING, Literal

from rehearsal.simulator.algorithms.collectives.constraints import check_nothing
from rehearsal.simulator.algorithms.collectives.options import (
    DEFAULT_OPTIONS,
    CollectiveOptions,
    resolve_options,
)
from rehearsal.simulator.formulas.collectives import CollectiveCost, collective_time
from rehearsal.simulator.primitives.workload import SERVER_PATTERNS
from rehearsal.units import Bytes, BytesPerSecond, Count, Seconds

if TYPE_CHECKING:
    from rehearsal.simulator.algorithms.collectives.rounds import CollectiveStep, Round

CollectivePattern = Literal[
    "all-reduce",
    "reduce-scatter",
    "all-gather",
    "broadcast",
    "reduce",
    "all-to-all",
    "gather",
    "scatter",
    "push",
    "pull",
    "neighbour-exchange",
    "barrier",
]


@dataclass(frozen=True, slots=True)
class CollectiveAlgorithm:
    """One algorithm for one collective, such as a ring all-reduce.

    The `size` that the methods take is in bytes, in NCCL's convention for the pattern.

    Attributes:
        formula: Computes the cost from size, rank count and options.
        schedule_builder: `module.function` in this package that builds the message schedule from
            rank count, size and options. Both functions get the options that they have as
            parameters; see `resolve_options`.
        validate: Returns why a rank count or option is unsupported, or "".
        is_in_switch: Whether participant n is a switch that reduces.
        is_explicit_only: Whether a plan must name it, because no library selects it.
    """

    pattern: CollectivePattern
    name: str
    formula: Callable[..., CollectiveCost]
    schedule_builder: str
    _: KW_ONLY
    validate: Callable[[int, CollectiveOptions], str] = check_nothing
    is_in_switch: bool = False
    is_explicit_only: bool = False

    @property
    def schedule_options(self) -> tuple[str, ...]:
        """The names of the options that the message schedule depends on."""
        return _option_names(self._import_builder())

    def _import_builder(self) -> Callable[..., list[CollectiveStep]]:
        module_name, _, function_name = self.schedule_builder.partition(".")
        module = import_module(f"rehearsal.simulator.algorithms.collectives.{module_name}")
        builder: Callable[..., list[CollectiveStep]] = getattr(module, function_name)
        return builder

    def cost(
        self, size: Bytes, num_ranks: Count, options: CollectiveOptions = DEFAULT_OPTIONS
    ) -> CollectiveCost:
        """Return the collective's rounds and bytes sent; `size` and ranks may be arrays."""
        kwargs = resolve_options(_option_names(self.formula), num_ranks, options)
        cost = self.formula(size, num_ranks, **kwargs)
        if not options.inter_node:
            return cost
        rounds = self.build_rounds(int(num_ranks), size, options)  # the formula assumes a ring
        wire_bytes = sum(round_.count * float(round_.size.sum()) for round_ in rounds)
        return replace(cost, steps=sum(round_.count for round_ in rounds), wire_bytes=wire_bytes)

    def time(
        self,
        size: Bytes,
        num_ranks: Count,
        latency: Seconds,
        bandwidth: BytesPerSecond,
        options: CollectiveOptions = DEFAULT_OPTIONS,
    ) -> Seconds:
        """Return the collective's time on an idle non-blocking switch.

        `latency` is per message, and `bandwidth` is per link and direction.
        """
        return collective_time(self.cost(size, num_ranks, options), latency, bandwidth)

    def num_steps(
        self, num_ranks: Count, size: Bytes = 0.0, options: CollectiveOptions = DEFAULT_OPTIONS
    ) -> Count:
        """Return the number of sequential rounds; `size` matters only if pipelined."""
        return self.cost(size, num_ranks, options).steps

    def wire_bytes(
        self, size: Bytes, num_ranks: Count, options: CollectiveOptions = DEFAULT_OPTIONS
    ) -> Bytes:
        """Return the total bytes that all ranks send during the collective."""
        return self.cost(size, num_ranks, options).wire_bytes

    def build_steps(
        self, num_ranks: int, size: Bytes, options: CollectiveOptions = DEFAULT_OPTIONS
    ) -> list[CollectiveStep]:
        """Build the collective's rounds of sends, with the data blocks that each carries.

        Raises:
            ValueError: The rank count or an option is unsupported.
        """
        reason = self.unsupported_reason(num_ranks, options)
        if reason:
            raise ValueError(f"{self.pattern} by {self.name}: {reason}")
        builder = self._import_builder()
        kwargs = resolve_options(_option_names(builder), num_ranks, options)
        return builder(num_ranks, size, **kwargs)

    def build_rounds(
        self, num_ranks: int, size: Bytes, options: CollectiveOptions = DEFAULT_OPTIONS
    ) -> list[Round]:
        """Build the senders, receivers and message sizes of each round; see `build_steps`."""
        return [step.round for step in self.build_steps(num_ranks, size, options)]

    def unsupported_reason(
        self, num_ranks: int, options: CollectiveOptions = DEFAULT_OPTIONS
    ) -> str:
        """Return why the algorithm cannot run, or an empty string if it can."""
        if num_ranks < 1:
            return f"takes at least one rank, not {num_ranks}"
        return self.validate(num_ranks, options)

    def num_participants(self, num_ranks: int, options: CollectiveOptions = DEFAULT_OPTIONS) -> int:
        """Return the number of ranks and dedicated servers; a switch does not count."""
        if self.pattern not in SERVER_PATTERNS or options.is_colocated:
            return num_ranks
        if "num_servers" not in _option_names(self.formula):
            return num_ranks + 1
        return num_ranks + int(resolve_options(["num_servers"], num_ranks, options)["num_servers"])


@cache
def _option_names(function: Callable[..., object]) -> tuple[str, ...]:
    """Return the required parameters of a formula or builder after the size and the rank count."""
    _, _, *options = signature(function).parameters.values()
    return tuple(option.name for option in options if option.default is option.empty)
