"""Validates precision settings against each other and against the GPU."""

from __future__ import annotations

from collections.abc import Iterator

from rehearsal.simulator.errors import Fault
from rehearsal.simulator.planning.narrow_formats import NARROW_FORMATS, supports
from rehearsal.simulator.planning.tables.cluster import ClusterSection
from rehearsal.simulator.planning.tables.model import ModelSection
from rehearsal.simulator.planning.tables.training import TrainingSection
from rehearsal.topologies import catalogue
from rehearsal.topologies.device_file import UnknownName

_FIXED = {"fixed16": 16, "fixed8": 8}  # bits
_BY_WIDTH = ("fp32", "tf32", "fp16", "bf16", *NARROW_FORMATS, *_FIXED)


def fixed_point_faults(training: TrainingSection) -> Iterator[Fault]:
    """Faults where fixed point meets keys that exclude or need it."""
    own, sent = training.precision, training.gradient_precision
    bits, fraction = _FIXED.get(own), training.fraction
    involves = ("training.precision",)
    if fraction is not None and bits is None:
        problem = f"applies only to fixed-point formats, but precision is {own}"
        remedy = 'set precision = "fixed16", or remove fraction'
        yield Fault("training.fraction", problem, remedy, involves=involves)
    elif fraction is not None and bits is not None and fraction >= bits:
        problem = f"{own} has only {bits} bits, including the sign bit"
        yield Fault("training.fraction", problem, f"use at most {bits - 1}", involves=involves)
    if own != sent and {own, sent} & _FIXED.keys():
        problem = f"{training.gradient_precision} gradients cannot be combined with precision"
        problem += f" {training.precision}, because fixed-point training uses a single format"
        remedy = "remove gradient_precision"
        yield Fault("training.gradient_precision", problem, remedy, involves=involves)


def scale_faults(model: ModelSection, training: TrainingSection) -> Iterator[Fault]:
    """That only Transformer Engine's fp8 has scales to agree on."""
    has_scales = training.precision == "fp8" and model.kernels == "engine"
    if training.scale_group == "none" or has_scales:
        return
    yield Fault(
        "training.scale_group",
        "amax reduction applies only to FP8 training with Transformer Engine",
        'remove it, or set precision = "fp8" and model.kernels = "engine"',
        involves=("training.precision", "model.kernels"),
    )


def precision_faults(training: TrainingSection, cluster: ClusterSection) -> Iterator[Fault]:
    """Faults for each node's device that has no units for the plan's number format."""
    yield from _device_faults(training, cluster.device, "cluster.device")
    for number, each in enumerate(cluster.stragglers):
        if each.device not in {None, cluster.device}:
            key = f"cluster.stragglers[{number}].device"
            yield from _device_faults(training, str(each.device), key)


def _device_faults(training: TrainingSection, name: str, key: str) -> Iterator[Fault]:
    try:
        device = catalogue.device(name)
    except UnknownName:
        return
    if supports(device, training.precision):
        return
    is_default = "precision" not in training.model_fields_set
    precision = f"{training.precision}{' (the default)' if is_default else ''}"
    built = [each for each in _BY_WIDTH if supports(device, each)]
    yield Fault(
        "training.precision",
        f"{name} does not support {precision}",
        f"supported: {', '.join(built)}",
        involves=(key,),
    )
