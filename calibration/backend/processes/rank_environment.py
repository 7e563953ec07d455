"""What a rank reports about where it ran."""

from __future__ import annotations

import os

import torch.distributed as dist

from rehearsal.calibration.devices import Device
from rehearsal.simulator.interop.nccl_variables import NCCL_VARIABLES


def describe_environment(device: Device) -> dict[str, str]:
    """Return the device, the backend, their versions, and NCCL's settings that have a plan key.

    Those settings may also come from the user's shell, in which case the prediction lacks them.
    """
    versions = device.versions()
    names = NCCL_VARIABLES if "nccl" in versions else ()
    variables = {name: os.environ[name] for name in names if name in os.environ}
    return {"device": device.name(), "backend": str(dist.get_backend()), **versions, **variables}
