"""Predict random plans, then run them with sleeps in place of kernels.

Sizes are derived from sampled communication times, so a step takes about a second at any link rate.
All predictions are saved before the first run.

A plan is *contended* if the event engine predicts over 5 % more time than on a fully connected
network. It is contended *between ops* if it predicts over 5 % more than with each op running alone
on the same network.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from itertools import islice
from math import sqrt
from random import Random
from typing import Any

from rehearsal.calibration.backend.timed.rank_programs import expected_wire_bytes
from rehearsal.calibration.backend.timed.runner import run_timed
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.results.step_prediction import simulate_timeline
from rehearsal.simulator.prediction.step.job import Job, build_job
from rehearsal.units import Bytes, Count, parse_quantity
from tools.studies.random_networks import (
    TOPOLOGIES,
    SampledNetwork,
    sample_network,
    traffic_factor,
)
from tools.studies.study_records import (
    PlanTable,
    SampledPlan,
    StudyMeasurement,
    StudyRow,
    count_contended,
    format_study,
    iter_sampled_rows,
)

NAME = "emulated-plans"
METRIC_NAMES = ("measured_bytes", "cpu_share", "load")
_STRATEGY_CYCLE = (
    *("ring", "pipeline-data", "tree", "tensor-data", "halving-doubling"),
    *("pipeline-data", "parameter-server", "pipeline", "pipeline-data"),
)
_STEP_TIME_RANGE = (0.4, 3.0)  # [s]

_FP32_BYTES = 4
_FLOP_RATE = parse_quantity("1 TFLOP/s", "FLOP/s")  # roughly a GTX 580; only used to choose sizes
# Summed over all hosts. Two busy cores forwarded 97 % of this rate on a ring of 12 hosts.
_MAX_TOTAL_MBPS = 2_400


def sample_plan(rng: Random, layout: str) -> SampledPlan:
    """Sample a random, possibly invalid, plan that uses the given parallelism strategy."""
    topology = rng.choice(TOPOLOGIES)
    num_hosts = rng.choice((4, 6, 8) if layout == "pipeline" else (4, 5, 6, 8, 9, 10, 12))
    if layout in {"pipeline-data", "tensor-data"}:
        num_hosts = rng.choice((4, 6, 8, 10, 12))
    network = sample_network(rng, topology, int(num_hosts), _MAX_TOTAL_MBPS)
    plan = _SAMPLER_BY_STRATEGY[layout](rng, network)
    plan["training"] = {"precision": "fp32", "optimizer": "sgd"}
    plan["cluster"] = {
        "device": "gtx-580",
        "profile": "gloo-emulated",
        "nodes": network.num_hosts,
        "network": network.config,
    }
    return SampledPlan(f"{layout} on {topology} of {num_hosts}", layout, plan)


def _sample_data_parallel(rng: Random, network: SampledNetwork, algorithm: str) -> PlanTable:
    """Sample data parallelism with bucketed gradients, with or without overlap."""
    comm_time = rng.uniform(0.5, 1.4)
    num_layers = rng.randrange(3, 7)
    num_bytes = network.bytes_in_time(comm_time) / traffic_factor(algorithm, network.num_hosts)
    width = _layer_width(num_bytes / num_layers)
    num_params = num_layers * width**2
    compute_time = rng.uniform(0.1, 0.8) * comm_time
    micro_batch_size = max(1, int(compute_time * _FLOP_RATE / (6 * num_params)))
    order: Any = rng.choice(("auto", "rank", "shuffled"))
    if order == "shuffled":
        order = rng.sample(range(int(network.num_hosts)), int(network.num_hosts))
    return {
        "model": {"family": "mlp", "widths": [width] * (num_layers + 1)},
        "batch": {"global": micro_batch_size * int(network.num_hosts), "micro": micro_batch_size},
        "synchronization": {
            "algorithm": algorithm,
            "overlap": rng.random() < 0.6,
            "bucket": f"{_FP32_BYTES * num_params // rng.randrange(1, 4)} B",
            "ring_order": order,
        },
    }


def _sample_pipeline(rng: Random, network: SampledNetwork) -> PlanTable:
    """Sample one pipeline over all hosts."""
    return _sample_pipeline_config(rng, network, num_stages=int(network.num_hosts), dp_size=1)


def _sample_pipeline_data(rng: Random, network: SampledNetwork) -> PlanTable:
    """Sample several data-parallel pipelines."""
    num_hosts = int(network.num_hosts)
    num_stages = rng.choice([p for p in (2, 3, 4) if num_hosts % p == 0 and num_hosts // p > 1])
    return _sample_pipeline_config(
        rng, network, num_stages=num_stages, dp_size=num_hosts // num_stages
    )


def _sample_pipeline_config(
    rng: Random, network: SampledNetwork, *, num_stages: int, dp_size: int
) -> PlanTable:
    num_layers = num_stages * rng.randrange(1, 3)
    if dp_size > 1:
        num_bytes = network.bytes_in_time(rng.uniform(0.4, 1.0)) * num_stages / 2
        width = _layer_width(num_bytes / num_layers)
    else:
        width = 8 * rng.randrange(64, 400)
    num_microbatches = rng.randrange(2, 7)
    send_time = rng.uniform(0.03, 0.15) if dp_size > 1 else rng.uniform(0.05, 0.2)
    micro_batch_size = max(1, int(network.bytes_in_time(send_time) / (_FP32_BYTES * width)))
    return {
        "model": {"family": "mlp", "widths": [width] * (num_layers + 1)},
        "batch": {
            "global": micro_batch_size * num_microbatches * dp_size,
            "micro": micro_batch_size,
        },
        "parallelism": {"pipeline": num_stages, "schedule": rng.choice(("1f1b", "gpipe", "zb-h1"))},
        "synchronization": {
            "algorithm": rng.choice(("ring", "halving-doubling", "tree")),
            "overlap": rng.random() < 0.5,
            "bucket": "1 GB",
            "ring_order": "rank",
        },
    }


def _sample_tensor_data(rng: Random, network: SampledNetwork) -> PlanTable:
    """Sample TP size 2 combined with data parallelism."""
    num_layers = 2 * rng.randrange(1, 3)
    num_bytes = network.bytes_in_time(rng.uniform(0.4, 1.0))
    width = _layer_width(2 * num_bytes / num_layers)
    send_time = rng.uniform(0.03, 0.12)
    micro_batch_size = max(1, int(network.bytes_in_time(send_time) / (_FP32_BYTES * width)))
    dp_size = int(network.num_hosts) // 2
    return {
        "model": {"family": "mlp", "widths": [width] * (num_layers + 1)},
        "batch": {"global": micro_batch_size * dp_size, "micro": micro_batch_size},
        "parallelism": {"tensor": 2},
        "synchronization": {
            "algorithm": rng.choice(("ring", "halving-doubling", "parameter-server")),
            "overlap": rng.random() < 0.7,
            "bucket": f"{_FP32_BYTES * num_layers * width**2 // 4} B",
            "ring_order": "rank",
        },
    }


def _layer_width(num_bytes: Bytes) -> int:
    """Return the width of a square layer of `num_bytes`, as a multiple of 16."""
    return max(16, 16 * round(sqrt(num_bytes / _FP32_BYTES) / 16))


_SAMPLER_BY_STRATEGY: dict[str, Callable[[Random, SampledNetwork], PlanTable]] = {
    "ring": partial(_sample_data_parallel, algorithm="ring"),
    "tree": partial(_sample_data_parallel, algorithm="tree"),
    "halving-doubling": partial(_sample_data_parallel, algorithm="halving-doubling"),
    "parameter-server": partial(_sample_data_parallel, algorithm="parameter-server"),
    "pipeline": _sample_pipeline,
    "pipeline-data": _sample_pipeline_data,
    "tensor-data": _sample_tensor_data,
}


def sample_predicted_rows(seed: int, num_plans: Count) -> list[StudyRow]:
    """Sample `num_plans` random plans, each with its predicted step time."""
    rows = iter_sampled_rows(seed, sample_plan, _STRATEGY_CYCLE, predict_row, _STEP_TIME_RANGE)
    return list(islice(rows, int(num_plans)))


def predict_row(sampled_plan: SampledPlan) -> StudyRow:
    """Predict a sampled plan."""
    job = _build_job_for_all_ranks(sampled_plan.tables)
    full_mesh_job = _build_job_for_all_ranks(with_full_mesh(sampled_plan.tables))
    return StudyRow(
        sampled_plan=sampled_plan,
        predicted_time=simulate_timeline(job, "event").step_time,
        extra_predictions={
            "alone_s": simulate_timeline(job, "analytical").step_time,
            "unshared_s": simulate_timeline(full_mesh_job, "event").step_time,
            "sent_bytes": expected_wire_bytes(job),
        },
    )


def with_full_mesh(plan: PlanTable) -> PlanTable:
    """Return the plan with a direct link between every pair of hosts."""
    network = plan["cluster"]["network"]
    link_keys = {name: network[name] for name in ("link", "bandwidth", "multipath")}
    cluster = {**plan["cluster"], "network": {**link_keys, "topology": "full"}}
    return {**plan, "cluster": cluster}


def _build_job_for_all_ranks(plan: PlanTable) -> Job:
    return build_job(resolve_plan(Plan.from_mapping(plan)), is_folded=False)


def measure_row(row: StudyRow, repeats: Count) -> StudyRow:
    """Run a plan for `repeats` timed steps and return its measured row."""
    result = run_timed(_build_job_for_all_ranks(row.sampled_plan.tables), repeats=repeats)
    metric_values = (round(result.wire_bytes), result.cpu_share, result.load)
    metrics = {
        name: round(value, 3) for name, value in zip(METRIC_NAMES, metric_values, strict=True)
    }
    return replace(row, measurement=StudyMeasurement(result.step_times, metrics))


def is_as_predicted(row: StudyRow) -> bool:
    """Return whether a run sent the predicted bytes, up to rounding to elements."""
    assert row.measurement is not None, "the plan must have run"
    predicted_bytes = row.extra_predictions["sent_bytes"]
    return bool(
        abs(row.measurement.metrics["measured_bytes"] - predicted_bytes) <= 1e-4 * predicted_bytes
    )


def format_report(rows: Sequence[StudyRow], seed: int) -> list[str]:
    """Format the results file. Rows that have not run have no measured time."""
    summary = {"profile": "gloo-emulated", **count_contended(rows)}
    title = "Random plans on emulated networks: predicted first, then run."
    return format_study(title, "study", seed, summary, rows)
