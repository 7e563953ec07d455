"""Rank placement and shared-file checks for runs under torchrun or srun."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from tempfile import NamedTemporaryFile

from rehearsal.calibration.torch_engine.async_training.worker_plans import devices_per_worker
from rehearsal.calibration.torch_engine.errors import UnrunnableError
from rehearsal.calibration.torch_engine.parameter_servers.process_layout import num_processes
from rehearsal.calibration.torch_engine.processes.launch import order_launcher_ranks
from rehearsal.calibration.torch_engine.processes.torchrun import LaunchedWorld
from rehearsal.simulator.planning.plan import Plan


def compute_rank_order(plan: Plan, node_by_rank: Sequence[str]) -> list[int]:
    """Return the launcher's rank for each of the plan's processes.

    Raises:
        UnrunnableError: The launched processes cannot run the plan.
    """
    num_required, num_workers = num_processes(plan), plan.world_size
    if len(node_by_rank) != num_required:
        server_note = ""
        if num_required > num_workers:
            num_servers = num_required - num_workers
            server_note = f" ({num_workers} workers and {num_servers} for parameter servers)"
        raise UnrunnableError(
            f"the plan needs {num_required} ranks{server_note}; {len(node_by_rank)} were started"
        )
    order = order_launcher_ranks(node_by_rank, num_workers, plan.cluster.nodes)
    sync = plan.synchronization
    if sync.has_threads:
        num_threads = devices_per_worker(plan) if sync.threads else num_workers
        for first_rank in range(0, num_workers, num_threads):
            thread_ranks = order[first_rank : first_rank + num_threads]
            if len({node_by_rank[rank] for rank in thread_ranks}) > 1:
                raise UnrunnableError(
                    f"{num_threads} processes share their weights in memory, but were started"
                    " on different nodes; start them on one node"
                )
    return order


def require_shared_files(
    world: LaunchedWorld, checkpoint: Path | None, resume: Path | None
) -> None:
    """Check that checkpoint paths refer to the same file on all nodes.

    Workers take turns writing the checkpoint, and all of them read the one to resume.

    Raises:
        UnrunnableError: On every rank, if any rank sees a different file than rank 0.
    """
    hint = "use a path on a file system that all nodes share"
    if resume is not None and len(set(world.all_gather(_file_digest(resume)))) > 1:
        raise UnrunnableError(f"--resume {resume}: differs between nodes; {hint}")
    if checkpoint is None:
        return
    with ExitStack() as stack:
        probe_name = ""
        if world.launch.rank == 0:
            probe_file = stack.enter_context(NamedTemporaryFile(dir=checkpoint.parent))
            probe_name = Path(probe_file.name).name
        # The second all-gather also keeps the probe file alive until all ranks have looked.
        is_visible = checkpoint.with_name(world.all_gather(probe_name)[0]).exists()
        if not all(world.all_gather(is_visible)):
            raise UnrunnableError(
                f"--checkpoint {checkpoint}: not all nodes see this directory; {hint}"
            )


def _file_digest(path: Path) -> str:
    """Return the SHA-256 of a file, or an empty string if it is unreadable."""
    try:
        with path.open("rb") as file:
            return hashlib.file_digest(file, "sha256").hexdigest()
    except OSError:
        return ""
