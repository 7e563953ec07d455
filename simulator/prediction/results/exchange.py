"""What the GPUs of a job exchange in a step, and the links that carry it."""

from __future__ import annotations

from typing import NamedTuple

from rehearsal.units import Bytes, Count, Ratio


class Exchange(NamedTuple):
    """The figures in which synchronization schemes and topologies differ.

    Fields:
        bytes_per_step: What GPUs and servers send in a step, divided by the number of GPUs. A
            collective counts as in NCCL's bus bandwidth. None with `[rollout]`.
        period: Local steps between two exchanges.
        workers: Independent workers, or the DP size of a synchronous scheme.
        staleness: Mean age of a gradient in updates, or of an RL sample in steps.
        cables_per_node: The mean over nodes; None on a single node. One cable stands for a whole
            set of NICs.
        link_bytes: What the busiest link carries in a step. None without a topology graph.
        spectral_gap: Of the gossip graph's mixing matrix. None for other schemes.
        algorithm: Of the collectives that take longest. None without collectives.
        inter_node_bytes_per_step: What crosses the network in a step, divided by the number of
            nodes. Collectives count as rings. None with `[rollout]`.
    """

    bytes_per_step: Bytes | None
    period: int
    workers: int
    staleness: float
    cables_per_node: Count | None = None
    link_bytes: Bytes | None = None
    spectral_gap: Ratio | None = None
    algorithm: str | None = None
    inter_node_bytes_per_step: Bytes | None = None
