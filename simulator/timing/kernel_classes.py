"""Sort predicted kernels into the classes that calibration and traces distinguish."""

from __future__ import annotations

from rehearsal.models.kernel_work import KernelWork
from rehearsal.simulator.primitives.workload import Phase
from rehearsal.simulator.profiles.step_components import KernelClass


def classify_kernel(kernel: KernelWork, phase: Phase) -> KernelClass:
    """Return a kernel's class. All kernels of the optimizer step count as the optimizer's."""
    if phase == "step":
        return "optimizer"
    if kernel.conv_shape:
        return "convolution"
    if kernel.kind in {"matrix", "grouped"}:
        return "gemm"
    return "attention" if kernel.kind == "attention" else "elementwise"
