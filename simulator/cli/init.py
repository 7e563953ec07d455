"""`simulate init`: write an example plan or notebook to start from."""

# ruff: noqa: PLC0415 - lazy imports keep start-up fast

from __future__ import annotations

from pathlib import Path

import click

from rehearsal.simulator.cli.command_io import report_write
from rehearsal.simulator.planning.examples import PLANS_DIR, find_example_plans, find_notebooks

_DEFAULT_EXAMPLE = "llama3-70b-64gpu"  # the job of the README and the tutorial


@click.command()
@click.argument("name", required=False)
@click.option("--list", "is_list", is_flag=True, help="List the available examples and exit.")
def init(name: str | None, is_list: bool) -> None:
    """Write an example plan or a notebook to the current directory."""
    if is_list:
        if name:
            raise click.UsageError("--list does not take an example name")
        click.echo(_format_examples())
        return
    examples = find_example_plans() | find_notebooks()
    stem = _DEFAULT_EXAMPLE if name is None else name.removesuffix(".toml").removesuffix(".ipynb")
    if stem not in examples:
        from rehearsal.parsing.name_matching import closest_name

        closest = closest_name(stem, examples)
        suggestion = f"did you mean '{closest}'? " if closest else ""
        raise click.UsageError(
            f"unknown example '{name}'; {suggestion}`simulate init --list` lists the examples"
        )
    source = examples[stem]
    target = Path(stem + source.suffix)
    if target.exists() or target.is_symlink():
        raise click.UsageError(f"{target} already exists and was not overwritten")
    is_plan = source.suffix == ".toml"
    if is_plan:
        for file in _referenced_files(source):
            _copy_example_file(file, file.relative_to(PLANS_DIR))
    _copy_example_file(source, target)
    click.echo(f"next: {'simulate' if is_plan else 'jupyter lab'} {target}", err=True)


def _referenced_files(plan: Path) -> list[Path]:
    """Return the bundled files that an example plan refers to, such as calibration profiles."""
    text = plan.read_text("utf-8")
    return [
        path
        for path in sorted(PLANS_DIR.rglob("*.*"))
        if path != plan and path.relative_to(PLANS_DIR).as_posix() in text
    ]


def _copy_example_file(source: Path, target: Path) -> None:
    """Copy a bundled file, never overwriting a file."""
    content = source.read_bytes()
    if target.is_file():
        if target.read_bytes() != content:
            click.echo(f"kept the existing {target}, which differs from the example's", err=True)
        return
    with report_write(target):
        target.parent.mkdir(exist_ok=True)
        with target.open("xb") as file:  # fails if the file appeared in the meantime
            file.write(content)


def _format_examples() -> str:
    """Format the tables of the example plans and notebooks."""
    from rehearsal.simulator.output.reporting.catalogue_listing import catalog

    return f"{catalog('examples')}\n\n{catalog('notebooks')}"
