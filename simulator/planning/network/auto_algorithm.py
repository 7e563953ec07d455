"""What `synchronization.algorithm = "auto"` stands for in a plan."""

from __future__ import annotations

from rehearsal.simulator.algorithms.collectives.algorithm_choice import (
    AUTO_ALGORITHM,
    FASTEST_ALGORITHM,
    LIBRARY_ALGORITHM,
    LIBRARY_FASTEST_ALGORITHM,
    NCCL_ALL_REDUCES,
    NVLS_ALGORITHMS,
)
from rehearsal.simulator.planning.network.sites import PlacedPlan
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.profiles.device_file import load_device

ALGORITHM_KEY = "synchronization.algorithm"
LIBRARY_CHOICES = frozenset({LIBRARY_ALGORITHM, LIBRARY_FASTEST_ALGORITHM})
_NCCL_ALGORITHMS = frozenset({*NCCL_ALL_REDUCES, *NVLS_ALGORITHMS})


def has_fixed_algorithms(cluster: ClusterSection) -> bool:
    """Return whether libraries lack algorithms for the links. XLA derives a TPU's from them."""
    return load_device(cluster.device).architecture != "tpu"


def resolve_auto(algorithm: str, cluster: ClusterSection) -> str:
    """Return an algorithm's name, with `auto` as the fastest choice that a user can launch."""
    if algorithm != AUTO_ALGORITHM:
        return algorithm
    return LIBRARY_FASTEST_ALGORITHM if has_fixed_algorithms(cluster) else FASTEST_ALGORITHM


def resolve_algorithm(plan: PlacedPlan) -> str:
    """Return `synchronization.algorithm`, with what `auto` stands for in this plan."""
    return resolve_auto(plan.synchronization.algorithm, plan.cluster)


def runs_library(plan: PlacedPlan) -> bool:
    """Return whether a plan's collectives are the library's, and not the user's own sends."""
    algorithm = resolve_algorithm(plan)
    if algorithm in LIBRARY_CHOICES:
        return True
    return algorithm in _NCCL_ALGORITHMS and has_fixed_algorithms(plan.cluster)
