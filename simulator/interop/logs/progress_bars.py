"""Tell the training loop's progress bar from the other bars in a log, and collect its updates.

Source: huggingface/transformers, `ProgressCallback`, whose training and evaluation bars have no
description.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from statistics import median

from rehearsal.simulator.interop.logs import nemo, trainer
from rehearsal.simulator.interop.logs.bar_lines import BarLine, BarUpdate, parse_bar_line
from rehearsal.units import Ratio, Seconds

_UNSTARTED_BAR = re.compile(r"0%\|\s*\| *0/(\d{1,12}) \[00:00<\?, \?it/s")
_NON_TRAINING_BAR = re.compile(
    r"(?i)loading|fetching|tokeniz|generating|writing|map\b|log[ _-]?p(?:rob|s\b)"
    r"|\btrain(?:ing)?[ _](?:data|set|split|file|example|sample|feature)"
    r"|\b(?:(?:eval|valid|predict|testing|sanity)[\w ]{0,30}|epochs?): *\d+%"
)
_OTHER_WORK = re.compile(
    r"(?i)(?<![a-z])(?:eval|validat|predict|infer|scor(?:e|ing)|sampling|prompts|download|upload"
    r"|sav(?:e|ing)|shards|checkpoint|dataset|files|filter|(?:pre-?)?process|prepar|convert|extract"
    r"|resolv|pars(?:e|ing)|reading|index|encod(?:e|ing)\b|cach(?:e|ing)|captur|quantiz|calibrat"
    r"|compil|autotun|warm|merg|dropping|(?:pack|cast|apply|add|build|creat|comput|formatt)ing"
    r"|truncat|val(?:id)?\b|test(?:ing)?$)"
)
"""Words that rule out a bar, unless it also mentions training."""
_TRAINING_WORD = re.compile(
    r"(?i)(?<![a-z])(?:(?:pre)?train(?:ing)?|fine-?tuning|epoch|steps?|iter(?:ation)?s?|loss)(?![a-z])"
)
_EVALUATION_START = re.compile(trainer.EVALUATION_START, re.IGNORECASE)
_RUNTIME_TOLERANCE: Ratio = 0.05  # between a bar's clock and the Trainer's
_MAX_RANK_LAG: Seconds = 2.0
_MAX_NESTING = 8
_MAX_NAME_LENGTH = 60
_MIN_COUNTED_STEPS = 5  # to compare with a bar's count, since its metrics lag by a step or two
_MIN_TRAINING_TIME: Seconds = 10.0  # an anonymous bar that ends sooner is taken for set-up work
_MIN_TRAINING_STEPS = 10  # an unstarted bar with fewer may count epochs or files


@dataclass(slots=True, eq=False)
class ProgressBar:
    """One run of a progress bar from its start.

    Fields:
        total: 0 if it is unknown.
        line_number: Where it first appears.
        is_training: Whether the log shows that it is the training loop's. None if it does not say.
        name: Its latest description.
        names_other_work: Whether it has a description that does not mention training.
        epoch: Its number, if the bar runs over one epoch as Lightning's does.
        is_of_megatron: Whether it is of one of NeMo's Megatron models.
        global_steps: The optimizer steps that its metrics show, by its own count.
        timers: The times that NeMo's timer shows, by the same count.
    """

    total: int
    line_number: int
    is_training: bool | None = None
    name: str = ""
    names_other_work: bool = False
    epoch: int | None = None
    is_of_megatron: bool = False
    global_steps: dict[int, int] = field(default_factory=dict)
    timers: dict[int, Seconds] = field(default_factory=dict)
    updates: dict[int, BarUpdate] = field(default_factory=dict)
    latest: BarUpdate = BarUpdate(0, 0.0, 0.0)  # noqa: RUF009 - immutable

    @property
    def is_measurable(self) -> bool:
        """Whether it shows enough steps. In a file, Rich prints only the end of an epoch."""
        is_long_epoch = self.epoch is not None and self.latest.step >= _MIN_TRAINING_STEPS
        return len(self.updates) > 1 or is_long_epoch

    @property
    def counts_microbatches(self) -> bool:
        """Whether it advances with each micro-batch instead of each optimizer step."""
        if self.epoch is None:
            return False
        if self.global_steps:
            # An evaluation may advance the count too, but only between a few steps.
            counts = {
                step: count for count, step in sorted(self.global_steps.items(), reverse=True)
            }
            if max(counts) - min(counts) >= _MIN_COUNTED_STEPS:
                pairs = pairwise(sorted(counts))
                return round(median((counts[b] - counts[a]) / (b - a) for a, b in pairs)) > 1
        return not self.is_of_megatron

    @property
    def is_finished(self) -> bool:
        """Whether it has reached its total."""
        return self.latest.step == self.total

    @property
    def duration(self) -> Seconds:
        """The time that it took, or will take at its mean rate."""
        return self.latest.elapsed * max(self.total / max(self.latest.step, 1), 1)

    def took(self, runtimes: Sequence[Seconds]) -> bool:
        """Return whether the bar has finished in about one of the `runtimes`."""
        return self.is_finished and any(
            abs(self.latest.elapsed - runtime) <= _RUNTIME_TOLERANCE * runtime + 1
            for runtime in runtimes
        )


@dataclass(slots=True)
class ProgressBars:
    """Collects the progress bars of one job's log, line by line.

    Fields:
        ignored_names: The descriptions of the bars that are not in `bars`, in their order.
    """

    bars: list[ProgressBar] = field(default_factory=list)
    ignored_names: dict[str, None] = field(default_factory=dict)
    _open_bars: list[ProgressBar] = field(default_factory=list)  # outermost first
    _is_evaluation_next: bool = False
    _unstarted_totals: set[int] = field(default_factory=set)  # of bars without a description

    def parse_line(self, line: str, line_number: int) -> bool:
        """Record a bar's update or a hint at a bar's purpose; return whether the line has a bar."""
        bar_line = parse_bar_line(line)
        if bar_line and _NON_TRAINING_BAR.search(bar_line.head):
            self.ignored_names[_get_name(bar_line)] = None
        elif bar_line:
            bar = self._add_update(bar_line, line_number)
            bar.name = _get_name(bar_line)
            bar.names_other_work = bool(bar.name) and not _TRAINING_WORD.search(line)
            if bar.epoch != bar_line.epoch:  # it runs on through the epochs, unlike Lightning's
                bar.epoch = None
            bar.is_of_megatron |= nemo.is_megatron_bar(line)
            if (global_step := nemo.parse_global_step(line)) is not None:
                bar.global_steps[bar_line.update.step] = global_step
            if time := nemo.parse_timer(line):
                bar.timers[bar_line.update.step] = time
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
        return bar_line is not None

    def _add_update(self, line: BarLine, line_number: int) -> ProgressBar:
        update = line.update
        bar = next((bar for bar in reversed(self._open_bars) if _extends(bar, line)), None)
        if bar is None:
            is_training = False if self._is_evaluation_next else None
            bar = ProgressBar(line.total, line_number, is_training, epoch=line.epoch)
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
        epochs = [bar for bar in bars if bar.epoch is not None]
        bars = certain or self._guess_training_bars(epochs or bars)
        return _select_epochs([bar for bar in bars if bar.is_measurable])

    def list_named_bars(self) -> list[ProgressBar]:
        """Return the bars whose names mention neither training nor any other known work."""
        bars = [bar for bar in self.bars if bar.names_other_work and bar.is_training is not False]
        return [bar for bar in bars if not _OTHER_WORK.search(bar.name)]

    def find_named_training_bars(self) -> list[ProgressBar]:
        """Return the bars of a loop that has a name of its own, if no other bar may be training."""
        if any(bar.is_training is not False and not bar.names_other_work for bar in self.bars):
            return []
        bars = self.list_named_bars()
        # A name may hold a counter or a metric.
        if len({re.sub(r"[\d\W]", "", bar.name) for bar in bars}) > 1:
            return []
        return [bar for bar in self._guess_training_bars(bars) if bar.is_measurable]

    def list_rejected_names(self) -> list[str]:
        """Return the descriptions that do not mention training."""
        names = [*self.ignored_names, *(bar.name for bar in self.bars if bar.names_other_work)]
        return list(filter(None, names))

    def _guess_training_bars(self, bars: Sequence[ProgressBar]) -> list[ProgressBar]:
        """Choose among bars of unknown purpose; none if the log ends as the training begins."""
        unstarted_totals = self._unstarted_totals - {bar.total for bar in self.bars}
        if not bars or max(unstarted_totals, default=0) >= _MIN_TRAINING_STEPS:
            return []
        # A shorter bar after the longest is its evaluation. One before it may be the training.
        longest = max(bars, key=lambda bar: bar.duration)
        if not any(bar.is_measurable for bar in bars if bar.total == longest.total):
            return []
        num_before = bars.index(longest)
        return [
            bar
            for k, bar in enumerate(bars)
            if bar.total == longest.total
            or (k < num_before and bar.latest.elapsed >= _MIN_TRAINING_TIME)
        ]


def _get_name(line: BarLine) -> str:
    """Return a bar's description, without most of what was printed before it on its line."""
    return line.description[-_MAX_NAME_LENGTH:].strip(" :")


def _select_epochs(bars: Sequence[ProgressBar]) -> list[ProgressBar]:
    """Keep one epoch of each run: the last of those that got furthest, which has no warm-up."""
    selected: list[ProgressBar] = []
    last_epoch = None
    for bar in bars:
        if last_epoch is None or bar.epoch is None or bar.epoch <= last_epoch:
            selected.append(bar)
        elif bar.latest.step >= selected[-1].latest.step:
            selected[-1] = bar
        last_epoch = bar.epoch
    return selected


def _extends(bar: ProgressBar, line: BarLine) -> bool:
    """Return whether an update belongs to a bar; another rank may repeat an earlier one."""
    latest = bar.latest
    update = line.update
    if bar.epoch not in {None, line.epoch} and update.step <= latest.step:
        return False
    if line.total != bar.total or update.elapsed < latest.elapsed - _MAX_RANK_LAG:
        return False
    is_repeat = latest.step < bar.total and update.elapsed <= latest.elapsed
    return update.step >= latest.step or is_repeat
