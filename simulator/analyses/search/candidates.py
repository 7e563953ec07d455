"""What there is to predict on some nodes, and what comes next."""

from __future__ import annotations

from collections import Counter

import numpy as np
from numpy.typing import NDArray

from rehearsal.simulator.analyses.search.estimates import ZERO_STAGES, estimates
from rehearsal.simulator.analyses.search.request import Request
from rehearsal.simulator.analyses.search.split import Split, split_of
from rehearsal.simulator.analyses.search.ways import Ways, all_ways, way_at
from rehearsal.simulator.planning.building import stores_scores
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.tables.value_types import ORDERS
from rehearsal.topologies.units import Ratio, Seconds

_MEMORY_SLACK = 0.97  # estimates of memory may be high by as much
_DOUBT: Ratio = 0.02  # at least, of any estimate of a time


class Candidates:
    """Splits on some nodes, handed out the most promising first.

    Each has the stage of ZeRO that is fastest among those with which it may fit, and
    comes again with another one if it does not. What the closed forms leave out is
    learnt on the way: a prediction corrects the estimates of all splits that divide
    tensors, tokens, experts and parameters alike.

    Args:
        request: what is searched for.
        nodes: of the cluster [1].
        left_out: where kinds of plans that cannot be are counted.

    Fields:
        doubt: by how much estimates may be wrong, as predictions have shown [1].
    """

    def __init__(self, request: Request, nodes: int, left_out: Counter[str]) -> None:
        self._plan, self._nodes = request.plan, nodes
        self._ways = ways = all_ways(request, nodes)
        own = split_of(request.plan)
        is_kept = "recompute" in request.kept
        self._kinds = [own.recompute] if is_kept else recomputations(request.plan)
        self._schedule = own.schedule if "schedule" in request.kept else "1f1b"
        # It costs as much as whole tokens on every tensor rank, and needs less memory.
        may_divide = stores_scores(request.plan.build_model())
        is_given = "sequence" in request.kept or not may_divide
        self._sequence = own.sequence if is_given else True
        self._balance = own.balance if "balance" in request.kept else "layers"
        self._order = own.order if "order" in request.kept else ORDERS[0]
        found = estimates(self._plan, nodes, ways, self._kinds, sequence=self._sequence)
        self.has_times, self._time = found.is_time, found.time
        self._fits = _MEMORY_SLACK * found.memory <= request.memory
        if "zero" in request.kept:
            self._fits[[zero for zero in ZERO_STAGES if zero != own.zero]] = False
        self._is_open: NDArray[np.bool_] = np.any(self._fits, axis=0)
        self.count = len(self._is_open)
        self._zero = self._fastest(slice(None))
        if too_large := int(self.count - self._is_open.sum()):
            left_out["need more memory than they may use"] += too_large
        self._group = _groups(ways, len(self._kinds))
        self._correction = np.ones((2, self._group.max(initial=0) + 1))
        self._is_corrected = False
        self.doubt = _DOUBT

    @property
    def num_open(self) -> int:
        """Splits that nobody has predicted yet [1]."""
        return int(self._is_open.sum())

    def next(self) -> tuple[int, Seconds] | None:
        """Position and estimate of the most promising split; None if there is none."""
        if not self.num_open:
            return None
        every = np.arange(self.count)
        correction = self._correction[(self._zero == 3).astype(int), self._group]
        expected = self._time[self._zero, every] * correction
        index = int(np.argmin(np.where(self._is_open, expected, np.inf)))
        self._is_open[index] = False
        return index, float(expected[index])

    def learn(self, index: int, time: Seconds) -> None:
        """Correct the estimates of splits like this one by its predicted time."""
        if self.has_times:
            zero = self._zero[index]
            place = int(zero == 3), self._group[index]
            correction = time / self._time[zero, index]
            if self._is_corrected:
                error = abs(correction / self._correction[place] - 1)
                self.doubt = max(self.doubt, 2 * float(error))
                self._correction[place] = correction
            else:  # what is left out may well be left out of all
                self._correction[:] = correction
            self._is_corrected = True

    def put_back(self, index: int) -> None:
        """Let a split come again that was not predicted."""
        self._is_open[index] = True

    def divide_otherwise(self, index: int) -> bool:
        """Let a split that did not fit come again; false if there is no other stage."""
        self._fits[: self._zero[index] + 1, index] = False
        self._is_open[index] = bool(self._fits[:, index].any())
        self._zero[index] = self._fastest(index)
        return bool(self._is_open[index])

    def _fastest(self, index: int | slice) -> NDArray[np.int64]:
        """Stages of ZeRO that are fastest where they fit."""
        time = np.where(self._fits[:, index], self._time[:, index], np.inf)
        found: NDArray[np.int64] = np.argmin(time, axis=0)
        return found

    def split(self, index: int) -> Split:
        """The split at a position."""
        kind, position = divmod(index, len(self._ways))
        way = way_at(self._ways, position)
        return Split(
            **way,
            nodes=self._nodes,
            schedule="interleaved" if way["chunks"] > 1 else self._schedule,
            recompute=self._kinds[kind],
            zero=int(self._zero[index]),
            sequence=self._sequence and way["tensor"] > 1,
            balance=self._balance if way["pipeline"] > 1 else "layers",
            order=self._order,
        )


def _groups(ways: Ways, repeats: int) -> NDArray[np.intp]:
    """Number of each split's group; splits of a group are divided alike."""
    alike = np.stack([ways.tensor, ways.context, ways.expert])
    table = np.tile(alike, repeats)
    return np.unique(table, axis=1, return_inverse=True)[1].ravel()


def recomputations(plan: Plan) -> list[str]:
    """Kinds of recomputation that a model allows, the plan's own among them."""
    usual = ["none", "selective", "full"]
    if not stores_scores(plan.build_model()):
        usual.remove("selective")
    own = plan.parallelism.recompute
    return usual if own in usual else [*usual, own]
