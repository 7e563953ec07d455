"""What fits into memory, for plans that leave the size of micro-batches out.

They get the largest that fits. Where none does while each replica holds all states,
replicas divide these, as users of such a cluster would let them: by ZeRO-3, which is
what torch's FSDP does, or by ZeRO-1 beside a pipeline, as Megatron-LM does. A node's
replicas do so by themselves (hybrid sharding) if that takes no smaller micro-batches:
gathers among thousands of devices take longer than the passes that they are for.

Runs of a training library on devices without fp8 compute all blocks again if they have
no room else, as published ones did: their libraries had no other way to save that much.
"""

from __future__ import annotations

from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.micro_batches import possible_sizes
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.memory.fit import fit
from rehearsal.simulator.prediction.memory.peak import step_peak
from rehearsal.simulator.prediction.step.job import staged
from rehearsal.topologies import catalogue


def with_micro_batches(plan: Plan) -> Plan:
    """A plan that fits into memory, by what it leaves out, if that is enough."""
    found = _with_sizes(plan)
    if not _may_recompute(plan) or not _is_too_large(found):
        return found
    try:
        again = _with_sizes(plan.with_recomputation())
    except PlanError:
        return found
    return found if _is_too_large(again) else again


def _with_sizes(plan: Plan) -> Plan:
    """A plan whose micro-batches fit, if it gives none and any do."""
    if "micro" in plan.batch.model_fields_set or fits(plan):
        return plan
    whole = _with_largest(plan)
    if fits(whole) or not _may_divide(plan):
        return whole
    if plan.parallelism.pipeline > 1:
        return _divided(plan, 1) or whole
    divided = _divided(plan, 3)
    if divided is None:
        return whole
    on_node = _divided(plan, 3, plan.cluster.devices_per_node)
    if on_node is None or on_node.batch.micro < divided.batch.micro:
        return divided
    return on_node


def _divided(plan: Plan, stage: int, group: int | None = None) -> Plan | None:
    """A plan whose replicas divide states, if it fits then.

    Args:
        plan: that does not fit while each has all of them.
        stage: of ZeRO.
        group: devices that divide them; all replicas if left out [1].
    """
    mesh = plan.parallelism
    if group is not None and (mesh.replicas <= group or mesh.degrees.plane > mesh.data):
        return None
    try:
        divided = plan.with_divided_states(stage, group)
    except PlanError:
        return None
    divided = divided if fits(divided) else _with_largest(divided)
    return divided if fits(divided) else None


def _with_largest(plan: Plan) -> Plan:
    """A plan with the largest micro-batches that fit, or else the smallest.

    Memory grows with their size, so that halving the list finds the largest.
    """
    sizes = list(possible_sizes(plan.batch, plan.parallelism, plan.parallelism.data))
    too_large, smallest = 0, len(sizes) - 1
    while smallest - too_large > 1:
        middle = (too_large + smallest) // 2
        if fits(plan.with_micro_batches(sizes[middle])):
            smallest = middle
        else:
            too_large = middle
    return plan.with_micro_batches(sizes[smallest])


def _may_divide(plan: Plan) -> bool:
    """Whether a plan leaves open how its replicas hold states."""
    mesh = plan.parallelism
    return (
        mesh.replicas > 1
        and "zero" not in mesh.model_fields_set
        and plan.training.library is None
        and plan.synchronization.scheme == "all-reduce"
    )


def _may_recompute(plan: Plan) -> bool:
    """Whether a plan leaves open what is computed again, and its time had one way."""
    mesh = plan.parallelism
    return (
        plan.training.library is not None
        and mesh.recompute == "none"
        and not {"recompute", "layers"} & mesh.model_fields_set
        and "fp8" not in catalogue.device(plan.cluster.device).peak
        and plan.build_model().attention != "none"
    )


def _is_too_large(plan: Plan) -> bool:
    """Whether a plan would not fit if its memory were as small as it may be."""
    found = staged(plan)
    return fit(step_peak(found).parts, found.cluster.device.memory) == "no"


def fits(plan: Plan) -> bool:
    """Whether the fullest device of a plan has enough memory."""
    found = staged(plan)
    capacity = found.cluster.device.memory
    return step_peak(found, capacity).parts.total <= capacity
