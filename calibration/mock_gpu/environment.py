"""The environment variables with which a process runs on the mock GPU."""

from __future__ import annotations

import os
from collections.abc import Mapping

from rehearsal.calibration.backend.errors import UnrunnableError
from rehearsal.calibration.mock_gpu import MOCK_SUFFIX
from rehearsal.calibration.mock_gpu.build import build_library
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.simulator.profiles.profile_file import load_profile
from rehearsal.topologies import catalogue
from rehearsal.topologies.catalogue import UnknownHardwareError
from rehearsal.topologies.hardware import Device
from rehearsal.units import Bytes, Count

MAX_GPUS = 128  # `MAX_DEVICES` in memory.c
# The compute capability of each architecture's data-centre chip. Torch selects kernels by it.
_CAPABILITIES = {"turing": 75, "ampere": 80, "ada": 89, "hopper": 90}

_MAX_QUEUED_KERNELS: Count = 1024  # about the length of CUDA's launch queue


def can_mock(gpu: Device) -> bool:
    """Return whether the mock can have a GPU's compute capability."""
    return gpu.architecture in _CAPABILITIES


def build_job_environment(gpu: Device, context_bytes: Bytes) -> dict[str, str]:
    """Return the variables for a one-rank job on any GPU. An unknown architecture acts as Hopper.

    Args:
        context_bytes: The memory that torch's allocator cannot have.
    """
    settings = {
        "NAME": gpu.name + MOCK_SUFFIX,
        "CAPABILITY": _CAPABILITIES.get(gpu.architecture, _CAPABILITIES["hopper"]),
        "MEMORY_BYTES": int(gpu.memory),
        "CONTEXT_BYTES": int(context_bytes),
        # Only a job without NCCL can lag: its watchdog would wait for the last events forever.
        "LAG": _MAX_QUEUED_KERNELS,
    }
    return build_mock_environment() | _format_variables(settings)


def _format_variables(settings: Mapping[str, object]) -> dict[str, str]:
    return {f"REHEARSAL_MOCK_{name}": str(value) for name, value in settings.items()}


def build_mock_environment(device: str = "h100", gpus: int = 8, node: int = 0) -> dict[str, str]:
    """Build the mock if necessary, and return the variables that a new process needs for it.

    Args:
        device: The GPU of the catalogue whose name, memory and number of SMs the mock has.
        gpus: The number of GPUs in the node.
        node: The node's index. The GPUs of different nodes have different UUIDs.

    Raises:
        UnrunnableError: The mock cannot be built, or cannot stand for this GPU.
    """
    try:
        gpu = load_device(device)
    except UnknownHardwareError as error:
        raise UnrunnableError(f"--device: {error}") from None
    if not can_mock(gpu):
        allowed = ", ".join(_CAPABILITIES)
        raise UnrunnableError(f"--device {device}: allowed are the architectures {allowed}")
    library = build_library()
    messages = library.with_name("messages")
    messages.mkdir(exist_ok=True)
    settings = {
        "NAME": catalogue.read_catalogue_file("devices", gpu.name)["title"] + MOCK_SUFFIX,
        "CAPABILITY": _CAPABILITIES[gpu.architecture],
        "SMS": gpu.num_units,
        "MEMORY_BYTES": int(gpu.memory),
        "CONTEXT_BYTES": int(load_profile(gpu.profile).device_overhead),
        "GPUS": gpus,
        "NODE": node,
        "LAG": 0,
        "MESSAGES": messages,
    }
    return {
        **_format_variables(settings),
        "LD_PRELOAD": f"{library} {os.environ.get('LD_PRELOAD', '')}".strip(),
        # Sharing segments between processes, and torch's Triton and CuTe kernels, need a driver.
        "TORCH_CUDA_EXPANDABLE_SEGMENTS_IPC": "0",
        "TORCH_DISABLE_NATIVE_JIT": "1",
        "TORCH_DISABLE_NATIVE_AOT": "1",
    }
