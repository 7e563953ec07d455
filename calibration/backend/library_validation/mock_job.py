"""Run a plan's one-rank job at full depth on the mock GPU, and compare torch's allocator."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, cast

from rehearsal.calibration.backend.library_validation.collectives import find_axis
from rehearsal.calibration.backend.validating.dry_run import shorten_step
from rehearsal.calibration.backend.validating.memory_comparison import MemoryComparison
from rehearsal.calibration.mock_gpu.environment import can_mock
from rehearsal.calibration.one_rank.memory_check import MemoryCheck, TensorGroup
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.interop.exporting.one_rank_plans import build_stage_plan, describe_job
from rehearsal.simulator.memory.breakdown import MemoryBreakdown
from rehearsal.simulator.output.reporting.labels import format_verdict
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.results.step_breakdown import CallCounts
from rehearsal.simulator.primitives.workload import Axis, Pattern
from rehearsal.units import Bytes, Ratio, format_memory

FORMAT_NAME = "rehearsal-mock-memory"
FORMAT_VERSION = 1

_NOTABLE_EXCESS: Ratio = 1.02
_NEARLY_FULL: Ratio = 0.9


@dataclass(frozen=True, slots=True, kw_only=True)
class MockMemory:
    """What torch's caching allocator did on the mock GPU.

    Fields:
        capacity, context: The GPU's memory, and the part that was set aside for CUDA and NCCL [B].
        predicted_fit: `yes`, `close` or `no`.
        oom_step: The step that raised OOM. The peaks are then those of a GPU without a limit.
        num_retries: How often the allocator had to release its cache to find memory.
        settings: What identifies the job, by plan key.
    """

    device: str
    capacity: Bytes
    context: Bytes
    predicted_fit: str
    is_predicted_oom: bool
    oom_step: int | None
    reserved: MemoryComparison
    num_retries: int
    largest_tensors: tuple[TensorGroup, ...]
    settings: Mapping[str, str]

    @property
    def is_unexpected_oom(self) -> bool:
        """Whether a job that was predicted to fit is OOM."""
        return self.oom_step is not None and self.predicted_fit == "yes"

    def to_json(self) -> dict[str, Any]:
        """Return the result as JSON-serializable data."""
        return {
            "format": FORMAT_NAME,
            "version": FORMAT_VERSION,
            "device": self.device,
            "capacity_bytes": self.capacity,
            "context_bytes": self.context,
            "predicted_fit": self.predicted_fit,
            "oom_step": self.oom_step,
            "reserved": self.reserved.to_json(),
            "allocator_retries": self.num_retries,
            "largest_tensors": [group._asdict() for group in self.largest_tensors],
            "settings": dict(self.settings),
        }

    def format_verdict(self) -> str:
        """Return whether the job ran, and what was predicted."""
        outcome = f"OOM in step {self.oom_step}" if self.oom_step else "runs"
        if self.num_retries:
            outcome += f" with {self.num_retries} allocator retries"
        predicted = format_verdict(self.predicted_fit, is_oom=self.is_predicted_oom)
        capacity = format_memory(self.capacity)
        return f"{outcome} on {self.device}, {capacity}; predicted: {predicted}"

    def format_tensors(self) -> Iterator[str]:
        """Yield the lines that list the largest tensors."""
        yield "largest tensors at the peak, by the code that allocated them:"
        for group in self.largest_tensors:
            yield f"{format_memory(group.bytes):>11} in {group.num_tensors:<5} {group.source}"


def build_mock_plan(plan: ResolvedPlan) -> ResolvedPlan:
    """Return the job that runs: all layers, samples of full length, and few micro-batches."""
    return shorten_step(build_stage_plan(plan, evaluates=True))[0]


def describe_mock_job(plan: ResolvedPlan) -> dict[str, str]:
    """Return the settings that a result and its plan must share, by plan key."""
    training = plan.training
    extra = {"training.objective": training.objective, "training.tool": str(training.tool)}
    return describe_job(plan) | extra | {"cluster.device": plan.built_cluster.device.name}


def compare_memory(
    plan: ResolvedPlan, memory: MemoryBreakdown, fit: str, check: MemoryCheck
) -> MockMemory:
    """Pair a job's result with its predicted memory and verdict."""
    capacity = plan.built_cluster.device.memory
    return MockMemory(
        device=check.environment["device"],
        capacity=capacity,
        context=memory.overhead,
        predicted_fit=fit,
        is_predicted_oom=memory.total > capacity,
        oom_step=check.oom_step,
        reserved=MemoryComparison(memory.reserved, check.findings.reserved_bytes),
        num_retries=check.findings.num_retries,
        largest_tensors=check.findings.largest_tensors,
        settings=describe_mock_job(plan),
    )


def count_measured_calls(plan: ResolvedPlan, check: MemoryCheck) -> CallCounts:
    """Return the collectives of the last step by pattern, axis and size."""
    calls = Counter[tuple[Pattern, Axis, Bytes]]()
    for (pattern, ranks, size), count in check.findings.calls.items():
        axis = find_axis(ranks, plan.parallelism.parallel_dims) or "stage"
        calls[cast("Pattern", pattern), axis, float(size)] += count
    return calls


def iter_mock_findings(
    plan: ResolvedPlan, mock: MockMemory, check: MemoryCheck
) -> Iterator[Finding]:
    """Yield the reasons why this run may differ from one on the plan's GPUs."""
    if mock.oom_step:
        yield Finding("note", "the peaks are from a second run, on a GPU without a memory limit")
    elif mock.num_retries or check.findings.allocated_bytes > _NEARLY_FULL * mock.capacity:
        text = (
            "this job may not fit if the CUDA context and NCCL need more than the"
            f" {format_memory(mock.context)} that the mock sets aside"
        )
        yield Finding("memory", text, figures={"context_bytes": mock.context})
    if (earlier := check.findings.earlier_bytes) > _NOTABLE_EXCESS * check.findings.allocated_bytes:
        text = f"start-up or the first step allocated more: {format_memory(earlier)}"
        yield Finding("memory", text, figures={"earlier_bytes": earlier})
    if not can_mock(plan.built_cluster.device):
        text = "the mock has this GPU's memory, but torch selected the kernels of an H100"
        yield Finding("note", text, key="cluster.device")
