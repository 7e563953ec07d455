"""Exceptions that user input can cause, with their command-line exit codes.

RehearsalError                 1   base class; otherwise an internal error
├── PlanError                  2   the plan or request is invalid
│   ├── InvalidPlanError       2   from `Plan(...)`; also a `ValueError`
│   └── TooExpensive           2   it is valid, but would take too long to simulate
├── UnrunnableError            2   the plan cannot be executed here (`calibration/backend`)
├── UnknownFormat              2   unsupported image format (`plot/style.py`)
├── Infeasible                 3   the plan is valid, but cannot run
│   └── DeadlockError          3   its schedule deadlocks (`engines/op_graph.py`)
├── NoNetwork                  2   the plan has no topology to draw (`plot`)
├── ExpectationFailed          4   an assertion or tolerance failed
├── MissingOptional            5   an optional dependency is not installed
├── NoCluster                  5   Dask or Ray is unreachable (`sweeping/executor.py`)
├── DeviceUnavailable          5   the device is not available (`calibration/machine`)
├── EmulationUnavailable       5   the kernel or its tools cannot emulate a network
└── EmulationError             1   an emulated network failed (`backend/emulated_network`)

A `PlanError` carries every `PlanIssue` found, so that all can be fixed at once.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import islice, takewhile
from typing import ClassVar

from typing_extensions import override

_OWN_MODULES = ("rehearsal.", "contextlib")  # the latter wraps decorated functions
_NON_FILE_SOURCES = ("the request", "the command line")  # sources without line numbers


class RehearsalError(Exception):
    """Base class of all exceptions that Rehearsal raises deliberately."""

    exit_code: ClassVar[int] = 1


@dataclass(frozen=True, slots=True)
class PlanIssue:
    """One error in a plan.

    Fields:
        key: Dotted key that the error is about, such as `parallelism.tensor`.
        problem: Description of the error.
        hint: How to fix it. Empty if `problem` already says so.
        line, column: One-based position in the file. None without a file.
        override: The override that set the value, such as `--set parallelism.tensor=3`. Empty if
            the value came from the file.
        related_keys: If `key` is unset, the error is located at the first of these keys that is set
            on the command line or in the file.
        shown_key: The spelling of `key` in the message, if the user wrote an alias.
        feature: What a training library lacks, if that is the problem.
    """

    key: str
    problem: str
    hint: str = ""
    line: int | None = None
    column: int | None = None
    override: str = ""
    related_keys: tuple[str, ...] = ()
    shown_key: str = field(default="", compare=False)
    feature: str = ""

    def format(self, source: str = "") -> str:
        """Format the error as `source:line:column: key: problem; hint`."""
        location = self.override
        if not location and source and source not in _NON_FILE_SOURCES:
            location = f"{source}:{self.line or 1}:{self.column or 1}"
        key = self.shown_key or self.key
        is_key_in_location = self.override.partition("=")[0].endswith(f" {key}")
        subject = "" if is_key_in_location else key
        message = f"{self.problem}; {self.hint}" if self.hint else self.problem
        return ": ".join(part for part in (location, subject, message) if part)


class PlanError(RehearsalError):
    """An invalid plan or request; `faults` lists every error found."""

    exit_code = 2

    def __init__(self, faults: Iterable[PlanIssue], source: str = "") -> None:
        self.faults = tuple(faults)
        self.source = source
        super().__init__(self.faults, source)

    @override
    def __str__(self) -> str:
        """List the errors, one per line, followed by their count."""
        noun = "problem" if len(self.faults) == 1 else "problems"
        count_text = f"{len(self.faults)} {noun}"
        lines = [issue.format(self.source) for issue in self.faults]
        return "\n".join([*lines, f"{count_text} in {self.source or 'the plan'}"])

    def _render_traceback_(self) -> list[str]:
        """Make IPython show the user's own lines and the errors, without the library's frames."""
        from traceback import StackSummary, walk_tb  # noqa: PLC0415 - only notebooks need it

        user_frames = takewhile(
            lambda entry: not entry[0].f_globals.get("__name__", "").startswith(_OWN_MODULES),
            islice(walk_tb(self.__traceback__), 1, None),  # the first is IPython's
        )
        lines = [text.rstrip() for text in StackSummary.extract(user_frames).format()]
        return [*lines, f"{type(self).__name__}: {self}"]


class InvalidPlanError(PlanError, ValueError):
    """The `PlanError` of `Plan(...)`, which is a `ValueError` like that of any pydantic model.

    `PlanError` itself must not be one: pydantic would wrap it when a validator raises it.
    """


class TooExpensive(PlanError):  # noqa: N818 - public name
    """A valid plan whose simulation would exceed the limit on CPU time or memory."""


class Infeasible(RehearsalError):  # noqa: N818 - public name
    """A valid plan that cannot run: out of memory (OOM) or a partitioned network."""

    exit_code = 3


class ExpectationFailed(RehearsalError):  # noqa: N818 - public name
    """An `[expect]` bound, a comparison or a tolerance check failed."""

    exit_code = 4


class MissingOptional(RehearsalError):  # noqa: N818 - public name
    """An optional dependency is missing; the message has the install command."""

    exit_code = 5

    def __init__(self, package: str, install_command: str) -> None:
        self.package = package
        self.install_command = install_command
        super().__init__(package, install_command)

    @override
    def __str__(self) -> str:
        """Name the missing package and its install command."""
        return f"{self.package} is not installed; install it with: {self.install_command}"
