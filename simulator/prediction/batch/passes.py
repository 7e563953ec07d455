"""Time of all passes of a pipeline, in closed form."""

from __future__ import annotations

from typing import cast

from rehearsal.simulator.cost_models.formulas.elementwise import (
    floor,
    maximum,
    minimum,
    where,
)
from rehearsal.simulator.lowering.formats import element_bytes
from rehearsal.simulator.lowering.layers.tensor_split import gather_received
from rehearsal.simulator.lowering.stage_work import sends_parts
from rehearsal.simulator.prediction.batch.context import Context
from rehearsal.simulator.prediction.batch.gathering import (
    Longer,
    longer_microbatch,
    longer_passes,
    longer_rounds,
)
from rehearsal.simulator.pricing.price import NOTHING, Price
from rehearsal.simulator.primitives.workload import HostTask, Message
from rehearsal.topologies.units import Bytes, Count, Seconds


def passes_time(context: Context) -> float:
    """Time from the first forward to the last backward."""
    layers, pricer = context.layers, context.pricer
    pipeline, chunks = context.splits.pipeline, context.splits.chunks
    microbatches = context.microbatches
    count = context.model.num_blocks / (pipeline * chunks)
    begin = pricer.item(HostTask("pass", "pass"), "forward")
    received = _received(context)
    block_forward = layers.block.forward.repeat(count)
    block_backward = layers.block.backward.repeat(count)
    whole_forward = begin.then(layers.embedding.forward).then(block_forward)
    whole_backward = block_backward.then(layers.embedding.backward)
    forward = {
        "first": whole_forward,
        "middle": begin.then(received).then(block_forward),
        "last": begin.then(received).then(block_forward).then(layers.head.forward),
    }
    backward = {
        "first": received.then(whole_backward),
        "middle": received.then(block_backward),
        "last": layers.head.backward.then(block_backward),
    }
    single = whole_forward.then(layers.head.forward).then(layers.head.backward)
    single = single.then(whole_backward)
    near, far, all_sends = _send_times(context)
    is_gpipe = context.plan.parallelism.schedule == "gpipe"
    longer = longer_passes(context)
    times = [_issued(*each) for each in zip((forward, backward), longer, strict=True)]
    directions = times if is_gpipe else [_added(*times)]
    num_sends, sends = (1, far) if is_gpipe else (2, far + near)
    total = 0.0
    for stage in directions:
        others = (chunks - 1) * stage["middle"] + chunks * sends
        ends = maximum(stage["first"], stage["last"]) - far
        middle = where(pipeline > 2, stage["middle"], 0.0)
        bottleneck = others + maximum(ends, middle)
        fill = stage["first"] + stage["last"] + (pipeline - 2) * stage["middle"]
        drain = num_sends * all_sends
        again = (chunks - 1) * (stage["middle"] + sends)
        total = total + (microbatches - 1) * bottleneck + again + fill + drain
    alone = microbatches * (single.issued + longer_microbatch(context))
    return where(pipeline > 1, total + longer_rounds(context), alone)


def _issued(stages: dict[str, Price], longer: Longer) -> dict[str, Seconds]:
    """Times of passes on the first, a middle and the last rank."""
    return {
        name: price.issued + getattr(longer, name) for name, price in stages.items()
    }


def _added(one: dict[str, Seconds], other: dict[str, Seconds]) -> dict[str, Seconds]:
    return {name: time + other[name] for name, time in one.items()}


def _send_times(context: Context) -> tuple[Seconds, Seconds, Seconds]:
    """Time of the fastest transfer, the slowest, and one over each boundary.

    Where a node holds several stages, only the boundaries between nodes are far.
    """
    splits, pricer = context.splits, context.pricer
    parts = splits.tensor if sends_parts(context.plan) else 1
    size = _boundary_bytes(context) / parts
    last = splits.pipeline - 1

    def send(receiver: Count) -> Seconds:
        pair = cast("tuple[int, int]", (0, receiver))
        message = Message("send", "send", "pipeline", size, pair)
        return pricer.item(message, "message").issued

    stage = splits.tensor * splits.replicas
    num_far = minimum(last, floor(last * stage / pricer.cluster.devices_per_node))
    near, far = send(1), send(last)
    return near, far, num_far * far + (last - num_far) * near


def _received(context: Context) -> Price:
    """Gathering of a received activation over the tensor ranks."""
    if context.plan.parallelism.sequence or not sends_parts(context.plan):
        return NOTHING
    size = _boundary_bytes(context)
    return context.pricer.item(gather_received(size), "message")


def _boundary_bytes(context: Context) -> Bytes:
    """Activations handed from a stage to the next, all tensor ranks [B]."""
    block = next(layer for layer in context.model.layers if layer.role == "block")
    element = element_bytes(context.plan.training.precision)
    samples = context.splits.micro / context.splits.context
    return element * block.output_elements * samples
