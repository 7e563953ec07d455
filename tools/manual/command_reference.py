"""Generate docs/commands.md from the click commands."""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from inspect import cleandoc

import click

from rehearsal.simulator.cli.commands import cli

_INTRODUCTION = """\
# Command reference

Which commands are there, and which options does each take? These commands print the answer, from \
which `make regenerate` writes this page:

```sh
simulate --help
simulate scale --help
```

`simulate PLAN.toml` is short for `simulate predict PLAN.toml`. Results go to stdout; \
progress, notes and errors go to stderr. Every command accepts `--help`, and \
`--version` without a command prints the version.
"""


def command_reference() -> str:
    """Return a Markdown page with the usage and options of every command."""
    lines = [_INTRODUCTION, "| command | purpose |", "| --- | --- |"]
    for name, command in cli.commands.items():
        summary = _help_paragraphs(command)[0]
        lines.append(f"| [{name}](#simulate-{name}) | {_escape_cell(summary)} |")
    for name, command in cli.commands.items():
        lines += ["", *_iter_command_section(name, command)]
    return "\n".join([*lines, ""])


def _iter_command_section(name: str, command: click.Command) -> Iterator[str]:
    context = click.Context(command, info_name=name)
    usage = " ".join(command.collect_usage_pieces(context))
    yield f"## simulate {name}\n\n```text\nsimulate {name} {usage}\n```"
    yield from (f"\n{paragraph}" for paragraph in _help_paragraphs(command))
    yield "\n| option | description |\n| --- | --- |"
    for option in command.params:
        record = option.get_help_record(context)  # None for hidden options
        if record and isinstance(option, click.Option):
            flags, description = record
            yield f"| `{_escape_cell(flags)}` | {_escape_cell(description)} |"


def _help_paragraphs(command: click.Command) -> list[str]:
    paragraphs = cleandoc(command.help or "").split("\n\n")
    return [" ".join(paragraph.split()) for paragraph in paragraphs]


def _escape_cell(text: str) -> str:
    return " ".join(text.split()).replace("|", r"\|")


if __name__ == "__main__":
    argparse.ArgumentParser(description=__doc__).parse_args()
    click.echo(command_reference(), nl=False)
