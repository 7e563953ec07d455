"""The options of a real run."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from numbers import Integral, Real
from pathlib import Path
from typing import Literal, get_args

from rehearsal.calibration.backend.processes.gpus import Backend
from rehearsal.calibration.backend.training.training_task import DeviceName
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.units import Seconds

NetworkMode = Literal["host", "emulated"]
ComputeMode = Literal["real", "timed"]

_MIN_CPU_TIMEOUT: Seconds = 60.0
_MIN_GPU_TIMEOUT: Seconds = 300.0  # the first step also loads kernels and connects communicators
_TIMEOUT_FACTOR = 10  # a network can be that much slower than the plan assumes


def _discard(_: str) -> None:
    """Log nothing."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ExecutionOptions:
    """Options of `simulate run`, which executes a plan on torch.distributed processes.

    Fields:
        steps: Number of timed steps.
        warm_up: Untimed steps at the start. DDP needs two to rebuild its buckets.
        network: `host` uses this machine's network; `emulated` emulates the plan's topology.
        compute: `real` runs the kernels; `timed` sleeps for their predicted duration.
        backend: Defaults to NCCL on GPUs and Gloo on CPUs.
        timeout: How long a rank waits for another [s]. None derives it from the prediction.
        is_profiled: Whether an extra step runs under the profiler.
        keeps_timeline: Whether the ranks log their activity, for the `worker_timeline` of the run.
        data: File or directory of samples. Defaults to synthetic data.
        checkpoint: File to save checkpoints to; only for schemes with independent workers.
        resume: Checkpoint file to resume from.
        module: `FILE.py:FUNCTION` that builds the user's own `nn.Module`.
        is_shrunk: Whether the plan was reduced to this machine, which stands in for its nodes.
        is_swept: Whether the plan is a point of a sweep, which may use a part of a launched job.
        log: Receives the lines on the run's duration and progress.
    """

    steps: int = 5
    warm_up: int = 3
    network: NetworkMode = "host"
    compute: ComputeMode = "real"
    device: DeviceName = "cpu"
    backend: Backend | None = None
    timeout: Seconds | None = None
    seed: int = 0
    is_profiled: bool = True
    keeps_timeline: bool = False
    data: Path | None = None
    checkpoint: Path | None = None
    resume: Path | None = None
    module: str | None = None
    is_shrunk: bool = False
    is_swept: bool = False
    log: Callable[[str], None] = _discard

    def check(self) -> None:
        """Raise `PlanError` for a user's values that the command line would refuse."""
        choices_by_name = {
            "network": get_args(NetworkMode),
            "compute": get_args(ComputeMode),
            "device": get_args(DeviceName),
            "backend": get_args(Backend),
        }
        issues = []
        for name, choices in choices_by_name.items():
            value = getattr(self, name)
            if value not in choices and (name, value) != ("backend", None):
                issues.append(PlanIssue(name, f"is {value!r}", f"allowed: {', '.join(choices)}"))
        # A caller's values need not have the annotated types.
        steps: object = self.steps
        timeout: object = self.timeout
        if not (isinstance(steps, Integral) and int(steps) >= 1):
            issues.append(PlanIssue("steps", f"is {steps!r}", "allowed: an integer from 1"))
        if timeout is not None and not (isinstance(timeout, Real) and float(timeout) > 0):
            issues.append(PlanIssue("timeout", f"is {timeout!r}", "allowed: seconds above 0"))
        if issues:
            raise PlanError(issues, "the request")

    def choose_timeout(self, longest_wait: Seconds = 0.0) -> Seconds:
        """Return the given timeout, or else one that allows for a predicted wait."""
        if self.timeout is not None:
            return self.timeout
        minimum = _MIN_GPU_TIMEOUT if self.device == "cuda" else _MIN_CPU_TIMEOUT
        return minimum + round(_TIMEOUT_FACTOR * longest_wait)
