"""The cost models of a job on unequal nodes, and the one that times each of its ops.

An op of several GPUs, or of a simulated rank that stands for several, ends when the slowest has
finished it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import groupby
from math import prod
from operator import attrgetter
from typing import NamedTuple

from rehearsal.simulator.planning.hardware.node_devices import NodeKind
from rehearsal.simulator.planning.hardware.replica_classes import KindShares
from rehearsal.simulator.primitives.workload import (
    LAYER_AXES,
    KernelSequence,
    LeafItem,
    Message,
    OverlappedMessage,
    Phase,
    Repeat,
    SequenceItem,
    SimulatedRank,
    Workload,
    iter_leaf_items,
    iter_messages,
)
from rehearsal.simulator.timing.cost_model import CostModel
from rehearsal.simulator.timing.op_timing import OpTiming, concat_timings
from rehearsal.units import Count, Seconds

CostModels = tuple[CostModel, ...]
"""The cost models of GPUs that run an op together, that of the slowest GPU first."""


class TimedItem(NamedTuple):
    """A kernel or message of a sequence, with the cost model of the GPU that sets its time.

    Fields:
        kernel_model: That of the kernels that overlap a message, which may be another GPU's.
    """

    item: LeafItem | OverlappedMessage
    phase: Phase
    num_calls: Count
    model: CostModel
    kernel_model: CostModel

    @property
    def timing(self) -> OpTiming:
        """The timing of one call."""
        item = self.item
        if not isinstance(item, OverlappedMessage):
            return self.model.item_timing(item, self.phase)
        message = self.model.item_timing(item.message, self.phase)
        kernels = self.kernel_model.items_timing(item.kernels, self.phase)
        return self.model.time_overlap(message, kernels)


class _Run(NamedTuple):
    """Items that each GPU runs at its own pace, or one `meeting` with a message between nodes."""

    items: tuple[SequenceItem, ...]
    meeting: SequenceItem | None


def time_in_lockstep(models: CostModels, sequence: KernelSequence) -> OpTiming:
    """Return the timing of a sequence on GPUs that meet at each collective between their nodes."""
    if len(models) == 1:
        return models[0].sequence_timing(sequence)
    if any(_crosses_nodes(models[0], item) for item in sequence.items):
        return _time_items(models, sequence.items, sequence.phase)
    return _merge_timings([model.sequence_timing(sequence) for model in models])


def _time_items(models: CostModels, items: tuple[SequenceItem, ...], phase: Phase) -> OpTiming:
    """Time each message between nodes, and each run of items between two, on its slowest GPU.

    One type may have the slower GEMMs, and another the slower attention or links.
    """
    timings = [_time_run(models, run, phase) for run in _split_at_meetings(models[0], items)]
    return timings[0] if len(timings) == 1 else concat_timings(timings)


def _split_at_meetings(model: CostModel, items: tuple[SequenceItem, ...]) -> Iterator[_Run]:
    for is_meeting, group in groupby(items, key=partial(_crosses_nodes, model)):
        if is_meeting:
            yield from (_Run((item,), item) for item in group)
        else:
            yield _Run(tuple(group), None)


def _crosses_nodes(model: CostModel, item: SequenceItem) -> bool:
    messages = (each for each in iter_messages((item,)) if each.axis in LAYER_AXES)
    return any(model.comm_group(message).num_nodes > 1 for message in messages)


def _time_run(models: CostModels, run: _Run, phase: Phase) -> OpTiming:
    item = run.meeting
    if isinstance(item, Repeat):
        return _time_items(models, item.items, item.phase or phase).repeat(item.count)
    if isinstance(item, OverlappedMessage):
        message = _time_slowest(models, (item.message,), phase)
        return models[0].time_overlap(message, _time_slowest(models, item.kernels, phase))
    return _time_slowest(models, run.items, phase)


def _time_slowest(models: CostModels, items: tuple[SequenceItem, ...], phase: Phase) -> OpTiming:
    return _merge_timings([model.items_timing(items, phase) for model in models])


def _merge_timings(timings: Sequence[OpTiming]) -> OpTiming:
    """Return the timing of the same items on the slowest GPU, launched by the slowest host."""
    slowest = max(timings, key=attrgetter("device_time"))
    end_if_idle = max(timing.end_if_idle for timing in timings)
    host_time = max(timing.host_time for timing in timings)
    if (end_if_idle, host_time) == (slowest.end_if_idle, slowest.host_time):
        return slowest
    return replace(slowest, end_if_idle=end_if_idle, host_time=host_time)


def iter_timed_items(
    models: CostModels, items: tuple[SequenceItem, ...], phase: Phase, count: Count = 1.0
) -> Iterator[TimedItem]:
    """Yield the kernels and messages whose times add up to that of `time_in_lockstep`."""
    runs = _split_at_meetings(models[0], items) if len(models) > 1 else [_Run(items, None)]
    for run in runs:
        item = run.meeting
        if isinstance(item, Repeat):
            yield from iter_timed_items(models, item.items, item.phase or phase, count * item.count)
        elif isinstance(item, OverlappedMessage):
            model = _find_slowest(models, (item.message,), phase)
            yield TimedItem(item, phase, count, model, _find_slowest(models, item.kernels, phase))
        else:
            model = _find_slowest(models, run.items, phase)
            for leaf in iter_leaf_items(run.items, phase, count):
                yield TimedItem(*leaf, model, model)


def _find_slowest(models: CostModels, items: tuple[SequenceItem, ...], phase: Phase) -> CostModel:
    if len(models) == 1:
        return models[0]
    return max(models, key=lambda model: model.items_timing(items, phase).device_time)


def _rank_by_time(sequence: KernelSequence, model: CostModel) -> tuple[Seconds, Seconds]:
    timing = model.sequence_timing(sequence)
    return timing.device_time, timing.host_time


@dataclass(frozen=True, slots=True, eq=False)
class NodeCosts:
    """The cost model of each kind of node, and the nodes of a job's simulated ranks.

    Fields:
        find_kinds: Returns the nodes that a simulated rank stands for.
        peer_kinds: If only one class of replicas is simulated, the nodes of each pipeline rank in
            all classes. The gradient reduction, and all that follows it, waits for these too.
        lockstep_ranks: The consecutive ranks of a stage that never leave such a class.
        class_ranks: The largest aligned groups of consecutive ranks that are each within one class.
    """

    models: Mapping[NodeKind, CostModel]
    find_kinds: Callable[[SimulatedRank], KindShares]
    peer_kinds: Sequence[tuple[NodeKind, ...]] = ()
    lockstep_ranks: int = 0
    class_ranks: int = 1

    def bind(self, workload: Workload) -> tuple[Workload, dict[KernelSequence, CostModels]]:
        """Return the cost models of each kernel sequence.

        The returned workload has a copy of each sequence that ranks with other models share.
        """
        table = workload.op_table
        sequences = list(workload.sequences)
        models: dict[KernelSequence, CostModels] = {}
        indices: dict[tuple[int, tuple[NodeKind, ...]], int] = {}
        new_indices = {}
        # Ops of one sequence on the same kinds of node share a timing, wherever their ranks are.
        kinds_by_ranks = {
            ranks: self._find_op_kinds([workload.sim_ranks[rank] for rank in ranks])
            for ranks in {ranks for _, ranks in table.ops_by_call}
        }
        for index, ranks in table.ops_by_call:
            sequence = workload.sequences[index]
            kinds, with_peers = kinds_by_ranks[ranks]
            if with_peers != kinds and self._waits_for_peers(sequence):
                kinds = with_peers
            key = (index, kinds)
            if key not in indices:
                indices[key] = index
                if sequence in models:
                    indices[key] = len(sequences)
                    sequences.append(replace(sequence))
                models[sequences[indices[key]]] = self._sort_models(kinds, sequence)
            new_indices[index, ranks] = indices[key]
        if len(sequences) == len(workload.sequences):
            return workload, models
        calls = zip(table.sequence_indices, table.ranks, strict=True)
        table = replace(table, sequence_indices=[new_indices[call] for call in calls])
        return Workload.from_op_table(workload.sim_ranks, table, tuple(sequences)), models

    def _find_op_kinds(
        self, sim_ranks: Sequence[SimulatedRank]
    ) -> tuple[tuple[NodeKind, ...], tuple[NodeKind, ...]]:
        """Return the kinds of node of some ranks, without and with their peers in other classes."""
        kinds = {kind for rank in sim_ranks for kind, _ in self.find_kinds(rank)}
        peers = set()
        if self.peer_kinds:
            peers = {kind for rank in sim_ranks for kind in self.peer_kinds[rank.pipeline]}
        return tuple(sorted(kinds)), tuple(sorted(kinds | peers))

    def _sort_models(self, kinds: Iterable[NodeKind], sequence: KernelSequence) -> CostModels:
        models = [self.models[kind] for kind in kinds]
        if len(models) > 1:
            models.sort(key=partial(_rank_by_time, sequence), reverse=True)
        return tuple(models)

    def _waits_for_peers(self, sequence: KernelSequence) -> bool:
        if sequence.phase != "message":
            return sequence.phase == "step"
        return any(map(self._leaves_class, iter_messages(sequence.items)))

    def _leaves_class(self, message: Message) -> bool:
        """Return whether a message involves other classes of replicas, or follows one that does."""
        dims = next(iter(self.models.values())).dims
        span = prod(dims.group_layout(message.axis))
        # A reduce-scatter within one class comes before the all-reduce in which the classes meet.
        if message.pattern == "reduce-scatter" and self.class_ranks % span == 0:
            return False
        return span > self.lockstep_ranks
