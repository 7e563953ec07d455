"""State the errors that were measured on published jobs like a prediction's."""

from __future__ import annotations

from rehearsal.simulator.output.reporting.accuracy_figures import (
    BLIND_TESTS,
    KIND_SCORES,
    MIXED_GPU_SCORE,
    KindScore,
)
from rehearsal.simulator.prediction.intervals.calibrated import find_nearest_measurement
from rehearsal.simulator.prediction.intervals.calibration_narrowing import (
    MIN_MEASURED_SHARE,
    is_job_of,
)
from rehearsal.simulator.prediction.intervals.kinds import IntervalKind, classify_prediction
from rehearsal.simulator.prediction.intervals.shared_fabric import (
    count_fitted_nodes,
)
from rehearsal.simulator.prediction.intervals.workload_categories import list_workloads
from rehearsal.simulator.prediction.results.prediction import Prediction, get_resolved_plan
from rehearsal.units import parse_quantity

_MIN_FAST_RATE = parse_quantity("100 Gbit/s", "B/s")  # of a node's NICs together


def list_job_kinds(result: Prediction) -> list[str]:
    """Return the keys of `KIND_SCORES` that describe a job; none if it is unlike all of them."""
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
        or (not is_relaxed and (plan.simulates_workers or sync.scheme != "all-reduce"))
    ):
        return []
    network = cluster.network
    node_rate = cluster.network.bandwidth * cluster.nics_per_node
    is_slow = cluster.num_nodes > 1 and (network.kind == "tcp" or node_rate < _MIN_FAST_RATE)
    # A single replica exchanges no gradients, and so compresses none.
    is_compressed = sync.compression and plan.parallelism.num_replicas > 1
    further = {
        "fine-tuning": "long-context" in kinds,
        "pcie": "launch-bound" in kinds,
        "vision": model.has_images,
        "rl": objective != "supervised",
        "slow": is_slow or is_relaxed or is_compressed or plan.cluster.sites,
    }
    if scored_kinds := [kind for kind in KIND_SCORES if kind in kinds or further.get(kind)]:
        return scored_kinds
    return ["dense"] if _classify(result) in {"dense", "very-large"} else []


def format_accuracy(result: Prediction) -> str:
    """Say in one sentence how far off this kind of job is, or what a calibration gives."""
    if stated := result.job.profile.error:
        is_measured = result.job.model.family in stated.families
        models = "" if is_measured else ", which trained other types of model"
        return f"the interval is the range of errors on the profile's own test runs{models}"
    if _classify(result) == "calibrated":
        return _describe_calibrated_interval(result)
    score = _select_score(result)
    if score is None:
        errors = [test.step_error for test in BLIND_TESTS]
        return (
            "this kind of job has no figure of its own; in blind tests of several kinds, the step"
            f" time was typically {min(errors):.0%} to {max(errors):.0%} off"
        )
    basis = "one published benchmark"
    if score.num_tables > 1:
        basis = f"median of {score.num_tables} published benchmarks"
    claim = f"for {score.title}, the step time is typically {score.error:.0%} off"
    return f"{claim} ({basis}; {score.caveat})"


def _classify(result: Prediction) -> IntervalKind:
    return classify_prediction(get_resolved_plan(result), result.job)


def _describe_calibrated_interval(result: Prediction) -> str:
    """Say whether the profile has measured this job, and why the interval is wide far from it."""
    plan = get_resolved_plan(result)
    measurement = find_nearest_measurement(plan)
    if not (measurement and is_job_of(plan, measurement)):
        return (
            "calibrated on other jobs, so the interval is narrow only as far as they resemble"
            " this one"
        )
    text = "calibrated on this job, so the interval is narrow near the measured runs"
    num_measured = count_fitted_nodes(plan.built_cluster, plan.profile)
    is_far = num_measured < MIN_MEASURED_SHARE * plan.cluster.nodes
    if is_far and not plan.cluster.has_graph:
        text += (
            "; here it is wide, because runs on under a quarter of the nodes cannot show"
            " congestion in the switches"
        )
    return text


def _select_score(result: Prediction) -> KindScore | None:
    """Return the score with the largest error among the job's kinds, if it has any."""
    if len(result.gpu_types) > 1 and result.plan.synchronization.scheme == "all-reduce":
        return MIXED_GPU_SCORE
    return max((KIND_SCORES[kind] for kind in list_job_kinds(result)), default=None)
