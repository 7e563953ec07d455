"""Say what an interval is made of, and what to measure next."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from rehearsal.simulator.findings import Finding
from rehearsal.simulator.output.reporting.table_formatting import align_columns, format_seconds
from rehearsal.simulator.output.reporting.text_layout import wrap_line
from rehearsal.simulator.prediction.intervals.table import load_table
from rehearsal.simulator.prediction.intervals.uncertainty import UnknownEffect
from rehearsal.units import Ratio, Seconds

# Each is a time at the slow end ÷ that at the fast end.
_MIN_SHOWN_SPREAD: Ratio = 1.01
_MIN_MEASURED_SPREAD: Ratio = 1.1  # repeats of a run differ as much
_LARGE_HARDWARE_SPREAD: Ratio = 1.25
_LARGE_SPREAD: Ratio = 4.0  # wider than the usual errors of the model itself


class Ranking(NamedTuple):
    """A predicted time, and its unknowns with the largest effect first."""

    time: Seconds
    effects: Sequence[UnknownEffect]

    @property
    def shown(self) -> list[UnknownEffect]:
        """The unknowns whose effect is visible in rounded figures."""
        return [each for each in self.effects if get_spread(each) >= _MIN_SHOWN_SPREAD]

    @property
    def next_unknown(self) -> UnknownEffect | None:
        """The first unknown that a measurement can narrow."""
        measurable = (each for each in self.effects if each.command)
        return next((each for each in measurable if get_spread(each) >= _MIN_MEASURED_SPREAD), None)

    @property
    def next_step(self) -> str:
        """The measurement of `next_unknown` and its command; empty if there is none."""
        return format_measurement(effect) if (effect := self.next_unknown) else ""

    def to_json(self) -> dict[str, Any]:
        """Return the unknowns and the next step as JSON data."""
        return {"unknowns": [each._asdict() for each in self.effects], "next_step": self.next_step}


def get_spread(effect: UnknownEffect) -> Ratio:
    """Return the time at an unknown's slow end ÷ that at its fast end."""
    return effect.slow_s / effect.fast_s


def is_of_hardware(effect: UnknownEffect) -> bool:
    """Return whether an unknown is of the site's hosts or links, and so the same for any job."""
    target = load_table().unknowns[effect.name].varies[0]
    return target.startswith("site.") or target == "shared fabric"


def is_large(effect: UnknownEffect) -> bool:
    """Return whether an unknown changes a time so much that every report must give its size."""
    limit = _LARGE_HARDWARE_SPREAD if is_of_hardware(effect) else _LARGE_SPREAD
    return get_spread(effect) >= limit


def format_measurement(effect: UnknownEffect) -> str:
    """Say what to measure and how; empty if nothing narrows the unknown."""
    return f"measure {effect.measure}: {effect.command}" if effect.command else ""


def format_factors(effect: UnknownEffect, time: Seconds) -> str:
    """Format the ends of an unknown as factors on the predicted time, such as `x 0.81 … 5.98`."""
    return f"x {effect.fast_s / time:.2f} … {effect.slow_s / time:.2f}"


def describe_unknown(effect: UnknownEffect, time: Seconds) -> str:
    """Name an unknown, with its size if that is large."""
    size = f" (time {format_factors(effect, time)})" if is_large(effect) else ""
    return effect.title + size


def _group_by_measurement(
    unknowns: Iterable[tuple[UnknownEffect, Seconds]],
) -> dict[tuple[str, str], str]:
    """Return the names of some unknowns of predicted times, by their `measure` and `command`."""
    groups: dict[tuple[str, str], list[str]] = {}
    for effect, time in unknowns:
        names = groups.setdefault((effect.measure, effect.command), [])
        names.append(describe_unknown(effect, time))
    return {measurement: " and ".join(names) for measurement, names in groups.items()}


def select_named(ranking: Ranking, *, has_next: bool) -> list[UnknownEffect]:
    """Return the large unknowns that can be measured and, if `has_next`, the `next_unknown`."""
    first = ranking.next_unknown if has_next else None
    return [each for each in ranking.effects if each is first or (each.command and is_large(each))]


def list_next_step_findings(unknowns: Iterable[tuple[UnknownEffect, Seconds]]) -> list[Finding]:
    """Return a next step for each measurement that narrows some unknowns of predicted times."""
    return [
        Finding("next step", f"for {names}, measure {measure}", command=command)
        for (measure, command), names in _group_by_measurement(unknowns).items()
    ]


def list_next_steps(ranking: Ranking) -> list[Finding]:
    """Return the advice for the first unknown that can be measured, and for all large ones."""
    named = select_named(ranking, has_next=True)
    return list_next_step_findings((effect, ranking.time) for effect in named)


def format_ranking(ranking: Ranking) -> str:
    """Format the unknowns as a table, followed by the command for each measurement."""
    if not ranking.shown:
        return ""
    numbers: dict[str, int] = {}
    rows: list[tuple[str, ...]] = [("unknown", "fast end", "slow end", "time", "measurement")]
    for effect in ranking.shown:
        number = "-"
        if measurement := format_measurement(effect):
            number = str(numbers.setdefault(measurement, len(numbers) + 1))
        times = map(format_seconds, (effect.fast_s, effect.slow_s))
        rows.append((effect.title, *times, format_factors(effect, ranking.time), number))
    lines = ["  what the interval is made of, with one unknown at a time at its ends"]
    lines += [f"    {line}" for line in align_columns(rows, num_left=1)]
    lines += [wrap_line(text, f"    {number}: ") for text, number in numbers.items()]
    return "\n".join(lines)
