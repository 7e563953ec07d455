"""Validate the pipeline schedule, micro-batch count and stage sizes."""

from __future__ import annotations

from collections.abc import Iterator
from math import gcd

from rehearsal.models.model import Model
from rehearsal.models.transformer_layers.multi_token_prediction import num_mtp_layers
from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.planning.rules.batch_balance import check_uneven_batch
from rehearsal.simulator.planning.rules.parallel_sizes import (
    exact_quotient_or_zero,
    nearest_divisor,
)
from rehearsal.simulator.planning.sections.batch import BatchSection
from rehearsal.simulator.planning.sections.parallelism import ParallelismSection
from rehearsal.simulator.planning.sections.synchronization import SynchronizationSection
from rehearsal.simulator.planning.sections.training import TrainingSection
from rehearsal.simulator.primitives.schedules.registry import (
    SCHEDULES,
    ScheduleConfig,
    can_overlap_passes,
)

# Larger steps take hours to simulate and give no further insight.
_MAX_PASSES_PER_STEP = 1_048_576


def check_schedule(parallelism: ParallelismSection) -> Iterator[PlanIssue]:
    """Check the prerequisites of the pipeline schedule and of sequence parallelism."""
    num_virtual_stages = parallelism.virtual_stages
    schedule = parallelism.schedule
    is_interleaved = schedule == "interleaved"
    related_keys = ("parallelism.schedule",)
    key = "parallelism.virtual_stages"
    if num_virtual_stages > 1 and not is_interleaved:
        problem = (
            f"{num_virtual_stages} virtual stages require the interleaved schedule, but schedule is"
            f' "{schedule}"'
        )
        hint = 'set schedule = "interleaved", or remove virtual_stages'
        yield PlanIssue(key, problem, hint, related_keys=related_keys)
    if is_interleaved and num_virtual_stages < 2:
        problem = (
            f"the interleaved schedule requires at least 2 virtual stages, got {num_virtual_stages}"
        )
        yield PlanIssue(key, problem, "add virtual_stages = 2", related_keys=related_keys)
    if is_interleaved and parallelism.pipeline < 2:
        problem = "the interleaved schedule requires a PP size of at least 2, got 1"
        yield PlanIssue("parallelism.pipeline", problem, related_keys=related_keys)
    if parallelism.sequence and parallelism.tensor < 2:
        problem = "sequence parallelism requires tensor parallelism, but tensor = 1"
        hint = "increase tensor, or remove sequence"
        yield PlanIssue("parallelism.sequence", problem, hint)
    if parallelism.async_tensor and not parallelism.sequence:
        problem = "asynchronous tensor parallelism requires sequence parallelism"
        related_keys = ("parallelism.sequence",)
        hint = "add sequence = true, or remove async_tensor"
        yield PlanIssue("parallelism.async_tensor", problem, hint, related_keys=related_keys)
    if parallelism.overlap_passes and not can_overlap_passes(schedule, parallelism.pipeline):
        pairing_schedules = sorted(
            name for name in SCHEDULES if can_overlap_passes(name, parallelism.pipeline)
        )
        problem = f"the {schedule} schedule cannot overlap a forward with a backward pass"
        hint = f"schedules that can: {', '.join(pairing_schedules)}"
        related_keys = ("parallelism.schedule",)
        yield PlanIssue("parallelism.overlap_passes", problem, hint, related_keys=related_keys)


def check_scatter_sends(
    parallelism: ParallelismSection, training: TrainingSection
) -> Iterator[PlanIssue]:
    """Check that sending TP-sharded activations between stages suits the other settings."""
    key = "parallelism.scatter_sends"
    is_scattered = parallelism.scatter_sends
    if parallelism.sequence and is_scattered is False:
        problem = (
            "cannot be false with sequence parallelism, where each TP rank holds only"
            " its slice of an activation"
        )
        hint = "remove scatter_sends or sequence"
        yield PlanIssue(key, problem, hint, related_keys=("parallelism.sequence",))
    if is_scattered and not (training.traits.scatters_sends or parallelism.sequence):
        problem = 'PyTorch pipelines (framework = "torch") always send full activations'
        hint = "remove scatter_sends or training.framework"
        yield PlanIssue(key, problem, hint, related_keys=("training.framework",))


def check_rank_order(
    parallelism: ParallelismSection, synchronization: SynchronizationSection | None
) -> Iterator[PlanIssue]:
    """Report features that need the DP ranks of a stage to be consecutive."""
    if parallelism.order == "tensor-data-pipeline":
        return
    key = "parallelism.order"
    hint = "remove order"
    for name in ("context", "expert"):
        if (size := getattr(parallelism, name)) > 1:
            problem = (
                f"rank order {parallelism.order} does not support context or expert"
                f" parallelism, but {name} = {size}"
            )
            yield PlanIssue(key, problem, hint, related_keys=(f"parallelism.{name}",))
    if synchronization and not synchronization.spec.reduces_in_step:
        problem = (
            f"rank order {parallelism.order} requires the all-reduce scheme, got"
            f" {synchronization.scheme}"
        )
        yield PlanIssue(key, problem, hint, related_keys=("synchronization.scheme",))
    if synchronization and synchronization.compression_between_nodes:
        problem = (
            f"rank order {parallelism.order} leaves too few data-parallel ranks per"
            " node for compression_between_nodes"
        )
        related_keys = ("synchronization.compression_between_nodes",)
        yield PlanIssue(key, problem, hint, related_keys=related_keys)


def check_batch(
    batch: BatchSection, parallelism: ParallelismSection, dp_size: int
) -> Iterator[PlanIssue]:
    """Check that the batch splits into a valid number of micro-batches."""
    if batch.balance == "time":
        yield from check_uneven_batch(batch, parallelism, dp_size)
    else:
        yield from check_even_batch(batch, parallelism, dp_size)
    num_microbatches = batch.global_ // (batch.micro * dp_size)
    num_stages = parallelism.num_stages
    if num_microbatches * num_stages > _MAX_PASSES_PER_STEP:
        problem = (
            f"the step is too large to simulate: {num_microbatches} micro-batches x {num_stages}"
            f" stages = {num_microbatches * num_stages} passes"
        )
        hint = f"the limit is {_MAX_PASSES_PER_STEP}, so increase batch.micro"
        related_keys = ("batch.micro", "parallelism.data")
        yield PlanIssue("batch.global", problem, hint, related_keys=related_keys)


def check_even_batch(
    batch: BatchSection, parallelism: ParallelismSection, dp_size: int
) -> Iterator[PlanIssue]:
    """Check that all replicas can run the same, valid number of micro-batches."""
    global_batch_size = batch.global_
    samples_per_micro_step = batch.micro * dp_size
    key = "batch.global"
    related_keys = ("batch.micro", "parallelism.data")
    num_microbatches, remainder = divmod(global_batch_size, samples_per_micro_step)
    formula = f"{global_batch_size} / (micro-batch size {batch.micro} x DP {dp_size})"
    if remainder:
        problem = (
            f"the number of micro-batches must be an integer, but {formula} ="
            f" {global_batch_size / samples_per_micro_step:.4g}"
        )
        hint = f"try global = {(num_microbatches + 1) * samples_per_micro_step}"
        yield PlanIssue(key, problem, hint, related_keys=related_keys)
        return
    pp_size = parallelism.pipeline
    if parallelism.schedule == "interleaved" and num_microbatches % pp_size:
        rounded_up = -(-num_microbatches // pp_size) * pp_size
        problem = (
            "the interleaved schedule requires the number of micro-batches,"
            f" {formula} = {num_microbatches}, to be divisible by PP size {pp_size}"
        )
        hint = f"try global = {rounded_up * samples_per_micro_step}"
        yield PlanIssue(key, problem, hint, related_keys=(*related_keys, "parallelism.pipeline"))
    yield from _check_schedule_microbatch_count(parallelism, num_microbatches, key)


def _check_schedule_microbatch_count(
    parallelism: ParallelismSection, num_microbatches: int, key: str
) -> Iterator[PlanIssue]:
    """Check that a non-interleaved pipeline schedule supports the micro-batch count."""
    name = parallelism.schedule
    schedule_config = ScheduleConfig(
        parallelism.pipeline, num_microbatches, parallelism.virtual_stages
    )
    problem = SCHEDULES[name].validate(schedule_config)
    if problem and name != "interleaved":
        problem = f"the {name} schedule {problem}, got {num_microbatches} micro-batches"
        hint = "change batch.global or batch.micro, or use another schedule, such as zb-h1"
        related_keys = ("parallelism.schedule", "parallelism.pipeline", "batch.micro")
        yield PlanIssue(key, problem, hint, related_keys=related_keys)


def check_stages(
    parallelism: ParallelismSection, model: Model, num_devices: int | None
) -> Iterator[PlanIssue]:
    """Check that the model's blocks can be partitioned into the pipeline stages."""
    num_blocks = model.num_blocks
    num_stages = parallelism.num_stages
    if parallelism.stages is not None:
        yield from _check_explicit_stages(parallelism, parallelism.stages, model)
        return
    if (parallelism.balance == "time" or model.is_captured) and num_blocks >= num_stages:
        return
    # MTP layers stay on the last stage, outside the even split.
    num_blocks -= num_mtp_layers(model)
    if num_blocks % num_stages == 0:
        return
    pp_size = parallelism.pipeline
    num_virtual_stages = num_stages // parallelism.pipeline
    layout_text = f"PP {pp_size}"
    if num_virtual_stages > 1:
        layout_text += f" x {num_virtual_stages} virtual stages"
    problem = f"the {num_blocks} layers of {model.name} are not divisible by {layout_text}"
    if num_blocks % num_virtual_stages == 0:
        max_pp_size = exact_quotient_or_zero(num_devices, parallelism.tensor * parallelism.context)
        common_divisor = gcd(num_blocks // num_virtual_stages, max_pp_size)
        even_pp_size = nearest_divisor(common_divisor, pp_size)
        hint = f"try pipeline = {even_pp_size}"
        if num_blocks >= num_stages and 2 * even_pp_size < pp_size:
            # A far shorter pipeline would probably not fit in memory.
            hint = f'set balance = "time" for uneven stages, or {hint}'
        elif num_blocks >= num_stages:
            hint += ', or balance = "time"'
    else:
        hint = (
            f"virtual_stages must also divide {num_blocks}, unless parallelism.stages"
            f" lists the layer counts of all {num_stages} stages"
        )
    yield PlanIssue(
        "parallelism.pipeline",
        f"{problem} ({num_blocks / num_stages:.4g} layers per stage)",
        hint,
        related_keys=("parallelism.virtual_stages", "model.layers", "model.name"),
    )


def _check_explicit_stages(
    parallelism: ParallelismSection, blocks_per_stage: tuple[int, ...], model: Model
) -> Iterator[PlanIssue]:
    """Check that `parallelism.stages` gives each stage layers and covers the whole model."""
    key = "parallelism.stages"
    num_stages = parallelism.num_stages
    if parallelism.balance != "layers":
        problem = 'cannot be combined with balance = "time", which chooses the stages itself'
        yield PlanIssue(key, problem, "remove one of them")
    if len(blocks_per_stage) != num_stages:
        problem = f"has {len(blocks_per_stage)} entries, but there are {num_stages} stages"
        yield PlanIssue(key, problem, related_keys=("parallelism.pipeline",))
        return
    if model.num_blocks - sum(blocks_per_stage) not in {0, num_mtp_layers(model)}:
        problem = f"sums to {sum(blocks_per_stage)} layers, but {model.name} has {model.num_blocks}"
        yield PlanIssue(key, problem, related_keys=("model.layers", "model.name"))
    roles = {layer.role for layer in model.layers}
    # The first and last stages need no block if they hold the embedding or the head.
    may_be_empty = {0} if "embedding" in roles else set()
    may_be_empty |= {num_stages - 1} if "head" in roles else set()
    empty_stages = [
        i for i, size in enumerate(blocks_per_stage) if size == 0 and i not in may_be_empty
    ]
    if empty_stages:
        yield PlanIssue(key, f"stage {empty_stages[0]} would have no layers")
