"""Suggest causes for a run that is far from its prediction."""

from __future__ import annotations

from collections.abc import Iterator
from math import log
from typing import Any

from rehearsal.calibration.from_run.posterior import MeasuredRun
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.intervals.sensitivity import (
    profile_with_parameters,
    step_time_with_profile,
)
from rehearsal.simulator.pricing.link_fits import RDMA_KINDS
from rehearsal.topologies.layers import ParameterValues, default_parameter_values
from rehearsal.topologies.units import Ratio, Seconds, format_quantity

_MAX_PLAUSIBLE_RATIO: Ratio = 1.5  # in either direction
_MIN_SLOWDOWN: Ratio = 1.15
_MAX_CAUSES = 3
_UNMODELLED_CAUSES = (
    "a slow data loader, or one throttled GPU (nvidia-smi -q -d PERFORMANCE);"
    " `simulate compare PLAN TRACE.json` shows where the time goes"
)
_TOO_FAST_CAUSES = (
    "the time is that of a micro-batch, not of an optimizer step",
    "samples are shorter than model.sequence_length",
    "the plan has another model, precision or recomputation than the run",
)


def likely_causes(run: MeasuredRun, predicted: Seconds, prior_means: ParameterValues) -> list[str]:
    """Return likely causes, best match first, or none for a plausible run."""
    measured = run.record.step_time_s
    if measured < predicted / _MAX_PLAUSIBLE_RATIO:
        return list(_TOO_FAST_CAUSES)
    if measured < predicted * _MAX_PLAUSIBLE_RATIO:
        return []
    candidates = []
    for cause, changes in _iter_candidate_causes(run.plan):
        try:
            plan = run.plan.replace(changes)
            time = step_time_with_profile(
                plan, profile_with_parameters(plan, {**default_parameter_values(), **prior_means})
            )
        except RehearsalError:  # this cause does not apply to the job
            continue
        if time > _MIN_SLOWDOWN * predicted:
            text = f"{cause}: would take {format_quantity(time, 's')}"
            candidates.append((abs(log(time / measured)), text))
    return [*(text for _, text in sorted(candidates)[:_MAX_CAUSES]), _UNMODELLED_CAUSES]


def _iter_candidate_causes(plan: Plan) -> Iterator[tuple[str, dict[str, Any]]]:
    cluster = plan.build_cluster()
    one_nic = {"cluster.network.adapters_per_node": 1}
    if cluster.num_nodes > 1 and cluster.network.kind in RDMA_KINDS:
        yield (
            "NCCL fell back to TCP (NCCL_DEBUG=INFO prints 'Using network Socket')",
            one_nic | {"cluster.network.link": "ethernet-100"},
        )
        yield (
            "NCCL uses one NIC per node (check NCCL_IB_HCA)",
            one_nic | {"cluster.network.link": cluster.network.name},
        )
    if cluster.devices_per_node > 1 and cluster.fabric.kind == "nvlink":
        yield (
            "NCCL uses PCIe, not NVLink (check NCCL_P2P_DISABLE, nvidia-smi topo -m)",
            {"cluster.fabric": "pcie-4-x16"},
        )
    yield "full activation recomputation is on", {"parallelism.recompute": "full"}
    yield "attention is not a fused kernel", {"model.attention": "materialized"}
    yield "the run is in FP32, not mixed precision", {"training.precision": "fp32"}
    yield "CUDA_LAUNCH_BLOCKING=1 is set", {"training.launch_blocking": True}
