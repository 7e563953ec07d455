"""How commands load plans, and print and write results."""

# ruff: noqa: PLC0415 - bodies import what they need when they run

from __future__ import annotations

import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from rehearsal.simulator.planning.plan import Plan
    from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
    from rehearsal.simulator.prediction.similarity_search.plan import SimilaritySearchPlan


def load_any(path: str, changes: Sequence[str]) -> Plan | CollectivePlan | SimilaritySearchPlan:
    """Plan in a file, with `--set`, of whatever kind."""
    from rehearsal.simulator.planning.text.overrides import parse_override
    from rehearsal.simulator.planning.text.reading import read_mapping

    requests = [parse_override(change) for change in changes]
    text, content = read_mapping(path)
    if "collective" in content:
        from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan

        return CollectivePlan.from_text(text, content, path, requests)
    if "similarity_search" in content:
        from rehearsal.simulator.prediction.similarity_search.plan import SimilaritySearchPlan

        return SimilaritySearchPlan.from_text(text, content, path, requests)
    from rehearsal.simulator.planning.plan import Plan

    return Plan.from_text(text, content, path, requests)


def load_training(path: str, changes: Sequence[str], verb: str) -> Plan:
    """Plan of training in a file, for a command that refuses others."""
    from rehearsal.simulator.errors import Fault, PlanError
    from rehearsal.simulator.planning.plan import Plan
    from rehearsal.simulator.planning.text.files import read_text
    from rehearsal.simulator.planning.text.reading import located

    loaded = load_any(path, changes)
    if not isinstance(loaded, Plan):
        name, _ = loaded.kind.required  # and the cluster
        problem = "this table does not belong to a training plan"
        remedy = f"`simulate {verb}` only accepts training plans"
        fault = Fault(name, problem, remedy)
        raise PlanError(located([fault], read_text(path)), path)
    return loaded


def print_json(content: dict[str, Any]) -> None:
    """Print a result for programs, with the version of its form."""
    import json

    from rehearsal.simulator.version import SCHEMA_VERSION

    versioned = {"schema_version": SCHEMA_VERSION, **content}
    print_result(json.dumps(versioned, indent=2, allow_nan=False))


def say(text: str) -> None:
    """Say something about the result, on stderr."""
    if sys.stderr is not None:  # a shell may have closed it
        sys.stderr.write(f"{text}\n")


def print_result(text: str) -> None:
    """Print a result; if nobody reads on, as in `| head`, files are still written."""
    try:
        if sys.stdout is not None:
            sys.stdout.write(f"{text}\n")
            sys.stdout.flush()
    except BrokenPipeError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def check_picture(path: Path | None) -> None:
    """Refuse a picture format that nobody draws, before the work begins."""
    if path:
        from rehearsal.simulator.output.plot import check_format

        check_format(path)


@contextmanager
def writing(path: Path, *, is_whole: bool = True) -> Iterator[Path]:
    """A file to write in a block, which then atomically replaces `path`.

    Args:
        path: of the output.
        is_whole: False for interrupted work, which goes beside an existing file.
    """
    from rehearsal.simulator.process.writing import Draft, whole_file

    place = Draft(path).place(is_whole=is_whole)
    with announced(place), whole_file(place) as file:
        yield file


@contextmanager
def announced(path: Path) -> Iterator[None]:
    """Turn what the file system refuses into a usage error, and say what is done."""
    try:
        yield
    except OSError as error:
        import click

        reason = error.strerror or str(error)
        raise click.UsageError(f"cannot write {path}: {reason}") from error
    say(f"wrote {path}")
