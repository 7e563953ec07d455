"""The record of everything that an answer says besides its table.

Code that learns something about a plan returns a `Finding`. Only the renderers in
`output/findings/` read its words; all other code decides by its fields.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field, replace
from typing import Any, Literal

from rehearsal.units import Bytes, Ratio, Seconds

Severity = Literal["answer", "warning", "notice", "detail"]

KINDS: dict[str, Severity] = {
    # The lines above the table.
    "caution": "answer",  # why the rows cannot be compared as they are
    "verdict": "answer",  # the outcome in a few words, where no row is the answer
    "threshold": "answer",  # the value at which a limit is met, or the winner changes
    "best": "answer",
    "runner-up": "answer",  # the winner's closest or plainest rival, and how sure the order is
    "break-even": "answer",  # the price up to which an offer is the cheapest
    "yours": "answer",  # the user's own plan against the winner
    "scaling": "answer",  # what more GPUs give
    "change": "answer",  # a figure before and after
    "reason": "answer",  # the figure of the prediction that explains the lines above
    "profile": "answer",  # what a calibration changes
    # What may make that answer wrong, or not the best.
    "incomplete": "warning",  # work that was interrupted, or hit a limit
    "invalid": "warning",  # a plan that cannot run
    "memory": "warning",  # a plan that is OOM, or close to it
    "warning": "warning",
    "cause": "warning",  # what could explain a measured time
    "remedy": "warning",  # a change with which a plan runs or fits
    "option": "warning",  # a change that is faster or cheaper
    "needs": "warning",  # software or settings without which the figures do not hold
    "guessed": "warning",  # a value that an import did not find
    "dropped": "warning",  # a setting of the job that the plan does not model
    "unused": "warning",  # a key of the plan that has no effect
    "assumed": "warning",  # a value that the user did not state
    # What a reader needs to use the answer.
    "budget": "notice",
    "note": "notice",
    "legend": "notice",  # what a column or a mark of the table means
    "next step": "notice",
}
"""The severity of each kind of finding. A kind is also its label, and this is their order."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Effect:
    """What a plan would predict with the overrides of a finding; None for an unknown figure.

    Fields:
        step_time_s, memory_peak_bytes, cost_usd: the figures with the overrides.
        time_ratio, memory_ratio, cost_ratio: each of them ÷ that without the overrides. With
            `[run]`, the time also counts a change in the number of steps.
        status, fits: the verdict with the overrides, as in `Result`.
        changes_verdict: whether that verdict is another than without them.
        changes_winner: whether another row could be the best with them.
        is_estimate: whether time and cost are estimated, as on a large topology graph.
    """

    step_time_s: Seconds | None = None
    time_ratio: Ratio | None = None
    memory_peak_bytes: Bytes | None = None
    memory_ratio: Ratio | None = None
    cost_usd: float | None = None
    cost_ratio: Ratio | None = None
    status: str | None = None
    fits: str | None = None
    changes_verdict: bool = False
    changes_winner: bool = False
    is_estimate: bool = False


def changes_decision(effect: Effect, ranges: Mapping[str, tuple[Ratio, Ratio]]) -> bool:
    """Return whether an effect changes the winner, the verdict, or a figure by more than its range.

    Args:
        ranges: The two ends of each figure that the answer is about, as factors on it. The figures
            are named `time`, `memory` and `cost`.

    >>> changes_decision(Effect(time_ratio=1.3), {"time": (0.8, 1.6)})
    False
    >>> changes_decision(Effect(time_ratio=0.7), {"time": (0.8, 1.6)})
    True
    """
    if effect.changes_verdict or effect.changes_winner:
        return True
    ratios = {"time": effect.time_ratio, "memory": effect.memory_ratio, "cost": effect.cost_ratio}
    return any(not low <= (ratios[name] or 1.0) <= high for name, (low, high) in ranges.items())


@dataclass(frozen=True, slots=True)
class Finding:
    """One line of an answer: a conclusion, warning, assumption, remedy, guess or next step.

    Fields:
        kind: its label in a report, such as `best`, `invalid`, `assumed` or `next step`.
        text: the statement in words, without the overrides, their effect and the command.
        key: the dotted plan key that it is about; empty if there is none.
        rows: the indices of the result's `rows` that it concerns; empty if it concerns them all.
        where: those rows in words.
        figures: the numbers that `text` states, by name and in SI base units.
        overrides: a change of the plan, as for `Plan.replace`; None unsets a key.
        effect: what the plan would predict with the overrides.
        details: further lines, such as the same change in the options of a library.
        command: a command or an option that acts on it. Without an effect, it has the overrides.
        is_relevant: whether it belongs on the screen. If not, `--explain` shows it.
        plan: the plan to which the overrides apply.
    """

    kind: str
    text: str
    _: KW_ONLY
    key: str = ""
    rows: tuple[int, ...] = ()
    where: str = ""
    figures: Mapping[str, float] = field(default_factory=dict)
    overrides: Mapping[str, Any] = field(default_factory=dict)
    effect: Effect | None = None
    details: tuple[str, ...] = ()
    command: str = ""
    is_relevant: bool = True
    plan: Any = field(default=None, compare=False, repr=False)

    def __post_init__(self) -> None:
        """Check what a renderer and `apply` rely on."""
        assert self.kind in KINDS, f"{self.kind!r} is not a kind of finding"
        assert self.plan is not None or not self.overrides, "overrides need their plan"

    @property
    def severity(self) -> Severity:
        """`answer`, `warning` (it could change the decision), `notice`, or `detail` (it cannot)."""
        return KINDS[self.kind] if self.is_relevant else "detail"

    def apply(self) -> Any:
        """Return its plan with its overrides, ready for `simulate` or `save`.

        Raises:
            ValueError: it has no overrides.
        """
        if not self.overrides:
            raise ValueError(f"this finding of the kind {self.kind!r} has no overrides to apply")
        return self.plan.replace(dict(self.overrides))


def merge_findings(
    findings: Iterable[Finding], name_rows: Callable[[Sequence[int]], str] | None = None
) -> list[Finding]:
    """Join the findings that differ only in their rows, and sort all by their kind.

    A finding with an effect replaces the same one without it.

    Args:
        name_rows: Gives the `where` of a finding below the table that has rows but no `where`.
    """
    listed = list(findings)
    weighed = {(each.kind, each.key, each.text) for each in listed if each.effect}
    groups: dict[str, list[Finding]] = {}
    for finding in listed:
        if finding.effect is None and (finding.kind, finding.key, finding.text) in weighed:
            continue
        content = replace(finding, rows=(), where="", is_relevant=True)
        # Overrides may hold lists and tables, so a finding has no hash.
        groups.setdefault(repr(content), []).append(finding)
    merged = [_join_rows(group) for group in groups.values()]
    if name_rows:
        merged = [_name_rows(finding, name_rows) for finding in merged]
    order = list(KINDS)
    return sorted(merged, key=lambda finding: order.index(finding.kind))


def _join_rows(group: Sequence[Finding]) -> Finding:
    is_relevant = any(finding.is_relevant for finding in group)
    if any(not (finding.rows or finding.where) for finding in group):  # one holds for all rows
        return replace(group[0], rows=(), where="", is_relevant=is_relevant)
    rows = dict.fromkeys(row for finding in group for row in finding.rows)
    names = dict.fromkeys(finding.where for finding in group if finding.where)
    return replace(group[0], rows=tuple(rows), where="; ".join(names), is_relevant=is_relevant)


def _name_rows(finding: Finding, name_rows: Callable[[Sequence[int]], str]) -> Finding:
    if finding.where or not finding.rows or KINDS[finding.kind] == "answer":
        return finding
    return replace(finding, where=name_rows(finding.rows))
