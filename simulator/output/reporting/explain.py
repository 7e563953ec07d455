"""Why the step takes as long as it does: the critical path, longest first.

The critical path is the chain of ops, each starting when the one before it ends, that
leads to the end of the step; its parts add up to the step time. Every part is traced
to the formula that priced it and to that formula's source.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cache
from typing import NamedTuple

from rehearsal.models.work import Work
from rehearsal.simulator.cost_models.collectives.table import TABLE
from rehearsal.simulator.cost_models.formulas.attention import attention_time
from rehearsal.simulator.cost_models.formulas.collectives import collective_time
from rehearsal.simulator.cost_models.formulas.compute import (
    grouped_time,
    matrix_time,
    memory_time,
    roofline_time,
)
from rehearsal.simulator.cost_models.formulas.messages import exchange_time, transfer_time
from rehearsal.simulator.engines.graph import build_graph
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.simulator.prediction.results.timeline import Timeline
from rehearsal.simulator.prediction.step.job import Job
from rehearsal.simulator.pricing.nccl.search import lasting
from rehearsal.simulator.pricing.textbook import formula
from rehearsal.simulator.primitives.workload import (
    Beside,
    Body,
    HostTask,
    Item,
    Leaf,
    Measured,
    Op,
    Phase,
    leaves,
)
from rehearsal.topologies.units import Ratio, Seconds, format_quantity


class _Basis(NamedTuple):
    """What a time rests on: a formula, and its source."""

    formula: str
    source: str


LEGEND = "F forward, I input gradient, W weight gradient"
_SYMBOLS = "T time, S bytes, F FLOPs, α latency, m n k GEMM dimensions"

_HOST = _Basis(
    "the device idles until the CPU launches the next kernel", "rehearsal.simulator.pricing.price"
)
_SLOWED = _Basis(
    "overlapped communication takes SMs and memory bandwidth from compute kernels",
    "rehearsal.simulator.engines",
)
_CROWDED = _Basis(
    "more kernels run at once than there are shared CPU cores", "rehearsal.simulator.engines"
)
_MEASURED = _Basis("measured time", "the plan")
_UPDATED = _Basis(
    "T = copies to and from the host + bytes moved / a GPU's share of host memory bandwidth",
    "rehearsal.simulator.pricing.host_rates",
)
_COPIED = _Basis(
    "T = S / host link bandwidth - time of the pass that overlaps the copy",
    "rehearsal.simulator.lowering.layers.offload",
)


@dataclass(frozen=True, slots=True)
class Contribution:
    """One kind of kernel or message on the critical path.

    Fields:
        name: such as `fc1 W`.
        time: summed over the path [s].
        share: of the step time [1].
        formula: as in the docstring of the function that priced it.
        source: of that formula.
    """

    name: str
    time: Seconds
    share: Ratio
    formula: str
    source: str


def critical_path(job: Job, timeline: Timeline) -> list[Op]:
    """Ops of the critical path, in order of time."""
    workload = job.workload
    graph = build_graph(workload, job.prices)
    end = {id(span.op): span.end for span in timeline.spans}
    before: list[list[int]] = [[] for _ in workload.ops]
    for index, successors in enumerate(graph.successors):
        for other in successors:
            before[other].append(index)
    ops = workload.ops
    current = max(range(len(ops)), key=lambda index: end[id(ops[index])])
    path = [current]
    while before[current]:
        current = max(before[current], key=lambda index: end[id(ops[index])])
        path.append(current)
    return [ops[index] for index in reversed(path)]


def contributions(result: Prediction) -> list[Contribution]:
    """Parts of the critical path, longest first."""
    times = result.known_from.total(_path_times)
    return [
        Contribution(name, time, time / result.step_time_s, *basis)
        for (name, basis), time in sorted(times.items(), key=lambda entry: -entry[1])
        if time > 0
    ]


def _path_times(job: Job, timeline: Timeline) -> dict[tuple[str, _Basis], Seconds]:
    """Time on the critical path of each kind of kernel or message [s]."""
    times: dict[tuple[str, _Basis], Seconds] = defaultdict(float)
    counts: dict[Body, int] = defaultdict(int)
    spans = {id(span.op): span for span in timeline.spans}
    waiting = slowed = crowded = 0.0
    for op in critical_path(job, timeline):
        span = spans[id(op)]
        if job.routed and op.body in job.routed.traffic:
            sent = job.routed.sent[op.body].message
            times[sent.name, _shared_links()] += span.end - span.start
        else:
            price = job.prices[op.body]
            counts[op.body] += 1
            waiting += span.end - span.start - span.compute - span.communication
            slowed += span.communication - float(price.communication)
            crowded += span.compute - float(price.compute)
    for item, phase, count in _totals(counts):
        for leaf, time in _timed(job, item, phase):
            if time > 0:
                times[leaf.name, _basis(job, leaf)] += count * time
    times["kernel launch overhead", _HOST] += waiting
    times["overlap slowdown", _SLOWED] += slowed
    times["CPU core contention", _CROWDED] += crowded
    return times


def explain(result: Prediction, *, num_shown: int = 12) -> str:
    """The largest contributions as text, with formula and source."""
    lines = [f"critical path, longest first ({LEGEND})"]
    parts = contributions(result)
    marks, notes = footnotes(parts[:num_shown])
    for part, mark in zip(parts, marks, strict=False):
        time = format_quantity(part.time, "s")
        lines.append(f"  {time:>10}  {part.share:6.1%}  {part.name} {mark}")
    rest = sum(part.time for part in parts[num_shown:])
    if rest:
        share = rest / result.step_time_s
        time = format_quantity(rest, "s")
        lines.append(f"  {time:>10}  {share:6.1%}  {len(parts) - num_shown} others")
    lines += [f"  {note}" for note in notes]
    return "\n".join(lines) + "\n"


def footnotes(parts: list[Contribution]) -> tuple[list[str], list[str]]:
    """A mark such as `[1]` for each part, and the marked formulas, each once."""
    formulas = [f"{part.formula}  [{part.source}]" for part in parts]
    distinct = list(dict.fromkeys(formulas))
    marks = [f"[{distinct.index(formula) + 1}]" for formula in formulas]
    notes = [f"[{number}] {text}" for number, text in enumerate(distinct, 1)]
    return marks, [*notes, f"symbols: {_SYMBOLS}"]


def _totals(bodies: dict[Body, int]) -> Iterator[tuple[Leaf | Beside, Phase, float]]:
    """Every distinct item of some bodies with how often it runs in all."""
    totals: dict[tuple[int, Phase], float] = defaultdict(float)
    items: dict[int, Leaf | Beside] = {}
    for body, count in bodies.items():
        for item, phase, repeats in leaves(body.items, body.phase, float(count)):
            items[id(item)] = item
            totals[id(item), phase] += repeats
    for (key, phase), total in totals.items():
        yield items[key], phase, total


def _timed(job: Job, item: Leaf | Beside, phase: Phase) -> Iterator[tuple[Leaf, Seconds]]:
    """Items that take device time; for a message beside kernels, the time it adds."""
    if isinstance(item, Beside):
        works = [(work, _time(job, work, phase)) for work in item.works]
        yield from works
        yield item.message, _time(job, item, phase) - sum(t for _, t in works)
    else:
        yield item, _time(job, item, phase)


def _time(job: Job, item: Item, phase: Phase) -> Seconds:
    return float(job.pricer.item(item, phase).busy)


def _shared_links() -> _Basis:
    """Basis of the time of a message on shared links."""
    from rehearsal.simulator.engines.network import Traffic  # noqa: PLC0415 - NumPy

    return _documented(Traffic.isolated_time)


def _basis(job: Job, item: Leaf) -> _Basis:
    """Basis of the time of an item."""
    if isinstance(item, HostTask):
        return _COPIED if item.kind == "copy" else _UPDATED
    if isinstance(item, Measured):
        return _MEASURED
    if isinstance(item, Work):
        formulas = {
            "matrix": matrix_time,
            "grouped": grouped_time,
            "attention": attention_time if item.attended else matrix_time,
            "local": roofline_time,
        }
        return _documented(formulas.get(item.kind, memory_time))
    if item.time is not None:
        return _MEASURED
    if item.sends:
        return _documented(exchange_time)
    match item.pattern:
        case "send" | "neighbour-exchange":
            return _documented(transfer_time)
        case pattern:
            how = job.pricer.choice(item)
            row, group = TABLE[pattern, how.algorithm], job.pricer.group(item)
            priced_by = formula(row, group, job.pricer.allowed(item).options)
            sends = _documented(lasting if how.is_expected else priced_by)
    time = sends.formula
    if not how.is_expected:
        time = f"{_documented(collective_time).formula}, {time}"
    return _Basis(f"{how.algorithm}, protocol {how.protocol}: {time}", sends.source)


@cache
def _documented(function: Callable[..., object]) -> _Basis:
    """Formula and the source in a cost function's docstring."""
    paragraphs = [part.strip() for part in (function.__doc__ or "").split("\n\n")]
    source = next(part for part in paragraphs if part.startswith("Source:"))
    return _Basis(
        " ".join(paragraphs[1].split()),
        " ".join(source.removeprefix("Source:").split()).rstrip("."),
    )
