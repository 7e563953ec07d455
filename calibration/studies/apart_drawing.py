"""Plans drawn at random whose workers are apart: schemes, graphs, rates and periods.

A step is stated and waited for; the network that is trained is small, so that its real
gradients fit into that time. Steps are long, so that a scheduler with other work to do
adds little to them.
"""

from __future__ import annotations

from collections.abc import Callable
from math import sqrt
from random import Random

from rehearsal.calibration.studies.networks import TOPOLOGIES, sample_network
from rehearsal.calibration.studies.rows import PlanTable, SampledPlan
from rehearsal.topologies.units import format_quantity

_FP32_BYTES = 4
_NUM_LAYERS = 3
_MAX_TOTAL_MBPS = 300  # summed over all hosts


def sample_plan(rng: Random, scheme: str) -> SampledPlan:
    """Sample a plan for a scheme. It may be invalid, and must then be resampled."""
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


def _sample_servers(rng: Random, num_hosts: int) -> PlanTable:
    return {"servers": rng.choice((1, 2, num_hosts))}


def _sample_downpour(rng: Random, num_hosts: int) -> PlanTable:
    periods = {"n_push": rng.randrange(1, 4), "n_fetch": rng.randrange(1, 4)}
    return _sample_servers(rng, num_hosts) | periods


def _sample_sandblaster(rng: Random, num_hosts: int) -> PlanTable:
    num_portions = num_hosts * rng.randrange(2, 5)
    return _sample_servers(rng, num_hosts) | {
        "portions": num_portions,
        "backup_portions": rng.randrange(2),
        "n_push": rng.randrange(1, 3),
    }


def _sample_async_diloco(rng: Random, num_hosts: int) -> PlanTable:
    quorum_keys = {"period": rng.randrange(2, 6), "quorum": rng.randrange(1, num_hosts)}
    return _sample_servers(rng, num_hosts) | quorum_keys


def _sample_period(rng: Random, _: int) -> PlanTable:
    return {"period": rng.randrange(2, 8)}


def _sample_diloco(rng: Random, _: int) -> PlanTable:
    num_fragments = rng.randrange(1, 4)
    return {"period": 2 * num_fragments, "fragments": num_fragments}


def _sample_neighbors(rng: Random, _: int) -> PlanTable:
    return {"neighbors": rng.choice(("ring", "complete"))}


_SCHEME_SAMPLERS: dict[str, Callable[[Random, int], PlanTable]] = {
    "asynchronous": _sample_servers,
    "local-sgd": _sample_period,
    "gossip": _sample_neighbors,
    "elastic-averaging": lambda rng, num_hosts: (
        _sample_servers(rng, num_hosts) | _sample_period(rng, num_hosts)
    ),
    "stale-synchronous": lambda rng, num_hosts: (
        _sample_servers(rng, num_hosts) | {"bound": rng.randrange(4)}
    ),
    "downpour": _sample_downpour,
    "diloco": _sample_diloco,
    "sandblaster": _sample_sandblaster,
    "backup-workers": lambda rng, num_hosts: _sample_servers(rng, num_hosts) | {"backups": 1},
    "asynchronous-diloco": _sample_async_diloco,
    "ad-psgd": lambda rng, num_hosts: (
        _sample_neighbors(rng, num_hosts) | {"scheme": "gossip", "exchange": "ad-psgd"}
    ),
}
SCHEME_NAMES = tuple(_SCHEME_SAMPLERS)
