"""Errors of real torch.distributed runs."""

from __future__ import annotations

from importlib.util import find_spec
from typing import ClassVar

from rehearsal.simulator.errors import MissingOptional, RehearsalError

NO_GPU_KERNELS = "the profiler recorded no GPU kernel; look for CUPTI errors in the job's output"


class ExecutionError(RehearsalError):
    """The processes of a run could not start, or one of them failed."""


class LostRankError(ExecutionError):
    """A process that a launcher started has exited, so the job cannot run any further task."""


class UnrunnableError(RehearsalError):
    """A plan cannot be run with the requested options."""

    exit_code: ClassVar[int] = 2


class RankError(ExecutionError):
    """A rank failed; the message names the rank and quotes its error.

    Fields:
        rank: The first rank that failed, or None if several failed together.
        trace: Its Python traceback, or empty if it reported none.
    """

    def __init__(self, message: str, rank: int | None, trace: str = "") -> None:
        super().__init__(message)
        self.rank = rank
        self.trace = trace


def require_torch() -> None:
    """Raise `MissingOptional` if torch is not installed."""
    if not has_torch():
        raise MissingOptional("torch", "pip install torch")


def has_torch() -> bool:
    """Return whether torch is installed, without importing it."""
    module_spec = find_spec("torch")
    # A directory named `torch` on the path is a namespace package, without origin.
    return module_spec is not None and module_spec.origin is not None
