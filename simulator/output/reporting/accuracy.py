"""State the errors that were measured on published jobs like a prediction's."""

from __future__ import annotations

from rehearsal.simulator.output.reporting.labels import pluralize
from rehearsal.simulator.prediction.intervals.workload_categories import list_workloads
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.topologies.units import parse_quantity

# Source: version 0.6 on tables that are kept aside; see "First try" in docs/accuracy.md.
SCORES = {
    "dense": (0.14, 13, "dense pretraining on NVIDIA"),
    "fine-tuning": (0.18, 12, "fine-tuning and long context"),
    "other-vendor": (0.06, 3, "AMD and TPU"),
    "pcie": (0.19, 6, "small jobs and PCIe"),
    "vision": (0.17, 1, "vision-language"),
    "moe": (0.19, 12, "MoE"),
    "rl": (0.23, 4, "RL and DPO"),
    "slow": (0.33, 8, "slow links, sites, other schemes"),
    "captured": (0.23, 2, "captured models"),
}
"""The median error, the number of tables and the title of each kind of job."""
_UNSCORED = "no job of this kind was scored; 25% median error on 14 unseen tables"
_SCALING = "scaling over nodes: 7% median error, and 24% where over 20% of the throughput is lost"
_MIN_FAST_RATE = parse_quantity("100 Gbit/s", "B/s")  # of a node's NICs together


def list_job_kinds(result: Prediction) -> list[str]:
    """Return the keys of `SCORES` that describe a job; none if it is unlike all scored jobs."""
    plan = result.plan
    cluster = result.cluster
    model = result.job.model
    sync = plan.synchronization
    objective = plan.training.objective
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
    network = cluster.network
    node_rate = cluster.network.bandwidth * cluster.adapters_per_node
    is_slow = cluster.num_nodes > 1 and (network.kind == "tcp" or node_rate < _MIN_FAST_RATE)
    further = {
        "fine-tuning": "long-context" in kinds,
        "pcie": "launch-bound" in kinds,
        "vision": model.vision,
        "rl": objective != "supervised",
        "slow": is_slow or is_relaxed or sync.compression or plan.cluster.sites,
    }
    if scored_kinds := [kind for kind in SCORES if kind in kinds or further.get(kind)]:
        return scored_kinds
    return ["dense"] if result.interval_kind in {"dense", "very-large"} else []


def list_accuracy_lines(result: Prediction) -> list[str]:
    """State the error of scaling and of the step time, or what a calibration puts in its place.

    The error of the step time is the largest among the job's kinds.
    """
    if result.interval_kind == "profile":
        qualifier = "" if result.is_interval_measured else ", measured on other model types"
        return [f"the interval is the profile's own error range{qualifier}"]
    if result.interval_kind == "calibrated":
        spans = "the interval spans each explanation of the measured runs"
        return [f"{spans}, and narrows as far as they resemble this job"]
    step_error = _UNSCORED
    if kinds := list_job_kinds(result):
        error, num_tables, title = max(SCORES[kind] for kind in kinds)
        tables = pluralize(num_tables, "published table")
        step_error = f"{error:.0%} median error on {tables} ({title})"
    if result.cluster.num_nodes == 1 or result.cluster.device.is_cpu:
        return [step_error]
    return [_SCALING, f"step time: {step_error}"]


def format_accuracy(result: Prediction) -> str:
    """Join the accuracy lines for outputs that have one field for them."""
    return "; ".join(list_accuracy_lines(result))
