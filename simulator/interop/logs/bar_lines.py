"""Parse one line of a progress bar: tqdm's, or Lightning's with tqdm or Rich.

Source: tqdm/tqdm, `format_meter`; Lightning 2.5, `TQDMProgressBar` and `RichProgressBar`. NeMo's
bars are Lightning's without the rate.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from rehearsal.simulator.interop.logs.lines import CLOCK, parse_clock
from rehearsal.units import Seconds

_RATE = r"(?P<rate>\d+(?:\.\d+)?) ?(?P<unit>s/it|it/s)"
# It ends like "| 12/100 [01:30<11:00, 7.50s/it".
_TQDM_BAR = re.compile(
    rf"\| *(?P<count>\d+)/(?P<total>\d+) \[(?P<clock>\d+(?::\d\d)+)<[^,]*, *{_RATE}"
)
# The length of an epoch may be unknown: "| 12/? [01:30<00:00" or "12it [01:30".
_EPOCH_TQDM_BAR = re.compile(
    r"\bEpoch (?P<epoch>\d+):[ :]*+(?:(?:\d+%)?\|[^|]*\| *)?"
    r"(?P<count>\d+)(?:/(?P<total>\d+)|/\?|it) \[(?P<clock>\d+(?::\d\d)+)"
    rf"(?:<[^,\]]*)?(?:, *{_RATE})?"
)
# "Epoch 0/9 ━━━━ 12/100 0:01:30 • 0:11:00 0.13it/s", where the bar may be blank or in ASCII.
_EPOCH_RICH_BAR = re.compile(
    r"\bEpoch (?P<epoch>\d+)(?:/-?\d+)? [^\d|:]*+(?P<count>\d+)/(?:(?P<total>\d+)|--) +"
    rf"(?P<clock>{CLOCK}) \S+ (?:{CLOCK}|-:--:--)(?: +{_RATE})?"
)
_DESCRIPTION_END = re.compile(r": +\d+%\|")


class BarUpdate(NamedTuple):
    """The state that a bar shows.

    Fields:
        elapsed: In whole seconds.
        step_time: Of one iteration, from the bar's rate or else from its clock.
    """

    step: int
    elapsed: Seconds
    step_time: Seconds


class BarLine(NamedTuple):
    """One printed update of a bar.

    Fields:
        total: 0 if it is unknown.
        head: The text before the counter.
        description: The text before the percentage, or "" for a bar without a name.
        epoch: Its number, if the bar is named as Lightning names its training bar.
    """

    update: BarUpdate
    total: int
    head: str
    description: str
    epoch: int | None = None


def parse_bar_line(text: str) -> BarLine | None:
    """Return the update of a bar that a line shows, if it shows any progress."""
    if match := _EPOCH_TQDM_BAR.search(text) or _EPOCH_RICH_BAR.search(text):
        update = _parse_update(match)
        if not update.step:
            return None
        head = text[: match.start("count")]
        epoch = int(match["epoch"])
        return BarLine(update, int(match["total"] or 0), head, f"Epoch {epoch}", epoch)
    if not (match := _TQDM_BAR.search(text)) or not float(match["rate"]):
        return None
    head = text[: match.start() + 1]
    end = _DESCRIPTION_END.search(head)
    description = head[: end.start()] if end else ""
    return BarLine(_parse_update(match), int(match["total"]), head, description)


def _parse_update(match: re.Match[str]) -> BarUpdate:
    step = int(match["count"])
    elapsed = parse_clock(match["clock"])
    rate = float(match["rate"] or 0)
    if not rate:  # Lightning's 0.00it/s, or NeMo's bar
        return BarUpdate(step, elapsed, elapsed / max(step, 1))
    return BarUpdate(step, elapsed, rate if match["unit"] == "s/it" else 1 / rate)
