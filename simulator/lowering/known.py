"""Work of plans that differ in hardware alone, lowered once.

Lowering reads no device and no link, so that a plan whose network, profile or price has
changed does what it did before. What was lowered last is kept by the tables that say
it, for the next prediction of a sweep, a search or a page.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import lru_cache

from rehearsal.models.model import Model
from rehearsal.simulator.lowering.lower import lower
from rehearsal.simulator.lowering.stage_work import LoweredStage, lower_stages
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.tables.value_types import ORDERS
from rehearsal.simulator.primitives.schedules.actions import Schedule
from rehearsal.simulator.primitives.workload import Workload
from rehearsal.simulator.process.limits import Effort, check_limits

_LONGEST = 20_000  # passes of a step that is worth its memory until another comes
# Least CPU time [s] and memory [B] of each; see `prediction/effort.py`.
_PASS = 4e-6, 500.0
_PIPELINED_PASS = 10e-6, 1.1e3
_GATHERED_LAYER = 20e-6, 1.5e3


@dataclass(frozen=True, slots=True)
class _Cut:
    """A model to be cut into stages.

    Fields:
        model: by identity, as a file may say what it is.
        sizes: blocks of each stage, if the plan does not say.
        tables: of the plan, but those that say nothing of work.
        nodes: how many, and devices of each, on which servers and replicas lie [1].
        plan: with these tables.
    """

    model: Model
    sizes: tuple[int, ...] | None
    tables: tuple[object, ...]
    nodes: tuple[int, int]
    plan: Plan = field(compare=False)


@dataclass(frozen=True, slots=True)
class _Step:
    """Stages in the order of a schedule.

    Fields:
        stages: by identity, so that they stand for all that their plan says of work.
        rows: of the schedule.
        plan: of the stages.
    """

    stages: tuple[LoweredStage, ...]
    rows: Schedule = field(hash=False)  # long, and few go with the same stages
    plan: Plan = field(compare=False)


def known_stages(
    plan: Plan, model: Model, sizes: tuple[int, ...] | None
) -> tuple[LoweredStage, ...]:
    """Result of `lower_stages`, the same object for equal work.

    Which ranks share a node is no work.
    """
    mesh = plan.parallelism
    tables = (
        plan.model,
        plan.batch,
        mesh if mesh.order == ORDERS[0] else mesh.model_copy(update={"order": ORDERS[0]}),
        plan.training,
        plan.synchronization,
        plan.stage_times,
    )
    nodes = (plan.cluster.nodes, plan.cluster.devices_per_node)
    return _stages(_Cut(model, sizes, tables, nodes, plan))


def known_workload(plan: Plan, stages: tuple[LoweredStage, ...], rows: Schedule) -> Workload:
    """Result of `lower`, the same object for equal work."""
    step = _Step(stages, rows, plan)
    is_long = sum(map(len, rows)) > _LONGEST
    check_limits([_effort(plan, stages, rows)])
    return (_workload.__wrapped__ if is_long else _workload)(step)


def _effort(plan: Plan, stages: tuple[LoweredStage, ...], rows: Schedule) -> Effort:
    """Lower estimate for a step that is simulated pass by pass."""
    mesh, count = plan.parallelism, sum(map(len, rows))
    time, memory = _PIPELINED_PASS if len(rows) > 1 else _PASS
    cause = f"all {count:,} passes of the step must be simulated"
    if mesh.zero == 3 and mesh.shard > 1 and mesh.reshard and not mesh.layers:
        layers = sum(len(each.stage.layers) for each in stages)
        count = 2 * layers * (1 + max(action.microbatch for action in rows[0]))
        time, memory = _GATHERED_LAYER
        cause = f"all {count:,} ZeRO-3 all-gathers of the step must be simulated"
    remedy = "use fewer micro-batches, and scale the step time by their number"
    return Effort(count * time, "batch.global", cause, remedy, count * memory)


@lru_cache(maxsize=64)
def _stages(cut: _Cut) -> tuple[LoweredStage, ...]:
    return lower_stages(cut.plan, cut.model, cut.sizes)


@lru_cache(maxsize=16)
def _workload(step: _Step) -> Workload:
    return lower(step.plan, step.stages, step.rows)
