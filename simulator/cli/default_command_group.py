"""A click group that runs `predict` for a plan file, and lists its commands by task."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping, Sequence
from itertools import chain
from pathlib import Path
from typing import Any

import click
from typing_extensions import override

from rehearsal.parsing.name_matching import closest_name
from rehearsal.simulator.planning.examples import find_example_plans

DEFAULT_COMMAND = "predict"
# Command names from other tools, for suggestions.
_SYNONYMS = {"sweep": "scale", "lint": "check", "simulate": "predict", "show": "list"}


class DefaultCommandGroup(click.Group):
    """A command group that defaults to `predict` for a plan file."""

    def __init__(self, tasks: Mapping[str, Sequence[click.Command]], **options: Any) -> None:
        super().__init__(commands=[*chain(*tasks.values())], **options)
        self._commands_by_task = tasks

    @override
    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Insert `predict` before a plan file or one of its options."""
        group_options = {name for param in self.get_params(ctx) for name in param.opts}
        if args and args[0] not in self.commands and args[0] not in group_options:
            if not (args[0].startswith("-") or _names_plan(args[0])):
                suggestion = self._suggest_command(args[0])
                ctx.fail(f"'{args[0]}' is neither a plan file nor a command{suggestion}")
            args.insert(0, DEFAULT_COMMAND)
        return super().parse_args(ctx, args)

    def _suggest_command(self, word: str) -> str:
        closest = closest_name(word, [*self.commands, *_SYNONYMS])
        return f"; did you mean '{_SYNONYMS.get(closest, closest)}'?" if closest else ""

    @override
    def format_usage(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Show the usage lines for both `simulate PLAN.toml` and `simulate COMMAND`."""
        formatter.write_usage(ctx.command_path, "PLAN.toml [OPTIONS]")
        formatter.write_usage(ctx.command_path, "COMMAND [ARGS]...", prefix="       ")

    @override
    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the commands by task, each with its whole summary."""
        width = max(map(len, self.commands))
        for task, commands in self._commands_by_task.items():
            rows = [(f"{c.name:{width}}", c.get_short_help_str(sys.maxsize)) for c in commands]
            with formatter.section(f"{task} Commands"):
                formatter.write_dl(rows)


def _names_plan(word: str) -> bool:
    is_path = word.endswith(".toml") or os.sep in word or Path(word).exists()
    return is_path or word in find_example_plans()
