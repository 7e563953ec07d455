"""Detect the local devices and their calibration profile."""

from __future__ import annotations

import math
import tomllib
from collections.abc import Iterable
from importlib import import_module
from pathlib import Path
from typing import NamedTuple

from rehearsal.calibration.backend.errors import UnrunnableError
from rehearsal.calibration.backend.processes.gpus import local_gpus
from rehearsal.calibration.backend.training.training_task import DeviceName
from rehearsal.calibration.host_resources import count_usable_cores
from rehearsal.parsing.text_files import decode_text
from rehearsal.units import Bytes, parse_quantity

DEFAULT_PROFILE = Path("machine.toml")  # where `simulate calibrate` writes
_CONTEXT_BYTES = parse_quantity("1.5 GiB", "B")  # a rank's CUDA context and NCCL buffers
_MIN_TENSOR_BYTES = parse_quantity("0.5 GiB", "B")


class Hardware(NamedTuple):
    """The local CPU cores or GPUs on which a scaled-down plan runs.

    Fields:
        num_units: Number of CPU cores or GPUs.
        free_bytes: Smallest free memory of any GPU; 0 on CPUs.
    """

    device: DeviceName
    num_units: int
    free_bytes: Bytes = 0.0

    def count_tensor_bytes(self, num_ranks: int) -> Bytes:
        """Return the memory that each of these ranks has for tensors on its GPU."""
        return max(self._count_spare_bytes(num_ranks), _MIN_TENSOR_BYTES)

    def has_room_for(self, num_ranks: int) -> bool:
        """Return whether these ranks fit, each with its CUDA context and a small model."""
        return self.device == "cpu" or self._count_spare_bytes(num_ranks) >= _MIN_TENSOR_BYTES

    def _count_spare_bytes(self, num_ranks: int) -> Bytes:
        ranks_per_gpu = math.ceil(num_ranks / self.num_units)
        return self.free_bytes / ranks_per_gpu - _CONTEXT_BYTES

    def __str__(self) -> str:
        """Describe the hardware, such as `2 CPU cores`."""
        unit = "GPU" if self.device == "cuda" else "CPU core"
        if self.num_units > 1:
            unit += "s"
        return f"{self.num_units} {unit}"


def detect_cpus() -> Hardware:
    """Return the CPU cores that this process may use."""
    return Hardware("cpu", count_usable_cores())


def detect_hardware(device: DeviceName | None) -> list[Hardware]:
    """Return the hardware to try in order: by default any GPUs, then the CPUs.

    Raises:
        UnrunnableError: GPUs were requested, but there are none.
    """
    if device == "cpu":
        return [detect_cpus()]
    try:
        gpu_infos = local_gpus()
    except UnrunnableError:
        if device == "cuda":
            raise
        return [detect_cpus()]
    gpus = Hardware("cuda", len(gpu_infos), min(gpu.free_bytes for gpu in gpu_infos))
    return [gpus] if device else [gpus, detect_cpus()]


def find_local_profile(paths: Iterable[Path], device: DeviceName) -> Path | None:
    """Return the first calibration profile that was measured on this machine and device."""
    for path in paths:
        try:
            recorded_conditions = tomllib.loads(decode_text(path.read_bytes())).get("conditions")
        except (OSError, ValueError):
            continue
        if not isinstance(recorded_conditions, dict) or ("gpu" in recorded_conditions) != (
            device == "cuda"
        ):
            continue
        # Imported by name, because it loads torch.
        module = import_module("rehearsal.calibration.environment")
        current_conditions = module.describe_environment("cpu")
        if all(
            recorded_conditions.get(key) == current_conditions[key]
            for key in ("processor", "cores")
        ):
            return path
    return None
