"""How the keys that divide states among replicas have to fit together.

One rule for all that need a stage of ZeRO: what is written and cannot have an effect is
a fault, and what is true in any case (a default, or `reduce_each = false` where whole
gradients are kept anyway) is none. Whoever varies the stage leaves out what would be a
fault at a value, and says so.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

from rehearsal.models.model import Model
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
    "shard": _Need((1, 2, 3), "under zero = {} no states are divided"),
    "prefetch": _Need((3,), "under zero = {} no layer is gathered"),
    "reshard": _Need((3,), "under zero = {} parameters are not divided"),
    "reduce_each": _Need((2, 3), "under zero = {} whole gradients are kept"),
    "gather": _Need((3,), "under zero = {} no layer is gathered"),
    "sum_whole": _Need((1, 2), "zero = {} sums no gradients into parts of buckets"),
    "overlap_gather": _Need((1, 2), "zero = {} gathers nothing after the optimizer"),
}


def sharding_faults(parallelism: ParallelismSection) -> Iterator[Fault]:
    """Keys that say nothing under the plan's stage of ZeRO, or not together."""
    zero = parallelism.zero
    for name in _idle(parallelism, zero):
        need = _NEEDS[name]
        *others, last = map(str, need.stages)
        stages = f"{', '.join(others)} or {last}" if others else last
        said = _said(getattr(parallelism, name))
        problem = f"{said}, but {need.otherwise.format(zero)}"
        remedy = f"write zero = {stages}, or leave it out"
        involves = ("parallelism.zero",)
        yield Fault(f"parallelism.{name}", problem, remedy, involves=involves)
    experts = parallelism.expert_ranks
    is_given = zero and "shard" in parallelism.model_fields_set
    if is_given and parallelism.shard % experts:
        problem = f"{parallelism.shard} devices divide states, and {experts} experts:"
        problem += " groups of the first have to hold whole groups of the second"
        involves = ("parallelism.expert",)
        remedy = f"write a multiple of {experts}, or leave it out for all replicas"
        yield Fault("parallelism.shard", problem, remedy, involves=involves)


def frozen_faults(parallelism: ParallelismSection, model: Model) -> Iterator[Fault]:
    """Division of parameters that do not learn, which is not modelled."""
    if parallelism.zero == 3 and model.frozen_parameters:
        problem = "3 divides what learns, and adapters stand beside what does not"
        remedy = "write 2, or leave adapter_rank out"
        involves = ("model.adapter_rank",)
        yield Fault("parallelism.zero", problem, remedy, involves=involves)


def profiled_faults(parallelism: ParallelismSection) -> Iterator[Fault]:
    """States of single layers, in a plan that gives times of whole stages."""
    for index, rule in enumerate(parallelism.layers):
        for name in ("zero", "reshard"):
            if getattr(rule, name) is not None:
                problem = "is of single layers, but [stage_times] has whole stages"
                key = f"parallelism.layers[{index}].{name}"
                yield Fault(key, problem, "leave one of the two out")


def kept_faults(training: TrainingSection) -> Iterator[Fault]:
    """A format of parameters that is neither that of compute nor fp32."""
    precision = training.parameter_precision
    if precision not in {None, "fp32", training.precision}:
        yield Fault(
            "training.parameter_precision",
            f"{precision}, but the plan computes in {training.precision}",
            f"write {training.precision} or fp32, or leave it out"
            if training.precision != "tf32"
            else "write fp32, or leave it out",
            involves=("training.precision",),
        )


def offload_faults(training: TrainingSection) -> Iterator[Fault]:
    """States on the host under an optimizer whose products of matrices need devices."""
    if training.offload and training.optimizer == "muon":
        problem = "the host updates, and muon's products of matrices are for devices"
        remedy = "leave it out, or take another optimizer"
        involves = ("training.optimizer",)
        yield Fault("training.offload", problem, remedy, involves=involves)


def has_effect(name: str, zero: int) -> bool:
    """Whether a key of `[parallelism]` says something under a stage of ZeRO."""
    return name not in _NEEDS or zero in _NEEDS[name].stages


def left_out(parallelism: ParallelismSection, zero: int) -> dict[str, Any]:
    """Changes that leave out what says nothing under another stage.

    Args:
        parallelism: of a plan.
        zero: the stage of ZeRO that it is to have.
    """
    changes: dict[str, Any] = {
        f"parallelism.{name}": None for name in _idle(parallelism, zero)
    }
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
