"""The errors raised when a PyTorch module cannot be traced."""

from __future__ import annotations

from rehearsal.simulator.errors import RehearsalError


class CaptureError(RehearsalError):
    """The module cannot be captured. The message has the reason and a fix."""

    exit_code = 2


class DataDependentError(CaptureError):
    """A shape or a branch depends on the values of a tensor that has no data."""

    def __init__(self, operator: str, module: str = "") -> None:
        location = f"{module}: " if module else ""
        super().__init__(
            f"{location}{operator} makes a shape or a branch depend on tensor values,"
            " which a capture does not compute. Use a form with fixed shapes while"
            " capturing: torch.where or a multiplication instead of a boolean mask,"
            " topk instead of nonzero, torch.nn.functional.grouped_mm or a fixed"
            " capacity instead of a loop over experts, and no .item() in forward"
        )
        self.operator = operator
