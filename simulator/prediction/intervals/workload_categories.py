"""A transformer job's workload category (dense, MoE, ...), by which errors are reported."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal

from rehearsal.models.model import Model
from rehearsal.simulator.planning.hardware.pcie_hosts import PCIE_KINDS
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.rules.context_expert_parallelism import num_experts
from rehearsal.simulator.profiles.kernel_rates.references import with_architecture
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.timing.plan_profile import has_measured_gemms
from rehearsal.simulator.timing.scheduled_plan import ScheduledPlan
from rehearsal.topologies.hardware import RDMA_KINDS, Cluster, Device
from rehearsal.units import Ratio

Regime = Literal[
    "dense",
    "moe",
    "long-context",
    "fine-tuning",
    "launch-bound",
    "very-large",
    "unmeasured-device",
    "pcie",
    "captured",
    "other-vendor",
]

REGIMES: Mapping[Regime, str] = {
    "dense": "dense transformers",
    "moe": "mixtures of experts",
    "long-context": "long-context training",
    "fine-tuning": "fine-tuning runs",
    "launch-bound": "launch-bound runs",
    "very-large": "runs on 1,024 GPUs or more",
    "unmeasured-device": "devices or links without microbenchmarks",
    "pcie": "GPUs that communicate over PCIe",
    "captured": "captured models",
    "other-vendor": "AMD GPUs, TPUs and other accelerators",
}
"""A description of each workload category for reports, which call it a regime."""

_LONG_CONTEXT_TOKENS = 32_768
_LAUNCH_BOUND_RATIO: Ratio = 0.8  # host ÷ device time; hosts vary by more than 20 %
_PRE_2016_ARCHITECTURES = frozenset({"fermi", "kepler", "maxwell"})


def classify_workload(job: ScheduledPlan) -> Regime:
    """Return a job's workload category, such as `moe` or `long-context`; `dense` by default."""
    return next(iter(list_workloads(job)), "dense")


def list_workloads(job: ScheduledPlan) -> list[Regime]:
    """Return all categories but `dense` that a job belongs to, the decisive one first."""
    plan = job.plan
    conditions: Mapping[Regime, bool] = {
        "other-vendor": with_architecture(job.cluster.device).is_other_vendor,
        "captured": job.model.is_captured,
        "pcie": job.cluster.gpus_per_node > 1 and job.cluster.fabric.kind in PCIE_KINDS,
        "unmeasured-device": not has_measured_hardware(job.cluster, job.profile),
        "moe": num_experts(job.model) > 0,
        "launch-bound": _host_to_device_ratio(job) > _LAUNCH_BOUND_RATIO,
        "long-context": has_long_context(job.model),
        "fine-tuning": is_fine_tuning(plan),
        "very-large": plan.world_size >= 1024,
    }
    return [category for category, applies in conditions.items() if applies]


def has_long_context(model: Model) -> bool:
    """Return whether a model's samples are so long that attention takes much of its time."""
    return model.tokens_per_sample >= _LONG_CONTEXT_TOKENS


def is_fine_tuning(plan: Plan) -> bool:
    """Return whether a job has adapters or a loss of post-training, or runs the HF Trainer."""
    has_own_loss = plan.training.objective in {"dpo", "distillation"}
    return plan.model.lora_rank is not None or plan.training.traits.runs_hf_trainer or has_own_loss


def is_pre_2016(device: Device) -> bool:
    """Return whether a GPU is of a generation whose convolution libraries were still immature."""
    return device.architecture in _PRE_2016_ARCHITECTURES


def has_measured_compute_time(plan: ResolvedPlan) -> bool:
    """Return whether the plan gives a measured device step or measured stage times."""
    return plan.device_step is not None or plan.stage_times is not None


def has_measured_hardware(cluster: Cluster, profile: Profile) -> bool:
    """Return whether the rates of a cluster's GPU and links come from measurements."""
    fabric = cluster.fabric
    network = cluster.network
    links = profile.links
    return (
        has_measured_gemms(cluster.device)
        and (cluster.gpus_per_node == 1 or fabric.kind == "nvlink" or fabric.name in links)
        and (cluster.num_nodes == 1 or network.kind in RDMA_KINDS or network.name in links)
    )


def _host_to_device_ratio(job: ScheduledPlan) -> Ratio:
    """Return host launch time ÷ device time for the layers of the middle stage."""
    if job.profile.is_blocking:
        return 0.0
    host_time = device_time = 0.0
    for passes, count in job.stages[len(job.stages) // 2].layer_passes:
        forward = job.cost_model.items_timing(passes.forward, "forward")
        backward = job.cost_model.items_timing(passes.backward, "backward")
        forward_backward = forward.followed_by(backward)
        host_time += count * forward_backward.host_time
        device_time += count * forward_backward.device_time
    return host_time / device_time if device_time else 0.0
