"""What a device holds of states that replicas divide, and beside which messages.

Source: Rajbhandari et al., arXiv:1910.02054, section 3.1 and figure 1 (bytes by stage);
DeepSpeed, `runtime/zero/stage_1_and_2.py`, `reduce_ipg_grads` (buckets of stage 2).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from operator import add

from rehearsal.simulator.cost_models.formulas.elementwise import maximum
from rehearsal.simulator.lowering.formats import element_bytes
from rehearsal.simulator.lowering.replicas.held_parameters import Held
from rehearsal.simulator.lowering.replicas.sharding.lingering import lingering_bytes
from rehearsal.simulator.lowering.replicas.sharding.rule import Sharding
from rehearsal.simulator.lowering.replicas.sharding.units import Unit, has_root_embeddings, parts_of
from rehearsal.simulator.lowering.replicas.sharding.visits import Visit, held_bytes, visits_of
from rehearsal.simulator.lowering.replicas.states import (
    States,
    held_by_zero,
    kept_precision,
    whole_states,
)
from rehearsal.simulator.lowering.replicas.visited_passes import Details, LiveBuffers, Visits
from rehearsal.simulator.lowering.stage_work import LoweredStage
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.primitives.schedules.actions import Row
from rehearsal.topologies.units import Bytes, Count


def divided_states(plan: Plan, rule: Sharding, zero: int, *, of_experts: bool) -> States:
    """Bytes that a device keeps for each parameter, after division [B each].

    With 16-bit parameters and gradients and Adam, 2 + 2 + 12 bytes, of which ZeRO
    divides the last by s, the last two, or all. A part of a gradient is kept no
    narrower than its parameter. Whole gradients that wait for a last micro-batch take
    the place of their shards while they do (`held_bytes`).

    Args:
        plan: of the step.
        rule: how its states are divided.
        zero: which of them are.
        of_experts: for those parameters of experts that not all replicas hold.
    """
    weights, gradients, optimizer = whole = whole_states(plan, replicas=2)
    if zero == 0:
        return whole
    shards = rule.expert_shards if of_experts else rule.shards
    optimizer /= shards
    kept = weights if zero < 3 else weights / shards
    if zero == 1:
        return States(kept, gradients, optimizer)
    widest = gradients and max(element_bytes(kept_precision(plan)), gradients)
    return States(kept, widest / shards, optimizer)


def saved_by_sharding(plan: Plan, rule: Sharding, parameters: Count, experts: Count) -> Bytes:
    """Whole gradients less a rank's shards of them [B].

    Args:
        plan: of the step.
        rule: how its states are sharded.
        parameters: whose gradients are sharded [1].
        experts: those among them that not all replicas hold [1].
    """
    dense, sparse = (
        divided_states(plan, rule, 2, of_experts=each).gradients for each in (False, True)
    )
    shards = dense * (parameters - experts) + sparse * experts
    return maximum(rule.gradient * parameters - shards, 0.0)


def updated_part(rule: Sharding, held: Mapping[int, Held]) -> Count:
    """Parameters that one device's optimizer updates of those it holds [1]."""
    total = 0.0
    for zero, (parameters, experts) in held.items():
        if zero == 0:
            total += parameters
        else:
            dense = parameters - experts
            total += dense / rule.shards + experts / rule.expert_shards
    return total


def divided_visits(
    plan: Plan, rule: Sharding, row: Row, stages: tuple[LoweredStage, ...]
) -> Visits:
    """A rank's passes in the parts between which it gathers or reduces."""
    # Stage 2 reduces and frees gradients bucket by bucket even where the backward pass
    # waits for that; only the timing may take those messages as one.
    is_bucketed = rule.stage == 2 and rule.is_reduced_each
    bucketed = replace(rule, is_overlapped=True) if is_bucketed else rule
    visits = visits_of(rule, row, parts_of(plan, bucketed, stages))
    sharded = [held for zero, held in held_by_zero(stages).items() if zero > 1]
    parameters = sum(held.parameters for held in sharded)
    experts = sum(held.experts for held in sharded)
    saved = saved_by_sharding(plan, rule, parameters, experts)
    sizes = held_bytes(rule, visits, saved, parameters)
    if has_root_embeddings(plan) or plan.parallelism.fsdp_version == 1:
        sizes = tuple(map(add, sizes, lingering_bytes(plan, visits, stages)))
    return Visits.of([visit.action for visit in visits], _details(rule, visits, sizes))


def _details(
    rule: Sharding, visits: tuple[Visit, ...], sizes: tuple[Bytes, ...]
) -> Iterator[Details]:
    """Layers of each visit, the size of its buffers, and the part of it in use."""
    before = 0.0
    for place, (visit, buffers) in enumerate(zip(visits, sizes, strict=True)):
        part = visit.part
        ends = None if part is None else (part.first, part.last)
        if part is None or not visit.is_reduced or part.unit.stage < 3:
            before = 0.0
            yield ends, buffers, True, None
            continue
        following = visits[place + 1 : place + 1 + rule.prefetch]
        ahead = sum(v.part.unit.gathered for v in following if v.part and v.is_gathered)
        live = _live_buffers(rule, part.unit, buffers, before, ahead)
        before = part.unit.parameters
        yield ends, buffers, False, live


def _live_buffers(
    rule: Sharding, unit: Unit, buffers: Bytes, before: Count, ahead: Count
) -> LiveBuffers:
    """Buffers in use during a unit's backward.

    FSDP keeps the previous reduce-scatter's input until this unit's begins. It reshards
    the unit first.

    Args:
        rule: how states are sharded.
        unit: whose gradients are reduce-scattered.
        buffers: as `held_bytes` has them.
        before: gradients in the previous reduce-scatter [1].
        ahead: parameters that it prefetches [1].
    """
    own = unit.parameters
    without = buffers - rule.gradient * max(own, before)
    resharded = rule.element * unit.gathered * unit.is_resharded
    computing = without + rule.gradient * before - rule.element * own
    reducing = without + rule.gradient * own - resharded
    return LiveBuffers(computing - rule.element * ahead, computing, reducing)
