"""The regime of a transformer job, which decides the width of its interval."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal

from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.rules.tokens import num_experts
from rehearsal.simulator.prediction.step.job import ScheduledPlan
from rehearsal.simulator.pricing.layers import is_measured
from rehearsal.simulator.pricing.link_fits import REMOTE
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.units import Ratio

Regime = Literal[
    "dense", "moe", "long-context", "fine-tuning", "launch-bound", "very-large", "unmeasured-device"
]

REGIMES: Mapping[Regime, str] = {
    "dense": "dense transformers",
    "moe": "mixtures of experts",
    "long-context": "long-context training",
    "fine-tuning": "fine-tuning runs",
    "launch-bound": "launch-bound runs",
    "very-large": "runs on 1,024 GPUs or more",
    "unmeasured-device": "devices or links without microbenchmarks",
}
"""Description of each regime."""

_LONG = 32_768  # tokens
_LAUNCH_BOUND: Ratio = 0.8  # of the device's time; hosts differ by more than the rest


def has_regime(plan: Plan, profile: Profile) -> bool:
    """Whether the cross-validated runs resemble a plan: lockstep, on a plain switch."""
    return profile.is_layered and not plan.is_run and not plan.cluster.has_graph


def regime_of(job: ScheduledPlan) -> Regime:
    """The first regime that describes a job, in the order of the tests below."""
    plan = job.plan
    is_hugging_face = (plan.training.library or "").startswith("hf-")
    tests: Mapping[Regime, bool] = {
        "unmeasured-device": not _has_measured_hardware(job),
        "launch-bound": _host_share(job) > _LAUNCH_BOUND,
        "moe": num_experts(job.model) > 0,
        "long-context": job.model.tokens_per_sample >= _LONG,
        "fine-tuning": plan.model.adapter_rank is not None or is_hugging_face,
        "very-large": plan.world_size >= 1024,
    }
    return next((regime for regime, holds in tests.items() if holds), "dense")


def _has_measured_hardware(job: ScheduledPlan) -> bool:
    cluster, links = job.cluster, job.profile.links
    inside, between = cluster.fabric, cluster.network
    return (
        is_measured(cluster.device)
        and (cluster.devices_per_node == 1 or inside.kind == "nvlink" or inside.name in links)
        and (cluster.num_nodes == 1 or between.kind in REMOTE or between.name in links)
    )


def _host_share(job: ScheduledPlan) -> Ratio:
    """Host time to issue a middle stage's layers, over their device time [1]."""
    if job.profile.is_blocking:
        return 0.0
    host = busy = 0.0
    for passes, count in job.stages[len(job.stages) // 2].passes:
        forward = job.pricer.items(passes.forward, "forward")
        both = forward.then(job.pricer.items(passes.backward, "backward"))
        host, busy = host + count * both.host, busy + count * both.busy
    return host / busy if busy else 0.0
