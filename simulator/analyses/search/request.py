"""The arguments of a search, validated."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from math import inf
from typing import Literal, get_args

from rehearsal.simulator.analyses.search.layout import KEYS
from rehearsal.simulator.analyses.search.whole_run import NAMES, limits_from, run_faults
from rehearsal.simulator.errors import Fault, PlanError
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.tables.aliases import canonical_key
from rehearsal.simulator.planning.tables.index import plan_keys
from rehearsal.simulator.planning.text.hints import unknown_path
from rehearsal.simulator.prediction.memory.fit import PEAK_ERROR
from rehearsal.topologies.units import Bytes, Ratio, Seconds

Objective = Literal["time", "throughput", "devices", "days", "money", "energy"]
OBJECTIVES: tuple[Objective, ...] = get_args(Objective)


@dataclass(frozen=True, kw_only=True)
class Request:
    """What a search was asked for.

    Fields:
        plan: the job.
        nodes: node counts to try [1].
        objective: what to optimize.
        kept: fields of a `Layout` that keep the plan's value.
        margin: fraction of GPU memory to leave free [1].
        limits: upper limits on the whole run, by name.
        library: that must be able to launch a layout; None for no restriction.
        budget: wall-clock time after which the search stops [s].
    """

    plan: Plan
    nodes: tuple[int, ...]
    objective: Objective
    kept: frozenset[str]
    margin: Ratio
    limits: Mapping[str, float]
    library: str | None = None
    budget: Seconds | None = None

    @cached_property
    def capacity(self) -> Bytes:
        """Memory of one GPU [B]."""
        return self.plan.build_cluster().device.memory

    @property
    def memory(self) -> Bytes:
        """Memory per GPU that a layout may use [B]."""
        return (1 - self.margin) * self.capacity

    @property
    def safe_memory(self) -> Bytes:
        """Memory per GPU up to which a layout is not close to OOM either [B]."""
        return min(self.memory, self.capacity / PEAK_ERROR[1])


def make_request(  # noqa: PLR0913 - the arguments of `search`
    plan: Plan,
    objective: Objective,
    *,
    nodes: Sequence[int] | None = None,
    keep: Sequence[str] = (),
    margin: Ratio = 0.0,
    within: Mapping[str, float | str] | None = None,
    budget: Seconds | None = None,
    any_library: bool = False,
) -> Request:
    """Validate the arguments of `search`.

    Raises:
        PlanError: with every error.
    """
    keep = [canonical_key(key) for key in keep]
    limits, faults = limits_from(within or {})
    faults += [*_plan_faults(plan), *_node_faults(nodes, keep), *_keep_faults(keep)]
    if objective not in OBJECTIVES:
        problem = f"unknown objective '{objective}'; allowed: {', '.join(OBJECTIVES)}"
        faults.append(Fault("objective", problem))
    faults += run_faults(plan, [n for n in NAMES if n in {objective, *limits}])
    if not 0 <= margin < 1:
        problem = f"must be a fraction of GPU memory from 0 to below 1, got {margin:g}"
        faults.append(Fault("margin", problem))
    if budget is not None and not 0 < budget < inf:
        problem = f"must be a positive number of seconds, got {budget:g}"
        faults.append(Fault("budget", problem))
    if faults:
        raise PlanError(faults, "the request")
    return Request(
        plan=plan,
        nodes=tuple(sorted(set(nodes))) if nodes else (plan.cluster.nodes,),
        objective=objective,
        kept=frozenset(name for name, key in KEYS.items() if key in keep),
        margin=margin,
        limits=limits,
        library=None if any_library else plan.training.library,
        budget=budget,
    )


def _plan_faults(plan: Plan) -> Iterator[Fault]:
    for name in ("stage_times", "device_step"):
        if getattr(plan, name) is not None:
            problem = "was measured with one layout, and does not apply to others"
            yield Fault(name, problem, "remove the table to search")


def _node_faults(nodes: Sequence[int] | None, keep: Sequence[str]) -> Iterator[Fault]:
    if nodes is None:
        return
    if not nodes or any(type(count) is not int or count < 1 for count in nodes):
        problem = f"must be positive node counts, got {list(nodes)}"
        yield Fault("nodes", problem, "write 4,8,16")
    if KEYS["nodes"] in keep:
        yield Fault("nodes", "cannot be both searched and kept", "remove one of the two")


def _keep_faults(keep: Sequence[str]) -> Iterator[Fault]:
    for key in keep:
        if key not in plan_keys():
            yield unknown_path(key)
        elif key not in KEYS.values():
            problem = "is never changed by a search"
            yield Fault(key, problem, f"searched keys: {', '.join(KEYS.values())}")
