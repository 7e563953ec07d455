"""The current names of attributes and methods that were renamed since a release.

A class in the table is decorated with `keep_old_names`. Each old name then reads its successor
and emits a `DeprecationWarning`. The old names exist only at run time, so type checkers reject
them in new code.
"""

import inspect
import warnings
from collections.abc import Callable
from typing import Any, TypeVar

T = TypeVar("T")

# Class name -> old member name -> current member name.
RENAMED_MEMBERS = {
    "Cluster": {"adds_on_hosts": "reduces_on_host"},
    "ClusterSection": {"is_uneven": "has_uneven_nodes", "with_usual_adapters": "with_default_nics"},
    "Device": {"is_processor": "is_cpu", "slot": "pcie_link_name"},
    "Difference": {"is_of_steps": "affects_step", "moved": "contribution"},
    "Job": {"prices": "timings"},
    "Layer": {
        "choices": "rule_indices",
        "frozen": "frozen_operators",
        "leaves": "skip_outputs",
        "passed_by": "passthrough_elements",
        "puts_out": "output_name",
        "reads": "operator_inputs",
        "recorded": "measurements",
        "selective": "recompute_modules",
        "takes": "num_skip_inputs",
    },
    "Link": {
        "cables": "num_cables",
        "has_order": "delivers_in_order",
        "has_sums": "allows_switch_reduction",
        "moved": "latency_offset",
        "rated": "rated_bandwidth",
    },
    "LossCurve": {"holds": "has_converged"},
    "MessageStats": {"parts": "counts_by_rank"},
    "Model": {
        "can_split_tensors": "supports_tensor_parallel",
        "counts": "layer_counts",
        "even_stages": "even_partition",
        "refusals": "unsupported_parallelism",
        "smallest_grid": "smallest_spatial_output",
    },
    "ParallelismSection": {
        "degrees": "parallel_dims",
        "expert_ranks": "ep_replicas",
        "has_whole_experts": "has_unsharded_experts",
        "passes_overlap": "overlaps_passes",
        "replicas": "num_replicas",
        "sends_overlap": "overlaps_sends",
    },
    "PlanIssue": {
        "given": "override",
        "involves": "related_keys",
        "remedy": "hint",
        "text": "format",
    },
    "PlanKind": {
        "foreign": "forbidden_tables",
        "remedy": "mixed_tables_hint",
        "required": "required_tables",
        "wanted": "wrong_kind_hint",
    },
    "PointMetrics": {"slowed": "scale_times"},
    "RoutedWorkload": {"merged": "merged_passes", "sent": "messages"},
    "RunRecord": {
        "computing": "compute_fraction",
        "exchanged": "exchanges_per_period",
        "links": "link_usage",
        "lost": "lost_fraction",
        "mean_bytes": "bytes_per_step",
        "paces": "worker_rates",
        "period": "steps_per_period",
        "waiting": "wait_fraction",
    },
    "ScheduledPlan": {"pricer": "cost_model", "rows": "schedule", "with_rows": "with_schedule"},
    "SearchRequest": {
        "kept": "pinned",
        "memory": "memory_limit",
        "safe_memory": "safe_memory_limit",
    },
    "SizeIncrease": {"part": "bottleneck", "pays": "is_efficient", "share": "loss_fraction"},
    "StepExtrapolation": {
        "derived": "memoize",
        "few": "shorter",
        "lag": "tail_per_round",
        "one_more": "longer",
        "rest": "num_extra_rounds",
        "total": "extrapolate_totals",
    },
    "Timeline": {"begins": "start_times", "busy": "activity", "roles": "sim_ranks"},
    "TrainingResult": {"others": "lr_trials", "rate": "lr"},
}
# Current method name -> old argument name -> current argument name.
_RENAMED_ARGUMENTS = {
    "extrapolate_totals": {"sums": "compute_totals"},
    "with_schedule": {"rows": "schedule"},
}


def keep_old_names(cls: type[T]) -> type[T]:
    """Add the old names of a class's members. Write it above `@dataclass`."""
    for old_name, new_name in RENAMED_MEMBERS[cls.__name__].items():
        message = f"{cls.__name__}.{old_name} is deprecated; use {new_name} instead"
        setattr(cls, old_name, _OldName(new_name, message))
    cls.__dir__ = _list_current_names  # type: ignore[assignment]
    return cls


class _OldName:
    """A descriptor that warns and reads the member that replaced it.

    Unlike `__getattr__`, it does not slow down access to the class's other attributes.
    """

    def __init__(self, new_name: str, message: str) -> None:
        self._new_name = new_name
        self.__doc__ = message

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        if instance is None:
            return self
        warnings.warn(str(self.__doc__), DeprecationWarning, stacklevel=2)
        member = getattr(instance, self._new_name)
        if new_arguments := _RENAMED_ARGUMENTS.get(self._new_name):
            return _accept_old_arguments(member, new_arguments)
        return member


def _accept_old_arguments(method: Callable[..., T], new_names: dict[str, str]) -> Callable[..., T]:
    def call(*args: Any, **kwargs: Any) -> T:
        return method(*args, **{new_names.get(name, name): kwargs[name] for name in kwargs})

    return call


def _list_current_names(instance: object) -> list[str]:
    """Hide the old names from tab completion and `inspect.getmembers`."""
    return [
        name
        for name in object.__dir__(instance)
        if not isinstance(inspect.getattr_static(instance, name, None), _OldName)
    ]
