"""Which GPU each rank gets, and the torch.distributed backend that follows from it.

Gloo is never chosen for GPU tensors unless it is asked for: its times say nothing about
NCCL's.
"""

from __future__ import annotations

import json
import subprocess
import sys
from collections import Counter
from collections.abc import Sequence
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from runpy import run_path
from typing import Literal, NamedTuple

from rehearsal.calibration.torch_engine.errors import UnrunnableError
from rehearsal.calibration.torch_engine.processes.torchrun import LaunchedWorld
from rehearsal.topologies.units import Bytes

Backend = Literal["nccl", "gloo"]

NCCL = "cuda:nccl,cpu:gloo"
"""NCCL for GPU tensors. Barriers, results and parameter servers use host tensors."""

_DEVICES = "rehearsal.calibration.devices"
_QUERY = f"import json, {__name__} as gpus; print(json.dumps(gpus.query_all()))"


class Gpu(NamedTuple):
    """A GPU's UUID and its free memory [B]."""

    uuid: str
    free: Bytes


def gpus_of_ranks(workers: Sequence[int], world: LaunchedWorld | None = None) -> list[Gpu]:
    """The GPU of each worker.

    Args:
        workers: ranks that compute; under a launcher, in its numbering.
        world: of a launched job, in which each rank queries only its own GPU.

    Raises:
        UnrunnableError: a worker has no GPU.
    """
    if world is None:
        gpus = local_gpus()
        return [gpus[rank % len(gpus)] for rank in workers]
    _require_gpu_build()
    own = query(world.local_rank) if world.launch.rank in workers else None
    everyone = world.all_gather(own)
    found = [gpu for rank in workers if (gpu := everyone[rank])]
    if len(found) < len(workers):
        rank = next(rank for rank in workers if not everyone[rank])
        raise UnrunnableError(f"--device cuda: torch finds no GPU on rank {rank}")
    return found


def ranks_per_gpu(gpus: Sequence[Gpu]) -> int:
    """Workers on the most shared GPU [1]."""
    return max(Counter(gpu.uuid for gpu in gpus).values())


def gpu_backend(gpus: Sequence[Gpu], wanted: Backend | None = None) -> str:
    """Backend for workers on these GPUs.

    Raises:
        UnrunnableError: workers share a GPU, and Gloo was not asked for.
    """
    if wanted == "gloo":
        return "gloo"
    if ranks_per_gpu(gpus) > 1:
        count = len({gpu.uuid for gpu in gpus})
        raise UnrunnableError(
            f"NCCL needs one GPU per rank, but {len(gpus)} ranks would share {count};"
            " use fewer ranks, launch on more nodes with torchrun or srun, or add"
            " --backend gloo to share GPUs (its times say nothing about NCCL)"
        )
    return NCCL


def local_gpus() -> list[Gpu]:
    """This machine's GPUs, queried in a child so that no CUDA context stays behind.

    Raises:
        UnrunnableError: there is none, or torch cannot use it.
    """
    _require_gpu_build()
    done = subprocess.run(  # noqa: S603 - a fixed command
        [sys.executable, "-c", _QUERY], capture_output=True, text=True, check=False
    )
    found = json.loads(done.stdout.splitlines()[-1]) if not done.returncode else []
    if not found:
        said = done.stderr.strip().splitlines() if done.returncode else []
        reason = said[-1] if said else "torch finds no GPU"
        raise UnrunnableError(f"--device cuda: {reason}; use --device cpu")
    return [Gpu(*each) for each in found]


def query(local_rank: int) -> Gpu | None:
    """Select the GPU of a node's n-th rank and describe it; None if there is none."""
    device = import_module(_DEVICES).device_of("cuda")
    if not device.count():
        return None
    device.select(local_rank)
    return Gpu(device.uuid(), device.free_memory())


def query_all() -> list[Gpu | None]:
    """Describe every visible GPU."""
    count = import_module(_DEVICES).device_of("cuda").count()
    return [query(number) for number in range(count)]


def _require_gpu_build() -> None:
    """Refuse a build of torch with neither CUDA nor ROCm, without importing it."""
    module = find_spec("torch")
    assert module is not None, "torch is required first"
    assert module.origin is not None, "same"
    version = run_path(str(Path(module.origin).with_name("version.py")))
    if not version.get("cuda") and not version.get("hip"):
        raise UnrunnableError(
            "--device cuda: the installed torch is a CPU-only build; install a CUDA"
            " build, or use --device cpu"
        )
