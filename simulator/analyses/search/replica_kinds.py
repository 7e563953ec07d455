"""Which kinds of node the replicas and pipeline ranks of a layout run on."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence

from rehearsal.simulator.analyses.search.parallel_layout import Layout
from rehearsal.simulator.planning.hardware.node_devices import NodeKind
from rehearsal.simulator.planning.sections.value_types import RANK_ORDERS
from rehearsal.simulator.primitives.mesh import ParallelDims

RankKinds = tuple[frozenset[int], ...]
"""For each pipeline rank of a replica, the indices of the kinds that its TP and CP ranks have."""


class ReplicaKinds:
    """Groups the replicas of layouts by the kinds of node that they run on.

    Fields:
        kinds: The distinct kinds, in rank order.
    """

    def __init__(self, nodes: Sequence[NodeKind], gpus_per_node: int) -> None:
        self.kinds = tuple(dict.fromkeys(nodes))
        index_by_kind = {kind: index for index, kind in enumerate(self.kinds)}
        self._gpus = [index_by_kind[kind] for kind in nodes for _ in range(gpus_per_node)]
        self._cells: dict[int, list[frozenset[int]]] = {}
        self._counts: dict[tuple[int, int, str], Counter[RankKinds]] = {}

    def count_replicas(self, layout: Layout) -> Mapping[RankKinds, int]:
        """Return how many of a layout's replicas have each sequence of kinds."""
        cell_size = layout.tensor * layout.context
        pp_size = layout.pipeline
        cache_key = (cell_size, pp_size, layout.order)
        if cache_key not in self._counts:
            cells = self._list_cells(cell_size)
            dp_size = len(cells) // pp_size
            # This mesh has one device for each cell.
            mesh = ParallelDims(1, dp_size, pp_size, is_pp_before_dp=layout.order != RANK_ORDERS[0])
            stride = int(mesh.stage_stride)
            starts = (mesh.device_index(0, replica) for replica in range(dp_size))
            replicas = (cells[start : start + pp_size * stride : stride] for start in starts)
            self._counts[cache_key] = Counter(map(tuple, replicas))
        return self._counts[cache_key]

    def _list_cells(self, size: int) -> list[frozenset[int]]:
        """Return the kinds in each run of `size` consecutive GPUs."""
        if size not in self._cells:
            starts = range(0, len(self._gpus), size)
            self._cells[size] = [frozenset(self._gpus[start : start + size]) for start in starts]
        return self._cells[size]
