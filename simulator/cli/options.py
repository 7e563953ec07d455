"""Options that several commands share."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, TypeVar

import click

_SCHEME_FILE = "rehearsal.scheme_file"  # its key in the context's `meta`
_VALUE_SEPARATORS = re.compile(r"""[,+=\[\]{}"']""")  # of swept values, arrays and tables
_Function = TypeVar("_Function", bound=Callable[..., Any])


class _OutputFile(click.Path):
    """An output path that is checked for write access before any work starts."""

    def convert(  # type: ignore[explicit-override]  # typing.override needs Python 3.12
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> Path:
        """Return the path, or raise a usage error if it cannot be written."""
        path = Path(str(super().convert(value, param, ctx)))
        checked_path = path if path.exists() else path.parent
        if not checked_path.exists():
            raise click.UsageError(f"cannot write {path}: directory {checked_path} does not exist")
        if not os.access(checked_path, os.W_OK):
            raise click.UsageError(f"cannot write {path}: permission denied")
        return path


OUTPUT_FILE = _OutputFile(dir_okay=False, path_type=Path)


def check_output_paths(
    inputs: Iterable[str | os.PathLike[str] | None],
    *outputs: Path | None,
    updated: Iterable[str | Path | None] = (),
) -> None:
    """Reject an output path that would overwrite another output or an input.

    The inputs include the files that the command's options name, and all that these refer to. Only
    the `updated` ones may be replaced.
    """
    if not any(outputs):
        return
    from rehearsal.simulator.planning.text import overwrite_protection  # noqa: PLC0415 - keeps start-up fast

    options = click.get_current_context().params
    names = [*inputs, get_scheme_file(), options.get("data")]
    names.append((options.get("module") or "").rpartition(":")[0])
    for assignment in (*options.get("changes", ()), *options.get("over", ())):
        value = assignment.partition("=")[2]
        names += [value, *map(str.strip, _VALUE_SEPARATORS.split(value))]
    overwrite_protection.check_output_paths(
        overwrite_protection.list_inputs(names, updated), *outputs
    )


# `program` scans the arguments for this flag, since an error can precede parsing.
debug_option = click.option(
    "--debug", is_flag=True, expose_value=False, help="Print the Python traceback on errors."
)
plot_timeline_option = click.option(
    "--plot-timeline",
    type=OUTPUT_FILE,
    help="Save a plot of the workers' steps, waits and messages, with a panel for each plan.",
)
html_option = click.option(
    "--html",
    type=OUTPUT_FILE,
    help="Save a self-contained HTML page with the decision, the plot, the table and the plans.",
)
_override_option = click.option(
    "--set",
    "changes",
    metavar="KEY=VALUE",
    multiple=True,
    help="Override a plan key, e.g. parallelism.tensor=4. KEY= resets the key to its"
    " default. Repeatable.",
)


def _supply_schemes(context: click.Context, _option: click.Parameter, path: str | None) -> None:
    """Execute the file of `--scheme-file`, so that plans can name its functions."""
    if path is None:
        return
    from runpy import run_path  # noqa: PLC0415 - keeps start-up fast

    from rehearsal.simulator.primitives.scheme_functions.function import supplied_names  # noqa: PLC0415

    context.meta[_SCHEME_FILE] = path
    sys.path.insert(0, str(Path(path).resolve().parent))  # a script imports its neighbours
    try:
        token = supplied_names.set(run_path(path))
    except Exception as error:
        raise click.UsageError(f"{path}: {type(error).__name__}: {error}") from error
    context.call_on_close(lambda: supplied_names.reset(token))


def get_scheme_file() -> str | None:
    """Return the value of the current command's `--scheme-file`."""
    return click.get_current_context().meta.get(_SCHEME_FILE)


def set_option(function: _Function) -> _Function:
    """Add the options that complete a plan: its overrides, and the code of its scheme."""
    scheme_file_option = click.option(
        "--scheme-file",
        metavar="FILE.py",
        type=click.Path(exists=True, dir_okay=False),
        is_eager=True,
        expose_value=False,
        callback=_supply_schemes,
        help="Execute this file, which defines scheme functions.",
    )
    return _override_option(scheme_file_option(function))


json_option = click.option("--json", "as_json", is_flag=True, help="Print the result as JSON.")
explain_option = click.option(
    "--explain", is_flag=True, help="Add all columns, and the details behind the conclusion."
)

engine_option = click.option(
    "--engine",
    type=click.Choice(["analytical", "event"]),
    default="event",
    show_default=True,
    help="Prediction engine: discrete-event simulation, or the faster analytical"
    " model (which ignores contention on a topology graph).",
)

on_option = click.option(
    "--on",
    metavar="ADDRESS",
    help="Distribute the work over a Dask or Ray cluster: dask://host:port or ray://host:port.",
)


def _ignore_cache(context: click.Context, _: click.Parameter, is_fresh: bool) -> bool:
    if is_fresh:
        from rehearsal.simulator.prediction.sweeping.cache import is_ignored  # noqa: PLC0415

        token = is_ignored.set(True)
        context.call_on_close(lambda: is_ignored.reset(token))
    return is_fresh


fresh_option = click.option(
    "--fresh",
    is_flag=True,
    callback=_ignore_cache,
    help="Ignore cached predictions from earlier invocations.",
)


def plan_options(function: _Function) -> _Function:
    """Add the argument and options of every command that predicts a plan."""
    for option in (
        debug_option,
        engine_option,
        set_option,
        click.argument("plan", metavar="PLAN.toml"),
    ):
        function = option(function)
    return function


def _parse_within(
    _context: click.Context, _option: click.Parameter, texts: Sequence[str]
) -> dict[str, str]:
    """Parse the `--within NAME=VALUE` options."""
    for text in texts:
        if "=" not in text:
            raise click.UsageError(f"--within {text}: expected NAME=VALUE, such as days=30")
    return dict(text.split("=", 1) for text in texts)


within_option = click.option(
    "--within",
    metavar="NAME=VALUE",
    multiple=True,
    callback=_parse_within,
    help="A limit, such as days=30, cost=250000, energy='500 MWh', step='2 s', throughput=1e6,"
    " throughput=90% of the best or, for scale, efficiency=90%."
    " days_budget and cost_budget limit the figures that about four runs in five stay under."
    " The conclusion says where it is met.",
)
