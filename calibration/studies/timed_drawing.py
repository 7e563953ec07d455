"""Plans drawn at random: graphs, rates, splits and sizes for a study.

Sizes follow from times: what a plan sends is drawn as seconds on its links, so that a
step takes about a second whatever the rate.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from math import sqrt
from random import Random
from typing import Any

from rehearsal.calibration.studies.networks import (
    TOPOLOGIES,
    SampledNetwork,
    sample_network,
    traffic_factor,
)
from rehearsal.calibration.studies.rows import PlanTable, SampledPlan
from rehearsal.topologies.units import Bytes, parse_quantity

_FP32_BYTES = 4
_FLOP_RATE = parse_quantity("1 TFLOP/s", "FLOP/s")  # roughly a GTX 580; only used to choose sizes
_MAX_TOTAL_MBPS = 2_400  # summed over all hosts; see the `capacity` study


def sample_plan(rng: Random, layout: str) -> SampledPlan:
    """Sample a plan for a layout. It may be invalid, and must then be resampled."""
    topology = rng.choice(TOPOLOGIES)
    num_hosts = rng.choice((4, 6, 8) if layout == "pipeline" else (4, 5, 6, 8, 9, 10, 12))
    if layout in {"pipeline-data", "tensor-data"}:
        num_hosts = rng.choice((4, 6, 8, 10, 12))
    network = sample_network(rng, topology, int(num_hosts), _MAX_TOTAL_MBPS)
    plan = _LAYOUT_SAMPLERS[layout](rng, network)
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
    return _sample_pipeline_tables(rng, network, num_stages=int(network.num_hosts), dp_size=1)


def _sample_pipeline_data(rng: Random, network: SampledNetwork) -> PlanTable:
    """Sample several data-parallel pipelines."""
    num_hosts = int(network.num_hosts)
    num_stages = rng.choice([p for p in (2, 3, 4) if num_hosts % p == 0 and num_hosts // p > 1])
    return _sample_pipeline_tables(
        rng, network, num_stages=num_stages, dp_size=num_hosts // num_stages
    )


def _sample_pipeline_tables(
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


_LAYOUT_SAMPLERS: dict[str, Callable[[Random, SampledNetwork], PlanTable]] = {
    "ring": partial(_sample_data_parallel, algorithm="ring"),
    "tree": partial(_sample_data_parallel, algorithm="tree"),
    "halving-doubling": partial(_sample_data_parallel, algorithm="halving-doubling"),
    "parameter-server": partial(_sample_data_parallel, algorithm="parameter-server"),
    "pipeline": _sample_pipeline,
    "pipeline-data": _sample_pipeline_data,
    "tensor-data": _sample_tensor_data,
}
