"""The environment that configures NCCL as a plan says, for real runs and exported jobs alike."""

from __future__ import annotations

from collections.abc import Mapping
from math import gcd

from rehearsal.simulator.algorithms.collectives.algorithm_choice import NCCL_ALL_REDUCES
from rehearsal.simulator.interop.conventions import (
    NCCL_DISABLE_VARIABLES,
    NCCL_QUEUE_PAIRS_VARIABLE,
    NCCL_SOCKET_VARIABLES,
)
from rehearsal.simulator.memory.nccl_buffers import NCCL_BUFFER_VARIABLE
from rehearsal.simulator.planning.sections.cluster import ClusterSection

_ALGORITHM_VARIABLE = "NCCL_ALGO"
_SOCKET_THREADS = 4  # what NCCL's manual suggests for 100 Gbit/s

NCCL_VARIABLES = (
    _ALGORITHM_VARIABLE,
    *(name for name, _ in NCCL_DISABLE_VARIABLES.values()),
    *NCCL_SOCKET_VARIABLES,
    NCCL_QUEUE_PAIRS_VARIABLE,
    NCCL_BUFFER_VARIABLE,
)
"""The variables that have a plan key."""


def format_nccl_algo(all_reduce: str) -> str:
    """Return the value of NCCL_ALGO that selects one of `NCCL_ALL_REDUCES`.

    Without the prefix, a tree would leave all-gathers with no algorithm.

    >>> format_nccl_algo("double-binary-tree")
    'allreduce:Tree'
    """
    return f"allreduce:{NCCL_ALL_REDUCES[all_reduce]}"


def build_nccl_variables(
    cluster: ClusterSection, all_reduce: str, buffer_variables: Mapping[str, str]
) -> dict[str, str]:
    """Return the variables that NCCL needs to run as predicted.

    Args:
        all_reduce: The algorithm of every all-reduce; empty if NCCL should choose.
        buffer_variables: The sizes of its buffers, which depend on the job's process groups.
    """
    variables = {}
    if all_reduce:
        variables[_ALGORITHM_VARIABLE] = format_nccl_algo(all_reduce)
    for key, (name, value) in NCCL_DISABLE_VARIABLES.items():
        field = key.removeprefix("cluster.")
        # A value from a topology file describes the hardware, which NCCL detects itself.
        if field in cluster.model_fields_set and getattr(cluster, field) is False:
            variables[name] = value
    network = cluster.network
    if network and network.sockets:
        # NCCL opens threads x sockets per thread, so the thread count must divide the total.
        num_threads = gcd(network.sockets, _SOCKET_THREADS)
        counts = map(str, (num_threads, network.sockets // num_threads))
        variables.update(zip(NCCL_SOCKET_VARIABLES, counts, strict=True))
    if network and network.queue_pairs:
        variables[NCCL_QUEUE_PAIRS_VARIABLE] = str(network.queue_pairs)
    return variables | dict(buffer_variables)
