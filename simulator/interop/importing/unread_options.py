"""Explain why an option that no importer has read is ignored, and warn if that may matter."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import NamedTuple

from rehearsal.simulator.interop.importing.plan_builder import (
    REASON_UNRECOGNIZED,
    PlanBuilder,
    find_reason,
)


class UnreadOptions(NamedTuple):
    """The options of a group of tools that have no plan key.

    Both tables give space-separated glob patterns for each reason: of names, or of `name=value` in
    lower case.

    Fields:
        unmodelled: Options that change time or memory unless they are off.
        harmless: Options that change neither. A pattern must not match any option that does.
        structural_switch: A regular expression for the other switches that get a warning even in a
            log, which mostly prints defaults.
    """

    unmodelled: Mapping[str, str]
    harmless: Mapping[str, str]
    structural_switch: str = ""

    def report(self, name: str, line: str, builder: PlanBuilder, *, is_printed: bool) -> None:
        """Record an option, which `line` shows as `name = value` or as `--name value`."""
        value = line.lower().partition(" ")[2].removeprefix("= ")
        harmless_reason = find_reason(name, self.harmless, value)
        if reason := find_reason(name, self.unmodelled, value):
            is_value_listed = not find_reason(name, self.unmodelled)
            if is_value_listed or value not in {"false", "0", "0.0"}:
                builder.warn(line, reason)
                return
            harmless_reason = "switched off"
        if is_printed:
            is_structural = self.structural_switch and re.search(self.structural_switch, name)
            if is_structural and value in {"", "true"} and not harmless_reason:
                builder.warn(line, REASON_UNRECOGNIZED)
        elif harmless_reason or value == "false":
            builder.ignore(line, harmless_reason or "switched off")
        else:
            builder.warn(line, REASON_UNRECOGNIZED)
