"""A predicted step's GPU time by class of kernel, as a profiler trace would group it."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Literal, get_args

from rehearsal.models.kernel_work import KernelWork
from rehearsal.simulator.prediction.step.job import Job
from rehearsal.simulator.primitives.workload import OverlappedMessage, Phase, iter_leaf_items
from rehearsal.simulator.profiles.step_components import KernelClass
from rehearsal.simulator.timing.cost_model import CostModel
from rehearsal.simulator.timing.kernel_classes import classify_kernel
from rehearsal.units import Count, Seconds

DetailedClass = Literal[
    "gemm",
    "grouped_gemm",
    "attention",
    "convolution",
    "batch_norm",
    "pooling",
    "elementwise",
    "loss",
    "optimizer",
]
"""`attention` is fused attention; unfused attention is GEMMs and element-wise kernels.

`elementwise` includes LayerNorm and RMSNorm, which compilers fuse with their neighbours.
`optimizer` is every kernel of the optimizer step, including Muon's GEMMs.
"""

DETAILED_CLASSES: tuple[DetailedClass, ...] = get_args(DetailedClass)
SPLIT_CLASSES: tuple[DetailedClass, ...] = ("attention", "convolution")
"""The classes whose backward pass has kernels of its own, and is reported apart."""

_COARSE_CLASSES: dict[DetailedClass, KernelClass] = {
    "gemm": "gemm",
    "grouped_gemm": "gemm",
    "attention": "attention",
    "convolution": "convolution",
    "batch_norm": "elementwise",
    "pooling": "elementwise",
    "elementwise": "elementwise",
    "loss": "elementwise",
    "optimizer": "optimizer",
}


def classify_in_detail(kernel: KernelWork, phase: Phase) -> DetailedClass:
    """Return the class of a kernel that runs in `phase` of the step."""
    coarse_class = classify_kernel(kernel, phase)
    words = kernel.function.split()
    if coarse_class == "gemm" and kernel.kind == "grouped":
        return "grouped_gemm"
    if coarse_class != "elementwise":
        return coarse_class
    if kernel.kind == "loss" or "loss" in words:
        return "loss"
    if words[:2] == ["batch", "normalisation"]:
        return "batch_norm"
    return "pooling" if "pool" in words else "elementwise"


def coarsen_classes(times: Mapping[DetailedClass, Seconds]) -> dict[KernelClass, Seconds]:
    """Sum times by the coarser kernel classes that calibration has parameters for."""
    sums: dict[KernelClass, Seconds] = {}
    for name, time in times.items():
        sums[_COARSE_CLASSES[name]] = sums.get(_COARSE_CLASSES[name], 0.0) + time
    return sums


def kernel_class_times(
    job: Job, *, phases: Collection[Phase] = get_args(Phase), stage: int | None = None
) -> dict[DetailedClass, Seconds]:
    """Return the GPU time per step and GPU of each kernel class that the step runs.

    The times exclude the slowdown from overlapped communication.

    Args:
        phases: The phases to count. Recomputation counts as `forward`.
        stage: The pipeline rank. Default: the mean over all GPUs.
    """
    times: dict[DetailedClass, Seconds] = dict.fromkeys(DETAILED_CLASSES, 0.0)
    for cost_model, kernel, phase, count in _iter_kernels(job, stage):
        if phase in phases:
            time = cost_model.item_timing(kernel, phase).device_time
            times[classify_in_detail(kernel, phase)] += count * time
    return {name: float(time) for name, time in times.items() if time}


def _iter_kernels(
    job: Job, stage: int | None
) -> Iterator[tuple[CostModel, KernelWork, Phase, Count]]:
    """Yield each kernel with its GPU's cost model, its phase and its mean calls per GPU."""
    rank_gpus = [
        job.list_gpus(rank) if stage in {None, rank.pipeline} else []
        for rank in job.workload.sim_ranks
    ]
    total_gpus = sum(num_gpus for gpus in rank_gpus for _, _, num_gpus in gpus)
    for sequence, ranks, num_ops in job.workload.iter_calls():
        for _, model, num_gpus in (gpus for rank in ranks for gpus in rank_gpus[rank]):
            num_calls = num_ops * num_gpus / total_gpus
            for item, phase, count in iter_leaf_items(sequence.items, sequence.phase, num_calls):
                kernels = item.kernels if isinstance(item, OverlappedMessage) else (item,)
                yield from ((model, k, phase, count) for k in kernels if isinstance(k, KernelWork))
