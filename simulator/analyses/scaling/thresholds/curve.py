"""One curve of a sweep, which can be predicted between its points and solved for a condition."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from itertools import pairwise
from math import ceil, floor, isfinite, log
from typing import Any, NamedTuple

from rehearsal.simulator.analyses.dotted_keys import get_by_dotted_key
from rehearsal.simulator.analyses.scaling.sweep_axes import Position, SweepAxis, SweepGrid
from rehearsal.simulator.analyses.scaling.thresholds.record import Kind, LazyThreshold, Threshold
from rehearsal.simulator.output.reporting.key_words import name_key
from rehearsal.simulator.planning.import_guesses import get_written_value
from rehearsal.simulator.planning.plan_file import PlanFile
from rehearsal.simulator.planning.variants import GPUS_KEY
from rehearsal.simulator.prediction.memory_savers import SAVER_KEYS
from rehearsal.simulator.primitives.threshold_solver import (
    MAX_EVALUATIONS,
    find_root,
    find_threshold,
)
from rehearsal.simulator.process.progress import Progress

Predict = Callable[[Position, Mapping[str, Any]], Any]
"""Returns the point that differs from the one at a position by some overrides."""
_MAX_UNNOTED_GAP = 0.05
_TIE_DIGITS = 3  # such values are at most 1 % apart


class Condition(NamedTuple):
    """What a threshold is the edge of. Both functions take a value of a `Curve`.

    Fields:
        margin: Negative where the condition fails, and None where it cannot be judged.
        bound: Returns the lowest and the highest margin in the likely range, if it has one.
        num_predictions: What one margin costs.
    """

    kind: Kind
    margin: Callable[[float], float | None]
    bound: Callable[[float], tuple[float, float] | None]
    num_predictions: int = 1


def _get_stored_value(plan: PlanFile, key: str) -> Any:
    if "[" in key:
        return get_by_dotted_key(plan.model_dump(by_alias=True, exclude_unset=True), key)
    return get_written_value(dict(plan), key)


class Curve:
    """The points that differ from a position only on a numeric axis.

    Values are in the unit in which the user wrote the key, so that thresholds are round in it.

    Fields:
        swept: The values of the sweep's own points, in ascending order.
        changes: Overrides of all points, which then have yet to be predicted.
    """

    def __init__(
        self,
        grid: SweepGrid,
        axis: SweepAxis,
        position: Position,
        predict: Predict,
        changes: Mapping[str, Any] | None = None,
    ) -> None:
        self.position = position
        self.changes = changes or {}
        self.key = axis.keys[0]
        self.at = {k: v for k, v in grid.settings[position].items() if k != self.key}
        self._kept = grid.kept.get(position, {})
        self._predict = predict
        line = grid.get_line(axis, position)
        settings = {label: grid.settings[axis.move(position, label)][self.key] for label in line}
        self._symbol = ""
        self._unit = 1.0
        for label in reversed(line):
            match = re.fullmatch(r"\s*([\d.]+(?:e[-+]?\d+)?)\s*(\S*)\s*", str(settings[label]))
            if match and axis.numbers[label]:
                self._symbol = match[2]
                self._unit = axis.numbers[label] / float(match[1])
        # The plan decides, since a price of 2 is as continuous as one of 2.5.
        stored = [_get_stored_value(p.plan, self.key) for p in line.values() if p.plan]
        self.is_count = {*map(type, [*stored, *settings.values()])} <= {int, type(None)}
        self.swept = [self._round(axis.numbers[label] / self._unit) for label in line]
        self.points = {} if changes else dict(zip(self.swept, line.values(), strict=True))

    def _round(self, value: float) -> float:
        return round(value) if self.is_count else float(f"{value:.12g}")

    def _to_setting(self, value: float) -> Any:
        return f"{value:.12g} {self._symbol}" if self._symbol else value

    def get(self, value: float) -> Any:
        """Return the point at any value, and predict it unless it is known."""
        if value not in self.points:
            changes = {**self.changes, self.key: self._to_setting(value)}
            self.points[value] = self._predict(self.position, changes)
        return self.points[value]

    def list_edges(self, condition: Condition) -> list[tuple[float, float]]:
        """Return the neighboring swept values with other verdicts; the one that holds is first."""
        verdicts = [(x, m >= 0) for x in self.swept if (m := condition.margin(x)) is not None]
        return [
            (a, b) if at_a else (b, a)
            for (a, at_a), (b, at_b) in pairwise(verdicts)
            if at_a != at_b
        ]

    def solve(self, condition: Condition, good: float, bad: float, spent: int = 0) -> float:
        """Return the threshold between two values, after `spent` predictions to choose them."""
        budget = (MAX_EVALUATIONS - spent) // condition.num_predictions
        if stride := self._find_batch_stride(good):
            good, bad, _ = self._narrow(condition, good, bad, budget, stride)
        good, bad, num_evaluations = self._narrow(condition, good, bad, budget)
        if num_evaluations >= budget:  # a jump in the curve defeats interpolation
            good, _, _ = self._narrow(condition, good, bad, budget)
        return good

    def approach_tie(self, condition: Condition, value: float, max_margin: float) -> float:
        """Lower a minimum while its margin exceeds a tie, as that of a round value can."""
        if self.is_count:
            return value
        margin = condition.margin(value) or 0.0
        below = [x for x in self.points if x < value and (condition.margin(x) or 0.0) < 0]
        if margin <= log(1 + max_margin) or not below:
            return value

        def shorten(x: float) -> float:
            return float(f"{x:.{_TIE_DIGITS}g}")

        def measure_margin(x: float) -> float:
            return condition.margin(shorten(x)) or 0.0

        return shorten(find_root(measure_margin, value, max(below), value * max_margin / 4))

    def _find_batch_stride(self, value: float) -> int:
        """Return the step between global batches that allow a value's automatic micro-batch, or 0.

        Those in between may allow only small micro-batches, so their failure bounds nothing.
        """
        if self.key != "batch.global":
            return 0
        point = self.get(value)
        if not (point.is_feasible and "batch.micro" in point.plan.automatic_keys):
            return 0
        return int(point.plan.batch.micro * point.plan.parallelism.num_replicas)

    def _narrow(
        self, condition: Condition, good: float, bad: float, budget: int, stride: int = 0
    ) -> tuple[float, float, int]:
        """Return a narrower interval and the evaluations that it took, at multiples of `stride`."""
        margins: dict[float, float] = {}

        def record_margin(value: float) -> float | None:
            if value in {good, bad}:
                return condition.margin(value)
            if stride and value % stride:
                return None
            margin = condition.margin(value)
            if margin is not None:
                margins[value] = margin
            return margin

        with Progress("threshold", 1) as progress:

            def show_progress(best: float, value: float) -> None:
                known = f"{name_key(self.key)} so far {self._to_setting(best)}"
                progress.update(0, f"{known}, trying {self._to_setting(value)}")

            best = find_threshold(record_margin, good, bad, budget, show_progress)
        failing = [bad, *(value for value, margin in margins.items() if margin < 0)]
        return best, failing[-1], len(margins)

    def find_skipped(self, threshold: Threshold) -> Any:
        """Return the invalid count just beyond a threshold, unless a valid one is close too."""
        value = threshold.value
        beyond = [x for x in self.points if x != value and (x < value) == threshold.is_minimum]
        if self.key == GPUS_KEY:  # nobody expects a count that fills no whole nodes
            beyond = [x for x in beyond if not _is_invalid_count(self.points[x])]
        near = sorted(beyond, key=lambda x: abs(x - value))
        valid = next((x for x in near if not self.points[x].issues), None)
        is_far = self.is_count and valid and abs(valid - value) > _MAX_UNNOTED_GAP * value
        return self.points[near[0]] if is_far and valid != near[0] else None

    def build_threshold(
        self, condition: Condition, value: float, *, is_minimum: bool, rival: Curve | None = None
    ) -> Threshold:
        """Return the record of a threshold at a value."""

        def find_end(*, is_above: bool) -> float | None:
            end = self._find_end(condition, value, is_above=is_above, is_minimum=is_minimum)
            return end and self._round(end * self._unit)

        known = {
            "kind": condition.kind,
            "key": str(self.key),
            "value": self._round(value * self._unit),
        }
        known |= {"at": self.at, "setting": self._to_setting(value), "is_minimum": is_minimum}
        changes = {**self._kept, **self.changes}
        if condition.kind == "memory":
            changes |= self._list_savers(value)
        known |= {"changes": changes, "rival": rival and rival.at}
        ends = {
            "low": lambda _: find_end(is_above=False),
            "high": lambda _: find_end(is_above=True),
        }
        return LazyThreshold.from_getters(known, ends)

    def _list_savers(self, value: float) -> dict[str, Any]:
        """Return the settings that a search has added so that its layout fits at a value."""
        added_keys = SAVER_KEYS - {self.key, *self.at}
        return {key: each for key, each in self.get(value).settings.items() if key in added_keys}

    def _find_end(
        self, condition: Condition, value: float, *, is_above: bool, is_minimum: bool
    ) -> float | None:
        """Interpolate between the sweep's points where one end of the margin's range is 0."""
        is_cautious = is_above == is_minimum  # the lowest margin moves it to where it holds
        beyond = [x for x in self.swept if x != value and (x > value) == is_above]
        # A count that is called safe must be valid, which only a swept one is known to be.
        has_gaps = self.is_count and any(point.issues for point in self.points.values())
        needs_swept = has_gaps and is_cautious and condition.kind == "limit"
        if not is_above:
            beyond.reverse()
        last = None
        for x in (value, *beyond):
            if (bounds := condition.bound(x)) is None:
                continue
            margin = bounds[0] if is_cautious else bounds[1]
            if (margin >= 0) != is_cautious:
                last = x, margin
                continue
            end = x
            if last and isfinite(margin - last[1]) and not needs_swept:
                last_x, last_margin = last
                share = last_margin / (last_margin - margin)
                if x and last_x:  # interpolate on a log scale
                    end = last_x * (x / last_x) ** share
                else:
                    end = share * x + (1 - share) * last_x
                if self.is_count and end < 100:
                    end = ceil(end) if is_minimum else floor(end)
                else:
                    end = float(f"{end:.2g}")
            return max(end, value) if is_above else min(end, value)
        return None


def _is_invalid_count(point: Any) -> bool:
    return bool(point.issues) and point.issues[0].key == GPUS_KEY
