"""What ranks are told of a plan, and what they report: plain data both ways."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from fractions import Fraction
from itertools import accumulate, pairwise
from pathlib import Path
from typing import Any, Literal, NamedTuple, cast

from rehearsal.calibration.torch_engine.apart.checkpoint import Checkpoint
from rehearsal.calibration.torch_engine.data.choosing import Samples
from rehearsal.simulator.engines.mapping.traffic_builder import Arrangement
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.results.metrics import LedgerRow
from rehearsal.simulator.prediction.step.job import Job
from rehearsal.simulator.primitives.schedules.actions import Schedule
from rehearsal.simulator.primitives.workload import Axis, Pattern
from rehearsal.topologies.units import Bytes, Flop, Seconds

Device = Literal["cpu", "cuda"]

DROPOUT = 0.1
"""Probability wherever a model has dropout, as in GPT-2 and BERT."""

Boundary = tuple[tuple[tuple[int, ...], Any], ...]
"""Shape and torch dtype of each tensor that one pipeline stage hands to the next."""

TORCH_FORMATS = {
    "fp32": "float32",
    "tf32": "float32",
    "fp16": "float16",
    "bf16": "bfloat16",
    "fixed16": "float32",  # emulated; see `fixed_point`
    "fixed8": "float32",
}
"""Number formats that are run, with torch's names for them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Assignment:
    """A plan, ready to run.

    Fields:
        plan: what to train and how to split it.
        rows: of the schedule, as it was simulated.
        layers: numbers of the layers of every virtual stage.
        device: what computes.
        warm_up: steps before anything is recorded [1].
        steps: that are timed [1].
        seed: of parameters and data.
        samples: from disk; None if they are random numbers.
        patience: of a rank for another [s].
        keeps_parameters: whether ranks report what they have learnt.
        is_profiled: whether a further step is taken apart.
        begun: what earlier workers have learnt, with which these go on.
        kept: file for what these learn.
        ways: how gradients of each size are summed; by torch if there are none.
        periods: steps of each worker before it exchanges parameters, where these are
            unlike [1].
        pace: times that steps of each worker should take, over and over, where kernels
            are replaced by waiting [s].
        dropout: probability; masks depend on the layout, so only runs without it can
            be compared with a single process [1].
        is_dry: whether tensors are fake, so that nothing may read their values.
        boundaries: inputs of all virtual stages and the last output, in a dry run.
    """

    plan: Plan
    rows: Schedule
    layers: tuple[tuple[int, int], ...]
    device: Device = "cpu"
    warm_up: int = 3
    steps: int = 5
    seed: int = 0
    samples: Samples | None = None
    patience: Seconds = 60.0
    keeps_parameters: bool = False
    is_profiled: bool = False
    begun: Checkpoint | None = None
    kept: Path | None = None
    ways: tuple[Arrangement, ...] = ()
    periods: tuple[int, ...] = ()
    pace: tuple[tuple[Seconds, ...], ...] = ()
    dropout: float = 0.0
    is_dry: bool = False
    boundaries: tuple[Boundary, ...] = ()


def num_steps(warm_up: int, steps: int) -> int:
    """Number of steps, with those recorded and profiled [1]."""
    return warm_up + 1 + steps + 1


class Span(NamedTuple):
    """Something that a rank did.

    Fields:
        name: such as `addmm`.
        stream: `compute` or `communication`.
        begin, end: since the step's start [s].
    """

    name: str
    stream: str
    begin: Seconds
    end: Seconds


Spans = tuple[Span, ...]


class Calls(NamedTuple):
    """Messages of one kind that a rank took part in.

    Fields:
        pattern: which collective; for a send, that of the sender only.
        axis: whose group.
        members: ranks that count the same call [1].
        bytes: message sizes summed over calls [B].
        calls: how many [1].
    """

    pattern: str
    axis: Axis
    members: int
    bytes: int | Fraction
    calls: int


def ledger_of(reports: Iterable[Report]) -> tuple[LedgerRow, ...]:
    """Messages of all ranks, each group's call once."""
    rows: dict[tuple[str, Axis], list[Fraction]] = {}
    for report in reports:
        for call in report.calls:
            sums = rows.setdefault((call.pattern, call.axis), [Fraction(), Fraction()])
            sums[0] += Fraction(call.bytes, call.members)
            sums[1] += Fraction(call.calls, call.members)
    return tuple(
        LedgerRow(cast("Pattern", pattern), axis, float(size), int(count))
        for (pattern, axis), (size, count) in sorted(rows.items())
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class Report:
    """What one rank saw.

    Fields:
        calls: what it took part in sending, in one step.
        carried: bytes of sends that carried out pushes and pulls, in one step [B].
        flop: of one step, its own [FLOP].
        parameters: that it holds [1].
        memory_peak: bytes of live tensors at most, in one step [B].
        allocated_peak, reserved_peak: of a GPU's allocator in the timed steps [B].
        environment: device name, backend and library versions.
        times: of the timed steps [s].
        spans: of one step, which is not timed.
        losses: of every step, mean over the micro-batches; empty where none is known.
        gradient_norm: of the last step, over the whole model but for experts and
            neurons on other ranks [1].
        trained: parameters after the last step, by their names in the whole model.
        staleness: how often a server applied a gradient so many updates after its
            parameters were read; None of others.
        dropped: gradients that a server refused [1].
    """

    calls: tuple[Calls, ...]
    flop: Flop
    parameters: int
    memory_peak: Bytes
    times: tuple[Seconds, ...]
    allocated_peak: Bytes | None = None
    reserved_peak: Bytes | None = None
    environment: Mapping[str, str] = field(default_factory=dict)
    carried: Bytes = 0
    spans: Spans = ()
    losses: tuple[float, ...] = ()
    gradient_norm: float = 0.0
    trained: Mapping[str, Any] = field(default_factory=dict)
    staleness: Mapping[int, int] | None = None
    dropped: int = 0


def assign(job: Job, **options: Any) -> Assignment:
    """Assignment for the ranks of a prepared job.

    Args:
        job: of a plan, with the order of its schedule.
        options: further fields of the assignment.
    """
    ends = accumulate((len(low.stage.layers) for low in job.stages), initial=0)
    layers = tuple(pairwise(ends))
    ways = tuple(sums_of(job))
    return Assignment(plan=job.plan, rows=job.rows, layers=layers, ways=ways, **options)


def sums_of(job: Job) -> Iterator[Arrangement]:
    """Arrangements by which replicas sum gradients, where the plan's graph says it.

    A buffer that several rings share at once is torch's to sum.
    """
    if job.routed is None:
        return
    builder = job.routed.builder
    for sent in job.routed.sent.values():
        message = sent.message
        if (message.pattern, message.axis) == ("all-reduce", "data"):
            arrangement = builder.arrangement(sent)
            ranks = [rank for group in arrangement.groups for rank in group] if arrangement else []
            if arrangement and len(set(ranks)) == len(ranks) > 1:
                yield arrangement
