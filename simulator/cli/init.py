"""`simulate init`: an example plan to begin with."""

# ruff: noqa: PLC0415 - bodies import what they need when they run

from __future__ import annotations

from pathlib import Path

import click

from rehearsal.simulator.cli.plans_and_results import announced

_PLANS = Path(__file__).parents[2] / "plans"
_DEFAULT = "llama3-70b-64gpu"  # the job of the README and the tutorial


@click.command()
@click.argument("name", required=False)
@click.option("--list", "is_list", is_flag=True, help="List the available examples and exit.")
def init(name: str | None, is_list: bool) -> None:
    """Write an example plan to the current directory."""
    examples = {path.stem: path for path in sorted(_PLANS.glob("*.toml"))}
    if is_list:
        if name:
            raise click.UsageError("--list does not take an example name")
        click.echo(_titles(examples))
        return
    stem = _DEFAULT if name is None else name.removesuffix(".toml")
    if stem not in examples:
        from rehearsal.simulator.planning.text.hints import nearest

        near = nearest(stem, examples)
        guess = f"did you mean '{near}'? " if near else ""
        raise click.UsageError(
            f"unknown example '{name}'; {guess}`simulate init --list` lists the examples"
        )
    plan = Path(f"{stem}.toml")
    if plan.exists() or plan.is_symlink():
        raise click.UsageError(f"{plan} already exists and was not overwritten")
    for file in _named_in(examples[stem]):
        _copy(file)
    _copy(examples[stem])
    click.echo(f"next: simulate {plan}", err=True)


def _titles(examples: dict[str, Path]) -> str:
    """A line for each example: its name and its title."""
    import tomllib

    from rehearsal.simulator.output.reporting.columns import aligned

    rows = [
        (name, tomllib.loads(path.read_text("utf-8"))["title"]) for name, path in examples.items()
    ]
    return "\n".join(aligned([("name", "title"), *rows], num_left=2))


def _named_in(plan: Path) -> list[Path]:
    """Files that a plan needs beside it: profiles, and the schema for editors."""
    text = plan.read_text("utf-8")
    return [
        path
        for path in sorted(_PLANS.rglob("*.*"))
        if path != plan and path.relative_to(_PLANS).as_posix() in text
    ]


def _copy(source: Path) -> None:
    """Write a shipped file to its place in this folder, unless one is there."""
    target = source.relative_to(_PLANS)
    content = source.read_bytes()
    if target.is_file():
        if target.read_bytes() != content:
            click.echo(
                (f"kept the existing {target}, which differs from the example's version"), err=True
            )
        return
    with announced(target):
        target.parent.mkdir(exist_ok=True)
        with target.open("xb") as file:  # never over what came in the meantime
            file.write(content)
