"""Validates the pipeline schedule, micro-batch count and stage sizes."""

from __future__ import annotations

from collections.abc import Iterator
from math import gcd

from rehearsal.models.model import Model
from rehearsal.models.multi_token import num_mtp_layers
from rehearsal.simulator.errors import Fault
from rehearsal.simulator.planning.rules.splits import nearest_divisor, quotient
from rehearsal.simulator.planning.tables.index import (
    BatchSection,
    ParallelismSection,
    SynchronizationSection,
    TrainingSection,
)
from rehearsal.simulator.primitives.schedules.table import SCHEDULES, Shape, can_pair

# Of one step: beyond this, predictions take hours and say nothing more.
_MAX_ACTIONS = 1_048_576


def schedule_faults(parallelism: ParallelismSection) -> Iterator[Fault]:
    """Faults where the pipeline schedule, or sequence parallelism, lacks something."""
    chunks, schedule = parallelism.virtual_stages, parallelism.schedule
    is_interleaved = schedule == "interleaved"
    involves = ("parallelism.schedule",)
    key = "parallelism.virtual_stages"
    if chunks > 1 and not is_interleaved:
        problem = (
            f"{chunks} virtual stages require the interleaved schedule, but schedule is"
            f' "{schedule}"'
        )
        remedy = 'set schedule = "interleaved", or remove virtual_stages'
        yield Fault(key, problem, remedy, involves=involves)
    if is_interleaved and chunks < 2:
        problem = f"the interleaved schedule requires at least 2 virtual stages, got {chunks}"
        yield Fault(key, problem, "add virtual_stages = 2", involves=involves)
    if is_interleaved and parallelism.pipeline < 2:
        problem = "the interleaved schedule requires a PP size of at least 2, got 1"
        yield Fault("parallelism.pipeline", problem, involves=involves)
    if parallelism.sequence and parallelism.tensor < 2:
        problem = "sequence parallelism requires tensor parallelism, but tensor = 1"
        remedy = "increase tensor, or remove sequence"
        yield Fault("parallelism.sequence", problem, remedy)
    if parallelism.async_tensor and not parallelism.sequence:
        problem = "asynchronous tensor parallelism requires sequence parallelism"
        involves = ("parallelism.sequence",)
        remedy = "add sequence = true, or remove async_tensor"
        yield Fault("parallelism.async_tensor", problem, remedy, involves=involves)
    if parallelism.overlap_passes and not can_pair(schedule, parallelism.pipeline):
        able = sorted(n for n in SCHEDULES if can_pair(n, parallelism.pipeline))
        problem = f"the {schedule} schedule cannot overlap a forward with a backward pass"
        remedy = f"schedules that can: {', '.join(able)}"
        involves = ("parallelism.schedule",)
        yield Fault("parallelism.overlap_passes", problem, remedy, involves=involves)


def sending_faults(parallelism: ParallelismSection, training: TrainingSection) -> Iterator[Fault]:
    """Fault if tensor ranks cannot send what `scatter_sends` says."""
    key, is_scattered = "parallelism.scatter_sends", parallelism.scatter_sends
    if parallelism.sequence and is_scattered is False:
        problem = (
            "cannot be false with sequence parallelism, where each TP rank holds only"
            " its slice of an activation"
        )
        remedy = "remove scatter_sends or sequence"
        yield Fault(key, problem, remedy, involves=("parallelism.sequence",))
    if training.framework == "torch" and is_scattered and not parallelism.sequence:
        problem = 'PyTorch pipelines (framework = "torch") always send full activations'
        remedy = "remove scatter_sends or training.framework"
        yield Fault(key, problem, remedy, involves=("training.framework",))


def neighbour_faults(
    parallelism: ParallelismSection, synchronization: SynchronizationSection | None
) -> Iterator[Fault]:
    """Faults where the replicas of a stage have to be neighbours."""
    if parallelism.order == "tensor-data-pipeline":
        return
    key, remedy = "parallelism.order", "remove order"
    for name in ("context", "expert"):
        if (degree := getattr(parallelism, name)) > 1:
            problem = (
                f"rank order {parallelism.order} does not support context or expert"
                f" parallelism, but {name} = {degree}"
            )
            yield Fault(key, problem, remedy, involves=(f"parallelism.{name}",))
    if synchronization and not synchronization.spec.reduces_in_step:
        problem = (
            f"rank order {parallelism.order} requires the all-reduce scheme, got"
            f" {synchronization.scheme}"
        )
        yield Fault(key, problem, remedy, involves=("synchronization.scheme",))
    if synchronization and synchronization.compression_between_nodes:
        problem = (
            f"rank order {parallelism.order} leaves too few data-parallel ranks per"
            " node for compression_between_nodes"
        )
        involves = ("synchronization.compression_between_nodes",)
        yield Fault(key, problem, remedy, involves=involves)


def batch_faults(
    batch: BatchSection, parallelism: ParallelismSection, data: int
) -> Iterator[Fault]:
    """Faults if the batch does not divide into micro-batches, or into too many."""
    samples, portion = batch.global_, batch.micro * data
    key = "batch.global"
    involves = ("batch.micro", "parallelism.data")
    count, rest = divmod(samples, portion)
    product = f"{samples} / (micro-batch size {batch.micro} x DP {data})"
    if rest:
        problem = (
            f"the number of micro-batches must be an integer, but {product} ="
            f" {samples / portion:.4g}"
        )
        remedy = f"try global = {(count + 1) * portion}"
        yield Fault(key, problem, remedy, involves=involves)
        return
    pipeline = parallelism.pipeline
    if parallelism.schedule == "interleaved" and count % pipeline:
        nearest = -(-count // pipeline) * pipeline
        yield Fault(
            key,
            (
                "the interleaved schedule requires the number of micro-batches,"
                f" {product} = {count}, to be divisible by PP size {pipeline}"
            ),
            f"try global = {nearest * portion}",
            involves=(*involves, "parallelism.pipeline"),
        )
    yield from _shape_faults(parallelism, count, key)
    stages = parallelism.num_stages
    if count * stages > _MAX_ACTIONS:
        problem = (
            f"the step is too large to simulate: {count} micro-batches x {stages}"
            f" stages = {count * stages} passes"
        )
        remedy = f"the limit is {_MAX_ACTIONS}, so increase batch.micro"
        yield Fault(key, problem, remedy, involves=involves)


def _shape_faults(parallelism: ParallelismSection, count: int, key: str) -> Iterator[Fault]:
    """Faults where micro-batches do not suit a schedule but the interleaved one."""
    name = parallelism.schedule
    shape = Shape(parallelism.pipeline, count, parallelism.virtual_stages)
    problem = SCHEDULES[name].allows(shape)
    if problem and name != "interleaved":
        problem = f"the {name} schedule {problem}, got {count} micro-batches"
        remedy = "change batch.global or batch.micro, or use another schedule, such as zb-h1"
        involves = ("parallelism.schedule", "parallelism.pipeline", "batch.micro")
        yield Fault(key, problem, remedy, involves=involves)


def stage_faults(
    parallelism: ParallelismSection, model: Model, devices: int | None
) -> Iterator[Fault]:
    """Faults if the blocks do not divide over the stages."""
    blocks, stages = model.num_blocks, parallelism.num_stages
    if parallelism.stages is not None:
        yield from _given_stage_faults(parallelism, parallelism.stages, model)
        return
    if (parallelism.balance == "time" or model.is_captured) and blocks >= stages:
        return
    blocks -= num_mtp_layers(model)
    if blocks % stages == 0:
        return
    pipeline, chunks = parallelism.pipeline, stages // parallelism.pipeline
    split = f"PP {pipeline}" + (f" x {chunks} virtual stages" if chunks > 1 else "")
    problem = f"the {blocks} layers of {model.name} are not divisible by {split}"
    if blocks % chunks == 0:
        both = gcd(blocks // chunks, quotient(devices, parallelism.tensor * parallelism.context))
        remedy = f"try pipeline = {nearest_divisor(both, pipeline)}"
        if blocks >= stages:
            remedy += ', or balance = "time"'
    else:
        remedy = (
            f"virtual_stages must also divide {blocks}, unless parallelism.stages"
            f" lists the layer counts of all {stages} stages"
        )
    yield Fault(
        "parallelism.pipeline",
        f"{problem} ({blocks / stages:.4g} layers per stage)",
        remedy,
        involves=("parallelism.virtual_stages", "model.layers", "model.name"),
    )


def _given_stage_faults(
    parallelism: ParallelismSection, sizes: tuple[int, ...], model: Model
) -> Iterator[Fault]:
    """Faults in stages whose blocks the plan counts."""
    key, stages = "parallelism.stages", parallelism.num_stages
    if parallelism.balance != "layers":
        yield Fault(
            key,
            'cannot be combined with balance = "time", which chooses the stages itself',
            "remove one of them",
        )
    if len(sizes) != stages:
        problem = f"has {len(sizes)} entries, but there are {stages} stages"
        yield Fault(key, problem, involves=("parallelism.pipeline",))
        return
    if model.num_blocks - sum(sizes) not in {0, num_mtp_layers(model)}:
        problem = f"sums to {sum(sizes)} layers, but {model.name} has {model.num_blocks}"
        yield Fault(key, problem, involves=("model.layers", "model.name"))
    roles = {layer.role for layer in model.layers}
    may_be_empty = {0} if "embedding" in roles else set()
    may_be_empty |= {stages - 1} if "head" in roles else set()
    empty = [i for i, size in enumerate(sizes) if size == 0 and i not in may_be_empty]
    if empty:
        yield Fault(key, f"stage {empty[0]} would have no layers")
