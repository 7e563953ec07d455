"""Validate ZeRO/FSDP sharding settings.

Setting a key that has no effect at the plan's ZeRO stage is an error, except for its default value
and `reduce_each = false`. `overrides_for_zero_stage` removes such keys for code that changes the
stage.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

from rehearsal.parsing.name_matching import join_names
from rehearsal.parsing.toml_section import format_value
from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.planning.sections.batch import BatchSection
from rehearsal.simulator.planning.sections.parallelism import LayerSection, ParallelismSection
from rehearsal.simulator.planning.sections.training import TrainingSection


class _ZeroStageRequirement(NamedTuple):
    """The ZeRO stages at which a plan key has an effect, and why it has none at others."""

    stages: tuple[int, ...]
    reason: str


_ZERO_REQUIREMENTS = {
    "shard": _ZeroStageRequirement((1, 2, 3), "zero = {} shards nothing"),
    "prefetch": _ZeroStageRequirement(
        (3,), "zero = {} does not all-gather parameters layer by layer"
    ),
    "reshard": _ZeroStageRequirement((3,), "zero = {} does not shard parameters"),
    "reduce_each": _ZeroStageRequirement((2, 3), "zero = {} does not shard gradients"),
    "all_reduce_each": _ZeroStageRequirement((2, 3), "zero = {} does not shard gradients"),
    "gather": _ZeroStageRequirement(
        (3,), "zero = {} does not all-gather parameters layer by layer"
    ),
    "sum_whole": _ZeroStageRequirement(
        (1, 2), "zero = {} does not reduce gradient buckets into shards"
    ),
    "overlap_gather": _ZeroStageRequirement(
        (1, 2), "zero = {} has no parameter all-gather after the optimizer step"
    ),
}


def check_sharding(parallelism: ParallelismSection) -> Iterator[PlanIssue]:
    """Report options that the plan's ZeRO stage ignores, and an invalid shard group size."""
    zero_stage = parallelism.zero
    for name in _ineffective_keys(parallelism, zero_stage):
        requirement = _ZERO_REQUIREMENTS[name]
        value = getattr(parallelism, name)
        value_text = value if isinstance(value, str) else format_value(value)
        problem = f"{value_text} has no effect, because {requirement.reason.format(zero_stage)}"
        hint = f"set zero = {join_names(requirement.stages, 'or')}, or remove it"
        yield PlanIssue(f"parallelism.{name}", problem, hint, related_keys=("parallelism.zero",))
    ep_size = parallelism.ep_replicas
    has_explicit_shard = zero_stage and "shard" in parallelism.model_fields_set
    if has_explicit_shard and parallelism.shard % ep_size:
        problem = f"shard group size {parallelism.shard} is not a multiple of the {ep_size}"
        problem += " data-parallel ranks in an expert-parallel group"
        hint = f"use a multiple of {ep_size}, or remove it to shard across all ranks"
        yield PlanIssue("parallelism.shard", problem, hint, related_keys=("parallelism.expert",))


def check_sharding_with_stage_times(parallelism: ParallelismSection) -> Iterator[PlanIssue]:
    """Reject per-layer ZeRO overrides in a plan that gives measured `[stage_times]`."""
    for index, rule in enumerate(parallelism.layers):
        for name in ("zero", "reshard"):
            if getattr(rule, name) is not None:
                problem = (
                    "per-layer sharding cannot be combined with [stage_times], which"
                    " times whole stages"
                )
                key = f"parallelism.layers[{index}].{name}"
                yield PlanIssue(key, problem, "remove one of them")


def check_parameter_precision(training: TrainingSection) -> Iterator[PlanIssue]:
    """Check that parameters are stored in the compute precision or in fp32."""
    precision = training.parameter_precision
    if precision not in {None, "fp32", training.precision}:
        key = "training.parameter_precision"
        dtype = training.precision
        problem = (
            f"parameters cannot be stored in {precision} when the compute precision is {dtype}"
        )
        allowed = "fp32" if dtype == "tf32" else f"{dtype} or fp32"
        hint = f"use {allowed}, or remove parameter_precision"
        yield PlanIssue(key, problem, hint, related_keys=("training.precision",))


def check_offload(
    training: TrainingSection, parallelism: ParallelismSection | None
) -> Iterator[PlanIssue]:
    """Report offloading that the ZeRO stage or the optimizer does not allow."""
    if training.offload_parameters and parallelism and parallelism.zero != 3:
        yield PlanIssue(
            "training.offload_parameters",
            "requires ZeRO-3 or FSDP",
            "set parallelism.zero = 3, or offload only the optimizer (offload = true)",
            related_keys=("parallelism.zero",),
        )
    if parallelism and 0 < training.cpu_update_fraction < 1:
        traits = training.traits
        if parallelism.zero != 3 if traits.has_zero_3_hooks else traits.uses_torch_sharding:
            problem = "a partial offload requires Megatron-LM, or DeepSpeed with ZeRO-3"
            keys = ("training.library", "parallelism.zero")
            yield PlanIssue("training.offload_fraction", problem, "remove it", related_keys=keys)
    if training.has_cpu_optimizer and training.optimizer == "muon":
        key = "offload" if training.offload else "offload_parameters"
        problem = "CPU offload is not supported with Muon, whose step runs GEMMs on the GPU"
        hint = "remove it, or use another optimizer"
        yield PlanIssue(f"training.{key}", problem, hint, related_keys=("training.optimizer",))


def check_optimizer_in_backward(
    training: TrainingSection, parallelism: ParallelismSection, batch: BatchSection, dp_size: int
) -> Iterator[PlanIssue]:
    """Check that each gradient is final when autograd or FSDP2 passes it to the optimizer."""
    if not training.optimizer_in_backward:
        return
    is_fsdp2 = parallelism.zero == 3 and parallelism.fsdp_version == 2
    if not training.traits.allocates_gradients_lazily or training.gradient_copies:
        key = "training.library"
        problem = "requires native PyTorch"
        hint = 'set library = "fsdp"'
    elif training.optimizer == "lbfgs":
        key = "training.optimizer"
        problem = "cannot run L-BFGS, which needs all gradients at once"
        hint = "use another optimizer"
    elif parallelism.pipeline > 1:
        key = "parallelism.pipeline"
        problem = "cannot be combined with pipeline parallelism"
        hint = "set parallelism.pipeline = 1"
    elif dp_size * parallelism.context > 1 and not is_fsdp2:
        key = "parallelism.zero"
        problem = "requires FSDP2 with more than one replica"
        hint = "set parallelism.zero = 3 and fsdp_version = 2"
    elif batch.global_ > batch.micro * dp_size:
        key = "batch.micro"
        problem = "cannot be combined with gradient accumulation"
        hint = f"set batch.global = {batch.micro * dp_size}"
    else:
        return
    hint += ", or remove this key"
    yield PlanIssue("training.optimizer_in_backward", problem, hint, related_keys=(key,))


def has_effect_at_zero_stage(name: str, zero_stage: int) -> bool:
    """Return whether a key of `[parallelism]` has an effect at a ZeRO stage."""
    return name not in _ZERO_REQUIREMENTS or zero_stage in _ZERO_REQUIREMENTS[name].stages


def overrides_for_zero_stage(parallelism: ParallelismSection, zero_stage: int) -> dict[str, Any]:
    """Return plan changes that remove the options that do not apply at `zero_stage`."""
    changes: dict[str, Any] = {
        f"parallelism.{name}": None for name in _ineffective_keys(parallelism, zero_stage)
    }
    if zero_stage == 3 > parallelism.zero and parallelism.recompute_stops:
        changes["parallelism.recompute_stops"] = None  # FSDP2's default, and invalid in DeepSpeed
    rules = [_rule_values_at_stage(rule, zero_stage) for rule in parallelism.layers]
    if rules != [rule.model_dump(exclude_none=True) for rule in parallelism.layers]:
        changes["parallelism.layers"] = [rule for rule in rules if rule.keys() - _SELECTOR_KEYS]
    return changes


_SELECTOR_KEYS = {"match", "blocks", "stage_blocks"}


def _rule_values_at_stage(rule: LayerSection, zero_stage: int) -> dict[str, Any]:
    """Return the values of a layer rule that are allowed at a ZeRO stage."""
    values = rule.model_dump(exclude_none=True)
    if values.get("zero", 0) > zero_stage:
        del values["zero"]
    if zero_stage < 3:
        values.pop("reshard", None)
    return values


def _ineffective_keys(parallelism: ParallelismSection, zero_stage: int) -> list[str]:
    """Return the user-set `[parallelism]` keys that have no effect at a ZeRO stage."""
    fields = ParallelismSection.model_fields
    return [
        name
        for name in _ZERO_REQUIREMENTS
        if not has_effect_at_zero_stage(name, zero_stage)
        and name in parallelism.model_fields_set
        and getattr(parallelism, name) != fields[name].default
        and not (name in {"reduce_each", "all_reduce_each"} and not getattr(parallelism, name))
    ]
