"""Collect the errors of a score file, with their lines and columns."""

from __future__ import annotations

from dataclasses import dataclass, field

from rehearsal.calibration.score_files.kernel_plan import KERNEL_KEYS, is_kernel_plan
from rehearsal.calibration.score_files.records import QUANTITIES
from rehearsal.calibration.score_files.schema import ScoreTables
from rehearsal.parsing.name_matching import format_choices
from rehearsal.parsing.toml_section import format_value
from rehearsal.parsing.validation_errors import KeyIssue
from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.key_aliases import canonical_key
from rehearsal.simulator.planning.sections.section_registry import plan_keys
from rehearsal.simulator.planning.text.toml_positions import KeyPath, build_key_locator


def locate_issue(issue: KeyIssue, text: str) -> PlanIssue:
    """Return an issue with the line and column of its key in the TOML `text`."""
    (line, column), _ = build_key_locator(text)(issue.path)
    key = ".".join(segment for segment in issue.path if isinstance(segment, str))
    return PlanIssue(key, issue.problem, issue.hint, line, column)


@dataclass(slots=True)
class ParseContext:
    """A score file that is being parsed: its path, its content and its issues."""

    source: str
    text: str
    tables: ScoreTables
    issues: list[PlanIssue] = field(default_factory=list)

    def add_issue(self, path: KeyPath, message: str, hint: str = "") -> None:
        """Record an issue with the key at `path`."""
        self.issues.append(locate_issue(KeyIssue(path, message, hint), self.text))

    def add_issue_at(self, location: str, key: str, message: str, hint: str = "") -> None:
        """Record an issue with the row at `location`, given as file:line:column."""
        self.issues.append(PlanIssue(key, message, hint, override=location))

    def check_plan_key(self, name: str, path: KeyPath) -> str:
        """Return the plan key that a dotted key or alias stands for; report it if there is none."""
        key = canonical_key(name)
        allowed = plan_keys()
        if is_kernel_plan(self.tables.plan):
            allowed = (*allowed, *KERNEL_KEYS)
        if key not in allowed:
            hint = format_choices(key, allowed, "`simulate schema`")
            if key in KERNEL_KEYS:
                hint = "add the table [plan.kernel]"
            self.add_issue(path, f"{format_value(key)} is not a plan key", hint)
        return key

    def check_quantity(self, name: str, path: KeyPath) -> bool:
        """Return whether `name` is a known quantity, and report it if not."""
        if name in QUANTITIES:
            return True
        hint = format_choices(name, list(QUANTITIES))
        self.add_issue(path, f"{format_value(name)} is not a predicted quantity", hint)
        return False
