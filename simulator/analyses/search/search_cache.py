"""Keep the outcome of a search on disk, so that repeating it costs almost nothing.

Cached predictions alone save little: most of a search estimates layouts that it never predicts.
"""

from __future__ import annotations

import json
from typing import Any

from rehearsal.simulator.analyses.search.request import SearchRequest
from rehearsal.simulator.analyses.search.restrictions import Restriction
from rehearsal.simulator.analyses.search.search_result import Search
from rehearsal.simulator.prediction.sweeping.point_evaluation import PointEvaluator
from rehearsal.simulator.prediction.sweeping.points import SweepPoint
from rehearsal.simulator.process.resource_limits import cpu_time_limit, memory_limit
from rehearsal.units import Count

_OWN = "own"  # stands for the user's point, which a `Search` recognizes by identity
_POINT_LIST_FIELDS = ("ranked", "risky", "fastest")
_PLAIN_FIELDS = ("num_priced", "left_out", "is_complete")


class SearchCache:
    """The entry of one search in the cache of its plan's predictions.

    Args:
        own: The prediction of the user's layout.
        max_work: Where the search stops; see `LayoutEvaluator.work_done`.
    """

    def __init__(
        self, request: SearchRequest, own: SweepPoint, predictions: PointEvaluator, max_work: Count
    ) -> None:
        self._request = request
        self._own = own
        self._predictions = predictions
        # The size of a time budget matters only to searches that exceed it, which are not saved.
        arguments = vars(request) | {"resolved": None, "budget": None}
        limits = [max_work, cpu_time_limit(), memory_limit()]
        self._key = json.dumps(["search", arguments, own.reason, limits], default=sorted)

    def save(self, search: Search) -> None:
        """Write the outcome of a search that neither a deadline nor the user has cut short."""
        outcome = {name: getattr(search, name) for name in _PLAIN_FIELDS}
        outcome["closest"] = self._dump_point(search.closest)
        for name in _POINT_LIST_FIELDS:
            outcome[name] = [*map(self._dump_point, getattr(search, name))]
        outcome["restrictions"] = [
            [*item._replace(better=self._dump_point(item.better))] for item in search.restrictions
        ]
        self._predictions.cache.put(self._key, outcome)
        self._predictions.cache.flush()

    def load(self) -> Search | None:
        """Return the outcome of an earlier identical search, if there was one."""
        outcome = self._predictions.cache.get(self._key)
        if outcome is None:
            return None
        values = outcome | {"closest": self._load_point(outcome["closest"])}
        values |= {name: (*map(self._load_point, outcome[name]),) for name in _POINT_LIST_FIELDS}
        values["restrictions"] = tuple(map(self._load_restriction, outcome["restrictions"]))
        return Search(request=self._request, own=self._own, **values)

    def _load_restriction(self, entry: list[Any]) -> Restriction:
        stored = Restriction(*entry)  # JSON has turned its tuples into lists
        better = self._load_point(stored.better)
        return stored._replace(kept=(*stored.kept,), better=better, kernels=(*stored.kernels,))

    def _dump_point(self, point: SweepPoint | None) -> Any:
        return _OWN if point is self._own else point and self._predictions.dump_point(point)

    def _load_point(self, entry: Any) -> Any:
        if entry == _OWN:
            return self._own
        return entry and self._predictions.load_point(self._request.plan, entry)
