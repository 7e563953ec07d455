"""The validated arguments of a search."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from math import inf
from typing import Any, Literal, get_args

from rehearsal.simulator.analyses.limits import (
    BUDGET_TOTALS,
    RUN_METRIC_NAMES,
    iter_run_issues,
    parse_limits,
)
from rehearsal.simulator.analyses.search.parallel_layout import (
    LAYOUT_KEYS,
    NODES_KEY,
    Layout,
    list_layout_keys,
)
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.memory.oom_risk import PEAK_ERROR
from rehearsal.simulator.planning.libraries.registry import resolve_library
from rehearsal.simulator.planning.model_setup.moe_implementation import (
    has_experts,
    list_other_dispatchers,
)
from rehearsal.simulator.planning.parallelism_kinds import KIND_KEY, is_kind
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.sections.parallelism import SIZE_NAMES
from rehearsal.simulator.planning.sections.section_registry import plan_keys
from rehearsal.simulator.planning.text.unknown_keys import unknown_dotted_key_issue
from rehearsal.simulator.prediction.memory_savers import LOSS_KEYS, SAVER_KEYS
from rehearsal.simulator.prediction.sweeping.cache import SharedResults
from rehearsal.simulator.profiles.moe_software import DEEPEP_DISPATCHERS
from rehearsal.units import Bytes, Ratio, Seconds

Objective = Literal["time", "throughput", "devices", "days", "cost", "money", "energy"]
OBJECTIVES: tuple[Objective, ...] = get_args(Objective)
Wanted = Literal["best", "winner", "closest", "verdict"]
DISPATCHER_KEY = "training.moe_dispatcher"


@dataclass(frozen=True, slots=True, kw_only=True)
class SearchOptions:
    """The arguments of `search` before validation, with full dotted keys.

    Fields:
        results: What the searches of one question have cached, also in other processes.
        is_stopped: Whether the user has interrupted the question, so that no new search starts.
    """

    objective: Objective
    nodes: Sequence[int] | None
    keep: Sequence[str]
    margin: Ratio
    within: Mapping[str, float | str]
    budget: Seconds | None
    any_library: bool
    on: str | None
    fresh: bool
    swept: Sequence[str] = ()
    is_rough: bool = False
    is_probe: bool = False
    wanted: Wanted = "best"
    results: SharedResults = field(default_factory=dict, repr=False)
    is_stopped: bool = False

    def with_swept(self, changes: Mapping[str, Any]) -> SearchOptions:
        """Return the options for a plan with swept values, which the search must keep."""
        swept = [*changes]
        if is_kind(KIND_KEY, changes.get(KIND_KEY)):
            swept += [LAYOUT_KEYS[name] for name in (*SIZE_NAMES, "zero") if name != "data"]
        kept = [key for key in swept if key in LAYOUT_KEYS.values() and key != NODES_KEY]
        return replace(self, keep=[*self.keep, *kept], swept=[*self.swept, *swept])


@dataclass(frozen=True, kw_only=True)
class SearchRequest:
    """The validated arguments of `search`.

    Fields:
        nodes: Node counts to try.
        pinned: Fields of a `Layout` that keep the plan's value.
        kept_savers: Those of `SAVER_KEYS` that keep the plan's value.
        margin: Fraction of GPU memory to leave free.
        limits: By the names of `LIMIT_KINDS`, in SI base units and dollars.
        library: The training library that must support each layout, if any.
        budget: Wall-clock time after which the search stops.
        swept: The fields of `pinned` whose value comes from `over`.
        is_rough: Whether only a sample of the schedules and layer layouts is tried.
        is_probe: Whether only the layouts are wanted, without the checks of the winner.
        wanted: The `best` layouts, only the `winner`, or just any within the limits and else the
            `closest`. For a `verdict`, layouts that are far too slow are not even predicted.
        seeds: The winners on other node counts, around which the search stays.
        other_dispatcher: An MoE dispatcher to compare with the plan's.
        changes: The overrides that turn the user's plan into `plan`, such as swept values.
    """

    resolved: ResolvedPlan
    nodes: tuple[int, ...]
    objective: Objective
    pinned: frozenset[str]
    margin: Ratio
    limits: Mapping[str, float]
    library: str | None = None
    budget: Seconds | None = None
    swept: frozenset[str] = frozenset()
    kept_savers: frozenset[str] = frozenset()
    is_rough: bool = False
    is_probe: bool = False
    wanted: Wanted = "best"
    seeds: tuple[Layout, ...] = ()
    other_dispatcher: str | None = None
    changes: Mapping[str, Any] = field(default_factory=dict)

    @property
    def plan(self) -> Plan:
        """The user's plan with its automatic defaults chosen."""
        return self.resolved.source

    @property
    def launcher(self) -> str | None:
        """The name of `library` in reports, with the tool if that limits the layouts."""
        return self.library and resolve_library(self.library, self.plan.training.tool).name

    @property
    def has_energy(self) -> bool:
        """Whether energy is the objective or a limit."""
        return "energy" in {self.objective, *self.limits}

    @property
    def capacity(self) -> Bytes:
        """Memory of one GPU [B]."""
        return self.resolved.built_cluster.device.memory

    @property
    def memory_limit(self) -> Bytes:
        """Memory per GPU that a layout may use [B]."""
        return (1 - self.margin) * self.capacity

    @property
    def safe_memory_limit(self) -> Bytes:
        """Memory per GPU that a layout may use, allowing for the prediction error [B]."""
        return min(self.memory_limit, self.capacity / PEAK_ERROR[1])


def make_search_request(
    plan: ResolvedPlan, options: SearchOptions, changes: Mapping[str, Any]
) -> SearchRequest:
    """Validate the arguments of `search`, and raise one `PlanError` that lists all errors."""
    nodes = options.nodes
    keep = options.keep
    margin = options.margin
    budget = options.budget
    objective = "money" if options.objective == "cost" else options.objective
    limits, issues = parse_limits(options.within, is_search=True)
    issues += [
        *_iter_plan_issues(plan),
        *_iter_node_issues(nodes, keep),
        *_iter_keep_issues(keep, list_layout_keys(plan.source)),
    ]
    if objective not in OBJECTIVES:
        problem = f"unknown objective '{objective}'; allowed: {', '.join(OBJECTIVES)}"
        issues.append(PlanIssue("objective", problem))
    # A run's duration, cost or energy needs keys of `[run]`, whether it is the goal or a limit.
    run_metrics = [
        name for name in (*RUN_METRIC_NAMES, *BUDGET_TOTALS) if name in {objective, *limits}
    ]
    issues += iter_run_issues(plan, run_metrics)
    if not 0 <= margin < 1:
        problem = f"must be a fraction of GPU memory from 0 to below 1, got {margin:g}"
        issues.append(PlanIssue("margin", problem))
    if budget is not None and not 0 < budget < inf:
        problem = f"must be a positive number of seconds, got {budget:g}"
        issues.append(PlanIssue("budget", problem))
    if issues:
        raise PlanError(issues, "the request")

    # `keep` names plan keys, whereas the search works with the fields of `Layout`.
    pinned = frozenset(name for name, key in LAYOUT_KEYS.items() if key in keep)
    kept_savers = SAVER_KEYS.intersection([*keep, *options.swept])
    if kept_savers & LOSS_KEYS:  # or the other key would undo it
        kept_savers |= LOSS_KEYS
    return SearchRequest(
        resolved=plan,
        nodes=tuple(sorted(set(nodes))) if nodes else (plan.cluster.nodes,),
        objective=objective,
        pinned=pinned,
        kept_savers=kept_savers,
        margin=margin,
        limits=limits,
        library=None if options.any_library else plan.training.library,
        budget=budget,
        swept=frozenset(name for name in pinned if LAYOUT_KEYS[name] in options.swept),
        other_dispatcher=_choose_other_dispatcher(plan, options),
        changes=changes,
        is_rough=options.is_rough,
        is_probe=options.is_probe,
        wanted=options.wanted,
    )


def _choose_other_dispatcher(plan: ResolvedPlan, options: SearchOptions) -> str | None:
    """Return the most promising other MoE dispatcher, unless the plan has a tuned one."""
    is_tuned = plan.moe_dispatcher in DEEPEP_DISPATCHERS or plan.parallelism.expert_neighbours > 1
    if is_tuned or DISPATCHER_KEY in options.swept or not has_experts(plan.built_model):
        return None
    return next(iter(list_other_dispatchers(plan.source, plan.built_cluster)), None)


def _iter_plan_issues(plan: ResolvedPlan) -> Iterator[PlanIssue]:
    for name in ("stage_times", "device_step"):
        if getattr(plan, name) is not None:
            problem = "was measured with one layout, and does not apply to others"
            yield PlanIssue(name, problem, "remove the table to search")


def _iter_node_issues(nodes: Sequence[int] | None, keep: Sequence[str]) -> Iterator[PlanIssue]:
    if nodes is None:
        return
    # `isinstance` would accept a bool.
    if not nodes or any(type(count) is not int or count < 1 for count in nodes):
        problem = f"must be positive node counts, got {list(nodes)}"
        yield PlanIssue("nodes", problem, "write 4,8,16")
    if LAYOUT_KEYS["nodes"] in keep:
        yield PlanIssue("nodes", "cannot be both searched and kept", "remove one of the two")


def _iter_keep_issues(keep: Sequence[str], searched_keys: Sequence[str]) -> Iterator[PlanIssue]:
    for key in keep:
        if key not in plan_keys():
            yield unknown_dotted_key_issue(key)
        elif key == "rollout.max_staleness" and "rollout.gpus" in searched_keys:
            problem = "is a bound that a search never raises; colocated layouts lower it to 0"
            yield PlanIssue(key, problem, "keep rollout.gpus instead")
        elif key not in {*LAYOUT_KEYS.values(), *SAVER_KEYS}:
            problem = "is never changed by a search"
            yield PlanIssue(key, problem, f"searched keys: {', '.join(searched_keys)}")
