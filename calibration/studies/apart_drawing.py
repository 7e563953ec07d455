"""Plans drawn at random whose workers are apart: schemes, graphs, rates and periods.

A step is stated and waited for; the network that is trained is small, so that its real
gradients fit into that time. Steps are long, so that a scheduler with other work to do
adds little to them.
"""

from __future__ import annotations

from collections.abc import Callable
from math import sqrt
from random import Random

from rehearsal.calibration.studies.networks import TOPOLOGIES, drawn_network
from rehearsal.calibration.studies.rows import Drawn, Keys
from rehearsal.topologies.units import format_quantity

_ELEMENT = 4  # bytes of fp32
_LAYERS = 3
_MOST_OF_ALL = 300  # Mbit/s that all hosts together may send


def draw(rng: Random, kind: str) -> Drawn:
    """A plan of a scheme; some cannot be built, and are to be drawn again."""
    topology = rng.choice((*TOPOLOGIES, "switch"))
    hosts = rng.randrange(3, 6)
    network = drawn_network(rng, topology, hosts, _MOST_OF_ALL)
    step = rng.uniform(0.25, 0.5)
    keys = _SCHEMES[kind](rng, hosts)
    # The more rarely workers exchange, the more they send at once.
    size = network.bytes_in(rng.uniform(0.15, 0.6) * step * sqrt(keys.get("period", 1)))
    width = max(32, 8 * round(sqrt(size / _ELEMENT / _LAYERS) / 8))
    cluster: Keys = {
        "device": "gtx-580",
        "profile": "gloo-emulated",
        "nodes": hosts,
        "network": network.keys,
    }
    if rng.random() < 0.5:
        cluster["jitter"] = rng.choice((0.05, 0.1, 0.2))
    if rng.random() < 0.25:
        slowest = {"nodes": [hosts - 1], "slowdown": round(rng.uniform(1.2, 2), 2)}
        cluster["stragglers"] = [slowest]
    plan = {
        "model": {"family": "mlp", "widths": [width] * (_LAYERS + 1)},
        "batch": {"global": keys.get("portions", hosts), "micro": 1},
        "training": {"precision": "fp32", "optimizer": "sgd"},
        "synchronization": {"scheme": kind, **keys},
        "device_step": {"time": format_quantity(step, "s")},
        "cluster": cluster,
    }
    return Drawn(f"{kind} on {topology} of {hosts}", kind, plan)


def _servers(rng: Random, hosts: int) -> Keys:
    return {"servers": rng.choice((1, 2, hosts))}


def _downpour(rng: Random, hosts: int) -> Keys:
    periods = {"n_push": rng.randrange(1, 4), "n_fetch": rng.randrange(1, 4)}
    return _servers(rng, hosts) | periods


def _sandblaster(rng: Random, hosts: int) -> Keys:
    portions = hosts * rng.randrange(2, 5)
    return _servers(rng, hosts) | {
        "portions": portions,
        "backup_portions": rng.randrange(2),
        "n_push": rng.randrange(1, 3),
    }


def _asynchronous_diloco(rng: Random, hosts: int) -> Keys:
    quorum = {"period": rng.randrange(2, 6), "quorum": rng.randrange(1, hosts)}
    return _servers(rng, hosts) | quorum


def _means(rng: Random, _: int) -> Keys:
    return {"period": rng.randrange(2, 8)}


def _fragments(rng: Random, _: int) -> Keys:
    fragments = rng.randrange(1, 4)
    return {"period": 2 * fragments, "fragments": fragments}


def _neighbors(rng: Random, _: int) -> Keys:
    return {"neighbors": rng.choice(("ring", "complete"))}


_SCHEMES: dict[str, Callable[[Random, int], Keys]] = {
    "asynchronous": _servers,
    "local-sgd": _means,
    "gossip": _neighbors,
    "elastic-averaging": lambda rng, hosts: _servers(rng, hosts) | _means(rng, hosts),
    "stale-synchronous": lambda rng, hosts: _servers(rng, hosts) | {"bound": rng.randrange(4)},
    "downpour": _downpour,
    "diloco": _fragments,
    "sandblaster": _sandblaster,
    "backup-workers": lambda rng, hosts: _servers(rng, hosts) | {"backups": 1},
    "asynchronous-diloco": _asynchronous_diloco,
    "ad-psgd": lambda rng, hosts: (
        _neighbors(rng, hosts) | {"scheme": "gossip", "exchange": "ad-psgd"}
    ),
}
KINDS = tuple(_SCHEMES)
