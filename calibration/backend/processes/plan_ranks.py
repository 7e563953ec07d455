"""Give each process of a plan its place: on this machine, or in a launched job."""

from __future__ import annotations

import hashlib
import os
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from importlib import import_module
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Any, TypeVar

from rehearsal.calibration.backend.async_training.checkpoint import load_checkpoint
from rehearsal.calibration.backend.async_training.worker_plans import (
    devices_per_worker,
    expendable_ranks,
    list_worker_plans,
)
from rehearsal.calibration.backend.errors import UnrunnableError
from rehearsal.calibration.backend.execution_options import ExecutionOptions
from rehearsal.calibration.backend.parameter_servers.process_layout import (
    build_process_layout,
    list_process_nodes,
    num_device_ranks,
    num_processes,
)
from rehearsal.calibration.backend.plan_support.plan_as_run import build_rank_variables
from rehearsal.calibration.backend.processes.gpus import (
    assign_gpus,
    ranks_per_gpu,
    require_own_gpus,
    select_gpu_backend,
)
from rehearsal.calibration.backend.processes.launch import order_launcher_ranks
from rehearsal.calibration.backend.processes.local_world import LocalWorld, WorldTimeouts
from rehearsal.calibration.backend.processes.memory_check import (
    MemoryBudget,
    check_ranks_fit,
    check_unequal_gpus_fit,
)
from rehearsal.calibration.backend.processes.rank_loop import RankFn, run_with_servers
from rehearsal.calibration.backend.processes.rank_placement import (
    add_variables,
    build_host_variables,
    emulated_slots,
    host_slots,
    local_slots,
)
from rehearsal.calibration.backend.processes.torchrun import LaunchedWorld, join_launched_job
from rehearsal.calibration.host_resources import free_memory, name_cpu_thread
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.output.reporting.labels import pluralize
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.step.job import Job
from rehearsal.units import Count

_Value = TypeVar("_Value")
_MAX_RANKS_PER_CORE = 8  # each holds torch and its part of the model
_MAX_LOCAL_RANKS = 256  # each needs file descriptors, and select() allows 1,024
_MIN_CORES_PER_GPU = 2  # NCCL has a busy thread for each communicator (NVIDIA/nccl#374)


class PlanRanks:
    """The processes of a plan: local ones, or those of a launched job.

    Fields:
        launched_world: The launched job, if any.
        device_names: The device of each worker rank, once `select_backend` has found them.
        ranks_per_gpu: The most workers that share a GPU, likewise.
    """

    def __init__(
        self,
        plan: ResolvedPlan,
        options: ExecutionOptions,
        process_nodes: Sequence[int] | None = None,
    ) -> None:
        """Find the plan's place in the launched job, or check that this machine can run it.

        Args:
            process_nodes: The node of each process, if they are not those that train the plan.
        """
        self._plan = plan
        self._options = options
        self.device_names = [name_cpu_thread()] * num_device_ranks(plan)
        self.ranks_per_gpu = 1
        self.launched_world = world = join_launched_job()
        if world is None:
            _check_local_capacity(plan, options)
            self._rank_order = list(range(num_processes(plan)))
        else:
            self._rank_order = compute_rank_order(
                plan, world.nodes, process_nodes, is_swept=options.is_swept
            )
            require_shared_files(world, options.checkpoint, options.resume)

    @property
    def num_nodes(self) -> int | None:
        """The number of nodes that run the plan; None if this machine stands in for its nodes."""
        if self._options.is_shrunk or self._options.network == "emulated":
            return None
        world = self.launched_world
        return len({world.nodes[owner] for owner in self._rank_order}) if world else 1

    def select_backend(self, job: Job) -> str:
        """Select NCCL or Gloo for the workers, and check that they fit in device memory."""
        if self._options.device != "cuda":
            check_ranks_fit(job, "cpu", self._find_host_budget())
            return "gloo"
        gpus = assign_gpus(self._rank_order[: num_device_ranks(self._plan)], self.launched_world)
        self.device_names = [gpu.name for gpu in gpus]
        self.ranks_per_gpu = ranks_per_gpu(gpus)
        if self._options.is_swept:  # a sweep compares the times of its points
            require_own_gpus(gpus)
        backend = select_gpu_backend(self._options.backend)
        if self._plan.cluster.has_unequal_nodes:
            check_unequal_gpus_fit(list_worker_plans(self._plan), gpus)
            return backend
        budget = MemoryBudget(min(gpu.free_bytes for gpu in gpus), self.ranks_per_gpu)
        check_ranks_fit(job, "cuda", budget)
        return backend

    def _find_host_budget(self) -> MemoryBudget:
        """Return the budget of the node with the least free memory per rank."""
        world = self.launched_world
        if world is None:
            return MemoryBudget(free_memory(), len(self._rank_order))
        ranks_by_node = Counter(world.nodes[owner] for owner in self._rank_order)
        budgets = [
            MemoryBudget(process.free_bytes, ranks_by_node[process.node])
            for process in world.processes
            if process.node in ranks_by_node
        ]
        return min(budgets, key=lambda budget: budget.free_bytes / budget.num_ranks)

    def count_demanded_cores(self) -> Count:
        """Return the CPU cores on which the ranks of this process compute, or launch kernels."""
        if self._options.compute == "timed":
            return 0
        owners = self._rank_order[: num_device_ranks(self._plan)]
        world = self.launched_world
        num_own = owners.count(world.launch.rank) if world else len(owners)
        num_cores = min(len(owners), self._plan.cluster.shared_cores or len(owners))
        return num_own * num_cores / len(owners)

    def check_cores(self) -> str:
        """Return a warning if launched GPU ranks have too few CPU cores; else an empty string."""
        world = self.launched_world
        if world is None or self._options.device != "cuda":
            return ""
        processes = [world.processes[owner] for owner in self._rank_order]
        for node, num_ranks in Counter(process.node for process in processes).items():
            cores = {core for each in processes if each.node == node for core in each.cores}
            if len(cores) < _MIN_CORES_PER_GPU * num_ranks:
                return (
                    f"a node has fewer than {_MIN_CORES_PER_GPU} CPU cores per rank, which slows"
                    " down NCCL and kernel launches; use srun --cpus-per-task, or mpirun"
                    " --bind-to none"
                )
        return ""

    def run(
        self,
        rank_fn: RankFn,
        backend: str,
        on_progress: Callable[[str], None] = lambda _: None,
        on_publish: Callable[[Any], None] = lambda _: None,
    ) -> list[Any] | None:
        """Run a function on all ranks; return their results, or None on a launched rank above 0."""
        plan = self._plan
        options = self._options
        if len(self._rank_order) > num_device_ranks(plan):
            rank_fn = partial(run_with_servers, plan.world_size, backend, rank_fn)
            backend = "gloo"
        shares_gpus = self.ranks_per_gpu > 1
        if self.launched_world is not None:
            variables = build_rank_variables(plan, options)
            if shares_gpus:
                variables |= build_host_variables(self.launched_world.launch.rank)
            return self.launched_world.run(
                rank_fn,
                backend,
                self._rank_order,
                timeout=options.choose_timeout(),
                environment=variables,
                on_publish=on_publish,
                on_progress=on_progress,
            )
        with start_world(plan, options, shares_gpus=shares_gpus) as world:
            return world.run(
                rank_fn,
                backend=backend,
                expendable=expendable_ranks(plan),
                on_publish=on_publish,
                on_progress=on_progress,
            )

    def all_gather(self, value: _Value) -> list[_Value]:
        """Gather a small value from every launched process, or return just this one's."""
        return self.launched_world.all_gather(value) if self.launched_world else [value]

    def combine(self, results: list[Any] | None, summarize: Callable[[Any], _Value]) -> _Value:
        """Summarize the results of `run` where they are; every process gets that, or its error."""
        summary: _Value | RehearsalError | None = None
        if results is not None:
            try:
                summary = summarize(results)
            except RehearsalError as error:
                summary = error
        shared = next(each for each in self.all_gather(summary) if each is not None)
        if isinstance(shared, RehearsalError):
            raise shared
        return shared


def compute_rank_order(
    plan: ResolvedPlan,
    node_by_rank: Sequence[str],
    process_nodes: Sequence[int] | None = None,
    *,
    is_swept: bool = False,
) -> list[int]:
    """Return the launched rank that each of the plan's processes runs under.

    A point of a sweep takes the first ranks of the first nodes. Any other plan must use them all.

    Raises:
        UnrunnableError: The launched job cannot run the plan.
    """
    process_nodes = process_nodes or list_process_nodes(plan)
    num_required = len(process_nodes)
    num_workers = num_device_ranks(plan)
    if len(node_by_rank) == num_required and not is_swept:
        # The report says so if these are other nodes than the plan's.
        launcher_ranks = order_launcher_ranks(node_by_rank, num_workers, plan.cluster.nodes)
    else:
        launcher_ranks = _select_first_ranks(node_by_rank, process_nodes, num_workers)
    if is_swept and not launcher_ranks:
        needed = _describe_shape(process_nodes[:num_workers], max(process_nodes) + 1)
        launched = _describe_shape(node_by_rank, len(set(node_by_rank)))
        raise UnrunnableError(f"it needs {needed}, but the job has {launched}")
    if not is_swept and len(set(launcher_ranks)) != len(node_by_rank):
        server_note = ""
        if num_required > num_workers:
            num_servers = num_required - num_workers
            server_note = f" ({num_workers} workers and {num_servers} for parameter servers)"
        raise UnrunnableError(
            f"the plan needs {num_required} ranks{server_note}; {len(node_by_rank)} were started"
        )
    sync = plan.synchronization
    if sync.has_threads:
        num_threads = devices_per_worker(plan) if sync.threads else num_workers
        for first_rank in range(0, num_workers, num_threads):
            thread_ranks = launcher_ranks[first_rank : first_rank + num_threads]
            if len({node_by_rank[rank] for rank in thread_ranks}) > 1:
                raise UnrunnableError(
                    f"{num_threads} processes share their weights in memory, but were started"
                    " on different nodes; start them on one node"
                )
    return launcher_ranks


def _select_first_ranks(
    node_by_rank: Sequence[str], process_nodes: Sequence[int], num_workers: int
) -> list[int]:
    """Give each process the next launched rank of its node; return none if they do not suffice.

    A parameter server needs no GPU, so it may share the first rank of its node.

    >>> _select_first_ranks("aabbcc", process_nodes=[0, 0, 1, 0, 1], num_workers=3)
    [0, 1, 2, 0, 3]
    """
    ranks_by_node = defaultdict(list)
    for rank, node in enumerate(node_by_rank):
        ranks_by_node[node].append(rank)
    nodes = list(ranks_by_node.values())
    if max(process_nodes) >= len(nodes):
        return []
    unused_ranks = [iter(ranks) for ranks in nodes]
    selected = []
    for process, node_index in enumerate(process_nodes):
        unused_rank = next(unused_ranks[node_index], None)
        if unused_rank is None and process < num_workers:
            return []
        selected.append(nodes[node_index][0] if unused_rank is None else unused_rank)
    return selected


def _describe_shape(node_by_rank: Sequence[object], num_nodes: int) -> str:
    ranks_per_node = min(Counter(node_by_rank).values())
    return f"{pluralize(num_nodes, 'node')} of {pluralize(ranks_per_node, 'rank')}"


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


def _resume_hint(path: Path | None, plan: ResolvedPlan) -> str:
    """Return a hint on resuming after a failed run; empty without a checkpoint."""
    if path is None or not path.exists():
        return ""
    steps = load_checkpoint(path, plan).steps
    return f"use --resume {path} to continue from the checkpoint at step {steps}"


def check_process_count(num_ranks: int) -> None:
    """Raise `UnrunnableError` if there are too many local processes to supervise."""
    if num_ranks > _MAX_LOCAL_RANKS:
        raise UnrunnableError(
            f"the plan has {num_ranks} ranks, but at most {_MAX_LOCAL_RANKS} processes can be"
            " started locally; use a smaller cluster, or launch with torchrun"
        )


def _check_local_capacity(plan: ResolvedPlan, options: ExecutionOptions) -> None:
    """Raise `UnrunnableError` if the plan has too many ranks for this machine."""
    check_process_count(num_processes(plan))
    num_cores = os.cpu_count() or 1
    num_ranks = num_device_ranks(plan)
    if options.compute == "real" and num_ranks > _MAX_RANKS_PER_CORE * num_cores:
        raise UnrunnableError(
            f"the plan has {num_ranks} ranks for {num_cores} CPU cores, but the"
            f" limit is {_MAX_RANKS_PER_CORE} ranks per core; use a smaller cluster,"
            " launch with torchrun, or use --compute timed"
        )


@contextmanager
def start_world(
    plan: ResolvedPlan, options: ExecutionOptions, *, shares_gpus: bool = False
) -> Iterator[LocalWorld]:
    """Start a plan's ranks, on this machine or in the hosts of an emulated network."""
    timeouts = WorldTimeouts.from_collective(options.choose_timeout())
    variables = build_rank_variables(plan, options)
    nccl_hosts: Sequence[int] = range(num_processes(plan)) if shares_gpus else ()
    if options.network == "host":
        host_label = "server on" if plan.synchronization.has_central_servers else "host of"
        rank_slots = (
            *add_variables(local_slots(num_device_ranks(plan)), variables, nccl_hosts),
            *host_slots(build_process_layout(plan).num_hosts, host_label),
        )
        resume_hint = partial(_resume_hint, options.checkpoint, plan)
        with LocalWorld(rank_slots, timeouts=timeouts, failure_hint=resume_hint) as world:
            yield world
        return
    timed_runner = import_module("rehearsal.calibration.backend.timed.runner")
    with timed_runner.create_network(plan) as network:
        nodes = list_process_nodes(plan)
        slots = emulated_slots(network, nodes)
        if options.device == "cuda":  # or NCCL would bypass the emulated links
            slots = add_variables(slots, variables, nccl_hosts or nodes)
        with LocalWorld(
            slots, timeouts=timeouts, failure_hint=network.describe_down_links
        ) as world:
            yield world
