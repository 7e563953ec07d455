"""Assign GPUs to ranks, and select the torch.distributed backend.

Gloo is used for GPU tensors only on request, because its times say nothing about NCCL's.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from runpy import run_path
from typing import Literal, NamedTuple

from rehearsal.calibration.backend.errors import RunError, UnrunnableError
from rehearsal.calibration.backend.processes.local_world import LocalWorld
from rehearsal.calibration.backend.processes.rank_loop import RankContext
from rehearsal.calibration.backend.processes.rank_placement import local_slots
from rehearsal.calibration.backend.processes.torchrun import LaunchedWorld
from rehearsal.topologies.units import Bytes

Backend = Literal["nccl", "gloo"]

NCCL_BACKEND = "cuda:nccl,cpu:gloo"
"""NCCL for GPU tensors. Barriers, results and parameter servers use host tensors."""

_DEVICES_MODULE = "rehearsal.calibration.devices"


class GpuInfo(NamedTuple):
    """A GPU's UUID and its free memory."""

    uuid: str
    free_bytes: Bytes


def assign_gpus(worker_ranks: Sequence[int], world: LaunchedWorld | None = None) -> list[GpuInfo]:
    """Return the GPU of each worker.

    Args:
        worker_ranks: The workers' ranks, as torchrun or srun numbers them if `world` is set.
        world: The torchrun or srun job. None uses this machine's GPUs.

    Raises:
        UnrunnableError: A worker has no GPU.
    """
    if world is None:
        gpus = local_gpus()
        return [gpus[rank % len(gpus)] for rank in worker_ranks]
    # Only workers need a GPU build of torch. Without one they report no GPU, so all ranks stop.
    local_gpu = query_gpu(world.local_rank) if world.launch.rank in worker_ranks else None
    gpu_by_rank = world.all_gather(local_gpu)
    worker_gpus = [gpu for rank in worker_ranks if (gpu := gpu_by_rank[rank])]
    if len(worker_gpus) < len(worker_ranks):
        rank = next(rank for rank in worker_ranks if not gpu_by_rank[rank])
        if world.launch.rank in worker_ranks:
            _require_gpu_build()
        raise UnrunnableError(f"--device cuda: torch finds no GPU on rank {rank}")
    return worker_gpus


def ranks_per_gpu(gpus: Sequence[GpuInfo]) -> int:
    """Return the largest number of workers that share a GPU."""
    return max(Counter(gpu.uuid for gpu in gpus).values())


def select_gpu_backend(gpus: Sequence[GpuInfo], requested: Backend | None = None) -> str:
    """Select the backend for workers on these GPUs.

    Raises:
        UnrunnableError: Workers share a GPU, and Gloo was not requested.
    """
    if requested == "gloo":
        return "gloo"
    if ranks_per_gpu(gpus) > 1:
        num_gpus = len({gpu.uuid for gpu in gpus})
        raise UnrunnableError(
            f"NCCL needs one GPU per rank, but {len(gpus)} ranks would share {num_gpus};"
            " use fewer ranks, launch on more nodes with torchrun or srun, or add"
            " --backend gloo to share GPUs (its times say nothing about NCCL)"
        )
    return NCCL_BACKEND


def local_gpus() -> list[GpuInfo]:
    """List this machine's GPUs from a temporary rank, so that no CUDA context is created here.

    Raises:
        UnrunnableError: There is no GPU that torch can use.
    """
    _require_gpu_build()
    try:
        with LocalWorld(local_slots(1)) as world:
            gpus: list[GpuInfo] = world.run(query_all)[0]
    except RunError as error:
        raise UnrunnableError(f"--device cuda: {error}; use --device cpu") from None
    if not gpus:
        raise UnrunnableError("--device cuda: torch finds no GPU; use --device cpu")
    return gpus


def query_gpu(local_rank: int) -> GpuInfo | None:
    """Select and describe the GPU of a local rank; None if there is no GPU."""
    device = import_module(_DEVICES_MODULE).get_device("cuda")
    if not device.device_count():
        return None
    device.set_device(local_rank)
    return GpuInfo(device.uuid(), device.free_memory())


def query_all(_: RankContext) -> list[GpuInfo | None]:
    """Return the UUID and free memory of every visible GPU."""
    num_gpus = import_module(_DEVICES_MODULE).get_device("cuda").device_count()
    return [query_gpu(local_rank) for local_rank in range(num_gpus)]


def _require_gpu_build() -> None:
    """Reject a torch build without CUDA or ROCm, without importing torch."""
    module_spec = find_spec("torch")
    assert module_spec is not None, "`require_torch` has passed"
    assert module_spec.origin is not None, "`require_torch` has passed"
    version = run_path(str(Path(module_spec.origin).with_name("version.py")))
    if not version.get("cuda") and not version.get("hip"):
        raise UnrunnableError(
            "--device cuda: the installed torch is a CPU-only build; install a CUDA"
            " build, or use --device cpu"
        )
