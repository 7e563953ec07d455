"""The plan as it runs on the backend, and how far that job is from the plan as written.

`run` and `validate` derive it from their options, and `calibrate` from the JSON of a run. All of
them call `adapt_plan`, so they predict the same job.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from rehearsal.calibration.backend.emulated_network.emulated_cluster import list_network_changes
from rehearsal.calibration.backend.execution_options import ExecutionOptions
from rehearsal.calibration.backend.plan_support.all_reduce_choice import select_nccl_all_reduce
from rehearsal.calibration.backend.plan_support.plan_key_support import (
    KeyChange,
    apply_backend_overrides,
    iter_gloo_changes,
    iter_nccl_removals,
    list_backend_overrides,
)
from rehearsal.calibration.backend.plan_support.uneven_split import (
    describe_batch_change,
    with_split_of,
)
from rehearsal.simulator.algorithms.collectives.algorithm_choice import (
    LIBRARY_ALGORITHM,
    NVLS_ALGORITHMS,
    UNNAMED_ALGORITHMS,
)
from rehearsal.simulator.api import Result, simulate
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.interop.nccl_variables import build_nccl_variables
from rehearsal.simulator.memory.nccl_buffers import build_buffer_variables, find_nccl_window
from rehearsal.simulator.planning.network.auto_algorithm import ALGORITHM_KEY
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.plan_file import with_absolute_paths
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.sections.short_keys import WINDOW_KEY
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.resolve import automatic_values, fits_in_memory, resolve_plan
from rehearsal.simulator.prediction.step.partitioning import partition_plan
from rehearsal.units import (
    Bytes,
    Ratio,
    Seconds,
    convert_to_unit,
    format_memory,
    format_quantity,
)

_TRANSPORT_KEYS = (
    "cluster.",
    "synchronization.bandwidth",
    "synchronization.latency",
    ALGORITHM_KEY,
)
_LARGE_GAP: Ratio = 1.1
EXPORT_ADVICE = "`simulate export` launches the job as written, in its own library"


def adapt_plan(
    plan: Plan,
    changed_keys: Mapping[str, Any],
    *,
    is_replay: bool,
    chosen_keys: Mapping[str, Any] | None = None,
    attention_kernel: str | None = None,
) -> Plan:
    """Return the job that the backend runs for a plan.

    Args:
        changed_keys: The values of `list_backend_changes`. Only those of the network are read,
            since the others follow from the plan.
        is_replay: Whether the run only replays the plan's own kernels and messages.
        chosen_keys: The values of `list_chosen_keys`. Another kernel or profile could otherwise
            lead to another micro-batch size.
        attention_kernel: The kernel that SDPA selected, which only a rank can tell.
    """
    transport = {key: used for key, used in changed_keys.items() if key.startswith(_TRANSPORT_KEYS)}
    if transport:
        plan = plan.replace(transport)
    if not is_replay:
        plan = apply_backend_overrides(plan)
    observed = dict(chosen_keys or {})
    if attention_kernel:
        observed["training.attention_kernel"] = attention_kernel
    return plan.replace(observed) if observed else plan


def plan_for_backend(plan: Plan, options: ExecutionOptions) -> Plan:
    """Return the job that the backend will run with these options."""
    changed_keys = {change.key: change.used for change in _list_transport_changes(plan, options)}
    return adapt_plan(plan, changed_keys, is_replay=replays_messages(plan, options.compute))


def resolve_as_run(written: Plan, as_run: Plan) -> ResolvedPlan:
    """Resolve the backend's job, with the split of unequal GPUs that the user's plan has.

    The job is balanced anew only if it chooses another micro-batch size, or if its eager kernels do
    not fit in memory otherwise.
    """
    resolved = resolve_plan(with_absolute_paths(as_run))
    if resolved.work_split is None:
        return resolved
    planned = resolve_plan(written)
    if planned.batch.micro != resolved.batch.micro and planned.batch.balance == "time":
        return resolved
    kept = with_split_of(resolved, planned)
    return resolved if fits_in_memory(resolved) and not fits_in_memory(kept) else kept


def list_split_changes(written: Plan, as_run: ResolvedPlan) -> tuple[KeyChange, ...]:
    """Return the shares that `resolve_as_run` could not keep."""
    if as_run.work_split is None:
        return ()
    planned = resolve_plan(written)
    changes = []
    planned_stages = partition_plan(planned).layers_per_stage
    used_stages = partition_plan(as_run).layers_per_stage
    if planned_stages != used_stages:
        reason = "balanced again for the backend's job"
        changes.append(KeyChange("parallelism.stages", planned_stages, used_stages, reason))
    counts = planned.microbatches_per_replica, as_run.microbatches_per_replica
    if written.batch.balance == "time" and counts[0] != counts[1]:
        changes.append(describe_batch_change(*counts))
    return tuple(changes)


def list_backend_changes(plan: Plan, options: ExecutionOptions) -> tuple[KeyChange, ...]:
    """Return the keys in which `plan_for_backend` differs from the plan."""
    changes = _list_transport_changes(plan, options)
    if replays_messages(plan, options.compute):
        return changes
    return changes + list_backend_overrides(plan)


def list_chosen_keys(plan: ResolvedPlan) -> dict[str, Any]:
    """Return the automatic choices of a synchronous job, such as its micro-batch size."""
    # Independent workers choose for themselves, and in RL a stated size has another meaning.
    if plan.synchronization.spec.has_independent_workers or plan.source.rollout:
        return {}
    chosen = automatic_values(plan)
    return {key: value for key, value in chosen.items() if not plan.source.is_written(key)}


def replays_messages(plan: Plan, compute: str | None) -> bool:
    """Return whether the run sends the predicted messages instead of training a model."""
    has_own_loop = plan.synchronization.spec.has_independent_workers or plan.rollout is not None
    return compute == "timed" and not has_own_loop


def uses_nccl(options: ExecutionOptions) -> bool:
    """Return whether the workers of a run communicate through NCCL."""
    return options.device == "cuda" and options.backend != "gloo"


def build_rank_variables(plan: ResolvedPlan, options: ExecutionOptions) -> dict[str, str]:
    """Return the environment with which the ranks run a job as it is predicted."""
    if not uses_nccl(options):
        return {}
    buffer_variables = build_buffer_variables(plan, find_nccl_window(plan))
    return build_nccl_variables(plan.cluster, select_nccl_all_reduce(plan.source), buffer_variables)


def _list_transport_changes(plan: Plan, options: ExecutionOptions) -> tuple[KeyChange, ...]:
    """Return the changes that depend on how the ranks communicate."""
    changes = (*_list_link_changes(plan, options), *_iter_algorithm_changes(plan, options))
    if options.network == "emulated" or uses_nccl(options):
        return changes
    changed_keys = {change.key for change in changes}
    return *changes, *(each for each in iter_nccl_removals(plan) if each.key not in changed_keys)


def _iter_algorithm_changes(plan: Plan, options: ExecutionOptions) -> Iterator[KeyChange]:
    """Yield the change to the library's all-reduce, if the run cannot have the named one."""
    sync = plan.synchronization
    algorithm = sync.algorithm
    if algorithm in UNNAMED_ALGORITHMS or (uses_nccl(options) and select_nccl_all_reduce(plan)):
        return
    is_replay = replays_messages(plan, options.compute)
    is_gloo_on_gpus = options.device == "cuda" and not uses_nccl(options)
    is_averaging = sync.all_reduces_parameters or sync.is_function
    reasons = {
        "these workers call torch's own all-reduce": (
            sync.spec.has_independent_workers and not is_averaging
        ),
        "only NCCL's own choice reduces in a switch": algorithm in NVLS_ALGORITHMS,
        "Gloo cannot send GPU tensors": is_gloo_on_gpus and not is_replay,
        "RL calls torch's own all-reduce": plan.rollout is not None,
        "a module calls torch's own all-reduce": options.module is not None,
    }
    if reason := next((reason for reason, applies in reasons.items() if applies), ""):
        yield KeyChange(ALGORITHM_KEY, algorithm, LIBRARY_ALGORITHM, reason)


def _list_link_changes(plan: Plan, options: ExecutionOptions) -> tuple[KeyChange, ...]:
    if options.network == "emulated":
        return list_network_changes(plan)
    if replays_messages(plan, options.compute):
        return tuple(iter_gloo_changes(plan, "gloo"))
    if options.device == "cpu":
        return ()
    changes = tuple(iter_gloo_changes(plan, options.backend))
    if not uses_nccl(options) or plan.cluster.network is None:
        return changes
    over_nccl = plan.replace({change.key: change.used for change in changes})
    window = find_nccl_window(freeze_plan(over_nccl))
    stated = plan.cluster.network.window
    if not window or window == stated:
        return changes
    planned = stated and format_memory(stated)
    used = f"{convert_to_unit(window, 'MiB'):g} MiB"
    return *changes, KeyChange(WINDOW_KEY, planned, used, "the run sets NCCL_BUFFSIZE")


class JobFigures(NamedTuple):
    """The predicted step time and peak memory per GPU of a job; the fields are JSON keys."""

    step_time_s: Seconds
    memory_peak_bytes: Bytes

    def __str__(self) -> str:
        """Format both figures."""
        time = format_quantity(self.step_time_s, "s")
        return f"{time} per step and a peak of {format_memory(self.memory_peak_bytes)}"


class JobGap(NamedTuple):
    """The predictions of a plan as written and as run."""

    as_written: JobFigures
    as_run: JobFigures

    @property
    def is_large(self) -> bool:
        """Whether the jobs differ so much that a run of one says little about the other."""
        pairs = zip(self.as_written, self.as_run, strict=True)
        return any(max(pair) > _LARGE_GAP * min(pair) for pair in pairs)

    def describe(self) -> str:
        """Give the figures of both jobs in a sentence, for a refusal."""
        text = (
            f"the backend's job is predicted to have {self.as_run}, and the plan as written"
            f" {self.as_written}"
        )
        return f"{text}; {EXPORT_ADVICE}" if self.is_large else text

    def format_lines(self) -> list[str]:
        """Format the figures of both jobs for a report."""
        return [
            f"{'predicted as written':<24}{self.as_written}",
            f"{'predicted as run':<24}{self.as_run}",
        ]

    def list_findings(self) -> list[Finding]:
        """Return a warning if the gap is large."""
        warning = Finding("warning", f"the backend runs another job; {EXPORT_ADVICE}")
        return [warning] if self.is_large else []

    def to_json(self) -> dict[str, Any]:
        """Return the figures as JSON-serializable data."""
        return {name: figures._asdict() for name, figures in self._asdict().items()}


def compare_jobs(plan: Plan, as_run: Result, seed: int = 0) -> JobGap | None:
    """Predict a plan as written too; return None if only the job as run can be predicted."""
    try:
        as_written = simulate(plan, seed=seed)
    except RehearsalError:
        return None
    return JobGap(_get_figures(as_written), _get_figures(as_run))


def _get_figures(result: Result) -> JobFigures:
    return JobFigures(result.step_time_s, result.memory.total)
