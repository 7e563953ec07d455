"""Which small run would narrow the interval of a larger job most."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple

from rehearsal.calibration.from_run.posterior import measured_run, with_run
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.intervals.calibrated import narrowing
from rehearsal.simulator.prediction.intervals.probing import effects, profile_at
from rehearsal.simulator.prediction.memory.fit import fit
from rehearsal.simulator.prediction.memory.peak import step_peak
from rehearsal.simulator.prediction.step.job import staged
from rehearsal.topologies.calibrated_runs import CalibratedRuns
from rehearsal.topologies.layers import Values
from rehearsal.topologies.units import Ratio

_GROWTH = 32  # of the default target over the largest run
_MOST_NODES = 512
_SIZES = 3  # node counts that are tried, each twice the one before
_WORTH: Ratio = 0.97  # of the width, which a larger run must reach to be preferred

Changes = dict[str, int]


class NextRun(NamedTuple):
    """The most informative small run.

    Fields:
        changes: of the plan's keys that give it.
        width: of the target's interval after that run, over the present one [1].
    """

    changes: Changes
    width: Ratio


def scaled_up(plan: Plan) -> Plan:
    """The same job on many more nodes, with the same batch per GPU."""
    nodes = plan.cluster.nodes
    with suppress(RehearsalError):
        more = nodes * max(min(_GROWTH, _MOST_NODES // nodes), 1)
        return _changed(plan, _on_nodes(plan, more, plan.num_microbatches))
    return plan


def next_run(target: Plan, values: Values, runs: CalibratedRuns) -> NextRun | None:
    """The target on a few nodes; None if no such run narrows its interval."""
    _, wanted = effects(target, values)
    now, best = narrowing(target, wanted, runs), None
    for changes, plan in _small_runs(target, values):
        time, own = effects(plan, values)
        after = with_run(runs, measured_run(plan, time), own)
        width = narrowing(target, wanted, after) / now
        if width < _WORTH * (best.width if best else 1.0):
            best = NextRun(changes, width)
    return best


def _small_runs(target: Plan, values: Values) -> Iterator[tuple[Changes, Plan]]:
    """Smaller jobs that fit in memory; few micro-batches expose communication."""
    replica = target.world_size // target.parallelism.data
    nodes, sizes = -(-replica // target.cluster.devices_per_node), 0
    while nodes < target.cluster.nodes and sizes < _SIZES:
        plans = []
        for count in {target.num_microbatches: 0, target.parallelism.pipeline: 0}:
            changes = _on_nodes(target, nodes, count)
            with suppress(RehearsalError):
                plan = _changed(target, changes)
                job = staged(plan, profile_at(plan, values))
                if fit(step_peak(job).parts, job.cluster.device.memory) != "no":
                    plans.append((changes, plan))
        yield from plans
        nodes, sizes = 2 * nodes, sizes + bool(plans)


def _on_nodes(plan: Plan, nodes: int, microbatches: int) -> Changes:
    replicas = plan.parallelism.data * nodes // plan.cluster.nodes
    batch = replicas * plan.batch.micro * microbatches
    return {"cluster.nodes": nodes, "batch.global": batch}


def _changed(plan: Plan, changes: Changes) -> Plan:
    return plan.replace({**changes, "batch.micro": plan.batch.micro, "parallelism.data": None})
