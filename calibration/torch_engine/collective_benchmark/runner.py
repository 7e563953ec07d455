"""`simulate run` for a `[collective]` plan."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from rehearsal.calibration.torch_engine.collective_benchmark.result import (
    MeasuredCollective,
    MeasuredOperation,
)
from rehearsal.calibration.torch_engine.collective_benchmark.task import (
    DTYPE_BYTES,
    NATIVE_PATTERNS,
    CollectiveOperation,
    CollectiveRankReport,
    CollectiveTask,
)
from rehearsal.calibration.torch_engine.errors import UnrunnableError, require_torch
from rehearsal.calibration.torch_engine.processes.gpus import (
    assign_gpus,
    ranks_per_gpu,
    select_gpu_backend,
)
from rehearsal.calibration.torch_engine.processes.launch import detect_launch
from rehearsal.calibration.torch_engine.processes.memory_check import free_memory
from rehearsal.calibration.torch_engine.processes.rank import call_on_rank
from rehearsal.calibration.torch_engine.processes.slots import local_slots
from rehearsal.calibration.torch_engine.processes.torchrun import LaunchedWorld
from rehearsal.calibration.torch_engine.processes.world import LocalWorld, WorldTimeouts
from rehearsal.calibration.torch_engine.runner import RunOptions, check_process_count
from rehearsal.simulator.cost_models.collectives.table import COLLECTIVE_ALGORITHMS
from rehearsal.simulator.errors import Infeasible, PlanError, PlanIssue
from rehearsal.simulator.prediction.collective_benchmark.checks import (
    collective_options,
    parse_patterns,
)
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.result import (
    CollectiveResult,
    predict_collective,
)
from rehearsal.simulator.pricing.closed_form import AUTO
from rehearsal.topologies.units import format_quantity

_DEFAULT_OPTIONS = RunOptions()
_BUFFERS_PER_RANK = 5  # input, output, the expected result and temporaries


def run_collective(
    plan: CollectivePlan, options: RunOptions = _DEFAULT_OPTIONS
) -> MeasuredCollective:
    """Run a collective on local ranks, or on those of torchrun or srun.

    The size is rounded down to whole fp32 elements per rank and call.

    Raises:
        MissingOptional: torch is not installed.
        PlanError: A key cannot be run.
        UnrunnableError: The devices or the backend do not fit.
        Infeasible: The buffers do not fit in memory.
        RankError: A rank failed.
    """
    require_torch()
    section, num_ranks = plan.collective, plan.num_ranks
    num_elements = num_ranks * max(int(section.size / (DTYPE_BYTES * num_ranks * section.calls)), 1)
    plan = plan.replace({"collective.size": f"{num_elements * DTYPE_BYTES * section.calls} B"})
    predicted = predict_collective(plan, seed=options.seed)
    task = CollectiveTask(
        operations=tuple(_select_operations(predicted)),
        options=collective_options(section, plan.cluster),
        num_elements=num_elements,
        num_calls=section.calls,
        warm_up=options.warm_up,
        iterations=options.steps,
        device=options.device,
    )
    if issues := list(_plan_issues(plan, task)):
        raise PlanError(issues)
    reports = _run_on_ranks(task, num_ranks, options)
    timings_by_operation = zip(*(report.operations for report in reports), strict=True)
    measured = tuple(map(MeasuredOperation.from_ranks, task.operations, timings_by_operation))
    return MeasuredCollective(predicted, measured, reports[0].environment)


def _select_operations(predicted: CollectiveResult) -> Iterator[CollectiveOperation]:
    """Use torch's collectives, unless the plan names an algorithm or torch has none."""
    requested = parse_patterns(predicted.plan.collective)
    for (pattern, algorithm), predicted_operation in zip(requested, predicted.parts, strict=True):
        is_native = algorithm == AUTO and pattern in NATIVE_PATTERNS
        yield CollectiveOperation(pattern, None if is_native else predicted_operation.algorithm)


def _plan_issues(plan: CollectivePlan, task: CollectiveTask) -> Iterator[PlanIssue]:
    if plan.collective.protocol is not None:
        problem = "in a real run, the backend selects the protocol"
        yield PlanIssue("collective.protocol", problem, "remove it, and set NCCL_PROTO")
    if plan.collective.ring_order not in {"auto", "rank"}:
        problem = "in a real run, rings follow the rank order"
        yield PlanIssue("collective.ring_order", problem, "remove it")
    for pattern, algorithm in task.operations:
        if algorithm is not None and COLLECTIVE_ALGORITHMS[pattern, algorithm].is_in_switch:
            problem = f"{algorithm} needs in-network reduction, which only NCCL can use"
            yield PlanIssue("collective.algorithm", problem, "remove it, and set NCCL_ALGO")


def _run_on_ranks(
    task: CollectiveTask, num_ranks: int, options: RunOptions
) -> list[CollectiveRankReport]:
    """Run the task and return all ranks' reports, on every launched process."""
    launch = detect_launch()
    rank_fn = partial(call_on_rank, "collective_benchmark.rank", "benchmark_rank", task)
    if launch is None:
        check_process_count(num_ranks)
        backend = _select_backend(task, num_ranks, options, None)
        timeouts = WorldTimeouts(collective=options.patience, heartbeat=5 * options.patience)
        with LocalWorld(local_slots(num_ranks), timeouts=timeouts) as world:
            return world.run(rank_fn, backend=backend)
    if launch.world_size != num_ranks:
        raise UnrunnableError(f"the plan needs {num_ranks} ranks; {launch.world_size} were started")
    launched_world = LaunchedWorld(launch, options.patience)
    reports = launched_world.run(rank_fn, _select_backend(task, num_ranks, options, launched_world))
    return launched_world.all_gather(reports)[0] or []


def _select_backend(
    task: CollectiveTask, num_ranks: int, options: RunOptions, world: LaunchedWorld | None
) -> str:
    """Select the backend, and check that it can run the task and that buffers fit."""
    if options.device == "cuda":
        gpus = assign_gpus(range(num_ranks), world)
        backend = select_gpu_backend(gpus, options.backend)
        free_bytes, ranks_per_device = min(gpu.free_bytes for gpu in gpus), ranks_per_gpu(gpus)
        if options.backend == "gloo" and any(algorithm for _, algorithm in task.operations):
            raise UnrunnableError(
                "Gloo cannot send or receive GPU tensors, which the plan's algorithm"
                " does; use NCCL with one GPU per rank, or --device cpu"
            )
    elif options.backend == "nccl":
        raise UnrunnableError("--backend nccl requires --device cuda")
    else:
        backend, free_bytes = "gloo", free_memory()
        ranks_per_device = world.nodes.count(world.launch.node) if world else num_ranks
    # Built from sends, these patterns keep a block for every pair of ranks.
    has_pairwise_blocks = any(
        algorithm and pattern in {"all-to-all", "neighbour-exchange"}
        for pattern, algorithm in task.operations
    )
    num_buffers = _BUFFERS_PER_RANK + 2 * num_ranks * has_pairwise_blocks
    required_bytes = ranks_per_device * num_buffers * DTYPE_BYTES * task.num_elements
    if required_bytes > free_bytes:
        raise Infeasible(
            f"the buffers of {ranks_per_device} ranks need {format_quantity(required_bytes, 'B')},"
            f" but {format_quantity(free_bytes, 'B')} are free; reduce collective.size"
        )
    return backend
