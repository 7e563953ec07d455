"""The sends between pipeline stages: their streams, their messages, and who waits for them.

Blocking sends follow Megatron-LM before 2022: the next pass waits until the send has arrived, and
the host waits for both ends of each transfer. Overlapped sends follow each other on their stream
while the host runs ahead, and each arrives one latency after it left.
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import replace
from typing import NamedTuple

from rehearsal.simulator.lowering.stage_partition import PipelineStage
from rehearsal.simulator.planning.libraries.traits import Traits
from rehearsal.simulator.planning.post_training.objectives import runs_reference_in_step
from rehearsal.simulator.planning.post_training.role_plans import derive_role_plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.sections.parallelism import ParallelismSection
from rehearsal.simulator.primitives.schedules.actions import Action
from rehearsal.simulator.primitives.workload import Message, Stream
from rehearsal.units import Bytes


class PipelineSend(NamedTuple):
    """The send of a pass's output.

    Fields:
        key: The key by which other ops depend on it.
        next_deps: What the sender's next pass waits for.
    """

    key: Hashable
    stream: Stream
    next_deps: tuple[Hashable, ...]


def build_send(action: Action, *, is_blocking: bool) -> PipelineSend:
    """Build the send that follows a pass, whether that pass is emitted alone or in bulk."""
    key = ("send", action)
    stream: Stream = "send-forward" if action.kind == "F" else "send-backward"
    return PipelineSend(key, stream, (key,) if is_blocking else ())


def build_send_messages(
    plan: ResolvedPlan, stage: PipelineStage, rank_pair: tuple[int, int], *, is_forward: bool
) -> tuple[Message, ...]:
    """Build the messages of one micro-batch across the boundary after `stage`."""
    name = "send F" if is_forward else "send B"
    size = boundary_activation_bytes(plan, stage)
    if plan.stage_times is not None:
        return (Message(name, "send", "pipeline", size, rank_pair, plan.stage_times.transfer),)
    is_async = plan.parallelism.overlaps_sends
    message = Message(name, "send", "pipeline", size, rank_pair, is_async_send=is_async)
    if not is_forward or not runs_reference_in_step(plan.training):
        return (message,)
    # The reference model's hidden states go first, and may have another width.
    reference_block = derive_role_plan(plan, "reference").built_model.first_block
    width_ratio = reference_block.output_elements / stage.layers[-1].output_elements
    return replace(message, num_bytes=width_ratio * size), message


def boundary_activation_bytes(plan: ResolvedPlan, stage: PipelineStage) -> Bytes:
    """Return the activation bytes that a TP rank sends to the next stage."""
    num_elements = stage.layers[-1].output_elements * plan.timing_shard_spec.samples
    activation_bytes = plan.dtype_bytes * num_elements
    if sends_activation_shards(plan.parallelism, plan.traits):
        return activation_bytes / plan.parallelism.tensor
    return activation_bytes


def sends_activation_shards(parallelism: ParallelismSection, traits: Traits) -> bool:
    """Return whether each TP rank sends only its shard to the next stage."""
    is_scattered = parallelism.scatter_sends
    if is_scattered is None:
        is_scattered = traits.scatters_sends
    return is_scattered or parallelism.sequence
