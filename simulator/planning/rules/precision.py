"""Validate precision settings against each other and against the GPU."""

from __future__ import annotations

from collections.abc import Iterator

from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.planning.precision.low_precision import (
    LOW_PRECISION_FORMATS,
    supports_precision,
)
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.planning.sections.model import ModelSection
from rehearsal.simulator.planning.sections.training import TrainingSection
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.topologies.catalogue import UnknownHardwareError

_FIXED_POINT_BITS = {"fixed16": 16, "fixed8": 8}
_ALL_PRECISIONS = ("fp32", "tf32", "fp16", "bf16", *LOW_PRECISION_FORMATS, *_FIXED_POINT_BITS)


def check_fixed_point(training: TrainingSection) -> Iterator[PlanIssue]:
    """Check a fixed-point format's fractional bits and that gradients use the same format."""
    compute_dtype = training.precision
    gradient_dtype = training.gradient_precision
    bits = _FIXED_POINT_BITS.get(compute_dtype)
    fraction_bits = training.fraction
    related_keys = ("training.precision",)
    if fraction_bits is not None and bits is None:
        problem = f"applies only to fixed-point formats, but precision is {compute_dtype}"
        hint = 'set precision = "fixed16", or remove fraction'
        yield PlanIssue("training.fraction", problem, hint, related_keys=related_keys)
    elif fraction_bits is not None and bits is not None and fraction_bits >= bits:
        problem = f"{compute_dtype} has only {bits} bits, including the sign bit"
        hint = f"use at most {bits - 1}"
        yield PlanIssue("training.fraction", problem, hint, related_keys=related_keys)
    has_fixed_point = {compute_dtype, gradient_dtype} & _FIXED_POINT_BITS.keys()
    if has_fixed_point and compute_dtype != gradient_dtype:
        problem = f"{training.gradient_precision} gradients cannot be combined with precision"
        problem += f" {training.precision}, because fixed-point training uses a single format"
        hint = "remove gradient_precision"
        yield PlanIssue("training.gradient_precision", problem, hint, related_keys=related_keys)


def check_amax_reduction(model: ModelSection, training: TrainingSection) -> Iterator[PlanIssue]:
    """Check that `amax_reduction_group` is set only for FP8 with Transformer Engine."""
    has_scales = training.precision == "fp8" and model.kernels == "engine"
    if training.amax_reduction_group == "none" or has_scales:
        return
    yield PlanIssue(
        "training.amax_reduction_group",
        "amax reduction applies only to FP8 training with Transformer Engine",
        'remove it, or set precision = "fp8" and model.kernels = "engine"',
        related_keys=("training.precision", "model.kernels"),
    )


def check_loss_precision(model: ModelSection, training: TrainingSection) -> Iterator[PlanIssue]:
    """Check that a 16-bit loss has the dtype of the logits."""
    dtype = "bf16" if training.precision in LOW_PRECISION_FORMATS else training.precision
    if model.loss_precision not in {None, "fp32", dtype}:
        problem = f"the logits of {training.precision} training are not {model.loss_precision}"
        hint = 'use "fp32"'
        if dtype in {"bf16", "fp16"}:
            hint += f' or "{dtype}"'
        yield PlanIssue("model.loss_precision", problem, hint, related_keys=("training.precision",))


def check_precision_support(
    training: TrainingSection, cluster: ClusterSection
) -> Iterator[PlanIssue]:
    """Yield an issue for each device type that does not support the precision."""
    device_by_key = {} if cluster.groups else {"cluster.device": cluster.device}
    for index, group in enumerate(cluster.groups):
        if group.nodes and group.device not in device_by_key.values():
            device_by_key[f"cluster.groups[{index}].device"] = group.device
    for index, straggler in enumerate(cluster.stragglers):
        if straggler.device is not None and straggler.device not in device_by_key.values():
            device_by_key[f"cluster.stragglers[{index}].device"] = straggler.device
    for key, device_name in device_by_key.items():
        try:
            device = load_device(device_name)
        except UnknownHardwareError:
            continue
        if not supports_precision(device, training.precision):
            problem = f"{device_name} does not support {training.precision}"
            if "precision" not in training.model_fields_set:
                problem += " (the default)"
            supported = [name for name in _ALL_PRECISIONS if supports_precision(device, name)]
            hint = f"supported: {', '.join(supported)}"
            yield PlanIssue("training.precision", problem, hint, related_keys=(key,))
