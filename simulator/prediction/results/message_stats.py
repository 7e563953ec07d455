"""The messages of a step by kind, with their uncontended and exposed times.

A message's kind is its pattern, group, size and algorithm. Its exposed time is the time during
which its device computes nothing:

* A blocking message on the compute stream is fully exposed. For a message that overlaps specific
  kernels, only the time it adds is exposed.
* A message on a communication stream is exposed while it is in flight and the compute stream
  idles, not while it waits for its launch. Of several, the one that started first is charged.

The exposed times and the compute slowdown from overlap sum to the exposed communication of the
step's `Breakdown`.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from operator import itemgetter
from typing import TYPE_CHECKING, NamedTuple

from rehearsal.simulator.algorithms.collectives.algorithm_choice import Collective
from rehearsal.simulator.prediction.results.step_breakdown import (
    count_messages,
    overlap_durations,
)
from rehearsal.simulator.prediction.results.timeline import Span, Timeline, transfer_start
from rehearsal.simulator.prediction.step.op_timings import with_routed_times
from rehearsal.simulator.primitives.workload import (
    SERVER_PATTERNS,
    Axis,
    KernelSequence,
    Message,
    OverlappedMessage,
    Pattern,
)
from rehearsal.units import Bytes, Count, Seconds

if TYPE_CHECKING:
    from rehearsal.simulator.prediction.results.extrapolation import StepExtrapolation
    from rehearsal.simulator.prediction.step.job import Job
    from rehearsal.simulator.prediction.step.steady_state import TimeWindow
    from rehearsal.simulator.timing.cost_model import CostModel

_ROUNDING_TOLERANCE = 1e-11  # from summing in a different order
_TIME_DIGITS = 10  # of a time in seconds
_PATTERNS_WITHOUT_ALGORITHM = {"send", "neighbour-exchange"}


class MessageKind(NamedTuple):
    """The properties by which reports group messages.

    Fields:
        name: Same as `op`, except that sends are `send F` (forward) or `send B` (backward).
        op: The communication pattern, such as `all-reduce`.
        axis, ranks: Mesh axis and size of the process group.
        algorithm, protocol: Empty if the message is not a collective with a choice of algorithm.
        bytes: Size of each message, in NCCL's convention.
    """

    name: str
    op: Pattern
    axis: Axis
    ranks: int
    algorithm: str
    protocol: str
    bytes: Bytes


@dataclass(frozen=True, slots=True)
class RankMessageCount:
    """The messages of one kind per device, and the devices that a simulated rank represents."""

    num_devices: int
    count: Count


@dataclass(frozen=True, slots=True)
class MessageStats:
    """The count, uncontended time and exposed time of one kind of message in a step.

    Fields:
        counts_by_rank: Message counts by simulated rank.
        alone_s: Total time on idle links, averaged over all devices.
        exposed_s: Total exposed time, averaged over all devices.
    """

    kind: MessageKind
    counts_by_rank: dict[int, RankMessageCount]
    alone_s: Seconds
    exposed_s: Seconds

    @property
    def count(self) -> Count:
        """The mean number of messages per participating device."""
        return mean_message_count([self])

    def to_json(self) -> dict[str, str | float]:
        """Return the message kind and its statistics as a dict in SI base units."""
        stats = {"count": self.count, "alone_s": self.alone_s}
        return {**self.kind._asdict(), **stats, "exposed_s": self.exposed_s}


def find_main_algorithm(rows: Iterable[MessageStats], step: StepExtrapolation | None = None) -> str:
    """Return the algorithm of the collectives that take longest; empty without collectives.

    The collectives of a `step` count too. That is much faster than listing its `MessageStats`.
    """
    times: dict[str, Seconds] = defaultdict(float)
    if step is not None and step.longer[0].node_costs:
        # Each GPU type chooses its own algorithms, and only these rows know whose choice counts.
        rows = [*step.memoize(extrapolate_message_stats)[0], *rows]
    elif step is not None:
        times.update(_sum_algorithm_times(step))
    for stats in rows:
        if stats.kind.algorithm:
            times[stats.kind.algorithm] += stats.alone_s
    return max(times, key=times.__getitem__, default="")


def _sum_algorithm_times(step: StepExtrapolation) -> dict[str, Seconds]:
    """Return the time of each algorithm's collectives on idle links, as a mean over devices."""
    job, _ = step.longer
    classifier = _MessageClassifier(job)
    cost_model = with_routed_times(job.cost_model, job.routed)
    routed_messages = set()
    if job.routed:
        routed_messages = {job.routed.messages[each].message for each in job.routed.traffic}
    num_devices = job.resolved.world_size
    times: dict[str, Seconds] = defaultdict(float)
    for message, count in step.extrapolate_totals(_count_job_messages).items():
        kind = classifier.classify(message, job.cost_model, is_routed=message in routed_messages)
        if kind.algorithm:
            calls_per_device = count * kind.ranks / num_devices
            times[kind.algorithm] += calls_per_device * cost_model.message_time(message)
    return times


def _count_job_messages(job: Job, _: Timeline) -> Mapping[Message, int]:
    return count_messages(job.workload, job.cost_model.dims)


def mean_message_count(rows: Iterable[MessageStats]) -> Count:
    """Return the mean number of messages per participating device, over several kinds.

    Messages of different sizes may involve different devices, so their counts cannot simply be
    added.
    """
    devices_by_rank: dict[int, int] = {}
    total_messages = 0.0
    for stats in rows:
        for rank, rank_count in stats.counts_by_rank.items():
            devices_by_rank[rank] = rank_count.num_devices
            total_messages += rank_count.num_devices * rank_count.count
    return total_messages / sum(devices_by_rank.values())


class _MessageTotals(NamedTuple):
    """The count and times of one kind of message within one kernel sequence."""

    num_messages: Count
    uncontended_time: Seconds
    blocking_time: Seconds


_TotalsByKind = dict[MessageKind, _MessageTotals]
_TimesByKind = dict[MessageKind, Seconds]


def extrapolate_message_stats(step: StepExtrapolation) -> tuple[list[MessageStats], Seconds]:
    """Return a full step's messages by kind, and the compute slowdown from overlap [s].

    Both are means over devices.
    """
    if step.classes:
        return _average_classes(step)
    job, timeline = step.longer
    tally = _MessageTally(job)
    counts, alone_times = tally.count_messages()
    exposed_times, slowdown_time = tally.measure_exposure(timeline)
    if step.num_extra_rounds:
        num_rounds = step.num_extra_rounds - 1
        shorter = _MessageTally(step.shorter[0])
        shorter_counts, shorter_times = shorter.count_messages()
        if step.tail_per_round:  # a backlog is exposed after the last round
            before, slowdown_before = shorter.measure_exposure(step.shorter[1])
            round_times = {kind: exposed_times[kind] - before[kind] for kind in counts}
            round_slowdown = slowdown_time - slowdown_before
        else:  # the shorter step may end before it is steady, and then drains differently
            round_times, round_slowdown = tally.measure_exposure(timeline, step.windows)
        slowdown_time += num_rounds * round_slowdown
        for kind, counts_by_rank in counts.items():
            alone_times[kind] += num_rounds * (alone_times[kind] - shorter_times[kind])
            exposed_times[kind] += num_rounds * round_times[kind]
            for rank, count in counts_by_rank.items():
                counts_by_rank[rank] += num_rounds * (count - shorter_counts[kind][rank])
    message_stats = [
        MessageStats(
            kind,
            {rank: RankMessageCount(tally.weights[rank], n) for rank, n in counts[kind].items()},
            alone_times[kind] / tally.num_devices,
            exposed_times[kind] / tally.num_devices,
        )
        for kind in counts
    ]
    return message_stats, slowdown_time / tally.num_devices


def _average_classes(step: StepExtrapolation) -> tuple[list[MessageStats], Seconds]:
    """Return `extrapolate_message_stats` as the mean over classes of unequal replicas."""
    means: dict[MessageKind, MessageStats] = {}
    slowdown_time = 0.0
    for class_step, share in step.classes:
        rows, class_slowdown = extrapolate_message_stats(class_step)
        slowdown_time += share * class_slowdown
        for row in rows:
            mean = means.get(row.kind, MessageStats(row.kind, {}, 0.0, 0.0))
            counts = dict(mean.counts_by_rank)
            for rank, own in row.counts_by_rank.items():
                earlier = counts[rank].count if rank in counts else 0.0
                counts[rank] = RankMessageCount(own.num_devices, earlier + share * own.count)
            alone_time = mean.alone_s + share * row.alone_s
            exposed_time = mean.exposed_s + share * row.exposed_s
            means[row.kind] = MessageStats(row.kind, counts, alone_time, exposed_time)
    return list(means.values()), slowdown_time


class _MessageTally:
    """Adds up a job's messages by kind. Times are sums over all devices."""

    def __init__(self, job: Job) -> None:
        classifier = _MessageClassifier(job)
        self._job = job
        self._totals = {sequence: classifier.totals_by_kind(sequence) for sequence in job.timings}
        self.weights = [sim_rank.multiplicity for sim_rank in job.workload.sim_ranks]
        self.num_devices = sum(self.weights)

    def count_messages(self) -> tuple[dict[MessageKind, dict[int, Count]], _TimesByKind]:
        """Return the number of messages on each simulated rank, and their time on idle links."""
        counts: dict[MessageKind, dict[int, Count]] = defaultdict(lambda: defaultdict(float))
        times: _TimesByKind = defaultdict(float)
        ops = self._job.workload.ops
        op_counts = Counter((rank, op.sequence) for op in ops for rank in op.ranks)
        for rank, sequence in sorted(op_counts, key=itemgetter(0)):
            num_ops = op_counts[rank, sequence]
            for kind, totals in self._totals[sequence].items():
                counts[kind][rank] += num_ops * totals.num_messages
                times[kind] += num_ops * self.weights[rank] * totals.uncontended_time
        return counts, times

    def measure_exposure(
        self, timeline: Timeline, windows: Sequence[TimeWindow] = ()
    ) -> tuple[_TimesByKind, Seconds]:
        """Return the exposed times and overlap slowdown of the step, or of a window per rank."""
        exposed_times: _TimesByKind = defaultdict(float)
        slowdown_time = 0.0
        spans_by_rank: list[list[Span]] = [[] for _ in self.weights]
        for span in timeline.spans:
            is_cut = windows and span.op.stream == "compute"
            if not is_cut or windows[span.rank][0] < span.end <= windows[span.rank][1]:
                spans_by_rank[span.rank].append(span)
        windows = windows or [(start, start + timeline.step_time) for start in timeline.start_times]
        for spans, weight, window in zip(spans_by_rank, self.weights, windows, strict=True):
            slowdown = _charge_compute_stream(self._job, spans, self._totals, exposed_times, weight)
            slowdown_time += weight * slowdown
            for span, time in _exposed_times(spans, *window):
                totals_by_kind = self._totals[span.op.sequence]
                _apportion_exposed_time(totals_by_kind, weight * time, exposed_times)
        is_slowed = slowdown_time > _ROUNDING_TOLERANCE * timeline.step_time * self.num_devices
        return exposed_times, slowdown_time if is_slowed else 0.0


def _charge_compute_stream(
    job: Job,
    spans: list[Span],
    totals_by_sequence: dict[KernelSequence, _TotalsByKind],
    exposed_by_kind: dict[MessageKind, Seconds],
    weight: int,
) -> Seconds:
    """Add a rank's blocking messages to `exposed_by_kind`; return its overlap slowdown [s]."""
    routed_traffic = {} if job.routed is None else job.routed.traffic
    slowdown_time = 0.0
    for span in spans:
        if span.stream != "compute":
            continue
        totals_by_kind = totals_by_sequence[span.op.sequence]
        if span.op.sequence in routed_traffic:
            _apportion_exposed_time(totals_by_kind, weight * span.communication, exposed_by_kind)
            continue
        # What the blocking messages do not explain is the slowdown of overlapped kernels, and
        # beyond its maximum the wait for shared NICs.
        delay = span.communication
        for kind, totals in totals_by_kind.items():
            exposed_by_kind[kind] += weight * totals.blocking_time
            delay -= totals.blocking_time
        nic_wait = max(delay - job.profile.overlap_slowdown * span.compute, 0.0)
        _apportion_exposed_time(totals_by_kind, weight * nic_wait, exposed_by_kind)
        slowdown_time += delay - nic_wait
    return slowdown_time


def _apportion_exposed_time(
    totals_by_kind: _TotalsByKind, time: Seconds, exposed_by_kind: dict[MessageKind, Seconds]
) -> None:
    """Split `time` among message kinds in proportion to their uncontended times."""
    total_time = sum(totals.uncontended_time for totals in totals_by_kind.values())
    for kind, totals in totals_by_kind.items():
        time_fraction = (
            totals.uncontended_time / total_time if total_time else 1 / len(totals_by_kind)
        )
        exposed_by_kind[kind] += time * time_fraction


def _exposed_times(
    spans: list[Span], step_start: Seconds, step_end: Seconds
) -> list[tuple[Span, Seconds]]:
    """Return the rank's communication-stream ops and how long compute idles for each."""
    compute_spans = [span for span in spans if span.op.stream == "compute"]
    idle_starts = [step_start, *(span.end for span in compute_spans)]
    idle_ends = [*(span.start for span in compute_spans), step_end]
    # Collectives over a group of one send nothing.
    comm_spans = [span for span in spans if span.op.stream != "compute" and span.communication > 0]
    comm_spans.sort(key=_order_transfers)
    windows = []
    charged_until = step_start
    for span in comm_spans:
        # Time that an earlier message already covers is not charged twice.
        windows.append((max(transfer_start(span), charged_until), span.end))
        charged_until = max(span.end, charged_until)
    times = overlap_durations(windows, list(zip(idle_starts, idle_ends, strict=True)))
    return [(span, time) for span, time in zip(comm_spans, times, strict=True) if time > 0]


def _order_transfers(span: Span) -> tuple[Seconds, Seconds, str]:
    """Return a sort key under which rounding errors do not order simultaneous messages."""
    start = round(transfer_start(span), _TIME_DIGITS)
    end = round(span.end, _TIME_DIGITS)
    return start, end, span.op.stream


class _MessageClassifier:
    """Determines the kind of each message in a job, with a cache."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._kinds: dict[tuple[Message, bool, int], MessageKind] = {}
        routed = job.routed
        self._routed_traffic = {} if routed is None else routed.traffic
        choices = () if routed is None else routed.builder.traffic_by_collective
        # On a graph, the traffic builder chooses the algorithm, not the cost model.
        self._choice_by_collective = {choice.without_algorithm: choice for choice in choices}

    def totals_by_kind(self, sequence: KernelSequence) -> _TotalsByKind:
        """Return the count and times of a kernel sequence's messages, by message kind."""
        by_kind: _TotalsByKind = {}
        is_routed = sequence in self._routed_traffic
        for timed in self._job.iter_timed_items(sequence):
            item, _, count, cost_model, _ = timed
            message = item.message if isinstance(item, OverlappedMessage) else item
            if not isinstance(message, Message):
                continue
            if is_routed:
                uncontended_time = float(self._job.timings[sequence].comm_time) / count
                if message.pattern in SERVER_PATTERNS:  # see `share_server_links`
                    uncontended_time = self._routed_traffic[sequence].isolated_time()
                blocking_time = uncontended_time
            else:
                uncontended_time = float(cost_model.message_time(message))
                blocking_time = float(timed.timing.comm_time)
            key = (message, is_routed, id(cost_model))
            if (kind := self._kinds.get(key)) is None:
                kind = self.classify(message, cost_model, is_routed=is_routed)
                self._kinds[key] = kind
            if uncontended_time == 0 and kind.ranks < 2:
                continue
            previous = by_kind.get(kind, _MessageTotals(0.0, 0.0, 0.0))
            by_kind[kind] = _MessageTotals(
                previous.num_messages + count,
                previous.uncontended_time + count * uncontended_time,
                previous.blocking_time + count * blocking_time,
            )
        return by_kind

    def classify(self, message: Message, cost_model: CostModel, *, is_routed: bool) -> MessageKind:
        """Return a message's kind, with the algorithm that was chosen when it was timed."""
        op = message.pattern
        axis = message.axis
        size = float(message.num_bytes)
        num_ranks = int(cost_model.comm_group(message).num_ranks)
        name = message.name if op == "send" else op
        algorithm = protocol = ""
        if message.time is None and op not in _PATTERNS_WITHOUT_ALGORITHM and num_ranks > 1:
            collective = Collective(op, axis, size, num_ranks)
            choice = (
                self._choice_by_collective[collective]
                if is_routed
                else cost_model.collective_estimate(message)
            )
            algorithm = choice.algorithm
            protocol = choice.protocol
        return MessageKind(name, op, axis, num_ranks, algorithm, protocol, size)
