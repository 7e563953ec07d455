"""What the workers of gossip, elastic averaging or a user's function send to each other.

The neighbours `ring` and `topology` follow the cables, and so the placement, which in turn follows
the messages. The messages are therefore those before any node moves, which a placement must beat.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, zip_longest
from statistics import fmean
from typing import NamedTuple

from rehearsal.simulator.planning.network.neighbor_graphs import (
    NeighborLists,
    build_neighbor_graph,
    follows_cables,
)
from rehearsal.simulator.planning.network.routed_graph import NodePlacement
from rehearsal.simulator.planning.network.sites import locate_sites
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.sections.synchronization import SynchronizationSection
from rehearsal.simulator.prediction.workers.cabled_neighbors import follow_cables
from rehearsal.simulator.prediction.workers.gossip_graphs import (
    gossip_rounds,
    list_swap_partners,
    reverse_graph,
    to_undirected,
)
from rehearsal.simulator.prediction.workers.scheme_cycle import (
    Recording,
    build_program,
    record_program,
)
from rehearsal.simulator.prediction.workers.scheme_rounds import Action, Round, iter_messages
from rehearsal.simulator.primitives.scheme_functions.usage import Form
from rehearsal.units import Ratio

_MAX_PHASES = 16  # the search keeps the load of each phase on each link

Phase = dict[tuple[int, int], Ratio]
"""Messages that are under way together, with their size by sender and receiver."""


class PeerTraffic(NamedTuple):
    """The messages of a mean step. Sizes are in copies of the parameters.

    Fields:
        phases: Those between particular workers.
        averaged: What all workers average.
        to_neighbors: What a worker sends to its neighbours, if that is not in `phases`.
    """

    phases: Sequence[Phase]
    averaged: Ratio = 0.0
    to_neighbors: Ratio = 0.0


def list_peer_traffic(
    plan: ResolvedPlan, num_workers: int, *, has_fixed_graph: bool
) -> PeerTraffic:
    """Return the messages of a scheme that has `neighbors`.

    Args:
        has_fixed_graph: Whether the messages to neighbours tie particular workers together.

    Raises:
        PlanError: The scheme's function fails.
    """
    graph = _find_unplaced_neighbors(plan, num_workers)
    if plan.synchronization.is_function:
        recording = record_unplaced(plan, num_workers)
        traffic = _list_function_traffic(plan, recording)
        has_fixed_graph |= not recording.reads_graph  # it names its peers by rank
    else:
        traffic = PeerTraffic(_list_built_in_phases(plan.synchronization, graph))
    if not has_fixed_graph:
        traffic = _separate_neighbors(traffic, graph)
    return traffic._replace(phases=_merge_phases(traffic.phases))


def record_unplaced(plan: ResolvedPlan, num_workers: int) -> Recording:
    """Record the plan's scheme function with the neighbours that the search knows."""
    graph = _find_unplaced_neighbors(plan, num_workers)
    return record_program(build_program(plan.synchronization, graph))


def _find_unplaced_neighbors(plan: ResolvedPlan, num_workers: int) -> NeighborLists:
    """Return the workers' neighbours with seed 0, before a search moves any node."""
    if follows_cables(plan.synchronization, plan.cluster, num_workers):
        return follow_cables(plan, num_workers, NodePlacement(locate_sites(plan, plan.profile)))
    return build_neighbor_graph(plan.synchronization.neighbors, num_workers)


def _list_built_in_phases(sync: SynchronizationSection, graph: NeighborLists) -> list[Phase]:
    if sync.exchanges_in_background:  # a worker swaps with one partner at a time
        partners = to_undirected(list_swap_partners(graph))
        pairs = _list_edges(partners)
        return [{(a, b): 1 / max(len(partners[a]), len(partners[b])) for a, b in pairs}]
    if "exchange" not in sync.spec.keys:  # elastic averaging pulls from every neighbour
        return [dict.fromkeys(_list_edges(to_undirected(graph)), 1 / sync.period)]
    rounds = [reverse_graph(senders) for senders in gossip_rounds(sync.exchange, graph)]
    return [dict.fromkeys(_list_edges(receivers), 1 / len(rounds)) for receivers in rounds]


def _list_edges(graph: NeighborLists) -> list[tuple[int, int]]:
    return [(worker, peer) for worker, peers in enumerate(graph) for peer in peers]


def _list_function_traffic(plan: ResolvedPlan, recording: Recording) -> PeerTraffic:
    """Return the messages of a function's cycle. Those of numbers are too small to matter."""
    num_parameters = round(plan.built_model.parameters)
    dtype_bytes = plan.param_dtype_bytes
    cycle_bytes = fmean(recording.cycle_steps) * num_parameters * dtype_bytes
    messages = [message for _, message in iter_messages(recording.cycle)]
    forms = {message.form for message in messages if message.form}
    sizes = {form: form.count_bytes(num_parameters, dtype_bytes) / cycle_bytes for form in forms}
    phases = [phase for row in recording.cycle for phase in _iter_round_phases(row, sizes)]
    averaged = sum(sizes[each.form] for each in messages if each.form and each.peer is None)
    return PeerTraffic(phases, averaged=averaged)


def _iter_round_phases(row: Round, sizes: dict[Form, Ratio]) -> Iterator[Phase]:
    """Yield the sends of every worker's first batch of messages, then of its second, and so on."""
    batches: list[list[Action]] = [[each for each in actions if each.groups] for actions in row]
    for actions in zip_longest(*batches):
        phase: Phase = defaultdict(float)
        for sender, action in enumerate(actions):
            if action is None:
                continue
            for _, peer, form in chain(*action.groups):
                if peer is not None and form is not None:  # a receive has no form
                    phase[sender, peer] += sizes[form]
        yield phase


def _separate_neighbors(traffic: PeerTraffic, graph: NeighborLists) -> PeerTraffic:
    """Move the messages along the edges of `graph` from the phases to `to_neighbors`."""
    edges = set(_list_edges(to_undirected(graph)))
    phases = []
    to_neighbors = 0.0
    for phase in traffic.phases:
        phases.append({pair: size for pair, size in phase.items() if pair not in edges})
        to_neighbors += sum(size / len(graph) for pair, size in phase.items() if pair in edges)
    return PeerTraffic(phases, traffic.averaged, to_neighbors)


def _merge_phases(phases: Sequence[Phase]) -> list[Phase]:
    """Add up the phases between the same workers, or all phases if too many differ."""
    by_pairs: dict[frozenset[tuple[int, int]], list[Phase]] = defaultdict(list)
    for phase in filter(None, phases):
        by_pairs[frozenset(phase)].append(phase)
    if len(by_pairs) > _MAX_PHASES:
        return [_sum_phases(phases)]
    return [_sum_phases(equal) for equal in by_pairs.values()]


def _sum_phases(phases: Iterable[Phase]) -> Phase:
    total: Phase = defaultdict(float)
    for phase in phases:
        for pair, size in phase.items():
            total[pair] += size
    return total
