"""Run a few steps of a full-depth one-rank job on the mock GPU, and find out whether it fits."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from rehearsal.calibration.backend.errors import ExecutionError
from rehearsal.calibration.mock_gpu.environment import build_job_environment
from rehearsal.calibration.one_rank.launching import describe_exit, start_program
from rehearsal.calibration.one_rank.turns import Reply
from rehearsal.simulator.interop.exporting.one_rank import OneRankJob
from rehearsal.topologies.hardware import Device
from rehearsal.units import Bytes, parse_quantity

_UNLIMITED_MEMORY = parse_quantity("4 TiB", "B")
_OOM_ERROR = "OutOfMemoryError: "
_OFFLINE = {"HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1", "DS_ACCELERATOR": "cuda"}


class AllocatorRequest(NamedTuple):
    """Asks a `StepProbe` for the `AllocatorFindings` of its next step."""

    has_tensors: bool


class TensorGroup(NamedTuple):
    """The tensors that one line of code has allocated, and that are live at the peak."""

    source: str
    num_tensors: int
    bytes: Bytes


class AllocatorFindings(NamedTuple):
    """What torch's allocator and the collectives did in a step.

    Fields:
        reserved_bytes: The peak since the process started.
        earlier_bytes: The allocated peak before the step, as when the model is built.
        num_retries: How often the allocator had to release its cache to find memory.
        calls: The collectives by pattern, ranks of the group and message size.
    """

    allocated_bytes: Bytes
    reserved_bytes: Bytes
    num_retries: int
    calls: Mapping[tuple[str, tuple[int, ...], int], int]
    largest_tensors: tuple[TensorGroup, ...]
    earlier_bytes: Bytes = 0.0


class MemoryCheck(NamedTuple):
    """The result of a job. After an OOM, the findings are those of a GPU without a limit.

    Fields:
        oom_step: The step that raised OOM, or None. The first includes building the model.
        environment: The device's name and the libraries' versions.
    """

    findings: AllocatorFindings
    oom_step: int | None
    environment: Mapping[str, str]


class _OutOfMemoryError(ExecutionError):
    """The job raised OOM in a step."""

    def __init__(self, step: int) -> None:
        super().__init__(f"OOM in step {step}")
        self.step = step


def check_memory(job: OneRankJob, gpu: Device, context_bytes: Bytes) -> MemoryCheck:
    """Run a job on a mock of `gpu`. If that is OOM, run it again to find how much it needs.

    Raises:
        ExecutionError: The library failed.
    """
    try:
        return _run_steps(job, build_job_environment(gpu, context_bytes))
    except _OutOfMemoryError as error:
        environment = build_job_environment(replace(gpu, memory=_UNLIMITED_MEMORY), context_bytes)
        return _run_steps(job, environment)._replace(oom_step=error.step)


def _run_steps(job: OneRankJob, environment: Mapping[str, str]) -> MemoryCheck:
    """Run three steps: the first creates the optimizer state, and the second DDP's buckets."""
    ((name, text),) = job.programs.items()
    description = job.description | {"records_allocations": True}
    findings = []
    with TemporaryDirectory() as folder:
        program = Path(folder, name)
        log = Path(folder, "output.log")
        program.write_text(text, encoding="utf-8")
        variables = {**environment, **job.description["environment"], **_OFFLINE}
        with start_program(program, description, log, (), variables) as (connection, process):
            for step in (1, 2, 3):
                try:
                    if step > 1:
                        connection.send(AllocatorRequest(has_tensors=step == 3))
                    reply: Reply = connection.recv()
                except (EOFError, OSError):
                    reply = Reply(error=describe_exit(process, log))
                if reply.error.startswith(_OOM_ERROR):
                    raise _OutOfMemoryError(step)
                if reply.error:
                    raise ExecutionError(reply.error)
                findings.append(reply.findings)
    machine, second, third = findings
    peak_bytes = max(second.allocated_bytes, third.allocated_bytes)
    peaks = third._replace(allocated_bytes=peak_bytes, earlier_bytes=second.earlier_bytes)
    return MemoryCheck(peaks, None, machine["environment"])
