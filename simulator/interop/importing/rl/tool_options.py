"""Read an RL job's options by plan key, with the names and defaults in its tool's record."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.interop.importing.megatron.command_options import CommandOptions
from rehearsal.simulator.interop.importing.plan_builder import PlanBuilder
from rehearsal.simulator.interop.importing.tracked_settings import TrackedSettings
from rehearsal.simulator.interop.importing.value_parsing import parse_int
from rehearsal.simulator.interop.importing.versions import Releases, list_records
from rehearsal.simulator.planning.libraries.tool_record import Tool


class ToolOptions:
    """The options of a job, by the keys of its tool's `option_names`.

    A getter returns the default of an unset option, and None if the tool has no such option.

    Args:
        releases: Those that the job may run. The newest gives the defaults.
    """

    def __init__(
        self,
        settings: TrackedSettings,
        tool: Tool,
        builder: PlanBuilder,
        releases: Releases | None = None,
    ) -> None:
        self.settings = settings
        self.builder = builder
        self.releases = releases or Releases()
        self.records = list_records(tool, self.releases)
        self.tool = self.records[0]

    def get_int(self, key: str) -> int | None:
        """Return an option as a positive integer."""
        return self.settings.get_int(*self._list_names(key)) or self.tool.get_default(key)

    def get_float(self, key: str) -> float | None:
        """Return an option as a number."""
        value = self.settings.get_float(*self._list_names(key))
        return self.tool.get_default(key) if value is None else value

    def get_bool(self, key: str) -> bool | None:
        """Return an option as a boolean."""
        value = self.settings.get_bool(*self._list_names(key))
        return self.tool.get_default(key) if value is None else value

    def get_text(self, key: str) -> str:
        """Return an option in lower case; empty if it has no value."""
        return self.settings.get_text(*self._list_names(key)) or self.tool.get_default(key) or ""

    def get_raw(self, key: str) -> Any:
        """Return an option as the job states it."""
        value = self.settings.get_raw(*self._list_names(key))
        return self.tool.get_default(key) if value is None else value

    def get_count(self, key: str) -> int:
        """Return an option as a positive integer, or record a plan error if it is none."""
        count = self.get_int(key)
        stated = parse_int(self.get_raw(key))
        if count is None or (stated is not None and stated < 1):
            problem = "is missing or unknown" if stated is None else f"is {stated}"
            name = self.describe(key).partition(" = ")[0]
            self.builder.issues.append(
                PlanIssue(name, problem, "allowed: an integer of at least 1")
            )
        return count or 1

    def is_stated(self, key: str) -> bool:
        """Return whether the job sets an option."""
        return any(name in self.settings.values for name in self._list_names(key))

    def describe(self, key: str) -> str:
        """Format an option as `name = value` for messages."""
        return self.settings.describe(*self._list_names(key))

    def set(self, key: str, value: Any) -> None:
        """Set an option's plan key; as a guess if it is a default that depends on the release."""
        plan_key = key.partition("=")[0]
        earlier = self.find_earlier(lambda record: record.get_default(key))
        if earlier is None or self.is_stated(key):
            self.builder.set(plan_key, value)
            return
        remark = (
            f"the job names no version, and {earlier.family} {earlier.version} has"
            f" {earlier.option_names[key].rpartition('.')[2]} = {earlier.get_default(key)}"
        )
        self.builder.guess(plan_key, value, remark)

    def find_earlier(self, get_property: Callable[[Tool], object]) -> Tool | None:
        """Return the newest record that the job may run and that differs in a property."""
        assumed = get_property(self.tool)
        return next((record for record in self.records if get_property(record) != assumed), None)

    def warn_if_above_one(self, key: str, reason: str) -> None:
        """Warn about an option that exceeds 1."""
        if (self.get_int(key) or 1) > 1:
            self.builder.warn(self.describe(key), reason)

    def _list_names(self, key: str) -> tuple[str, ...]:
        names = self.tool.option_names
        accepted = names.accepted(key) if key in names.names else ()
        return tuple(name.replace("-", "_") for name in accepted)


def consume_with_flags(command: CommandOptions, flag_pattern: re.Pattern[str]) -> dict[str, Any]:
    """Return a command's unread options. A flag is true, even if a word like `$MORE` follows."""
    flags = list(filter(flag_pattern.search, command.unread_names()))
    command.has(*flags)
    return {name.replace("-", "_"): True for name in flags} | command.consume_unread()
