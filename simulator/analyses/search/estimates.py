"""In which order to predict plans: closed forms for all, right for most.

The batch engine prices every split under every stage of ZeRO. What of a plan it does
not cover is left out: graphs count as switches, whole experts as divided ones, and
options of ZeRO-3 as usual. These figures are never shown.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from rehearsal.simulator.analyses.search.ways import COLUMNS, Ways
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.rules.tokens import num_experts
from rehearsal.simulator.prediction.batch import step_time
from rehearsal.simulator.prediction.batch.context import Context
from rehearsal.simulator.prediction.batch.memory import peak_memory
from rehearsal.simulator.prediction.batch.splits import Splits

_Numbers = NDArray[np.float64]
ZERO_STAGES = (0, 1, 2, 3)


@dataclass(frozen=True, slots=True, eq=False)
class Estimates:
    """What the order of predictions goes by, one entry a way and recomputation.

    Fields:
        time: of a step, a row for each stage of ZeRO; in other units where no closed
            form knows the model [s].
        memory: needed, rows as of `time` [B].
        is_time: whether there was a closed form.
    """

    time: _Numbers
    memory: _Numbers
    is_time: bool = True


def estimates(
    plan: Plan, nodes: int, ways: Ways, recompute: list[str], *, sequence: bool
) -> Estimates:
    """Estimates of `plan` in all `ways` on some nodes.

    Args:
        plan: where all other values come from.
        nodes: of the cluster [1].
        ways: to split it.
        recompute: names of what is computed again; all ways under the first come first.
        sequence: whether tensor ranks divide tokens.
    """
    covered = _covered(plan, nodes, sequence=sequence)
    columns: dict[str, object] = {
        name: np.tile(getattr(ways, name), len(recompute)) for name in COLUMNS
    }
    columns["recompute"] = np.repeat(recompute, len(ways))
    shape = len(ZERO_STAGES), len(ways) * len(recompute)
    time, memory = np.empty(shape), np.empty(shape)
    experts = num_experts(plan.build_model())
    for places, group in Splits.of(columns).groups(experts):
        try:
            context = Context.of(covered, group, None)
        except ValueError:  # blocks are unlike
            return _ideal(plan, ways, len(recompute))
        for zero in ZERO_STAGES:
            # One GPU has nothing to shard, at any stage.
            own = context.dividing(zero if covered.parallelism.replicas > 1 else 0)
            time[zero, places] = step_time(own)
            memory[zero, places] = peak_memory(own)
    return Estimates(time, memory)


def _covered(plan: Plan, nodes: int, *, sequence: bool) -> Plan:
    """The plan without what the closed forms cannot price.

    It is no plan that could run: a batch has the mesh that it is given.
    """
    devices = nodes * plan.cluster.devices_per_node
    own, usual = plan.parallelism, type(plan.parallelism)(data=devices)
    kept = (
        *("overlap_tensor", "scatter_sends", "reduce_each", "recompute_divided"),
        *("context_method", "context_balanced", "expert_imbalance"),
    )
    mesh = usual.model_copy(
        update={"sequence": sequence, **{name: getattr(own, name) for name in kept}}
    )
    network = plan.cluster.network
    if network is not None:
        network = network.model_copy(update={"topology": "switch"})
    cluster = plan.cluster.model_copy(update={"nodes": nodes, "network": network})
    sums = plan.synchronization.model_copy(
        update={"scheme": "all-reduce", "algorithm": "auto", "compression": None}
    )
    update = {"parallelism": mesh, "cluster": cluster, "synchronization": sums}
    return plan.model_copy(update=update)


def _ideal(plan: Plan, ways: Ways, repeats: int) -> Estimates:
    """Bubble of equal stages over their work, and no limit of memory."""
    microbatches = plan.batch.global_ / (ways.micro * ways.data)
    bubble = np.tile((ways.pipeline - 1) / (ways.chunks * microbatches), repeats)
    shape = len(ZERO_STAGES), len(bubble)
    time = np.broadcast_to(1 + bubble, shape)
    return Estimates(time, np.zeros(shape), is_time=False)
