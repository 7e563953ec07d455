"""A click group that runs `predict` when its first argument is a plan file."""

from __future__ import annotations

import os
from difflib import get_close_matches
from pathlib import Path
from typing import NoReturn

import click
from typing_extensions import override

DEFAULT_COMMAND = "predict"
# Command names from other tools, for suggestions.
_SYNONYMS = {"sweep": "scale", "lint": "check", "simulate": "predict", "show": "list"}


class DefaultCommandGroup(click.Group):
    """A command group that defaults to `predict` for a plan file."""

    @override
    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Insert `predict` before a plan file or one of its options."""
        group_options = {name for param in self.get_params(ctx) for name in param.opts}
        if args and args[0] not in self.commands and args[0] not in group_options:
            if args[0].startswith("-") or _is_file_name(args[0]):
                args.insert(0, DEFAULT_COMMAND)
            else:
                self.fail_unknown_command(ctx, args[0])
        return super().parse_args(ctx, args)

    def fail_unknown_command(self, ctx: click.Context, word: str) -> NoReturn:
        """Report that `word` is no command, and suggest the closest one."""
        commands_by_word = {**{name: name for name in self.commands}, **_SYNONYMS}
        matches = get_close_matches(word, commands_by_word, n=1)
        suggestion = f"; did you mean '{commands_by_word[matches[0]]}'?" if matches else ""
        ctx.fail(f"'{word}' is neither a plan file nor a command{suggestion}")

    @override
    def format_usage(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Show the usage lines for both `simulate PLAN.toml` and `simulate COMMAND`."""
        formatter.write_usage(ctx.command_path, "PLAN.toml [OPTIONS]")
        formatter.write_usage(ctx.command_path, "COMMAND [ARGS]...", prefix="       ")


def _is_file_name(word: str) -> bool:
    return word.endswith(".toml") or os.sep in word or Path(word).exists()
