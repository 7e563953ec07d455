"""What a search is asked for, and whether that means anything."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal, get_args

from rehearsal.simulator.analyses.search.split import KEYS
from rehearsal.simulator.analyses.search.whole_run import NAMES, limits_from, run_faults
from rehearsal.simulator.errors import Fault, PlanError
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.tables.aliases import canonical_key
from rehearsal.simulator.planning.tables.index import plan_keys
from rehearsal.simulator.planning.text.hints import unknown_path
from rehearsal.simulator.prediction.results.prediction import Engine
from rehearsal.topologies.units import Bytes, Ratio

Objective = Literal["time", "throughput", "devices", "days", "money", "energy"]
OBJECTIVES: tuple[Objective, ...] = get_args(Objective)


@dataclass(frozen=True, slots=True, kw_only=True)
class Request:
    """What a search is asked for.

    Fields:
        plan: whose splits are compared.
        nodes: numbers of nodes to try [1].
        objective: what the best plan has least or most of.
        kept: choices that stay as the plan has them, by the names of a `Split`.
        margin: part of a device's memory that stays free [1].
        limits: what a whole run may take at most, by its name.
    """

    plan: Plan
    nodes: tuple[int, ...]
    objective: Objective
    kept: frozenset[str]
    margin: Ratio
    limits: Mapping[str, float]

    @property
    def screen(self) -> Engine:
        """Engine that sorts out plans before events decide.

        Where messages share no links, events take no longer than the longest path, and
        need not be asked twice.
        """
        return "analytical" if self.plan.cluster.has_graph else "event"

    @property
    def memory(self) -> Bytes:
        """Memory of a device that a plan may use [B]."""
        return (1 - self.margin) * self.plan.build_cluster().device.memory


def make_request(  # noqa: PLR0913, PLR0917 - what `search` takes
    plan: Plan,
    objective: Objective,
    nodes: Sequence[int] | None,
    keep: Sequence[str],
    margin: Ratio,
    within: Mapping[str, float | str] | None = None,
) -> Request:
    """Checked request.

    Raises:
        PlanError: with every fault.
    """
    keep = [canonical_key(key) for key in keep]
    limits, faults = limits_from(within or {})
    faults += [
        *_plan_faults(plan),
        *_node_faults(nodes, keep),
        *_keep_faults(keep),
    ]
    if objective not in OBJECTIVES:
        problem = f"'{objective}' is none; allowed: {', '.join(OBJECTIVES)}"
        faults.append(Fault("objective", problem))
    faults += run_faults(plan, [n for n in NAMES if n in {objective, *limits}])
    if not 0 <= margin < 1:
        faults.append(Fault("margin", f"is a part of memory, 0 to 1, got {margin:g}"))
    if faults:
        raise PlanError(faults, "the request")
    return Request(
        plan=plan,
        nodes=tuple(sorted(set(nodes))) if nodes else (plan.cluster.nodes,),
        objective=objective,
        kept=frozenset(name for name, key in KEYS.items() if key in keep),
        margin=margin,
        limits=limits,
    )


def _plan_faults(plan: Plan) -> Iterator[Fault]:
    """Plans whose steps are not comparable, or of one split only."""
    if plan.is_run:
        key = "cluster" if plan.cluster.is_uneven else "synchronization.scheme"
        problem = "steps compare only where all replicas agree in each, on equal nodes"
        yield Fault(key, problem, "compare schemes with `simulate learn`")
    for name in ("stage_times", "device_step"):
        if getattr(plan, name) is not None:
            yield Fault(name, "was measured under one split", "leave it out to search")


def _node_faults(nodes: Sequence[int] | None, keep: Sequence[str]) -> Iterator[Fault]:
    if nodes is None:
        return
    if not nodes or any(type(count) is not int or count < 1 for count in nodes):
        problem = f"takes numbers of nodes, got {list(nodes)}"
        yield Fault("nodes", problem, "write 4,8,16")
    if KEYS["nodes"] in keep:
        yield Fault("nodes", "vary, and are to be kept", "leave one of the two out")


def _keep_faults(keep: Sequence[str]) -> Iterator[Fault]:
    """Keys that no plan has, or that a search does not change anyway."""
    for key in keep:
        if key not in plan_keys():
            yield unknown_path(key)
        elif key not in KEYS.values():
            problem = "stays as it is in every search"
            yield Fault(key, problem, f"keys that vary: {', '.join(KEYS.values())}")
