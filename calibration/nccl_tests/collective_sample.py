"""One measured collective."""

from __future__ import annotations

from typing import NamedTuple

from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.units import Bytes, Seconds


class CollectiveSample(NamedTuple):
    """One nccl-tests result: the collective as a plan, and its measured time [s]."""

    plan: CollectivePlan
    time: Seconds
    whole_cluster: ClusterSection | None = None

    @property
    def size(self) -> Bytes:
        """The size of the message."""
        return self.plan.collective.size

    @property
    def is_one_rail(self) -> bool:
        """Whether the plan has only its group's share of each node of `whole_cluster`."""
        return self.whole_cluster is not None
