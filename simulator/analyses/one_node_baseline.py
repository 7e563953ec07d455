"""The job that does a sweep point's work per GPU on one node, against which efficiency is taken."""

from __future__ import annotations

from collections import Counter
from collections.abc import Container
from contextlib import suppress
from fractions import Fraction
from functools import lru_cache

from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.planning.hardware.node_devices import has_mixed_devices, node_device_names
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.variants import BATCH_KEY, Variant, list_fixed_sizes
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.proposals import list_fixed_choices
from rehearsal.simulator.prediction.results.prediction import Engine
from rehearsal.simulator.prediction.sweeping.executor import SweepExecutor
from rehearsal.simulator.prediction.sweeping.point_evaluation import PointEvaluator, PointRequest
from rehearsal.simulator.prediction.sweeping.point_ranges import UNCERTAINTY, get_range_source
from rehearsal.simulator.prediction.sweeping.points import SweepPoint
from rehearsal.units import Ratio

_KEYS_BETWEEN_NODES = (
    *(
        f"cluster.{key}"
        for key in ("network", "sites", "groups", "stragglers", "background", "nvlink_domain")
    ),
    *("synchronization", "parallelism.shard"),
)


def list_weak_scaling_rates(plan: Plan, swept_keys: Container[str] = ()) -> dict[str, Fraction]:
    """Return the keys that grow with the GPU count in weak scaling, and their values per GPU."""
    if plan.rollout is None:
        return {BATCH_KEY: Fraction(plan.batch.global_, plan.world_size)}
    values = {
        BATCH_KEY: plan.batch.global_,
        "rollout.prompts": plan.rollout.prompts,
        "rollout.gpus": plan.rollout.gpus,
    }
    return {
        key: Fraction(value, plan.cluster.num_devices)
        for key, value in values.items()
        if value and key not in swept_keys
    }


def predict_on_one_node(point: SweepPoint) -> SweepPoint | None:
    """Predict a point's layout and work per GPU without a network, whether or not it fits.

    If one copy of the model spans several nodes, they are joined into a larger one. On a mixed
    cluster, the node has the type of `cluster.device`.
    """
    if not (plan := point.plan) or plan.cluster.nodes == 1:
        return point
    if not (source := get_range_source(point)):
        return _find_baseline(plan, "event")
    source.one_node = source.one_node or _find_baseline(plan, source.engine)
    return source.one_node


def has_other_gpu_mix(first: SweepPoint, second: SweepPoint) -> bool:
    """Return whether two points of a cluster with GPU types have them in other proportions."""
    if not (first.plan and second.plan):
        return False
    clusters = first.plan.cluster, second.plan.cluster
    if not any(cluster.groups or has_mixed_devices(cluster) for cluster in clusters):
        return False
    return _find_gpu_shares(first.plan) != _find_gpu_shares(second.plan)


def _find_gpu_shares(plan: Plan) -> dict[str, Fraction]:
    total = plan.cluster.num_devices
    return {name: Fraction(count, total) for name, count in _count_gpus(plan).items()}


def compare_capacity(baseline: SweepPoint, point: SweepPoint) -> Ratio:
    """Return the GPUs of a predicted baseline ÷ those of another point.

    If their GPU types differ, each GPU counts with the throughput that its type has on one node,
    in the baseline's layout. Otherwise a slower type would look like a failure to scale.
    """
    assert baseline.measures and point.measures  # noqa: PT018 - narrows types
    count_ratio = baseline.measures.devices / point.measures.devices
    if not has_other_gpu_mix(baseline, point):
        return count_ratio
    assert baseline.plan and point.plan  # noqa: PT018 - narrows types
    baseline_gpus = _count_gpus(baseline.plan)
    point_gpus = _count_gpus(point.plan)
    rates = {}
    for name in baseline_gpus | point_gpus:
        alone = _find_baseline(baseline.plan, "event", name)
        if not (alone and alone.measures):
            return count_ratio
        rates[name] = alone.measures.throughput / alone.measures.devices
    baseline_rate = sum(count * rates[name] for name, count in baseline_gpus.items())
    return baseline_rate / sum(count * rates[name] for name, count in point_gpus.items())


def _count_gpus(plan: Plan) -> dict[str, int]:
    """Return the number of GPUs of each type."""
    nodes = Counter(node_device_names(plan.cluster))
    return {name: count * plan.cluster.gpus_per_node for name, count in nodes.items()}


def _find_baseline(plan: Plan, engine: Engine, device: str | None = None) -> SweepPoint | None:
    cluster = plan.cluster
    choices = list_fixed_choices(freeze_plan(plan))
    micro = choices.pop("batch.micro", None)
    changes = choices | list_fixed_sizes(plan) | dict.fromkeys(_KEYS_BETWEEN_NODES)
    if device or cluster.groups:
        changes["cluster.device"] = device or cluster.device
    for num_nodes in (n for n in range(1, cluster.nodes + 1) if cluster.nodes % n == 0):
        num_gpus = num_nodes * cluster.gpus_per_node
        sizes = {key: rate * num_gpus for key, rate in list_weak_scaling_rates(plan).items()}
        if any(size.denominator != 1 for size in sizes.values()):
            continue
        changes |= {key: int(size) for key, size in sizes.items()}
        changes |= {"cluster.nodes": 1, "cluster.gpus_per_node": num_gpus}
        if num_nodes > 1:  # these describe a smaller node
            changes |= {"cluster.topology_file": None, "cluster.node": None}
        with suppress(RehearsalError):
            # As in a weak-scaling sweep, one node chooses its own micro-batch size, if one fits.
            baseline = _predict(Variant(changes).apply(plan), engine)
            if baseline.is_feasible or not micro:
                return baseline
            return _predict(Variant(changes | {"batch.micro": micro}).apply(plan), engine)
    return None


def _predict(plan: Plan, engine: Engine) -> SweepPoint:
    return _predict_content(plan, engine, plan.content_hash)  # which covers the plan's files


@lru_cache(maxsize=64)
def _predict_content(plan: Plan, engine: Engine, _content_hash: str) -> SweepPoint:
    request = PointRequest(plan, {}, {}, engine, plan.cluster.num_devices, (), [UNCERTAINTY])
    with SweepExecutor(None) as executor:
        ((_, point),) = PointEvaluator(plan, executor).evaluate([request])
    return point
