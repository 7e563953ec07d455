"""Hold workers that can lead each other only by some steps to the pace of the slowest.

Under gossip on a ring, the wait for a slow worker spreads by one neighbour in a step. Under a
staleness bound, fast workers first use up their lead. Either can take longer than a simulation, but
is a negligible part of a training run.

Limits: on a saturated link, the slowest worker would gain from the others' waiting, so its measured
pace can be too slow.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterable, Sequence
from statistics import fmean

from rehearsal.simulator.prediction.workers.gossip_graphs import iter_depth_first, to_undirected
from rehearsal.simulator.prediction.workers.worker import SimulatedWorker
from rehearsal.simulator.prediction.workers.worker_simulation import WorkerSimulation
from rehearsal.units import Ratio

_SAMPLING_ERROR: Ratio = 1.01  # of one worker's rate; within it, the mean is the better estimate


def list_connected_groups(num_workers: int, pairs: Iterable[tuple[int, int]]) -> list[list[int]]:
    """Return the groups of workers that a chain of `pairs` connects.

    >>> list_connected_groups(4, [(1, 0), (1, 3)])
    [[0, 1, 3], [2]]
    """
    graph: list[list[int]] = [[] for _ in range(num_workers)]
    for sender, receiver in pairs:
        graph[sender].append(receiver)
    groups = defaultdict(list)
    for worker, root, _ in iter_depth_first(to_undirected(graph)):
        groups[root].append(worker)
    return list(groups.values())


def match_paces(
    simulation: WorkerSimulation, group: Iterable[int], steps_per_period: Sequence[int]
) -> None:
    """Let the workers of a group wait so much longer that their periods take equally long."""
    context = simulation.context
    # Under noise, the slowest of equal workers was only unlucky, so these are judged together.
    classes: dict[Hashable, list[SimulatedWorker]] = defaultdict(list)
    for index in group:
        worker = simulation.workers[index]
        key = worker if worker.is_noiseless else context.noiseless_step_time(index)
        classes[key].append(worker)
    periods_per_s = [
        fmean(each.measure_rates().steps_per_s / steps_per_period[each.index] for each in workers)
        for workers in classes.values()
    ]
    slowest = min(periods_per_s)
    if max(periods_per_s) < _SAMPLING_ERROR * slowest:
        return
    for workers, rate in zip(classes.values(), periods_per_s, strict=True):
        for worker in workers:
            worker.wait_longer(rate / slowest)
