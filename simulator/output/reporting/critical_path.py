"""Explain the step time by the kernels and messages on its critical path.

The critical path is the chain of dependent ops that ends with the step. With the waits between
steps, its contributions sum to the step time. Each one is traced to the formula that estimated
it and to that formula's citation.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from rehearsal.models.kernel_work import KernelWork
from rehearsal.simulator.algorithms.collectives.algorithm_registry import COLLECTIVE_ALGORITHMS
from rehearsal.simulator.engines.op_graph import build_op_graph
from rehearsal.simulator.formulas.attention import attention_time
from rehearsal.simulator.formulas.collectives import collective_time
from rehearsal.simulator.formulas.kernel_time import (
    best_gemm_time,
    grouped_gemm_time,
    memory_time,
    roofline_time,
)
from rehearsal.simulator.formulas.point_to_point import exchange_time, transfer_time
from rehearsal.simulator.output.reporting.text_layout import wrap_line
from rehearsal.simulator.prediction.results.prediction import Prediction, get_resolved_plan
from rehearsal.simulator.prediction.results.timeline import Timeline
from rehearsal.simulator.prediction.step.job import Job
from rehearsal.simulator.primitives.workload import (
    HostTask,
    KernelSequence,
    LeafItem,
    MeasuredKernels,
    Op,
    OverlappedMessage,
    Phase,
)
from rehearsal.simulator.timing.collective_estimates import get_cost_formula
from rehearsal.simulator.timing.cost_model import CostModel
from rehearsal.simulator.timing.nccl.channel_search import corrected_tuner_time
from rehearsal.simulator.timing.node_costs import TimedItem
from rehearsal.simulator.timing.op_timing import OpTiming
from rehearsal.units import Count, Ratio, Seconds, format_quantity


class _CitedFormula(NamedTuple):
    """The cost formula behind a predicted time, and its citation."""

    formula: str
    source: str


_Times = dict[tuple[str, _CitedFormula], Seconds]
"""Times by the name of a contribution and its formula."""

PASS_LEGEND = "F forward, I input gradient, W weight gradient"
_SYMBOLS = "T time, S bytes, F FLOPs, α latency, m n k GEMM dimensions"

_LAUNCH_FORMULA = _CitedFormula(
    "the device idles until the CPU launches the next kernel",
    "rehearsal.simulator.timing.op_timing",
)
_OVERLAP_FORMULA = _CitedFormula(
    "overlapped communication takes SMs and memory bandwidth from compute kernels",
    "rehearsal.simulator.engines",
)
_CORE_CONTENTION_FORMULA = _CitedFormula(
    "more kernels run at once than there are shared CPU cores", "rehearsal.simulator.engines"
)
_FLIGHT_FORMULA = _CitedFormula(
    "an overlapped send arrives one latency after it left", "rehearsal.simulator.engines"
)
_LOADER_FORMULA = _CitedFormula(
    "T = samples per node / cluster.read_rate - the rest of the step",
    "rehearsal.simulator.prediction.results.data_loading",
)
_NIC_FORMULA = _CitedFormula(
    "messages queue for the NICs of a node, and a worker's threads for its cores",
    "rehearsal.simulator.prediction.step.nic_contention",
)
_RUN_FORMULA = _CitedFormula(
    "mean over the workers and steps of a simulated run", "rehearsal.simulator.prediction.workers"
)
_ROUNDING_ERROR: Ratio = 1e-7  # of the step time
_MEASURED_FORMULA = _CitedFormula("measured time", "the plan")
_CPU_OPTIMIZER_FORMULA = _CitedFormula(
    "T = copies to and from the host + bytes moved / a GPU's share of host memory bandwidth",
    "rehearsal.simulator.timing.host_rates",
)
_HOST_COPY_FORMULA = _CitedFormula(
    "T = S / host link bandwidth - time of the pass that overlaps the copy",
    "rehearsal.simulator.lowering.layers.offload",
)


@dataclass(frozen=True, slots=True)
class Contribution:
    """The total time of one kind of kernel or message on the critical path.

    Fields:
        name: Such as `fc1 W`, the weight gradient of `fc1`.
        formula, source: The cost formula for `time`, and its citation.
    """

    name: str
    time: Seconds
    step_fraction: Ratio
    formula: str
    source: str


def find_critical_path(job: Job, timeline: Timeline) -> list[Op]:
    """Return the ops of the critical path in time order."""
    workload = job.workload
    dependency_graph = build_op_graph(workload, job.timings)
    end_times = {id(span.op): span.end for span in timeline.spans}
    predecessors: list[list[int]] = [[] for _ in workload.ops]
    for index, successors in enumerate(dependency_graph.successors):
        for successor in successors:
            predecessors[successor].append(index)
    ops = workload.ops
    path = []
    # Walk backwards: each op waited for the predecessor that ended last.
    candidates: Sequence[int] = range(len(ops))
    last = -1

    def find_arrival(index: int) -> Seconds:
        flight_time = dict(dependency_graph.arrivals.get(index, ())).get(last, 0.0)
        return end_times[id(ops[index])] + flight_time

    while candidates:
        last = max(candidates, key=find_arrival)
        path.append(ops[last])
        candidates = predecessors[last]
    return path[::-1]


def compute_contributions(result: Prediction) -> list[Contribution]:
    """Return the time of each kernel or message kind on the critical path, largest first."""
    result = result.rollout.update if result.rollout else result
    times = result.known_from.slowest.extrapolate_totals(_critical_path_times)
    times = _add_waits(result, times)
    return [
        Contribution(name, time, time / result.step_time_s, *cited_formula)
        for (name, cited_formula), time in sorted(times.items(), key=lambda entry: -entry[1])
        if time > _ROUNDING_ERROR * result.step_time_s
    ]


def _add_waits(result: Prediction, path_times: _Times) -> _Times:
    """Complete the times of one step's ops with the waits that lie outside its timeline."""
    local_time = result.step_time_s
    factor = result.job_factor
    plan = get_resolved_plan(result)
    if plan.cluster.read_rate and plan.profile.calibration and not result.run:
        # A loader hides what a run's factor adds to the ops, so the step's factor is not theirs.
        factor = (local_time - result.breakdown.data_loading_s) / sum(path_times.values())
    times = {part: factor * time for part, time in path_times.items()}
    if record := result.run:
        # The path is the median worker's, and stands for the time in which all take local steps.
        local_time = record.compute_fraction * result.step_time_s
        times = {part: time * local_time / record.step_time_s for part, time in times.items()}
    stall_time = local_time - sum(times.values())
    loader_time = min(result.breakdown.data_loading_s, stall_time)
    times["data loading", _LOADER_FORMULA] = loader_time
    times["shared NICs or cores", _NIC_FORMULA] = stall_time - loader_time
    if record:
        wait_time = record.wait_fraction * result.step_time_s
        times["waiting for other workers", _RUN_FORMULA] = wait_time
        exchange_time = result.step_time_s - local_time - wait_time
        times["exchange between workers", _RUN_FORMULA] = exchange_time
    return times


def _critical_path_times(job: Job, timeline: Timeline) -> _Times:
    """Return the time of each kind of kernel or message on the critical path [s]."""
    times: _Times = defaultdict(float)
    sequence_counts: dict[KernelSequence, Count] = defaultdict(float)
    spans = {id(span.op): span for span in timeline.spans}
    launch_wait = overlap_slowdown = core_contention = previous_end = 0.0

    # Each op on the path accounts for the time since its predecessor ended. What it spends beyond
    # its uncontended time goes to launch waits, overlap or CPU contention.
    path = find_critical_path(job, timeline)
    for op, next_op in zip(path, [*path[1:], path[-1]], strict=True):
        span = spans[id(op)]
        duration = span.end - previous_end
        previous_end = span.end
        flight_time = job.timings[op.sequence].flight_time
        if flight_time and op.ranks[0] not in next_op.ranks:  # the path moves to the receiver
            times["latency of sends", _FLIGHT_FORMULA] += flight_time
            previous_end += flight_time
        if job.routed and op.sequence in job.routed.traffic:
            # A routed message has no closed form, so its simulated time counts as a whole.
            message = job.routed.messages[op.sequence].message
            times[message.name, _routed_message_formula()] += span.end - span.start
            launch_wait += duration - (span.end - span.start)
        else:
            timing = job.timings[op.sequence]
            sequence_counts[op.sequence] += _weigh_op(job, op)
            launch_wait += duration - span.compute - span.communication
            overlap_slowdown += span.communication - float(timing.comm_time)
            core_contention += span.compute - float(timing.compute_time)

    # The uncontended times are then split by kernel and message, once per distinct sequence.
    for timed in _merge_equal_items(job, sequence_counts):
        for leaf, time in _iter_leaf_times(timed):
            if time > 0:
                times[leaf.name, _get_formula(timed.model, leaf)] += timed.num_calls * time
    times["kernel launch overhead", _LAUNCH_FORMULA] += launch_wait
    times["overlap slowdown", _OVERLAP_FORMULA] += overlap_slowdown
    times["CPU core contention", _CORE_CONTENTION_FORMULA] += core_contention
    return times


def _weigh_op(job: Job, op: Op) -> Ratio:
    """Return an op's time ÷ that of its items, which differ where pushes and pulls share links."""
    if job.cost_model.servers is None or op.stream == "compute":
        return 1.0
    items = job.iter_timed_items(op.sequence)
    item_time = sum(timed.num_calls * _get_busy_time(timed.timing) for timed in items)
    return _get_busy_time(job.timings[op.sequence]) / item_time if item_time else 1.0


def format_critical_path(result: Prediction, *, num_shown: int = 12) -> str:
    """Format the longest parts of the critical path with their formulas and citations."""
    scope = " of one policy update" if result.rollout else ""
    result = result.rollout.update if result.rollout else result
    lines = [f"  critical path{scope}, longest first ({PASS_LEGEND})"]
    contributions = compute_contributions(result)
    footnote_marks, footnotes = build_footnotes(contributions[:num_shown])
    for contribution, mark in zip(contributions, footnote_marks, strict=False):
        time = format_quantity(contribution.time, "s")
        lines.append(f"  {time:>10}  {contribution.step_fraction:6.1%}  {contribution.name} {mark}")
    remaining_time = sum(contribution.time for contribution in contributions[num_shown:])
    if remaining_time:
        step_fraction = remaining_time / result.step_time_s
        time = format_quantity(remaining_time, "s")
        lines.append(f"  {time:>10}  {step_fraction:6.1%}  {len(contributions) - num_shown} others")
    lines += [wrap_line(note, "    ") for note in footnotes]
    return "\n".join(lines)


def build_footnotes(contributions: list[Contribution]) -> tuple[list[str], list[str]]:
    """Return a mark such as `[1]` per contribution, and footnotes with formula and citation."""
    formulas = [
        f"{contribution.formula}  [{contribution.source}]" for contribution in contributions
    ]
    distinct_formulas = list(dict.fromkeys(formulas))
    marks = [f"[{distinct_formulas.index(formula) + 1}]" for formula in formulas]
    notes = [f"[{number}] {text}" for number, text in enumerate(distinct_formulas, 1)]
    return marks, [*notes, f"symbols: {_SYMBOLS}"]


def _merge_equal_items(job: Job, sequence_counts: dict[KernelSequence, Count]) -> list[TimedItem]:
    """Return each distinct kernel or message of the sequences, with its total number of calls."""
    merged: dict[tuple[int, int, int, Phase], TimedItem] = {}
    for sequence, count in sequence_counts.items():
        for timed in job.iter_timed_items(sequence, count):
            key = (id(timed.model), id(timed.kernel_model), id(timed.item), timed.phase)
            earlier_calls = merged[key].num_calls if key in merged else 0.0
            merged[key] = timed._replace(num_calls=earlier_calls + timed.num_calls)
    return list(merged.values())


def _iter_leaf_times(timed: TimedItem) -> Iterator[tuple[LeafItem, Seconds]]:
    """Yield each kernel or message with its device time, or its exposed time if overlapped."""
    item = timed.item
    time = _get_busy_time(timed.timing)
    if isinstance(item, OverlappedMessage):
        kernel_times = [
            (kernel, _get_busy_time(timed.kernel_model.item_timing(kernel, timed.phase)))
            for kernel in item.kernels
        ]
        yield from kernel_times
        yield item.message, time - sum(kernel_time for _, kernel_time in kernel_times)
    else:
        yield item, time


def _get_busy_time(timing: OpTiming) -> Seconds:
    """Return an item's device time, without any idle time after a host synchronization."""
    return float(timing.compute_time + timing.comm_time)


def _routed_message_formula() -> _CitedFormula:
    from rehearsal.simulator.engines.network import Traffic  # noqa: PLC0415 - loads NumPy

    return _parse_formula(Traffic.isolated_time)


def _get_formula(cost_model: CostModel, item: LeafItem) -> _CitedFormula:
    if isinstance(item, HostTask):
        return _HOST_COPY_FORMULA if item.kind == "copy" else _CPU_OPTIMIZER_FORMULA
    if isinstance(item, MeasuredKernels):
        return _MEASURED_FORMULA
    if isinstance(item, KernelWork):
        formulas: dict[str, Callable[..., object]] = {
            "matrix": best_gemm_time,
            "grouped": grouped_gemm_time,
            "attention": attention_time if item.attention else best_gemm_time,
            "local": roofline_time,
        }
        return _parse_formula(formulas.get(item.kind, memory_time))
    if item.time is not None:
        return _MEASURED_FORMULA
    if item.sends:
        return _parse_formula(exchange_time)
    match item.pattern:  # `match` narrows the type of `pattern`; `in` does not
        case "send" | "neighbour-exchange":
            return _parse_formula(transfer_time)
        case pattern:
            choice = cost_model.collective_estimate(item)
    if choice.is_tuner_estimate:
        formula, citation = _parse_formula(corrected_tuner_time)
    else:
        algorithm = COLLECTIVE_ALGORITHMS[pattern, choice.algorithm]
        group = cost_model.comm_group(item)
        options = cost_model.allowed_algorithms(item).options
        formula, citation = _parse_formula(get_cost_formula(algorithm, group, options))
        formula = f"{_parse_formula(collective_time).formula}, {formula}"
    return _CitedFormula(f"{choice.algorithm}, protocol {choice.protocol}: {formula}", citation)


def _parse_formula(function: Callable[..., object]) -> _CitedFormula:
    """Extract the formula and its citation from a cost function's docstring.

    The formula must be the second paragraph, and another paragraph must start with `Source:`.
    """
    paragraphs = [paragraph.strip() for paragraph in (function.__doc__ or "").split("\n\n")]
    citation = next(paragraph for paragraph in paragraphs if paragraph.startswith("Source:"))
    return _CitedFormula(
        " ".join(paragraphs[1].split()),
        " ".join(citation.removeprefix("Source:").split()).rstrip("."),
    )
