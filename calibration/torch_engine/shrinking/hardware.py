"""Detect the local devices and their calibration profile."""

from __future__ import annotations

import os
import tomllib
from collections.abc import Iterable
from importlib import import_module
from pathlib import Path
from typing import NamedTuple

from rehearsal.calibration.torch_engine.errors import UnrunnableError
from rehearsal.calibration.torch_engine.processes.gpus import local_gpus
from rehearsal.calibration.torch_engine.task import DeviceName
from rehearsal.topologies.units import Bytes

DEFAULT_PROFILE = Path("machine.toml")  # where `simulate calibrate` writes


class Hardware(NamedTuple):
    """The hardware on which a shrunk plan runs.

    Fields:
        num_units: Number of CPU cores or GPUs.
        free_bytes: Smallest free memory of any GPU; 0 on CPUs.
    """

    device: DeviceName
    num_units: int
    free_bytes: Bytes = 0.0

    def __str__(self) -> str:
        """Describe the hardware, such as `2 CPU cores`."""
        unit = "GPU" if self.device == "cuda" else "CPU core"
        return f"{self.num_units} {unit}{'s' * (self.num_units > 1)}"


def detect_cpus() -> Hardware:
    """Return the CPU cores that this process may use."""
    return Hardware("cpu", len(os.sched_getaffinity(0)))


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
    """Return the first profile that was calibrated on this machine and device."""
    for path in paths:
        try:
            recorded = tomllib.loads(path.read_text(encoding="utf-8")).get("conditions")
        except (OSError, ValueError):
            continue
        if not isinstance(recorded, dict) or ("gpu" in recorded) != (device == "cuda"):
            continue
        # Imported by name, because it loads torch.
        module = import_module("rehearsal.calibration.environment")
        current = module.describe_environment("cpu")
        if all(recorded.get(key) == current[key] for key in ("processor", "cores")):
            return path
    return None
