"""Predict random plans of asynchronous and local-update schemes, then run them.

Step time and gradient staleness are predicted and saved before the first run. Workers sleep for the
stated step time and meanwhile compute real gradients of a small model. Steps are long, so that OS
scheduling adds little to them.

Staleness distributions are compared by the Kolmogorov-Smirnov statistic D. They agree at the 1 %
level if D <= 1.63 / sqrt(n). Here n is the number of gradients per worker, because the gradients of
workers that take turns are not independent.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from itertools import accumulate, islice, zip_longest
from math import sqrt
from os import getloadavg
from random import Random

from rehearsal.calibration.backend.execution_options import ExecutionOptions
from rehearsal.calibration.backend.plan_support.plan_key_support import apply_backend_overrides
from rehearsal.calibration.backend.runner import run
from rehearsal.simulator.api import simulate
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.results.step_breakdown import CommTableRow
from rehearsal.units import Count, Ratio, Seconds, format_quantity
from tools.studies.random_networks import TOPOLOGIES, sample_network
from tools.studies.study_records import (
    PlanTable,
    SampledPlan,
    StudyMeasurement,
    StudyRow,
    format_study,
    iter_sampled_rows,
)

NAME = "emulated-apart-plans"
METRIC_NAMES = ("sent", "measured_staleness", "distance", "limit", "load")
_TARGET_RUN_TIME: Seconds = 8.0
_STEP_TIME_RANGE = (0.2, 2.5)  # [s]
_KS_CRITICAL_VALUE = 1.63  # at the 1 % level

_FP32_BYTES = 4
_NUM_LAYERS = 3
_MAX_TOTAL_MBPS = 300  # summed over all hosts


def sample_plan(rng: Random, scheme: str) -> SampledPlan:
    """Sample a random, possibly invalid, plan that uses the given synchronization scheme."""
    topology = rng.choice((*TOPOLOGIES, "switch"))
    num_hosts = rng.randrange(3, 6)
    network = sample_network(rng, topology, num_hosts, _MAX_TOTAL_MBPS)
    step_time = rng.uniform(0.25, 0.5)
    scheme_keys = _SCHEME_SAMPLERS[scheme](rng, num_hosts)
    # Schemes that communicate less often get larger messages.
    model_bytes = network.bytes_in_time(
        rng.uniform(0.15, 0.6) * step_time * sqrt(scheme_keys.get("period", 1))
    )
    width = max(32, 8 * round(sqrt(model_bytes / _FP32_BYTES / _NUM_LAYERS) / 8))
    cluster: PlanTable = {
        "device": "gtx-580",
        "profile": "gloo-emulated",
        "nodes": num_hosts,
        "network": network.config,
    }
    if rng.random() < 0.5:
        cluster["jitter"] = rng.choice((0.05, 0.1, 0.2))
    if rng.random() < 0.25:
        straggler = {"nodes": [num_hosts - 1], "slowdown": round(rng.uniform(1.2, 2), 2)}
        cluster["stragglers"] = [straggler]
    plan = {
        "model": {"family": "mlp", "widths": [width] * (_NUM_LAYERS + 1)},
        "batch": {"global": scheme_keys.get("portions", num_hosts), "micro": 1},
        "training": {"precision": "fp32", "optimizer": "sgd"},
        "synchronization": {"scheme": scheme, **scheme_keys},
        "device_step": {"time": format_quantity(step_time, "s")},
        "cluster": cluster,
    }
    return SampledPlan(f"{scheme} on {topology} of {num_hosts}", scheme, plan)


def _sample_server_settings(rng: Random, num_hosts: int) -> PlanTable:
    return {"servers": rng.choice((1, 2, num_hosts))}


def _sample_downpour(rng: Random, num_hosts: int) -> PlanTable:
    periods = {"n_push": rng.randrange(1, 4), "n_fetch": rng.randrange(1, 4)}
    return _sample_server_settings(rng, num_hosts) | periods


def _sample_sandblaster(rng: Random, num_hosts: int) -> PlanTable:
    num_portions = num_hosts * rng.randrange(2, 5)
    return _sample_server_settings(rng, num_hosts) | {
        "portions": num_portions,
        "backup_portions": rng.randrange(2),
        "n_push": rng.randrange(1, 3),
    }


def _sample_async_diloco(rng: Random, num_hosts: int) -> PlanTable:
    quorum_keys = {"period": rng.randrange(2, 6), "quorum": rng.randrange(1, num_hosts)}
    return _sample_server_settings(rng, num_hosts) | quorum_keys


def _sample_period(rng: Random, _: int) -> PlanTable:
    return {"period": rng.randrange(2, 8)}


def _sample_diloco(rng: Random, _: int) -> PlanTable:
    num_fragments = rng.randrange(1, 4)
    return {"period": 2 * num_fragments, "fragments": num_fragments}


def _sample_neighbors(rng: Random, _: int) -> PlanTable:
    return {"neighbors": rng.choice(("ring", "complete"))}


_SCHEME_SAMPLERS: dict[str, Callable[[Random, int], PlanTable]] = {
    "asynchronous": _sample_server_settings,
    "local-sgd": _sample_period,
    "gossip": _sample_neighbors,
    "elastic-averaging": lambda rng, num_hosts: (
        _sample_server_settings(rng, num_hosts) | _sample_period(rng, num_hosts)
    ),
    "stale-synchronous": lambda rng, num_hosts: (
        _sample_server_settings(rng, num_hosts) | {"bound": rng.randrange(4)}
    ),
    "downpour": _sample_downpour,
    "diloco": _sample_diloco,
    "sandblaster": _sample_sandblaster,
    "backup-workers": lambda rng, num_hosts: (
        _sample_server_settings(rng, num_hosts) | {"backups": 1}
    ),
    "asynchronous-diloco": _sample_async_diloco,
    "ad-psgd": lambda rng, num_hosts: (
        _sample_neighbors(rng, num_hosts) | {"scheme": "gossip", "exchange": "ad-psgd"}
    ),
}
SCHEME_NAMES = tuple(_SCHEME_SAMPLERS)


def sample_predicted_rows(seed: int, num_plans: Count) -> list[StudyRow]:
    """Sample `num_plans` random asynchronous or local-SGD plans, each with its prediction."""
    rows = iter_sampled_rows(seed, sample_plan, SCHEME_NAMES, predict_row, _STEP_TIME_RANGE)
    return list(islice(rows, int(num_plans)))


def predict_row(sampled_plan: SampledPlan) -> StudyRow:
    """Predict a sampled plan."""
    result = simulate(apply_backend_overrides(Plan.from_mapping(sampled_plan.tables)))
    assert result.run is not None, "every sampled scheme has independent workers"
    return StudyRow(
        sampled_plan=sampled_plan,
        predicted_time=result.step_time_s,
        extra_predictions={
            "exchanged": [
                _format_comm_row(comm_row) for comm_row in result.run.exchanges_per_period
            ],
            "staleness": to_distribution(sum(result.run.staleness, Counter())),
        },
    )


def _format_comm_row(row: CommTableRow) -> str:
    return f"{row.op}: {row.count} of {row.bytes:.0f} B"


def to_distribution(counts: Mapping[int, int]) -> list[Ratio]:
    """Convert counts to the probabilities of 0, 1, 2 and so on.

    >>> to_distribution({1: 3, 2: 1})
    [0.0, 0.75, 0.25]
    """
    total = sum(counts.values())
    if not total:
        return []
    return [round(counts.get(n, 0) / total, 4) for n in range(max(counts) + 1)]


def ks_distance(p: Sequence[Ratio], q: Sequence[Ratio]) -> Ratio:
    """Return the largest difference between two cumulative distributions.

    >>> ks_distance([0.5, 0.5], [0.25, 0.5, 0.25])
    0.25
    """
    pairs = zip_longest(p, q, fillvalue=0.0)
    return max(map(abs, accumulate(a - b for a, b in pairs)), default=0.0)


def measure_row(row: StudyRow, repeats: Count) -> StudyRow:
    """Run a plan for at least `repeats` synchronization cycles and add its measurement."""
    load = getloadavg()[0]
    plan = Plan.from_mapping(row.sampled_plan.tables)
    sync = plan.synchronization
    num_workers = plan.world_size
    num_steps = _TARGET_RUN_TIME / row.predicted_time
    if sync.portions:
        num_steps *= num_workers / sync.portions
    num_steps = max(round(num_steps), int(repeats) * sync.cycle_steps)
    options = ExecutionOptions(network="emulated", compute="timed", steps=num_steps, warm_up=2)
    result = run(plan, options)
    variable_ops = sync.spec.variable_messages(sync)
    sent = [
        _format_comm_row(comm_row)
        for comm_row in result.comm_table
        if comm_row.op not in variable_ops
    ]
    step_time = num_workers / sum(result.worker_steps_per_s) / (1 - result.dropped_fraction)
    metrics = {"sent": sent, "load": round(load, 2)}
    if result.staleness:
        distribution = to_distribution(result.staleness)
        distance = ks_distance(row.extra_predictions["staleness"], distribution)
        gradients_per_worker = sum(result.staleness.values()) / num_workers
        threshold = _KS_CRITICAL_VALUE / sqrt(gradients_per_worker)
        metrics |= {
            "measured_staleness": distribution,
            "distance": round(distance, 3),
            "limit": round(threshold, 3),
        }
    return replace(row, measurement=StudyMeasurement((step_time,), metrics))


def is_as_predicted(row: StudyRow) -> bool:
    """Return whether a run sent the predicted messages."""
    assert row.measurement is not None, "the plan must have run"
    return bool(row.measurement.metrics["sent"] == row.extra_predictions["exchanged"])


def format_report(rows: Sequence[StudyRow], seed: int) -> list[str]:
    """Format the results file. Rows that have not run have no measured time."""
    all_metrics = [row.measurement.metrics for row in rows if row.measurement]
    compared = [metrics for metrics in all_metrics if "distance" in metrics]
    agreeing = [metrics for metrics in compared if metrics["distance"] <= metrics["limit"]]
    summary = {
        "profile": "gloo-emulated",
        "staleness_compared": len(compared),
        "staleness_agrees": len(agreeing),
    }
    title = (
        "Random plans of asynchronous and local-SGD schemes on emulated networks:"
        " predicted, then run."
    )
    return format_study(title, "apart", seed, summary, rows)
