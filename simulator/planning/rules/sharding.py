"""Validates ZeRO/FSDP sharding settings.

One rule for all that need a stage of ZeRO: what is written and cannot have an effect is
a fault, and what is true in any case (a default, or `reduce_each = false` where whole
gradients are kept anyway) is none. Whoever varies the stage leaves out what would be a
fault at a value, and says so.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

from rehearsal.simulator.errors import Fault
from rehearsal.simulator.planning.tables.index import (
    LayerSection,
    ParallelismSection,
    TrainingSection,
)
from rehearsal.simulator.planning.tables.value_types import shown


class _Need(NamedTuple):
    """The stages of ZeRO under which a key says something, and why under no other."""

    stages: tuple[int, ...]
    otherwise: str


_NEEDS = {
    "shard": _Need((1, 2, 3), "zero = {} shards nothing"),
    "prefetch": _Need((3,), "zero = {} does not all-gather parameters layer by layer"),
    "reshard": _Need((3,), "zero = {} does not shard parameters"),
    "reduce_each": _Need((2, 3), "zero = {} does not shard gradients"),
    "gather": _Need((3,), "zero = {} does not all-gather parameters layer by layer"),
    "sum_whole": _Need((1, 2), "zero = {} does not reduce gradient buckets into shards"),
    "overlap_gather": _Need(
        (1, 2), "zero = {} has no parameter all-gather after the optimizer step"
    ),
}


def sharding_faults(parallelism: ParallelismSection) -> Iterator[Fault]:
    """Keys that say nothing under the plan's stage of ZeRO, or not together."""
    zero = parallelism.zero
    for name in _idle(parallelism, zero):
        need = _NEEDS[name]
        *others, last = map(str, need.stages)
        stages = f"{', '.join(others)} or {last}" if others else last
        said = _said(getattr(parallelism, name))
        problem = f"{said} has no effect, because {need.otherwise.format(zero)}"
        remedy = f"set zero = {stages}, or remove it"
        involves = ("parallelism.zero",)
        yield Fault(f"parallelism.{name}", problem, remedy, involves=involves)
    experts = parallelism.expert_ranks
    is_given = zero and "shard" in parallelism.model_fields_set
    if is_given and parallelism.shard % experts:
        problem = f"shard group size {parallelism.shard} is not a multiple of the {experts}"
        problem += " data-parallel ranks in an expert-parallel group"
        involves = ("parallelism.expert",)
        remedy = f"use a multiple of {experts}, or remove it to shard across all ranks"
        yield Fault("parallelism.shard", problem, remedy, involves=involves)


def profiled_faults(parallelism: ParallelismSection) -> Iterator[Fault]:
    """States of single layers, in a plan that gives times of whole stages."""
    for index, rule in enumerate(parallelism.layers):
        for name in ("zero", "reshard"):
            if getattr(rule, name) is not None:
                problem = (
                    "per-layer sharding cannot be combined with [stage_times], which"
                    " times whole stages"
                )
                key = f"parallelism.layers[{index}].{name}"
                yield Fault(key, problem, "remove one of them")


def kept_faults(training: TrainingSection) -> Iterator[Fault]:
    """A format of parameters that is neither that of compute nor fp32."""
    precision = training.parameter_precision
    if precision not in {None, "fp32", training.precision}:
        yield Fault(
            "training.parameter_precision",
            (
                f"parameters cannot be stored in {precision} when the compute precision"
                f" is {training.precision}"
            ),
            f"use {training.precision} or fp32, or remove it"
            if training.precision != "tf32"
            else "use fp32, or remove it",
            involves=("training.precision",),
        )


def offload_faults(
    training: TrainingSection, parallelism: ParallelismSection | None
) -> Iterator[Fault]:
    """Offloading that the ZeRO stage or the optimizer does not allow."""
    if training.offload_parameters and parallelism and parallelism.zero != 3:
        yield Fault(
            "training.offload_parameters",
            "requires ZeRO-3 or FSDP",
            "set parallelism.zero = 3, or offload only the optimizer (offload = true)",
            involves=("parallelism.zero",),
        )
    if training.has_cpu_optimizer and training.optimizer == "muon":
        key = "offload" if training.offload else "offload_parameters"
        problem = "CPU offload is not supported with Muon, whose step runs GEMMs on the GPU"
        remedy = "remove it, or use another optimizer"
        involves = ("training.optimizer",)
        yield Fault(f"training.{key}", problem, remedy, involves=involves)


def has_effect(name: str, zero: int) -> bool:
    """Whether a key of `[parallelism]` says something under a stage of ZeRO."""
    return name not in _NEEDS or zero in _NEEDS[name].stages


def left_out(parallelism: ParallelismSection, zero: int) -> dict[str, Any]:
    """Changes that leave out what says nothing under another stage.

    Args:
        parallelism: of a plan.
        zero: the stage of ZeRO that it is to have.
    """
    changes: dict[str, Any] = {f"parallelism.{name}": None for name in _idle(parallelism, zero)}
    rules = [_fitting(rule, zero) for rule in parallelism.layers]
    if rules != [_written(rule) for rule in parallelism.layers]:
        changes["parallelism.layers"] = [rule for rule in rules if rule.keys() - _WHICH]
    return changes


_WHICH = {"match", "blocks", "stage_blocks"}


def _written(rule: LayerSection) -> dict[str, Any]:
    return rule.model_dump(exclude_none=True)


def _fitting(rule: LayerSection, zero: int) -> dict[str, Any]:
    """Entries of a table that are allowed under a stage of ZeRO."""
    written = _written(rule)
    if written.get("zero", 0) > zero:
        del written["zero"]
    if zero < 3:
        written.pop("reshard", None)
    return written


def _idle(parallelism: ParallelismSection, zero: int) -> list[str]:
    """Keys that are written and cannot have an effect under a stage."""
    fields = ParallelismSection.model_fields
    return [
        name
        for name in _NEEDS
        if not has_effect(name, zero)
        and name in parallelism.model_fields_set
        and getattr(parallelism, name) != fields[name].default
        and not (name == "reduce_each" and not parallelism.reduce_each)
    ]


def _said(value: object) -> str:
    return value if isinstance(value, str) else shown(value)
