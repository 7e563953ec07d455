"""Assign GPUs to ranks, and select the torch.distributed backend.

If ranks outnumber GPUs, they share them and take turns. Their traffic and losses are then real, but
their times mean nothing. Gloo is used for GPU tensors only on request.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from functools import cache, partial
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from runpy import run_path
from typing import Literal, NamedTuple

from rehearsal.calibration.backend.errors import ExecutionError, UnrunnableError
from rehearsal.calibration.backend.processes.local_world import LocalWorld
from rehearsal.calibration.backend.processes.rank_loop import RankContext, RankFn
from rehearsal.calibration.backend.processes.rank_placement import local_slots
from rehearsal.calibration.backend.processes.torchrun import LaunchedWorld
from rehearsal.units import Bytes

Backend = Literal["nccl", "gloo"]

NCCL_BACKEND = "cuda:nccl,cpu:gloo"
"""NCCL for GPU tensors. Barriers, results and parameter servers use host tensors."""

SHARING_NOTE = "ranks took turns on a shared GPU, so their times mean nothing"

_DEVICES_MODULE = "rehearsal.calibration.devices"


class GpuInfo(NamedTuple):
    """A GPU's UUID, its free memory and its product name."""

    uuid: str
    free_bytes: Bytes
    name: str = ""


def assign_gpus(worker_ranks: Sequence[int], world: LaunchedWorld | None = None) -> list[GpuInfo]:
    """Return the GPU of each worker.

    Args:
        worker_ranks: The workers' ranks, as the launcher numbers them if `world` is set.
        world: The launched job. None uses this machine's GPUs.

    Raises:
        UnrunnableError: A worker has no GPU.
    """
    if world is None:
        gpus = local_gpus()
        return [gpus[rank % len(gpus)] for rank in worker_ranks]
    # Only workers need a GPU. All ranks know which one has none, so they stop together.
    gpu_by_rank = gather_gpus(world)
    worker_gpus = []
    for rank in worker_ranks:
        gpu = gpu_by_rank[rank]
        if isinstance(gpu, str):
            raise UnrunnableError(f"rank {rank}: {gpu}")
        worker_gpus.append(gpu)
    return worker_gpus


@cache  # so that a rank which rejects a plan early misses no all-gather
def gather_gpus(world: LaunchedWorld) -> list[GpuInfo | str]:
    """Return the GPU of every launched rank, or why it has none."""
    own_gpu: GpuInfo | str
    try:
        (own_gpu,) = _query_in_rank(partial(query_one, world.local_rank))
    except UnrunnableError as error:
        own_gpu = str(error)
    return world.all_gather(own_gpu)


def ranks_per_gpu(gpus: Sequence[GpuInfo]) -> int:
    """Return the largest number of workers that share a GPU."""
    return max(Counter(gpu.uuid for gpu in gpus).values(), default=1)


def select_gpu_backend(requested: Backend | None) -> str:
    """Return the backend for workers on GPUs."""
    return "gloo" if requested == "gloo" else NCCL_BACKEND


def require_own_gpus(gpus: Sequence[GpuInfo]) -> None:
    """Raise `UnrunnableError` if ranks share a GPU, where only their times are of use."""
    if ranks_per_gpu(gpus) > 1:
        num_gpus = len({gpu.uuid for gpu in gpus})
        raise UnrunnableError(
            f"timing needs one GPU per rank, but {len(gpus)} ranks would share {num_gpus};"
            " use fewer ranks, or launch on more nodes with torchrun or srun"
        )


def local_gpus() -> list[GpuInfo]:
    """List this machine's GPUs.

    Raises:
        UnrunnableError: There is no GPU that torch can use.
    """
    return _query_in_rank(query_all)


def _query_in_rank(query: RankFn) -> list[GpuInfo]:
    """Query GPUs from a temporary rank, so that no CUDA context is created in this process."""
    _require_gpu_build()
    try:
        with LocalWorld(local_slots(1)) as world:
            gpus: list[GpuInfo] = world.run(query)[0]
    except ExecutionError as error:
        raise UnrunnableError(f"--device cuda: {error}; use --device cpu") from None
    if not gpus:
        raise UnrunnableError("--device cuda: torch finds no GPU; use --device cpu")
    return gpus


def query_one(local_rank: int, _: RankContext) -> list[GpuInfo]:
    """Select and describe the GPU of a local rank; the list is empty if there is no GPU."""
    device = import_module(_DEVICES_MODULE).get_device("cuda")
    if not device.device_count():
        return []
    device.set_device(local_rank)
    return [GpuInfo(device.uuid(), device.free_memory(), device.name())]


def query_all(rank_context: RankContext) -> list[GpuInfo]:
    """Describe every visible GPU."""
    num_gpus = import_module(_DEVICES_MODULE).get_device("cuda").device_count()
    return [gpu for local_rank in range(num_gpus) for gpu in query_one(local_rank, rank_context)]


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
