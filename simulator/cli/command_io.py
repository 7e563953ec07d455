"""Load plans, print results and write output files for the `simulate` subcommands."""

# ruff: noqa: PLC0415 - lazy imports keep start-up fast

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from rehearsal.parsing.printable_text import replace_unprintable
from rehearsal.simulator.cli.options import get_scheme_file
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.version import SCHEMA_VERSION

if TYPE_CHECKING:
    from rehearsal.simulator.planning.plan import Plan
    from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
    from rehearsal.simulator.prediction.similarity_search.plan import SimilaritySearchPlan
    from rehearsal.simulator.process.atomic_write import AutosavedFile

_LONE_RETURN = re.compile(r"\r(?!\n)")  # which would overwrite the line


def load_plan(path: str, changes: Sequence[str]) -> Plan | CollectivePlan | SimilaritySearchPlan:
    """Load a plan of any kind and apply the `--set` overrides."""
    from rehearsal.simulator.prediction.any_plan import to_any_plan

    return to_any_plan(path, changes)


def load_training_plan(path: str, changes: Sequence[str], command: str) -> Plan:
    """Load a training plan; raise `PlanError` for other kinds of plan."""
    from rehearsal.simulator.planning.plan import Plan
    from rehearsal.simulator.planning.text.file_reader import read_text
    from rehearsal.simulator.planning.text.parser import locate_issues

    plan = load_plan(path, changes)
    if not isinstance(plan, Plan):
        section_name, _ = plan.kind.required_tables  # the second is `cluster`
        problem = "this table does not belong to a training plan"
        hint = f"`simulate {command}` only accepts training plans"
        issue = PlanIssue(section_name, problem, hint)
        raise PlanError(locate_issues([issue], read_text(path)), path)
    return plan


def print_json(content: dict[str, Any]) -> None:
    """Print a result as JSON, with the schema version."""
    import json

    versioned = {"schema_version": SCHEMA_VERSION, **content}
    print_result(json.dumps(versioned, indent=2, allow_nan=False))


def print_report(result: Any, *, as_json: bool, **options: bool) -> None:
    """Print a result's `to_json()` or its `text(**options)`."""
    if as_json:
        print_json(result.to_json())
    else:
        print_result(result.text(**options))


def print_table(result: Any, *, as_json: bool, **options: bool) -> bool:
    """Print a sweep or search, and return whether its ranges finished.

    After Ctrl-C, print its table without them: on stderr, if stdout is for JSON.
    """
    try:
        print_report(result, as_json=as_json, **options)
    except KeyboardInterrupt:
        write = print_stderr if as_json else print_result
        write(result._build_bare_report().text())  # noqa: SLF001 - hidden from users
        return False
    return True


def _to_terminal_line(text: str) -> str:
    """End a line, and replace the control characters that a user's file may have put into it."""
    return _LONE_RETURN.sub("?", replace_unprintable(f"{text}\n", "?", keep="\t\r\n"))


def print_stderr(text: str) -> None:
    """Print a diagnostic message to stderr."""
    if sys.stderr is not None:  # a shell may have closed it
        sys.stderr.write(_to_terminal_line(text))


def print_result(text: str) -> None:
    """Print to stdout, ignoring a closed pipe so that files are still written."""
    try:
        if sys.stdout is not None:
            sys.stdout.write(_to_terminal_line(text))
            sys.stdout.flush()
    except BrokenPipeError:
        # Later writes, and the flush at exit, must not raise again.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def check_plot_path(path: Path | None) -> None:
    """Reject an unsupported image format before any work starts."""
    if path:
        from rehearsal.simulator.output.plot.style import check_format

        check_format(path)


@contextmanager
def output_file(path: Path, *, is_complete: bool = True) -> Iterator[Path]:
    """Yield a temporary path that atomically replaces `path`.

    Incomplete output, as from an interrupted command, never replaces an existing file. It is
    written to a `.partial` file instead.
    """
    from rehearsal.simulator.process.atomic_write import AutosavedFile, atomic_write

    output = AutosavedFile(path)
    destination = output.destination(is_complete=is_complete)
    with report_write(destination), atomic_write(destination) as file:
        yield file
        output.claim(destination)


def save_result(
    result: Any, csv: AutosavedFile | Path | None, plot: Path | None, *, is_complete: bool = True
) -> None:
    """Write the table and the plot of a result, which may have been interrupted."""
    if isinstance(csv, Path):
        with output_file(csv, is_complete=is_complete) as file:
            file.write_text(result.to_csv(), encoding="utf-8")
    elif csv:
        with report_write(csv.destination(is_complete=is_complete)):
            csv.finish(result.to_csv(), is_complete=is_complete)
    if plot:
        with output_file(plot, is_complete=is_complete) as file:
            result.plot(file)


def save_page(result: Any, path: Path | None, plans: Sequence[str]) -> None:
    """Write the page of `--html`, if it was asked for, with the plan files that were typed."""
    if not path:
        return
    from rehearsal.simulator.analyses.reproducing.question import restate_question

    options = click.get_current_context().params
    over = dict(text.partition("=")[::2] for text in options.get("over", ()))
    typed = {"overrides": options["changes"], "over": over, "scheme_file": get_scheme_file()}
    restate_question(result, plans, **typed)
    with output_file(path, is_complete=not getattr(result, "is_interrupted", False)) as file:
        result.to_html(file)


def save_timeline(result: Any, path: Path | None) -> None:
    """Write the plot of `--plot-timeline`, if it was asked for."""
    if path:
        from rehearsal.simulator.output.plot.timeline import plot_timeline

        with output_file(path) as file:
            plot_timeline(result, file)


@contextmanager
def report_write(path: Path) -> Iterator[None]:
    """Log that `path` was written, or turn an `OSError` into a usage error."""
    try:
        yield
    except OSError as error:
        reason = error.strerror or str(error)
        raise click.UsageError(f"cannot write {path}: {reason}") from error
    print_stderr(f"wrote {path}")
