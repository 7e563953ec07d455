"""Look up sections of a score file and collect its errors with line and column."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from rehearsal.calibration.score_files.kernel_plan import KERNEL_KEYS, is_kernel_plan
from rehearsal.calibration.score_files.records import QUANTITIES
from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.planning.tables.key_aliases import canonical_key
from rehearsal.simulator.planning.tables.section_registry import plan_keys
from rehearsal.simulator.planning.tables.value_types import format_value
from rehearsal.simulator.planning.text.suggestions import format_choices
from rehearsal.simulator.planning.text.toml_positions import KeyPath, build_key_locator


@dataclass(slots=True)
class IssueCollector:
    """Collects the validation errors of one TOML file, with their lines and columns."""

    text: str
    issues: list[PlanIssue] = field(default_factory=list)

    def add(self, path: KeyPath, message: str, hint: str = "") -> None:
        """Record an issue with the key at `path`."""
        (line, column), _ = build_key_locator(self.text)(path)
        key = ".".join(segment for segment in path if isinstance(segment, str))
        self.issues.append(PlanIssue(key, message, hint, line, column))


@dataclass(slots=True)
class ParseContext:
    """A score file that is being parsed: its path, its content and its issues."""

    source: str
    mapping: Mapping[str, Any]
    collector: IssueCollector

    def add_issue(self, path: KeyPath, message: str, hint: str = "") -> None:
        """Record an issue with the key at `path`."""
        self.collector.add(path, message, hint)

    def add_issue_at(self, location: str, key: str, message: str, hint: str = "") -> None:
        """Record an issue with the row at `location`, given as file:line:column."""
        self.collector.issues.append(PlanIssue(key, message, hint, override=location))

    def get_table(self, path: KeyPath) -> dict[str, Any]:
        """Return the TOML table at key path `path`, or an empty dict if it is missing."""
        value: Any = self.mapping
        for path_part in path:
            empty: Any = {}
            value = value.get(path_part, empty) if isinstance(value, dict) else value[path_part]
        if isinstance(value, dict):
            return value
        self.add_issue(path, f"must be a table, got {format_value(value)}")
        return {}

    def check_keys(self, table: Iterable[str], allowed: tuple[str, ...], path: KeyPath) -> None:
        """Report each key of the TOML section at `path` that is not in `allowed`."""
        for key in table:
            if key not in allowed:
                self.add_issue(
                    (*path, key), f"unknown key {format_value(key)}", format_choices(key, allowed)
                )

    def check_plan_key(self, name: str, path: KeyPath) -> str:
        """Return the plan key that a dotted key or alias stands for; report it if there is none."""
        key = canonical_key(name)
        allowed, plan = plan_keys(), self.mapping.get("plan")
        if isinstance(plan, dict) and is_kernel_plan(plan):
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
