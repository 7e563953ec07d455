"""State the step time error that was measured on published jobs of a prediction's kind."""

from __future__ import annotations

from rehearsal.simulator.prediction.intervals.workload_categories import list_workloads
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.topologies.units import parse_quantity

# Source: version 0.5 on tables that are kept aside; see "First try" in docs/accuracy.md.
SCORES = {
    "dense": (0.12, 10, "dense pretraining on NVIDIA"),
    "fine-tuning": (0.15, 10, "fine-tuning and long context"),
    "other-vendor": (0.06, 3, "AMD and TPU"),
    "pcie": (0.17, 5, "small jobs and PCIe"),
    "vision": (0.11, 2, "one vision-language job"),
    "moe": (0.22, 13, "MoE"),
    "rl": (0.25, 5, "RL and DPO"),
    "slow": (0.32, 7, "slow links, sites, relaxed sync, compression"),
    "captured": (0.42, 2, "captured models"),
}
"""The median error, the number of tables and the title of each kind of job."""
_UNSCORED = "no job of this kind was scored; 26% median error on 15 unseen tables of others"
_MIN_FAST_RATE = parse_quantity("100 Gbit/s", "B/s")  # of a node's NICs together


def list_job_kinds(result: Prediction) -> list[str]:
    """Return the keys of `SCORES` that describe a job; none if it is unlike all scored jobs."""
    plan, cluster, model = result.plan, result.cluster, result.job.model
    sync, objective = plan.synchronization, plan.training.objective
    kinds: set[str] = {*list_workloads(result.job)}
    is_relaxed = sync.spec.has_independent_workers
    if (
        cluster.device.is_cpu
        or ("other-vendor" in kinds and not cluster.device.architecture.startswith(("cdna", "tpu")))
        or (model.attention == "none" and not model.is_captured)
        or objective == "distillation"
        or (not is_relaxed and (plan.is_run or sync.scheme != "all-reduce"))
    ):
        return []
    network, node_rate = cluster.network, cluster.network.bandwidth * cluster.adapters_per_node
    is_slow = cluster.num_nodes > 1 and (network.kind == "tcp" or node_rate < _MIN_FAST_RATE)
    further = {
        "fine-tuning": "long-context" in kinds,
        "pcie": "launch-bound" in kinds,
        "vision": model.vision,
        "rl": objective != "supervised",
        "slow": is_slow or is_relaxed or sync.compression or plan.cluster.sites,
    }
    found = [kind for kind in SCORES if kind in kinds or further.get(kind)]
    return found or ["dense"] * (result.interval_kind in {"dense", "very-large"})


def format_accuracy(result: Prediction) -> str:
    """State the largest error among a job's kinds, or what replaces it after a calibration."""
    if result.interval_kind == "profile":
        qualifier = "" if result.is_interval_measured else ", measured on other model types"
        return f"the interval is the profile's own error range{qualifier}"
    if result.interval_kind == "calibrated":
        return (
            "the interval spans each explanation of the measured runs,"
            " and narrows as far as they resemble this job"
        )
    if not (kinds := list_job_kinds(result)):
        return _UNSCORED
    error, num_tables, title = max(SCORES[kind] for kind in kinds)
    return f"{error:.0%} median error on {num_tables} published tables ({title})"
