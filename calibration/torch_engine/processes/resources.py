"""Is there enough memory for a plan's ranks, on this machine or on its GPUs?

Asked before any rank starts. A rank holds what the simulator says of the fullest one.

Limits: memory that a container may not use counts as free; ranks on other machines are
asked about there.
"""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from rehearsal.calibration.torch_engine.parameter_servers.processes import places_of
from rehearsal.calibration.torch_engine.task import Device
from rehearsal.simulator.errors import Infeasible
from rehearsal.simulator.lowering.formats import element_bytes
from rehearsal.simulator.lowering.replicas.states import kept_precision
from rehearsal.simulator.prediction.memory.peak import memory
from rehearsal.simulator.prediction.step.job import Job
from rehearsal.topologies.units import Bytes, Count, format_quantity, parse_quantity

_PROCESS: Bytes = parse_quantity("127 MiB", "B")
"""Of a rank that are no tensors: its own pages after three steps of a small GPT.

Source: Private_Dirty of /proc/PID/smaps_rollup, four ranks, torch 2.13, 2026-11-21."""


class Resources(NamedTuple):
    """What ranks have on this machine.

    Fields:
        free: of its memory, or of each of its GPUs [B].
        ranks: that share it, or at most share one of these [1].
    """

    free: Bytes
    ranks: Count


def needs(job: Job, device: Device) -> Bytes:
    """Memory that the fullest rank needs, with its process [B].

    Convolutions on a CPU have no workspace of the kind that is predicted.
    """
    parts, _ = memory(job)
    if device == "cuda":
        return parts.total
    return parts.allocated - parts.workspace + _PROCESS


def free_memory() -> Bytes:
    """Memory of this machine that new processes may take [B]."""
    lines = Path("/proc/meminfo").read_text(encoding="utf-8").splitlines()
    (available,) = (line for line in lines if line.startswith("MemAvailable"))
    return parse_quantity(f"{available.split()[1]} KiB", "B")


def require_room(job: Job, device: Device, room: Resources) -> None:
    """Refuse ranks that do not fit.

    Raises:
        Infeasible: they do not.
    """
    hosts = min(places_of(job.plan).hosts, int(room.ranks)) if device == "cpu" else 0
    per_rank, ranks = needs(job, device), int(room.ranks) - hosts
    # A host has the parameters, and once more what it adds and what arrives.
    parameters = element_bytes(kept_precision(job.plan)) * job.model.parameters
    together = ranks * per_rank + hosts * (3 * parameters + _PROCESS)
    if together <= room.free:
        return
    said, of_all, free = (format_quantity(size, "B") for size in (per_rank, together, room.free))
    where = "this machine" if device == "cpu" else "a GPU"
    raise Infeasible(
        f"{ranks} ranks at {said} each need {of_all} in total, but {where} has {free}"
        " free; reduce batch.micro, the model size or the number of ranks"
    )
