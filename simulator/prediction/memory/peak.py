"""What has to fit: the parts of a device's memory at its fullest moment, and when.

Weights and optimizer state are there all the time, and so are gradients but for
`new_gradients`; the rest is followed along each rank's schedule (`walk`).

`Memory.total` is what has to fit: all tensors, what the allocator holds between them,
and the context with its libraries. `allocated` and `reserved` are what torch reports.

Limits: the allocator is not simulated. It holds the blocks that `walk` adds up, of
which `live` finds those in use, and a share more that is the same for all plans.

Source: Rajbhandari et al., arXiv:1910.02054, section 3 (states); Korthikanti et al.,
arXiv:2205.05198, section 4 (activations).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache
from itertools import islice
from math import inf
from typing import NamedTuple

from rehearsal.models.model import Layer
from rehearsal.models.operators import Convolution
from rehearsal.models.work import Share, Work
from rehearsal.simulator.cost_models.convolutions.choice import workspace
from rehearsal.simulator.cost_models.convolutions.rates import Rates
from rehearsal.simulator.lowering.layers.shares import layer_share
from rehearsal.simulator.lowering.replicas.scheme import Scheme, held_states, scheme_of
from rehearsal.simulator.lowering.replicas.sharding.rule import sharding_of
from rehearsal.simulator.lowering.replicas.states import States, frozen_bytes, held_by_zero
from rehearsal.simulator.lowering.replicas.tables import table_states
from rehearsal.simulator.lowering.stage_work import (
    LoweredStage,
    distinct_layers,
    layers_of,
    make_share,
    stages_of,
)
from rehearsal.simulator.planning.layer_settings import layer_settings
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.memory.live import is_followed, live_peak
from rehearsal.simulator.prediction.memory.parts import Memory, Peak
from rehearsal.simulator.prediction.memory.step_copies import (
    copied_places,
    update_bytes,
    updated_at_once,
)
from rehearsal.simulator.prediction.memory.stretches import Stretches, plan_needs
from rehearsal.simulator.prediction.memory.walk import Moment
from rehearsal.simulator.prediction.step.job import ScheduledPlan, in_order
from rehearsal.simulator.prediction.step.steady import short_steps
from rehearsal.simulator.primitives.schedules.actions import Kind, Schedule
from rehearsal.simulator.primitives.schedules.table import SCHEDULES
from rehearsal.topologies.units import Bytes, Count, Ratio

__all__ = ["Memory", "Peak", "least", "memory", "peak", "step_peak"]

_TRIES = 2  # short steps; a peak that still moves is at the end of the step
_WORDS: Mapping[Kind, str] = {
    "F": "forward pass",
    "B": "backward pass",
    "I": "input-gradient pass",
    "W": "weight-gradient pass",
}


def memory(job: ScheduledPlan) -> tuple[Memory, int]:
    """Parts on the fullest device, and its pipeline rank."""
    fullest = peak(job)
    return fullest.parts, fullest.rank


def peak(job: ScheduledPlan, limit: Bytes = inf, ranks: tuple[int, ...] | None = None) -> Peak:
    """Parts on the fullest device, its pipeline rank, and the moment.

    Links say nothing of it: a plan with others has what it had before.

    Args:
        job: as far as its stages and their order.
        limit: one device that needs more than this is answer enough [B].
        ranks: of the pipeline to look at; None for all.
    """
    profile = job.pricer.profile
    algorithms = job.pricer.achieved.convolution_rates, profile.convolutions
    constants = job.profile.allocator_share, job.profile.device_overhead
    arranged = job.with_rows(job.rows)
    passes = _Passes(job.stages, job.rows, algorithms, constants, limit, arranged)
    return _peak(passes, ranks)


def step_peak(
    base: ScheduledPlan, limit: Bytes = inf, ranks: tuple[int, ...] | None = None
) -> Peak:
    """The same for a plan in no order yet.

    The short step fills the pipeline. If its last round of micro-batches changed
    nothing on the fullest rank, no further one does; and if few need more than the
    limit, so do all.
    """
    base = base.with_rows(())
    for less, short, _ in islice(short_steps(base), _TRIES):
        few = peak(short, limit, ranks)
        if few.parts.total > limit or few == peak(less, limit, (few.rank,)):
            return few
    return peak(in_order(base), limit, ranks)


@dataclass(frozen=True, slots=True)
class _Passes:
    """All that the memory of a plan depends on.

    Fields:
        stages: by identity, so that they stand for all that their plan says of work.
        rows: of the schedule.
        algorithms: what convolutions are chosen by.
        constants: of the profile.
        limit: that is answer enough [B].
        job: with all this.
    """

    stages: tuple[LoweredStage, ...]
    rows: Schedule = field(hash=False)  # long, and few go with the same stages
    algorithms: tuple[Rates, tuple[str, ...]]
    constants: tuple[Ratio, Bytes]
    limit: Bytes
    job: ScheduledPlan = field(compare=False)


@lru_cache(maxsize=64)
def _peak(passes: _Passes, ranks: tuple[int, ...] | None) -> Peak:
    job, limit = passes.job, passes.limit
    layers = _layers(replace(passes, rows=(), limit=inf))
    most: Peak | None = None
    largest = -inf
    for rank in ranks or layers.candidates:
        rank_peak = _rank_peak(job, rank, layers)
        if (total := rank_peak.parts.total) > largest:
            most, largest = rank_peak, total
        if largest > limit:
            break
    assert most
    return most


class _Layers(NamedTuple):
    """What ranks and their layers need, whatever the order of passes.

    Fields:
        stretches: that passes are made of.
        held: by each rank.
        candidates: ranks that may be the fullest.
    """

    stretches: Stretches
    held: tuple[_Held, ...]
    candidates: Sequence[int]


@lru_cache(maxsize=64)
def _layers(passes: _Passes) -> _Layers:
    job = passes.job
    scheme = scheme_of(job.plan)
    first: dict[tuple[tuple[Layer, ...], ...], int] = {}  # rank with these layers
    held: list[_Held] = []
    for rank in range(job.plan.parallelism.pipeline):
        mine = stages_of(job.stages, rank)
        alike = first.setdefault(layers_of(mine), rank)
        if alike == rank:
            held.append(_held_by(job.plan, scheme, mine))
        else:
            held.append(_Held(mine, *held[alike][1:]))
    stretches = Stretches.of(job.plan, scheme, job.stages, _workspaces(job))
    is_falling = _later_ranks_need_less(job.plan, stretches)
    ranks = first.values() if is_falling else range(len(held))
    return _Layers(stretches, tuple(held), tuple(ranks))


def _later_ranks_need_less(plan: Plan, stretches: Stretches) -> bool:
    """Whether no rank needs more than an earlier one with the same layers.

    That holds if ranks differ only in how far their forward passes run ahead, a forward
    pass only allocates, a backward pass only frees, and buffers do not depend on the
    order. ZeRO-1 reduces gradients in place; ZeRO-2 and ZeRO-3 have such buffers.
    """
    mesh = plan.parallelism
    is_in_place = mesh.zero == 1 and not mesh.layers and mesh.fsdp_version != 1
    return (
        SCHEDULES[mesh.schedule].differs_in_warm_up
        and (is_in_place or sharding_of(plan) is None)
        and not (stretches.new or stretches.early or stretches.outputs)
    )


def least(job: ScheduledPlan, ranks: tuple[int, ...] | None = None) -> Bytes:
    """Memory that the fullest device needs in any order of its passes [B].

    That is states, context and libraries.
    """
    scheme = scheme_of(job.plan)
    chosen = ranks or range(job.plan.parallelism.pipeline)
    held_by_rank = (stages_of(job.stages, rank) for rank in chosen)
    states = (sum(_states(job.plan, scheme, held)) for held in held_by_rank)
    return max(states) * (1 + job.profile.allocator_share) + job.profile.device_overhead


class _Held(NamedTuple):
    """What a rank has whatever the order of its passes.

    Fields:
        stages: of the rank.
        states: of their parameters [B].
        updated: parameters that it updates at once [1].
        step: what only their update needs [B].
    """

    stages: tuple[LoweredStage, ...]
    states: States
    updated: Count
    step: Bytes


def _held_by(plan: Plan, scheme: Scheme, mine: tuple[LoweredStage, ...]) -> _Held:
    """What a rank with some stages holds."""
    updated = updated_at_once(plan, scheme.updated_parameters(held_by_zero(mine)))
    states = _states(plan, scheme, mine)
    return _Held(mine, states, updated, update_bytes(plan) * updated)


def _states(plan: Plan, scheme: Scheme, stages: tuple[LoweredStage, ...]) -> States:
    """States of what a device sums and updates, of frozen weights and of tables."""
    weights, gradients, optimizer = held_states(scheme, held_by_zero(stages))
    tables = table_states(plan, [low.stage for low in stages])
    return States(
        weights + frozen_bytes(plan, stages) + tables.weights,
        gradients + tables.gradients,
        optimizer + tables.optimizer,
    )


def _fullest_moment(job: ScheduledPlan, rank: int, layers: _Layers) -> Moment:
    """The moment at which a rank's passes need the most memory.

    Paired passes of one stage alternate layer by layer, so the backward pass frees
    what the forward pass allocates. They need one layer more than unpaired ones.
    """
    plan, mine, row = job.plan, layers.held[rank].stages, job.rows[rank]
    is_paired = plan.parallelism.num_stages == 1 and plan.parallelism.passes_overlap
    if not is_paired or plan.num_microbatches == 1:
        return layers.stretches.fullest(mine, row)
    unpaired = tuple(sorted(row, key=lambda action: action.microbatch))
    moment = layers.stretches.fullest(mine, unpaired)
    needs = plan_needs(plan, mine)
    ahead = max(needs[layer].saved for layer in needs if layer.role == "block")
    return moment._replace(activations=moment.activations + ahead)


def _rank_peak(job: ScheduledPlan, rank: int, layers: _Layers) -> Peak:
    plan = job.plan
    mine, states, updated, updating = layers.held[rank]
    moment = _fullest_moment(job, rank, layers)
    late = layers.stretches.allocated_late(mine)
    step = Moment(working=updating, gradients=late)
    places = 0.0
    if plan.training.gradient_copies:
        # The step's copies come when all gradients are there, in places of their own.
        places = max(moment.total, late) + copied_places(plan, mine, updated)
    if step.total > moment.total:
        moment = step
    absent = late - moment.gradients
    allocated = sum(states) - late + moment.total
    parts = Memory(
        weights=states.weights,
        gradients=states.gradients - absent,
        optimizer=states.optimizer,
        activations=moment.activations,
        working=moment.working,
        workspace=moment.workspace,
        buffers=moment.buffers,
        allocator=job.profile.allocator_share * allocated + max(places - moment.total, 0.0),
        overhead=job.profile.device_overhead,
        updating=step.working + absent,
    )
    held = Peak(parts, rank, _in_words(moment))
    return _with_live_tensors(job, layers, held) if is_followed(plan) else held


def _with_live_tensors(job: ScheduledPlan, layers: _Layers, held: Peak) -> Peak:
    """The same reserved memory, divided into live tensors and the allocator's rest."""
    _, states, _, updating = layers.held[0]
    moment, late = live_peak(layers.stretches, job.rows[0])
    step = Moment(working=updating, gradients=late)
    moment = step if step.total > moment.total else moment
    absent = late - moment.gradients
    live = replace(
        held.parts,
        gradients=states.gradients - absent,
        activations=moment.activations,
        working=moment.working,
        buffers=moment.buffers,
        updating=updating + absent,
    )
    unused = max(held.parts.reserved - live.allocated, 0.0)
    if job.plan.model.kernels == "xla":
        unused = job.profile.allocator_share * live.allocated
    return Peak(replace(live, allocator=unused), held.rank, _in_words(moment))


def _workspaces(job: ScheduledPlan) -> dict[tuple[Layer, Kind], Bytes]:
    """Largest workspace of each layer's convolutions, by kind of pass."""
    mesh = job.plan.parallelism
    workspaces: dict[tuple[Layer, Kind], Bytes] = {}
    for layer in filter(_has_convolutions, distinct_layers(job.stages)):
        usual = make_share(job.plan)
        recompute = layer_settings(mesh, layer).recompute
        is_again = layer.role == "block" and recompute == "full"
        for direction, work in _convolutions(layer, layer_share(mesh, layer, usual)):
            rates = job.pricer.achieved.convolution_rates
            size = workspace(work, rates, job.pricer.profile.convolutions)
            for kind in _passes(direction, is_repeated=is_again):
                workspaces[layer, kind] = max(workspaces.get((layer, kind), 0.0), size)
    return workspaces


@lru_cache(maxsize=1024)
def _has_convolutions(layer: Layer) -> bool:
    return any(isinstance(each, Convolution) for each in layer.operators)


def _convolutions(layer: Layer, share: Share) -> Iterator[tuple[Kind, Work]]:
    """Convolutions of a layer: of outputs F, of gradients I and W."""
    for operator in layer.operators:
        if not isinstance(operator, Convolution):
            continue
        works: dict[Kind, tuple[Work, ...]] = {
            "F": operator.forward(share),
            "I": operator.backward_input(share),
            "W": operator.backward_weight(share),
        }
        for kind, kernels in works.items():
            yield from ((kind, work) for work in kernels)


def _passes(direction: Kind, *, is_repeated: bool) -> tuple[Kind, ...]:
    """Passes in which outputs, or a gradient, are computed."""
    if direction == "F":
        return ("F", "B", "I") if is_repeated else ("F",)
    return ("B", "I") if direction == "I" else ("B", "W")


def _in_words(moment: Moment) -> str:
    """Description of a moment."""
    if moment.action is None:
        return "optimizer step"
    stage, kind, microbatch = moment.action
    place = f"{_WORDS[kind]} of stage {stage}, micro-batch {microbatch}"
    return f"{place} ({moment.layer})" if moment.layer else place
