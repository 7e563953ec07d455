"""`simulate run` for a `[collective]` plan."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from importlib import import_module
from typing import Any

from rehearsal.calibration.torch_engine.collective_benchmark.result import (
    MeasuredCollective,
    MeasuredPart,
)
from rehearsal.calibration.torch_engine.collective_benchmark.task import (
    ELEMENT,
    NATIVE,
    Benchmark,
    Operation,
    RankReport,
)
from rehearsal.calibration.torch_engine.errors import UnrunnableError, require_torch
from rehearsal.calibration.torch_engine.processes.gpus import (
    gpu_backend,
    gpus_of_ranks,
    ranks_per_gpu,
)
from rehearsal.calibration.torch_engine.processes.launch import launch_of
from rehearsal.calibration.torch_engine.processes.resources import free_memory
from rehearsal.calibration.torch_engine.processes.slots import slots
from rehearsal.calibration.torch_engine.processes.torchrun import LaunchedWorld
from rehearsal.calibration.torch_engine.processes.world import Limits, World
from rehearsal.calibration.torch_engine.running import Options, refuse_many
from rehearsal.simulator.cost_models.collectives.table import TABLE
from rehearsal.simulator.errors import Fault, Infeasible, PlanError
from rehearsal.simulator.prediction.collective_benchmark.checks import options_of, parts
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.result import (
    CollectiveResult,
    predict_collective,
)
from rehearsal.simulator.pricing.textbook import AUTO
from rehearsal.topologies.units import format_quantity

_DEFAULTS = Options()
_BUFFERS = 5  # per rank: input, output, the expected result and temporaries


def run_collective(plan: CollectivePlan, options: Options = _DEFAULTS) -> MeasuredCollective:
    """Run a collective on local ranks, or on those of torchrun or srun.

    The size is rounded down to whole fp32 elements per rank and call.

    Raises:
        MissingOptional: torch is not installed.
        PlanError: a key cannot be run.
        UnrunnableError: the devices or the backend do not fit.
        Infeasible: the buffers do not fit in memory.
        RankError: a rank failed.
    """
    require_torch()
    section, ranks = plan.collective, plan.num_ranks
    count = ranks * max(int(section.size / (ELEMENT * ranks * section.calls)), 1)
    plan = plan.replace({"collective.size": f"{count * ELEMENT * section.calls} B"})
    predicted = predict_collective(plan, seed=options.seed)
    task = Benchmark(
        operations=tuple(_operations(predicted)),
        options=options_of(section, plan.cluster),
        elements=count,
        calls=section.calls,
        warm_up=options.warm_up,
        iterations=options.steps,
        device=options.device,
    )
    if faults := list(_faults(plan, task)):
        raise PlanError(faults)
    reports = _reports(task, ranks, options)
    by_operation = zip(*(report.operations for report in reports), strict=True)
    measured = tuple(map(MeasuredPart.of, task.operations, by_operation))
    return MeasuredCollective(predicted, measured, reports[0].environment)


def _operations(predicted: CollectiveResult) -> Iterator[Operation]:
    """Torch's collectives, unless the plan names an algorithm or torch has none."""
    named = parts(predicted.plan.collective)
    for (pattern, algorithm), part in zip(named, predicted.parts, strict=True):
        is_native = algorithm == AUTO and pattern in NATIVE
        yield Operation(pattern, None if is_native else part.algorithm)


def _faults(plan: CollectivePlan, task: Benchmark) -> Iterator[Fault]:
    if plan.collective.protocol is not None:
        problem = "in a real run, the backend selects the protocol"
        yield Fault("collective.protocol", problem, "remove it, and set NCCL_PROTO")
    if plan.collective.ring_order not in {"auto", "rank"}:
        problem = "in a real run, rings follow the rank order"
        yield Fault("collective.ring_order", problem, "remove it")
    for pattern, algorithm in task.operations:
        if algorithm is not None and TABLE[pattern, algorithm].is_in_switch:
            problem = f"{algorithm} needs in-network reduction, which only NCCL can use"
            yield Fault("collective.algorithm", problem, "remove it, and set NCCL_ALGO")


def _reports(task: Benchmark, ranks: int, options: Options) -> list[RankReport]:
    """The reports of all ranks, on every process of a launched job."""
    launch, work = launch_of(), partial(_benchmark, task)
    if launch is None:
        refuse_many(ranks)
        backend = _checked_backend(task, ranks, options, None)
        limits = Limits(waiting=options.patience, silence=5 * options.patience)
        with World(slots(ranks), limits=limits) as world:
            return world.run(work, backend=backend)
    if launch.size != ranks:
        raise UnrunnableError(f"the plan needs {ranks} ranks; {launch.size} were started")
    launched = LaunchedWorld(launch, options.patience)
    reports = launched.run(work, _checked_backend(task, ranks, options, launched))
    return launched.all_gather(reports)[0] or []


def _checked_backend(
    task: Benchmark, ranks: int, options: Options, world: LaunchedWorld | None
) -> str:
    """The backend, once it is clear that it can run the task and that buffers fit."""
    if options.device == "cuda":
        gpus = gpus_of_ranks(range(ranks), world)
        backend = gpu_backend(gpus, options.backend)
        free, sharing = min(gpu.free for gpu in gpus), ranks_per_gpu(gpus)
        if options.backend == "gloo" and any(name for _, name in task.operations):
            raise UnrunnableError(
                "Gloo cannot send or receive GPU tensors, which the plan's algorithm"
                " does; use NCCL with one GPU per rank, or --device cpu"
            )
    elif options.backend == "nccl":
        raise UnrunnableError("--backend nccl requires --device cuda")
    else:
        backend, free = "gloo", free_memory()
        sharing = world.nodes.count(world.launch.node) if world else ranks
    # On sends, these patterns keep a block for every pair of ranks.
    is_square = any(
        name and pattern in {"all-to-all", "neighbour-exchange"}
        for pattern, name in task.operations
    )
    needed = sharing * (_BUFFERS + 2 * ranks * is_square) * ELEMENT * task.elements
    if needed > free:
        raise Infeasible(
            f"the buffers of {sharing} ranks need {format_quantity(needed, 'B')}, but"
            f" {format_quantity(free, 'B')} are free; reduce collective.size"
        )
    return backend


def _benchmark(task: Benchmark, member: Any) -> RankReport:
    # By name: only ranks load torch.
    rank = import_module("rehearsal.calibration.torch_engine.collective_benchmark.rank")
    report: RankReport = rank.benchmark(task, member)
    return report
