"""`simulate init`: write an example plan to start from."""

# ruff: noqa: PLC0415 - lazy imports keep start-up fast

from __future__ import annotations

from pathlib import Path

import click

from rehearsal.simulator.cli.command_io import report_write

_EXAMPLES_DIR = Path(__file__).parents[2] / "plans"
_DEFAULT_EXAMPLE = "llama3-70b-64gpu"  # the job of the README and the tutorial


@click.command()
@click.argument("name", required=False)
@click.option("--list", "is_list", is_flag=True, help="List the available examples and exit.")
def init(name: str | None, is_list: bool) -> None:
    """Write an example plan to the current directory."""
    examples = {path.stem: path for path in sorted(_EXAMPLES_DIR.glob("*.toml"))}
    if is_list:
        if name:
            raise click.UsageError("--list does not take an example name")
        from rehearsal.simulator.output.reporting.catalogue_listing import catalog

        click.echo(catalog("examples").text())
        return
    stem = _DEFAULT_EXAMPLE if name is None else name.removesuffix(".toml")
    if stem not in examples:
        from rehearsal.simulator.planning.text.suggestions import closest_name

        closest = closest_name(stem, examples)
        suggestion = f"did you mean '{closest}'? " if closest else ""
        raise click.UsageError(
            f"unknown example '{name}'; {suggestion}`simulate init --list` lists the examples"
        )
    plan = Path(f"{stem}.toml")
    if plan.exists() or plan.is_symlink():
        raise click.UsageError(f"{plan} already exists and was not overwritten")
    for file in _referenced_files(examples[stem]):
        _copy_example_file(file)
    _copy_example_file(examples[stem])
    click.echo(f"next: simulate {plan}", err=True)


def _referenced_files(plan: Path) -> list[Path]:
    """Return the bundled files that an example plan refers to, such as calibration profiles."""
    text = plan.read_text("utf-8")
    return [
        path
        for path in sorted(_EXAMPLES_DIR.rglob("*.*"))
        if path != plan and path.relative_to(_EXAMPLES_DIR).as_posix() in text
    ]


def _copy_example_file(source: Path) -> None:
    """Copy a bundled file to the current directory, never overwriting a file."""
    target_path = source.relative_to(_EXAMPLES_DIR)
    content = source.read_bytes()
    if target_path.is_file():
        if target_path.read_bytes() != content:
            click.echo(
                (f"kept the existing {target_path}, which differs from the example's version"),
                err=True,
            )
        return
    with report_write(target_path):
        target_path.parent.mkdir(exist_ok=True)
        with target_path.open("xb") as file:  # fails if the file appeared in the meantime
            file.write(content)
