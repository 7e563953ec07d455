"""`simulate run` for a `[collective]` plan, reported as JSON and in nccl-tests' format."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial
from math import ceil
from statistics import median
from typing import Any

from rehearsal.calibration.backend.collective_benchmark.task import (
    DTYPE_BYTES,
    TORCH_NATIVE_COLLECTIVES,
    CollectiveOperation,
    CollectiveRankReport,
    CollectiveTask,
    OperationTiming,
)
from rehearsal.calibration.backend.errors import UnrunnableError, require_torch
from rehearsal.calibration.backend.execution_options import ExecutionOptions
from rehearsal.calibration.backend.measuring.execution_cost import (
    estimate_duration,
    format_duration,
)
from rehearsal.calibration.backend.plan_support.plan_as_run import uses_nccl
from rehearsal.calibration.backend.plan_support.plan_key_support import (
    NO_MPI,
    KeyChange,
    iter_nccl_removals,
)
from rehearsal.calibration.backend.processes.cpu_load import CoreSupply, CoreWatch
from rehearsal.calibration.backend.processes.gpus import (
    SHARING_NOTE,
    GpuInfo,
    assign_gpus,
    ranks_per_gpu,
    select_gpu_backend,
)
from rehearsal.calibration.backend.processes.local_world import LocalWorld, WorldTimeouts
from rehearsal.calibration.backend.processes.plan_ranks import check_process_count
from rehearsal.calibration.backend.processes.rank_loop import call_on_rank
from rehearsal.calibration.backend.processes.rank_placement import (
    add_variables,
    build_host_variables,
    local_slots,
)
from rehearsal.calibration.backend.processes.torchrun import LaunchedWorld, join_launched_job
from rehearsal.calibration.backend.validating.hardware_match import (
    compare_device,
    compare_nodes,
    compare_sharing,
)
from rehearsal.calibration.host_resources import free_memory
from rehearsal.calibration.mock_gpu import MOCK_NOTE, is_mock_device
from rehearsal.simulator.algorithms.collectives.algorithm import CollectivePattern
from rehearsal.simulator.algorithms.collectives.algorithm_choice import (
    LIBRARY_ALGORITHM,
    UNNAMED_ALGORITHMS,
)
from rehearsal.simulator.algorithms.collectives.algorithm_registry import COLLECTIVE_ALGORITHMS
from rehearsal.simulator.errors import Infeasible, PlanError, PlanIssue
from rehearsal.simulator.interop.nccl_variables import build_nccl_variables
from rehearsal.simulator.memory.nccl_buffers import NCCL_BUFFER_VARIABLE
from rehearsal.simulator.planning.network.auto_algorithm import LIBRARY_CHOICES, resolve_auto
from rehearsal.simulator.planning.network.unseen_links import has_long_links, has_several_sites
from rehearsal.simulator.planning.sections.short_keys import WINDOW_KEY
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.plan_validation import (
    collective_options,
    parse_patterns,
)
from rehearsal.simulator.prediction.collective_benchmark.result import (
    CollectiveResult,
    bus_factor,
    predict_collective,
)
from rehearsal.simulator.timing.connection_and_host_limits import NCCL_DEFAULT_WINDOW
from rehearsal.topologies.hardware import RDMA_KINDS
from rehearsal.units import (
    Bytes,
    Ratio,
    Seconds,
    convert_to_unit,
    format_memory,
    format_quantity,
)

_DEFAULT_OPTIONS = ExecutionOptions()
_BUFFERS_PER_RANK = 5  # input, output, the expected result and temporaries

_ROW_FORMAT = "{:>12}  {:>12}  {:>8}  {:>6}  {:>6}  {:>9}  {:>6}  {:>6}  {:>6}"
_HEADER = (
    ("size", "count", "type", "redop", "root", "time", "algbw", "busbw", "#wrong"),
    ("(B)", "(elements)", "", "", "", "(us)", "(GB/s)", "(GB/s)", ""),
)
_REDUCING_PATTERNS = {"all-reduce", "reduce", "reduce-scatter", "push"}
_ROOTED_PATTERNS = {"reduce", "broadcast", "gather", "scatter"}
_PER_RANK_COUNT_PATTERNS = {"all-gather", "reduce-scatter", "all-to-all", "gather", "scatter"}


@dataclass(frozen=True, slots=True)
class MeasuredOperation:
    """The time, errors and bytes measured for one collective; field names are JSON keys.

    Fields:
        algorithm: None for the backend's own collective.
        time_s: Time of all calls on the slowest rank, in the median iteration.
        wrong: Wrong elements on all ranks. None if the pattern is not checked.
        wire_bytes: Bytes of all sends. None for the backend's own collectives.
    """

    pattern: CollectivePattern
    algorithm: str | None
    time_s: Seconds
    wrong: int | None
    wire_bytes: Bytes | None

    @classmethod
    def from_ranks(
        cls, operation: CollectiveOperation, timings: Sequence[OperationTiming]
    ) -> MeasuredOperation:
        """Combine all ranks' timings of one collective, taking the slowest rank per iteration."""
        max_times = map(max, zip(*(timing.times for timing in timings), strict=True))
        wrong_counts = [timing.num_wrong for timing in timings if timing.num_wrong is not None]
        wire_bytes = sum(timing.wire_bytes for timing in timings) if operation.algorithm else None
        return cls(
            operation.pattern,
            operation.algorithm,
            median(max_times),
            sum(wrong_counts) if wrong_counts else None,
            wire_bytes,
        )


@dataclass(frozen=True, slots=True)
class MeasuredCollective:
    """The measured collectives of a `[collective]` plan, with their prediction.

    Fields:
        predicted: Prediction for the size that ran, which is rounded to whole elements per rank.
        environment: Device name, backend and library versions.
        num_nodes: The nodes that ran it. None if this machine stood in for the plan's nodes.
        cores: The CPU cores of the machine that was worst off. None if no system reported them.
        ranks_per_gpu: The most ranks that took turns on one GPU. Above 1, times mean nothing.
    """

    predicted: CollectiveResult
    operations: tuple[MeasuredOperation, ...]
    environment: Mapping[str, str]
    num_nodes: int | None = None
    cores: CoreSupply | None = None
    ranks_per_gpu: int = 1

    @property
    def other_hardware(self) -> list[str]:
        """How the run's device and node count differ from the plan's."""
        plan = self.predicted.plan
        device = compare_device(self.environment.get("device", ""), plan.build_cluster().device)
        num_planned = ceil(plan.num_ranks / plan.cluster.gpus_per_node)
        nodes = compare_nodes(self.num_nodes, num_planned)
        return device + nodes + compare_sharing(self.ranks_per_gpu)

    @property
    def error(self) -> Ratio | None:
        """The relative error of the predicted time; None unless it ran on the plan's hardware."""
        if self.is_mock or self.other_hardware:
            return None
        return self.predicted.time_s / self.time_s - 1

    @property
    def is_mock(self) -> bool:
        """Whether it ran on the mock GPU, so that its times mean nothing."""
        return is_mock_device(self.environment.get("device", ""))

    @property
    def time_s(self) -> Seconds:
        """Total measured time of all collectives in the plan [s]."""
        return sum(operation.time_s for operation in self.operations)

    @property
    def is_comm_as_predicted(self) -> bool:
        """Whether all results are correct, and algorithms sent the predicted bytes."""
        measured_and_predicted = zip(self.operations, self.predicted.parts, strict=True)
        return all(
            not measured.wrong and measured.wire_bytes in {None, round(predicted.wire_bytes)}
            for measured, predicted in measured_and_predicted
        )

    def to_json(self) -> dict[str, Any]:
        """Return the result as JSON-serializable data, in SI units."""
        algbw = self.predicted.plan.collective.size / self.time_s
        num_ranks = self.predicted.plan.num_ranks
        busbw_factor = sum(
            bus_factor(operation.pattern, num_ranks) for operation in self.operations
        )
        return {
            "other_hardware": self.other_hardware,
            "collective_time_s": self.time_s,
            "algbw_bytes_per_s": algbw,
            "busbw_bytes_per_s": algbw * busbw_factor,
            "parts": [asdict(operation) for operation in self.operations],
            "environment": dict(self.environment),
            "cores": self.cores and self.cores._asdict(),
            "is_mock": self.is_mock,
            "ledger_equal": self.is_comm_as_predicted,
            "predicted": self.predicted.to_json(),
            "error": {"collective_time_s": self.error},
        }

    def text(self) -> str:
        """Format one nccl-tests table per operation, which `calibrate` can read."""
        environment = ", ".join(
            f"{property_name} {value}" for property_name, value in self.environment.items()
        )
        lines = [f"# nRanks {self.predicted.plan.num_ranks}, {environment}"]
        if self.is_mock:  # without rows, nothing can be calibrated on it
            return f"{lines[0]}\n# {MOCK_NOTE}"
        if self.ranks_per_gpu > 1:
            return f"{lines[0]}\n# {SHARING_NOTE}"
        for operation in self.operations:
            test_name = operation.pattern.replace("all-to-all", "alltoall").replace("-", "_")
            algorithm = operation.algorithm or "chosen by the backend"
            lines += ["#", f"# {test_name}_perf, algorithm {algorithm}"]
            lines += ["#" + _ROW_FORMAT.format(*row)[1:].rstrip() for row in _HEADER]
            lines.append(_ROW_FORMAT.format(*self._nccl_tests_row(operation)))
        return "\n".join(lines)

    def format_comparison(self) -> str:
        """Format the nccl-tests output, followed by the predicted time and its error."""
        predicted = self.predicted.time_s
        measured = self.time_s
        verdict = "results are correct, and sends equal the prediction"
        if all(operation.wire_bytes is None for operation in self.operations):
            verdict = "results are correct"
        if not self.is_comm_as_predicted:
            verdict = "UNEQUAL: a result is wrong, or sends differ from the prediction"
        elif self.is_mock:
            verdict = "equal to the prediction"
        if self.error is None:
            return f"{self.text()}\n\ncommunication: {verdict}"
        return (
            f"{self.text()}\n\n"
            f"predicted {format_quantity(predicted, 's')}, measured"
            f" {format_quantity(measured, 's')}, error"
            f" {100 * self.error:+.1f} %\n"
            f"communication: {verdict}"
        )

    def _nccl_tests_row(self, operation: MeasuredOperation) -> tuple[Any, ...]:
        """Return the nccl-tests output row of a collective: size, time and bandwidths per call."""
        plan = self.predicted.plan
        num_calls = plan.collective.calls
        num_ranks = plan.num_ranks
        call_bytes = round(plan.collective.size / num_calls)
        call_time = operation.time_s / num_calls
        algbw = convert_to_unit(call_bytes / call_time, "GB/s")
        num_blocks = num_ranks if operation.pattern in _PER_RANK_COUNT_PATTERNS else 1
        return (
            call_bytes,
            call_bytes // DTYPE_BYTES // num_blocks,
            "float",
            "sum" if operation.pattern in _REDUCING_PATTERNS else "none",
            0 if operation.pattern in _ROOTED_PATTERNS else -1,
            f"{convert_to_unit(call_time, 'us'):.1f}",
            f"{algbw:.2f}",
            f"{algbw * bus_factor(operation.pattern, num_ranks):.2f}",
            "N/A" if operation.wrong is None else operation.wrong,
        )


def run_collective(
    plan: CollectivePlan, options: ExecutionOptions = _DEFAULT_OPTIONS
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
    collective_section = plan.collective
    num_ranks = plan.num_ranks
    num_elements = num_ranks * max(
        int(collective_section.size / (DTYPE_BYTES * num_ranks * collective_section.calls)), 1
    )
    plan = plan.replace(
        {"collective.size": f"{num_elements * DTYPE_BYTES * collective_section.calls} B"}
    )
    for change in _iter_changes(plan, options):
        options.log(f"changed in both the run and the prediction: {change}")
        plan = plan.replace({change.key: change.used})
    predicted = predict_collective(plan, seed=options.seed)
    has_native = not all(operation.algorithm for operation in _select_operations(predicted))
    if has_native and predicted.network and collective_section.ring_order == "auto":
        plan = plan.replace({"collective.ring_order": "rank"})  # as the library's rings are
        predicted = predict_collective(plan, seed=options.seed)
    task = CollectiveTask(
        operations=tuple(_select_operations(predicted)),
        options=collective_options(collective_section, plan.cluster),
        num_elements=num_elements,
        num_calls=collective_section.calls,
        warm_up=options.warm_up,
        iterations=options.steps,
        device=options.device,
    )
    if issues := list(_plan_issues(plan, task)):
        raise PlanError(issues)
    options = replace(options, timeout=options.choose_timeout(predicted.time_s))
    work_time = (options.warm_up + options.steps) * predicted.time_s
    duration = estimate_duration(work_time, options.device)
    options.log(f"expected duration: {format_duration(duration)}")
    watch = CoreWatch()
    world = _join_ranks(num_ranks)
    gpus = assign_gpus(range(num_ranks), world) if options.device == "cuda" else []
    reports = _run_on_ranks(task, num_ranks, gpus, options, _build_variables(plan, options))
    num_nodes = len(set(world.nodes)) if world else 1
    cores = watch.finish(1, world.all_gather) if world else watch.finish(num_ranks)
    timings_by_operation = zip(*(report.operations for report in reports), strict=True)
    measured = tuple(map(MeasuredOperation.from_ranks, task.operations, timings_by_operation))
    return MeasuredCollective(
        predicted,
        measured,
        reports[0].environment,
        None if options.is_shrunk else num_nodes,
        cores,
        ranks_per_gpu(gpus),
    )


def _iter_changes(plan: CollectivePlan, options: ExecutionOptions) -> Iterator[KeyChange]:
    """Yield the settings of the library that the benchmark cannot have."""
    cluster = plan.cluster
    if cluster.backend:
        yield KeyChange("cluster.backend", cluster.backend, None, NO_MPI)
    if not uses_nccl(options):
        yield from iter_nccl_removals(plan)
    elif _uses_rdma(plan) and has_long_links(cluster) and not plan.is_written(WINDOW_KEY):
        default = format_memory(NCCL_DEFAULT_WINDOW, 1)
        yield KeyChange(WINDOW_KEY, None, default, "NCCL's default; state it for larger buffers")


def _uses_rdma(plan: CollectivePlan) -> bool:
    return plan.cluster.nodes > 1 and plan.build_cluster().network.kind in RDMA_KINDS


def _build_variables(plan: CollectivePlan, options: ExecutionOptions) -> dict[str, str]:
    """Return the environment with which NCCL runs as predicted."""
    if not uses_nccl(options):
        return {}
    window = plan.cluster.network.window if plan.cluster.network and _uses_rdma(plan) else None
    buffer_variables = {NCCL_BUFFER_VARIABLE: f"{window:.0f}"} if window else {}
    return build_nccl_variables(plan.cluster, "", buffer_variables)


def _select_operations(predicted: CollectiveResult) -> Iterator[CollectiveOperation]:
    """Yield each collective to run: torch's own if the library selects it, else the predicted."""
    plan = predicted.plan
    network = predicted.network
    size = plan.collective.size / plan.collective.calls
    ranks = tuple(range(plan.num_ranks))
    native_names = UNNAMED_ALGORITHMS
    if has_several_sites(plan.cluster):
        native_names = frozenset({LIBRARY_ALGORITHM})
    elif network is not None and network.builder.has_unseen_links(ranks):
        native_names = LIBRARY_CHOICES
    for (pattern, name), part in zip(parse_patterns(plan.collective), predicted.parts, strict=True):
        if resolve_auto(name, plan.cluster) in native_names and pattern in TORCH_NATIVE_COLLECTIVES:
            yield CollectiveOperation(pattern, None)
        elif network is None:
            yield CollectiveOperation(pattern, part.algorithm)
        else:
            layout = network.builder.layouts.plan_layout(pattern, size, (ranks,), part.algorithm)
            yield CollectiveOperation(pattern, part.algorithm, layout.groups[0], layout.options)


def _plan_issues(plan: CollectivePlan, task: CollectiveTask) -> Iterator[PlanIssue]:
    if plan.collective.protocol is not None:
        problem = "in a real run, the backend selects the protocol"
        yield PlanIssue("collective.protocol", problem, "remove it, and set NCCL_PROTO")
    has_native = not all(operation.algorithm for operation in task.operations)
    if has_native and plan.collective.ring_order not in {"auto", "rank"}:
        problem = "in a real run, the library's rings follow the rank order"
        yield PlanIssue("collective.ring_order", problem, "remove it")
    for pattern, algorithm, *_ in task.operations:
        if algorithm is not None and COLLECTIVE_ALGORITHMS[pattern, algorithm].is_in_switch:
            problem = f"{algorithm} needs in-network reduction, which only NCCL can use"
            yield PlanIssue("collective.algorithm", problem, "remove it, and set NCCL_ALGO")


def _join_ranks(num_ranks: int) -> LaunchedWorld | None:
    """Return the launched job, if any, and check that the benchmark can have its ranks."""
    world = join_launched_job()
    if world is None:
        check_process_count(num_ranks)
    elif (num_launched := len(world.nodes)) != num_ranks:
        raise UnrunnableError(f"the plan needs {num_ranks} ranks; {num_launched} were started")
    return world


def _run_on_ranks(
    task: CollectiveTask,
    num_ranks: int,
    gpus: Sequence[GpuInfo],
    options: ExecutionOptions,
    variables: Mapping[str, str],
) -> list[CollectiveRankReport]:
    """Run the benchmark, and return all ranks' reports to every process."""
    launched_world = join_launched_job()
    timeout = options.choose_timeout()
    rank_fn = partial(call_on_rank, "collective_benchmark.rank", "benchmark_rank", task)
    backend = _select_backend(task, num_ranks, gpus, options, launched_world)
    shares_gpus = ranks_per_gpu(gpus) > 1
    if launched_world is None:
        nccl_hosts = range(num_ranks) if shares_gpus else ()
        slots = add_variables(local_slots(num_ranks), variables, nccl_hosts)
        with LocalWorld(slots, timeouts=WorldTimeouts.from_collective(timeout)) as world:
            return world.run(rank_fn, backend=backend)
    if shares_gpus:
        variables = {**variables, **build_host_variables(launched_world.launch.rank)}
    reports = launched_world.run(rank_fn, backend, timeout=timeout, environment=variables)
    return launched_world.all_gather(reports)[0] or []


def _select_backend(
    task: CollectiveTask,
    num_ranks: int,
    gpus: Sequence[GpuInfo],
    options: ExecutionOptions,
    world: LaunchedWorld | None,
) -> str:
    """Select NCCL or Gloo, and check that it can run the benchmark and the buffers fit."""
    if options.device == "cuda":
        backend = select_gpu_backend(options.backend)
        free_bytes = min(gpu.free_bytes for gpu in gpus)
        ranks_per_device = ranks_per_gpu(gpus)
        if options.backend == "gloo" and any(operation.algorithm for operation in task.operations):
            raise UnrunnableError(
                "Gloo cannot send or receive GPU tensors, which the plan's algorithm"
                " does; remove --backend, or use --device cpu"
            )
    elif options.backend == "nccl":
        raise UnrunnableError("--backend nccl requires --device cuda")
    else:
        backend = "gloo"
        free_bytes = free_memory()
        ranks_per_device = world.nodes.count(world.launch.node) if world else num_ranks
    # Built from sends, these patterns keep a block for every pair of ranks.
    has_pairwise_blocks = any(
        algorithm and pattern in {"all-to-all", "neighbour-exchange"}
        for pattern, algorithm, *_ in task.operations
    )
    num_buffers = _BUFFERS_PER_RANK
    if has_pairwise_blocks:
        num_buffers += 2 * num_ranks
    required_bytes = ranks_per_device * num_buffers * DTYPE_BYTES * task.num_elements
    if required_bytes > free_bytes:
        raise Infeasible(
            f"the buffers of {ranks_per_device} ranks need {format_quantity(required_bytes, 'B')},"
            f" but {format_quantity(free_bytes, 'B')} are free; reduce collective.size"
        )
    return backend
