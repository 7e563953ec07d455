"""Tell the training loop's tqdm bar from the other bars in a log, and read its updates.

Source: tqdm/tqdm, `format_meter`; huggingface/transformers, `ProgressCallback`, whose training and
evaluation bars have no description.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from rehearsal.simulator.interop.logs import trainer
from rehearsal.topologies.units import Ratio, Seconds

_TQDM_BAR = re.compile(r"\| *(\d+)/(\d+) \[(\d+(?::\d\d)+)<[^,]*, *(\d+(?:\.\d+)?)(s/it|it/s)")
_UNSTARTED_BAR = re.compile(r"0%\|\s*\| *0/(\d{1,12}) \[00:00<\?, \?it/s")
_NON_TRAINING_BAR = re.compile(
    r"(?i)loading|fetching|tokeniz|generating|writing|map\b|log[ _-]?p(?:rob|s\b)"
    r"|\btrain(?:ing)?[ _](?:data|set|split|file|example|sample|feature)"
    r"|\b(?:(?:eval|valid|predict|testing|sanity)[\w ]{0,30}|epochs?): *\d+%"
)
_DESCRIPTION_END = re.compile(r": +\d+%\|")
_TRAINING_WORD = re.compile(
    r"(?i)(?<![a-z])(?:(?:pre)?train(?:ing)?|fine-?tuning|epoch|steps?|iter(?:ation)?s?|loss)(?![a-z])"
)
_EVALUATION_START = re.compile(trainer.EVALUATION_START, re.IGNORECASE)
_RUNTIME_TOLERANCE: Ratio = 0.05  # between a bar's clock and the Trainer's
_MAX_RANK_LAG: Seconds = 2.0
_MAX_NESTING = 8
_MIN_TRAINING_TIME: Seconds = 10.0  # an anonymous bar that ends sooner is taken for set-up work
_MIN_TRAINING_STEPS = 10  # an unstarted bar with fewer may count epochs or files


class _Update(NamedTuple):
    """One tqdm update. `elapsed` is in whole seconds; `step_time` is smoothed [s]."""

    step: int
    elapsed: Seconds
    step_time: Seconds


@dataclass(slots=True, eq=False)
class ProgressBar:
    """One run of a tqdm bar from its start.

    Fields:
        line_number: Where it first appears.
        is_training: Whether the log shows that it is the training loop's. None if it does not say.
        names_other_work: Whether it has a description that does not mention training.
    """

    total: int
    line_number: int
    is_training: bool | None = None
    names_other_work: bool = False
    updates: dict[int, _Update] = field(default_factory=dict)
    latest: _Update = _Update(0, 0.0, 0.0)  # noqa: RUF009 - immutable

    @property
    def is_finished(self) -> bool:
        """Whether it has reached its total."""
        return self.latest.step == self.total

    @property
    def duration(self) -> Seconds:
        """The time that it took, or will take at its mean rate."""
        return self.latest.elapsed * self.total / max(self.latest.step, 1)

    def took(self, runtimes: Sequence[Seconds]) -> bool:
        """Return whether the bar has finished in about one of the `runtimes`."""
        return self.is_finished and any(
            abs(self.latest.elapsed - runtime) <= _RUNTIME_TOLERANCE * runtime + 1
            for runtime in runtimes
        )


@dataclass(slots=True)
class ProgressBars:
    """Collects the tqdm bars of one job's log, line by line."""

    bars: list[ProgressBar] = field(default_factory=list)
    _open_bars: list[ProgressBar] = field(default_factory=list)  # outermost first
    _is_evaluation_next: bool = False
    _unstarted_totals: set[int] = field(default_factory=set)  # of bars without a description

    def parse_line(self, line: str, line_number: int) -> bool:
        """Record a bar's update or a hint at a bar's purpose; return whether the line has a bar."""
        # A bar ends like "| 12/100 [01:30<11:00, 7.50s/it": step, total, elapsed time and rate.
        match = _TQDM_BAR.search(line)
        if match and float(match[4]) and not _NON_TRAINING_BAR.search(line, 0, match.start() + 1):
            clock_fields = reversed(match[3].split(":"))
            elapsed = sum(int(digits) * 60**power for power, digits in enumerate(clock_fields))
            step_time = float(match[4]) ** (1 if match[5] == "s/it" else -1)
            update = _Update(int(match[1]), elapsed, step_time)
            bar = self._add_update(int(match[2]), update, line_number)
            has_description = _DESCRIPTION_END.search(line, 0, match.start() + 1) is not None
            bar.names_other_work = has_description and not _TRAINING_WORD.search(line)
        elif (unstarted := _UNSTARTED_BAR.match(line)) and not self._is_evaluation_next:
            self._unstarted_totals.add(int(unstarted[1]))

        # The Trainer's own messages tell which bars are evaluation, and which are training: a loss
        # is logged while the training bar is still running.
        if _EVALUATION_START.search(line):
            self._is_evaluation_next = True
        elif trainer.EVALUATION_END in line:
            self._is_evaluation_next = False
        elif trainer.LOSS in line and self._open_bars:
            bar = self._open_bars[-1]
            if bar.is_training is None and bar.latest.step < bar.total:
                bar.is_training = True
        return match is not None

    def _add_update(self, total: int, update: _Update, line_number: int) -> ProgressBar:
        bar = next((bar for bar in reversed(self._open_bars) if _extends(bar, total, update)), None)
        if bar is None:
            bar = ProgressBar(total, line_number, False if self._is_evaluation_next else None)
            self._is_evaluation_next = False
            self.bars.append(bar)
            self._open_bars = [*self._open_bars[-_MAX_NESTING:], bar]
        while self._open_bars[-1] is not bar:
            self._open_bars.pop().is_training = False  # it ran between two steps of `bar`
        bar.updates.setdefault(update.step, update)
        bar.latest = max(bar.latest, update)
        return bar

    def find_training_bars(
        self, train_runtimes: Sequence[Seconds], eval_runtimes: Sequence[Seconds]
    ) -> list[ProgressBar]:
        """Return the bars that may be a training loop's, given the runtimes that were logged."""
        bars = [bar for bar in self.bars if bar.is_training is not False]
        for bar in bars:
            bar.is_training = bar.is_training or bar.took(train_runtimes) or None
        certain = [bar for bar in bars if bar.is_training]
        bars = [bar for bar in bars if not (bar.names_other_work or bar.took(eval_runtimes))]
        if train_runtimes:  # a finished training bar would have taken one of them
            bars = [bar for bar in bars if not bar.is_finished]
        return [bar for bar in certain or self._guess_training_bars(bars) if len(bar.updates) > 1]

    def _guess_training_bars(self, bars: Sequence[ProgressBar]) -> list[ProgressBar]:
        """Choose among bars of unknown purpose; none if the log ends as the training begins."""
        unstarted_totals = self._unstarted_totals - {bar.total for bar in self.bars}
        if not bars or max(unstarted_totals, default=0) >= _MIN_TRAINING_STEPS:
            return []
        # A shorter bar after the longest is its evaluation. One before it may be the training.
        longest = max(bars, key=lambda bar: bar.duration)
        if not any(len(bar.updates) > 1 for bar in bars if bar.total == longest.total):
            return []
        num_before = bars.index(longest)
        return [
            bar
            for k, bar in enumerate(bars)
            if bar.total == longest.total
            or (k < num_before and bar.latest.elapsed >= _MIN_TRAINING_TIME)
        ]


def _extends(bar: ProgressBar, total: int, update: _Update) -> bool:
    """Return whether an update belongs to a bar; another rank may repeat an earlier one."""
    latest = bar.latest
    if total != bar.total or update.elapsed < latest.elapsed - _MAX_RANK_LAG:
        return False
    return update.step >= latest.step or (latest.step < total and update.elapsed <= latest.elapsed)
