"""Errors of network emulation and their exit codes."""

from __future__ import annotations

from typing import ClassVar

from rehearsal.simulator.errors import RehearsalError


class EmulationError(RehearsalError):
    """An emulated network could not be built, or failed while in use."""


class EmulationUnavailable(RehearsalError):  # noqa: N818 - names a state, not a fault
    """This machine does not support network emulation.

    Fields:
        reason: The missing feature, with a hint if there is one.
    """

    exit_code: ClassVar[int] = 5

    def __init__(self, reason: str) -> None:
        self.reason = reason
        super().__init__(f"network emulation is not available on this machine: {reason}")
