"""What `synchronization.algorithm = "auto"` stands for in a plan."""

from __future__ import annotations

from typing import Protocol

from rehearsal.simulator.cost_models.collectives.algorithm_choice import (
    AUTO_ALGORITHM,
    FASTEST_ALGORITHM,
    LIBRARY_ALGORITHM,
    LIBRARY_FASTEST_ALGORITHM,
)
from rehearsal.simulator.planning.network.sites import PlacedPlan
from rehearsal.simulator.planning.tables.cluster import ClusterSection
from rehearsal.simulator.planning.tables.section_registry import TrainingSection
from rehearsal.topologies import catalogue

ALGORITHM_KEY = "synchronization.algorithm"
LIBRARY_CHOICES = frozenset({LIBRARY_ALGORITHM, LIBRARY_FASTEST_ALGORITHM})


class LibraryPlan(PlacedPlan, Protocol):
    """The sections of a plan that decide which algorithms its collectives may use."""

    @property
    def training(self) -> TrainingSection:
        """The library, if any."""


def has_fixed_algorithms(cluster: ClusterSection) -> bool:
    """Return whether libraries lack algorithms for the links. XLA derives a TPU's from them."""
    return catalogue.get_device(cluster.device).architecture != "tpu"


def is_limited_to_library(plan: LibraryPlan) -> bool:
    """Return whether `auto` may choose only among the algorithms of the plan's library."""
    return plan.training.library is not None and has_fixed_algorithms(plan.cluster)


def resolve_algorithm(plan: LibraryPlan) -> str:
    """Return `synchronization.algorithm`, with what `auto` stands for in this plan."""
    if plan.synchronization.algorithm != AUTO_ALGORITHM:
        return plan.synchronization.algorithm
    return LIBRARY_FASTEST_ALGORITHM if is_limited_to_library(plan) else FASTEST_ALGORITHM


def runs_library(plan: LibraryPlan) -> bool:
    """Return whether a plan's collectives are the library's, and not the user's own sends."""
    algorithm = plan.synchronization.algorithm
    if algorithm in LIBRARY_CHOICES:
        return True
    return algorithm != FASTEST_ALGORITHM and is_limited_to_library(plan)
