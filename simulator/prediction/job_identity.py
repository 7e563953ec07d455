"""Describe a job, and how it differs from that of a calibration run.

A *job* is a workload with its layout and scheme, on any number of GPUs, with any batch and any
links.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import log2

from rehearsal.simulator.planning.hardware.node_devices import count_nodes_by_device
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.profiles.calibration_record import StoredMeasurement

SCALES = ("gpus", "micro_batch", "micro_batches", "responses", "generator_gpus", "response_length")
"""The sizes in which the runs of one job may differ."""

_SETTING_DISTANCE = 2.0  # doublings that one differing setting counts as
_CHOSEN_KEYS = {"zero": "parallelism.zero", "recompute": "parallelism.recompute"}
"""The settings that a plan may leave to be chosen, so that they can change with its size."""


def job_sizes(plan: ResolvedPlan) -> dict[str, float]:
    """Return a job's sizes, such as its numbers of GPUs and of parameters."""
    parallelism = plan.parallelism
    sizes: dict[str, float] = {
        "gpus": plan.world_size,
        "parameters": plan.built_model.parameters,
        "sequence_length": plan.built_model.tokens_per_sample,
        "micro_batch": plan.batch.micro,
        "micro_batches": plan.num_microbatches,
        "tensor": parallelism.tensor,
        "pipeline": parallelism.pipeline,
        "context": parallelism.context,
        "expert": parallelism.expert,
    }
    if rollout := plan.source.rollout:
        sizes |= {"responses": rollout.num_samples, "generator_gpus": rollout.gpus}
        sizes["response_length"] = rollout.response_length or rollout.max_response_length
    return {name: float(max(size, 1)) for name, size in sizes.items()}


def job_settings(plan: ResolvedPlan) -> dict[str, str]:
    """Return a job's settings, such as its ZeRO stage and its precision."""
    model = plan.source.model
    devices = sorted(device.name for device, _ in count_nodes_by_device(plan.cluster))
    settings = {
        "zero": plan.parallelism.zero,
        "recompute": plan.parallelism.recompute,
        "precision": plan.training.precision,
        "library": plan.training.library,
        "kernels": model.kernels,
        "attention": model.attention,
        "offload": plan.training.offload,
        "lora": bool(model.lora_rank),
        "scheme": plan.synchronization.scheme,
        "compression": plan.synchronization.compression,
        "devices": " ".join(devices),
    }
    return {name: str(value) for name, value in settings.items()}


def list_differences(
    sizes: Mapping[str, float], settings: Mapping[str, str], run: StoredMeasurement
) -> list[float]:
    """Return how far each of some sizes and settings is from a run's, in doublings of a size."""
    doublings = [abs(log2(size / run.sizes.get(name, size))) for name, size in sizes.items()]
    changed = [name for name, value in settings.items() if value != run.settings.get(name, value)]
    return doublings + [_SETTING_DISTANCE] * len(changed)


def describe_job(
    sizes: Mapping[str, float], settings: Mapping[str, str]
) -> frozenset[tuple[str, object]]:
    """Return the sizes and settings that all runs of a job have in common."""
    kept = {name: size for name, size in sizes.items() if name not in SCALES}
    return frozenset([*kept.items(), *settings.items()])


def is_job_of(plan: ResolvedPlan, measurement: StoredMeasurement) -> bool:
    """Return whether a plan is the job of a calibration run."""
    own = describe_job(job_sizes(plan), job_settings(plan))
    differences = own ^ describe_job(measurement.sizes, measurement.settings)
    return all(
        name in _CHOSEN_KEYS and not plan.source.is_written(_CHOSEN_KEYS[name])
        for name, _ in differences
    )
