"""The interval, the budget and the ranked unknowns of one predicted time."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from rehearsal.simulator.prediction.intervals.formula import (
    SLACK,
    Range,
    Shift,
    clip,
    combine,
    find_budget,
)
from rehearsal.simulator.prediction.intervals.table import get_command, load_table
from rehearsal.units import Ratio, Seconds


class UnknownEffect(NamedTuple):
    """What one unknown does to a predicted time.

    Fields:
        name, title: its row in the table of unknowns, and what reports call it.
        fast_s, slow_s: the time at the two ends of its 90 % range [s].
        measure, command: what to measure to narrow it, and how; empty if nothing can.
    """

    name: str
    title: str
    fast_s: Seconds
    slow_s: Seconds
    measure: str
    command: str


class Uncertainty(NamedTuple):
    """The shifts of a predicted time, and the least share of it that its bytes need on the wire."""

    shifts: tuple[Shift, ...]
    wire_share: Ratio = 0.0

    @property
    def lowest(self) -> Ratio:
        """The least possible time ÷ the predicted one, which leaves the prediction some room."""
        is_possible = self.wire_share <= SLACK
        return min(self.wire_share, 1 / SLACK) if is_possible else 0.0

    @property
    def interval(self) -> Range:
        """The 90 % interval of measured ÷ predicted time."""
        return clip(combine(self.shifts), lowest=self.lowest)

    @property
    def budget(self) -> Ratio:
        """The factor on the predicted time that about four runs in five stay under."""
        return find_budget(self.interval, load_table().budget_share)

    @property
    def is_measured(self) -> bool:
        """Whether published runs have checked the ends for this kind of job."""
        unknowns = load_table().unknowns
        return not any(unknowns[shift.name].is_assumed for shift in self.shifts)

    def with_draws(self, draws: Sequence[Shift]) -> Uncertainty:
        """Add the shifts of other graphs or hashes, which also change the time on the wire."""
        return Uncertainty((*self.shifts, *draws), self.wire_share * combine(draws).low)

    def get_range(self, name: str) -> Range:
        """Return the times at the ends of one unknown ÷ the predicted one."""
        own = combine(shift for shift in self.shifts if shift.name == name)
        return clip(own, lowest=self.lowest)

    def rank(self, time: Seconds) -> list[UnknownEffect]:
        """Return the effect of each unknown on a predicted time, the largest first."""
        shifts_by_name: dict[str, list[Shift]] = defaultdict(list)
        for shift in self.shifts:
            shifts_by_name[shift.name].append(shift)
        effects = []
        for name, shifts in shifts_by_name.items():
            row = load_table().unknowns[name]
            fast, slow = clip(combine(shifts), lowest=self.lowest).times(time)
            if fast < slow:
                command = get_command(row.method)
                effects.append(UnknownEffect(name, row.title, fast, slow, row.measure, command))
        return sorted(effects, key=lambda effect: effect.fast_s / effect.slow_s)
