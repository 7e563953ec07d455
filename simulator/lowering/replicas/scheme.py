"""How the replicas of a plan agree on the weights, behind one protocol.

Chosen by `scheme_of`, and by nobody else: lowering, memory and reports ask the scheme,
never for its name. The torch engine chooses by the same names
(`rehearsal.calibration.torch_engine.schemes`).

==================  ==================================================================
all-reduce          replicas hold everything, and sum gradients
compressed-sums     the same or state-owners, of gradients that are made smaller
parameter-server    they push gradients to servers, which update and give back
state-owners        they sum gradients; each tensor's owner updates and broadcasts it
divided-states      they reduce gradients into parts, and gather parameters (ZeRO, FSDP)
==================  ==================================================================
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from typing import TYPE_CHECKING, Protocol

from rehearsal.simulator.lowering.emitter import Emitter
from rehearsal.simulator.lowering.pipeline import Passes, Step
from rehearsal.simulator.lowering.replicas.all_reduce import AllReduce
from rehearsal.simulator.lowering.replicas.compressed_sums import CompressedSums, is_compressed
from rehearsal.simulator.lowering.replicas.divided_states import DividedStates
from rehearsal.simulator.lowering.replicas.held_parameters import Held
from rehearsal.simulator.lowering.replicas.parameter_servers import ParameterServers, is_served
from rehearsal.simulator.lowering.replicas.sharding.rule import sharding_of
from rehearsal.simulator.lowering.replicas.state_owners import StateOwners, has_owners
from rehearsal.simulator.lowering.replicas.states import States
from rehearsal.simulator.lowering.replicas.visited_passes import Visits
from rehearsal.simulator.lowering.stage_work import LoweredStage
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.primitives.schedules.actions import Row
from rehearsal.simulator.primitives.workload import Item
from rehearsal.topologies.units import Count

if TYPE_CHECKING:
    from rehearsal.simulator.lowering.replicas.state_owners import StateOwners


class RankPasses(Passes, Protocol):
    """What emits the passes of one rank, and what its replicas send meanwhile."""

    @property
    def last_sums(self) -> tuple[Hashable, ...]:
        """Messages after which all gradients are summed, if they are awaited."""


class Scheme(Protocol):
    """How the replicas of one plan agree; for the arguments see the schemes."""

    @property
    def name(self) -> str:
        """Under which the torch engine has the same."""

    @property
    def sums_otherwise(self) -> str:
        """What sums gradients, in words; empty if it is the plan's all-reduce."""

    @property
    def updates_on_devices(self) -> bool:
        """Whether optimizers run on devices."""

    @property
    def has_divided_norm(self) -> bool:
        """Whether replicas add up the norms of their parts of the gradient."""

    def passes(self, step: Step, rank: int) -> RankPasses:
        """Emitter of a pipeline rank's passes."""

    def late_messages(self, stages: tuple[LoweredStage, ...]) -> tuple[Item, ...]:
        """Messages of a rank that follow its last backward."""

    def emit_new_parameters(
        self, emitter: Emitter, stages: tuple[LoweredStage, ...], rank: int
    ) -> None:
        """Emit what brings updated parameters to the replicas after the optimizer."""

    def gradient_shards(self, zero: int) -> int:
        """Ranks that divide gradients when the passes have ended [1]."""

    def updated_parameters(self, held: Mapping[int, Held]) -> Count:
        """Parameters that one device's optimizer updates [1]."""

    def states(self, zero: int, *, of_experts: bool = False) -> States:
        """Bytes that a device keeps for each parameter [B each]."""

    def visits(self, row: Row, stages: tuple[LoweredStage, ...]) -> Visits:
        """A rank's schedule with the buffers of messages beside it."""

    def notes(self) -> list[str]:
        """What a person should know before reading numbers."""


def scheme_of(plan: Plan) -> Scheme:
    """Scheme by which the replicas of a plan agree."""
    if plan.synchronization.scheme == "parameter-server" and is_served(plan):
        return ParameterServers(plan)
    whole: AllReduce | StateOwners = AllReduce(plan)
    if rule := sharding_of(plan):
        if not has_owners(plan):
            return DividedStates(plan, rule)
        whole = StateOwners(plan, rule)
    if plan.synchronization.compression is not None and is_compressed(plan):
        return CompressedSums(plan, whole)
    return whole


def held_states(scheme: Scheme, held: Mapping[int, Held]) -> States:
    """Bytes that a device keeps for all parameters that it holds [B each].

    Args:
        scheme: of the plan.
        held: parameters, by which of their states are divided.
    """
    total = States(0.0, 0.0, 0.0)
    for zero, (parameters, experts) in held.items():
        one = other = scheme.states(zero)
        if experts:
            other = scheme.states(zero, of_experts=True)
        dense = parameters - experts
        parts = zip(total, one, other, strict=True)
        total = States(*(sum_ + a * dense + b * experts for sum_, a, b in parts))
    return total
