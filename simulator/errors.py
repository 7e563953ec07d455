"""Exceptions that user input can cause, with their command-line exit codes.

RehearsalError                 1   base class; otherwise an internal error
├── PlanError                  2   the plan or request is invalid
│   └── TooExpensive           2   it is valid, but would take too long to simulate
├── UnrunnableError            2   the plan cannot be executed here (`torch_engine`)
├── UnknownFormat              2   unsupported image format (`plot/style.py`)
├── Infeasible                 3   the plan is valid, but cannot run
│   └── DeadlockError          3   its schedule deadlocks (`engines/graph.py`)
├── NoNetwork                  2   the plan has no topology to draw (`plot`)
├── ExpectationFailed          4   an assertion or tolerance failed
├── MissingOptional            5   an optional dependency is not installed
├── NoCluster                  5   Dask or Ray is unreachable (`sweeping/clusters.py`)
├── Unavailable                5   the device is not available (`calibration/machine`)
├── EmulationUnavailable       5   the kernel or its tools cannot emulate a network
└── EmulationError             1   an emulated network failed (`calibration/emulation`)

A `PlanError` carries every `Fault` found, so that all can be fixed at once.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import ClassVar

from typing_extensions import override

_NOT_FILES = ("the request", "the command line")  # sources without line numbers


class RehearsalError(Exception):
    """Base class of all exceptions that Rehearsal raises deliberately."""

    exit_code: ClassVar[int] = 1


@dataclass(frozen=True, slots=True)
class Fault:
    """One error in a plan.

    Fields:
        key: dotted key that the error is about, such as `parallelism.tensor`.
        problem: what is wrong.
        remedy: how to fix it; empty if the problem already says so.
        line, column: position in the file, from 1; None without a file.
        given: the override that set the value, such as
            `--set parallelism.tensor=3`; empty if the value came from the file.
        involves: related keys. If `key` is unset, the error is located at the first
            of these that is set on the command line or in the file.
    """

    key: str
    problem: str
    remedy: str = ""
    line: int | None = None
    column: int | None = None
    given: str = ""
    involves: tuple[str, ...] = ()

    def text(self, source: str = "") -> str:
        """`source:line:column: key: problem; remedy`."""
        place = self.given
        if not place and source and source not in _NOT_FILES:
            place = f"{source}:{self.line or 1}:{self.column or 1}"
        is_key_in_place = self.given.partition("=")[0].endswith(f" {self.key}")
        subject = "" if is_key_in_place else self.key
        what = f"{self.problem}; {self.remedy}" if self.remedy else self.problem
        return ": ".join(part for part in (place, subject, what) if part)


class PlanError(RehearsalError):
    """An invalid plan or request; `faults` lists every error found."""

    exit_code = 2

    def __init__(self, faults: Iterable[Fault], source: str = "") -> None:
        self.faults = tuple(faults)
        self.source = source
        super().__init__(self.faults, source)

    @override
    def __str__(self) -> str:
        """One line a fault, then their number."""
        count = f"{len(self.faults)} problem{'s' * (len(self.faults) != 1)}"
        lines = [fault.text(self.source) for fault in self.faults]
        return "\n".join([*lines, f"{count} in {self.source or 'the plan'}"])


class TooExpensive(PlanError):  # noqa: N818 - says what holds
    """A valid plan whose simulation would exceed the limit on CPU time or memory."""


class Infeasible(RehearsalError):  # noqa: N818 - says what holds
    """A valid plan that cannot run: out of memory (OOM) or a partitioned network."""

    exit_code = 3


class ExpectationFailed(RehearsalError):  # noqa: N818 - same
    """An `[expect]` bound, a comparison or a tolerance check failed."""

    exit_code = 4


class MissingOptional(RehearsalError):  # noqa: N818 - same
    """An optional dependency is missing; the message has the install command."""

    exit_code = 5

    def __init__(self, what: str, install: str) -> None:
        self.what = what
        self.install = install
        super().__init__(what, install)

    @override
    def __str__(self) -> str:
        """Missing package, and how to install it."""
        return f"{self.what} is not installed; install it with: {self.install}"
