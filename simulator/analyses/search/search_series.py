"""Let each search for a threshold over nodes build on the earlier ones."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from rehearsal.simulator.analyses.search.layout_estimator import LayoutEstimator
from rehearsal.simulator.analyses.search.parallel_layout import LAYOUT_KEYS, NODES_KEY, Layout
from rehearsal.simulator.analyses.search.request import SearchRequest
from rehearsal.simulator.planning.variants import BATCH_KEY


@dataclass(slots=True)
class Groundwork:
    """What the searches of one job on other node counts have left for the next one.

    Fields:
        winners: Their best layouts.
        estimators: As for `SearchState`.
    """

    winners: list[Layout] = field(default_factory=list)
    estimators: dict[int, LayoutEstimator] = field(default_factory=dict)


class SearchSeries:
    """The groundwork for each job of one question, such as one for each GPU type.

    Args:
        seeds: Layouts around which the first search of each job stays.
    """

    def __init__(self, seeds: Sequence[Layout] = ()) -> None:
        self._seeds = seeds
        self._jobs: dict[str, Groundwork] = {}
        self._branches: dict[str, SearchSeries] = {}

    def get_branch(self, name: str) -> SearchSeries:
        """Return the series of one of several plans, which share nothing."""
        return self._branches.setdefault(name, SearchSeries(self._seeds))

    def get_groundwork(self, request: SearchRequest) -> Groundwork:
        """Return what all requests share that differ only in nodes, batch size or searched keys."""
        searched = (key for name, key in LAYOUT_KEYS.items() if name not in request.swept)
        changes = request.changes
        ignored = {BATCH_KEY, NODES_KEY, *searched}
        job = [(key, changes[key]) for key in sorted(changes.keys() - ignored)]
        return self._jobs.setdefault(repr(job), Groundwork([*self._seeds]))
