"""Find the pairs of runs in a table that differ in one respect."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import combinations
from math import ceil
from typing import Any, Literal, NamedTuple

from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.variants import CLUSTER_SIZE_KEYS
from tools.fitting.unknowns.runs import Run

PairKind = Literal[
    "numbers of nodes", "layouts", "schemes", "networks", "kernels", "GPU types", "sizes of a node"
]

_MAX_PAIRS = 100  # of each kind per table, evenly spaced
# These follow from the size or the layout.
_DEPENDENT_KEYS = {"batch.global", "parallelism.data", "parallelism.shard"}
_LIBRARY_KEYS = ("training.library", "training.framework")
_KEYS_BY_KIND: dict[PairKind, tuple[str, ...]] = {
    "networks": (
        "cluster.network",
        "cluster.sites",
        "synchronization.bandwidth",
        "synchronization.latency",
    ),
    "kernels": ("training.", "model.kernels", "model.attention", "model.fused_loss"),
    "layouts": ("parallelism.", "batch.micro", *_LIBRARY_KEYS),
    "schemes": ("synchronization.", *_LIBRARY_KEYS),
    "sizes of a node": ("cluster.gpus_per_node", "synchronization.workers"),
    "GPU types": ("cluster.device", "cluster.fabric", "cluster.profile", "batch.micro"),
}


class Pair(NamedTuple):
    """Two runs of one table, the smaller one first."""

    kind: PairKind
    first: Run
    second: Run

    @property
    def speedup(self) -> float:
        """The predicted throughput of the second run ÷ that of the first."""
        return self.second.samples_per_s / self.first.samples_per_s

    @property
    def size_ratio(self) -> float:
        """The GPUs of the second run ÷ those of the first."""
        return self.second.plan.cluster.num_devices / self.first.plan.cluster.num_devices


def find_pairs(runs: Sequence[Run]) -> Iterator[Pair]:
    """Yield the pairs of all kinds among the runs of one table."""
    runs = sorted(runs, key=lambda run: run.plan.cluster.num_devices)
    described = [(run, _list_settings(run.plan)) for run in runs]
    by_kind: dict[PairKind, list[Pair]] = defaultdict(list)
    for (first, one), (second, other) in combinations(described, 2):
        changes = {key for key in {*one, *other} if one.get(key) != other.get(key)}
        if kind := _classify(changes - _DEPENDENT_KEYS or changes, first.plan, second.plan):
            by_kind[kind].append(Pair(kind, first, second))
    for pairs in by_kind.values():
        yield from pairs[:: ceil(len(pairs) / _MAX_PAIRS)]


def _list_settings(plan: Plan) -> dict[str, Any]:
    """Return the values that a plan states, by their table and key."""
    tables = plan.model_dump(by_alias=True, exclude_unset=True)
    return {
        f"{name}.{key}": value
        for name, table in tables.items()
        if isinstance(table, dict)
        for key, value in table.items()
    }


def _classify(changes: set[str], first: Plan, second: Plan) -> PairKind | None:
    if first.cluster.nodes != second.cluster.nodes:
        # One node has no network, and a worker may be a node or a GPU.
        others = changes - {"cluster.network", "synchronization.workers"}
        is_same_link = first.cluster.nodes == 1 or "cluster.network" not in changes
        return "numbers of nodes" if others <= CLUSTER_SIZE_KEYS and is_same_link else None
    if first.cluster.nodes == 1:
        changes = changes - {"cluster.network"}
    for kind, prefixes in _KEYS_BY_KIND.items():
        if changes and all(key.startswith(prefixes) for key in changes):
            return kind
    return None
