"""Fits of NVLink's protocols, and a check of all-reduce between nodes."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from rehearsal.calibration.fitting.microbenchmarks.kernels import AICONFIGURATOR
from rehearsal.calibration.fitting.microbenchmarks.problem import (
    MICROSECOND,
    Numbers,
    Problem,
    Range,
    Row,
    Values,
    column,
    fit,
    grouped,
    held_out,
    range_in,
    read_rows,
)
from rehearsal.simulator.pricing.pricer import Pricer
from rehearsal.simulator.primitives.mesh import Degrees
from rehearsal.simulator.primitives.workload import Message
from rehearsal.topologies.catalogue import device, link
from rehearsal.topologies.hardware import Cluster
from rehearsal.topologies.kernel_rates import with_fields
from rehearsal.topologies.profile import LinkFit, Profile
from rehearsal.topologies.profile_file import load_profile
from rehearsal.topologies.units import parse_quantity

_PER_NODE = 8
_SCORED_FROM = parse_quantity("1 MiB", "B")  # training's collectives are no smaller
_OWN_PART = Range(0.5, 0.01, 2.0)
# Start [us], hop [us] and efficiency before the fit. Hops are NCCL's own (NVIDIA/nccl
# v2.30.7, src/graph/tuning.cc); LL sends as many flags as data.
_PROTOCOLS = {
    "simple": (20, 3.4, 0.8),
    "ll128": (14, 1.9, 0.65),
    "ll": (6.6, 0.6, 0.3),
    "nvls": (25, 3.4, 0.6),
    "all-to-all": (10, 0.6, 0.7),
}
# Groups of up to eight cannot tell start from hops, so no hop may exceed NCCL's or
# this: a ring of hundreds would multiply the mistake.
_LEAST_HOP_BOUND = 1.5
_SERVED = {"ll": "ring", "ll128": "ring", "nvls": "in-network", "all-to-all": "all-to-all"}
_NETWORK = {"efficiency": Range(0.9, 0.3, 1.0)}


def _pricer(name: str, profile: Profile, ranks: int, algorithm: str) -> Pricer:
    board = device(name)
    per_node = min(ranks, _PER_NODE)
    cluster = Cluster(
        device=board,
        num_nodes=ranks // per_node,
        devices_per_node=per_node,
        fabric=link(board.fabric),
        network=link(board.network),
        adapters_per_node=per_node,
    )
    degrees = Degrees(tensor=1, data=ranks, pipeline=1)
    return Pricer(cluster, profile, board.peak["bf16"], degrees, algorithm)


def _times(name: str, rows: Sequence[Row], algorithm: str, profile: Profile, _: Values) -> Numbers:
    """Times of collectives as a plan's are priced [s]."""
    profile = replace(profile, algorithms=load_profile(device(name).profile).algorithms)
    times = np.empty(len(rows))
    kinds = [(row["pattern"], row["ranks"]) for row in rows]
    for (pattern, ranks), own in grouped(rows, "pattern", "ranks").items():
        pricer = _pricer(name, profile, int(ranks), algorithm)
        times[[kind == (pattern, ranks) for kind in kinds]] = [
            pricer.message_time(Message("", pattern, "data", size))  # type: ignore[arg-type]  # a pattern
            for size in column(own, "bytes").tolist()
        ]
    return times


def _link_tables(fabric: str, values: Values) -> dict[str, dict[str, Any]]:
    """Fields of a `LinkFit` for each protocol among fitted values."""
    tables = {}
    for protocol in _PROTOCOLS:
        prefix = f"{protocol}."
        table: dict[str, Any] = {
            key.removeprefix(prefix): value
            for key, value in values.items()
            if key.startswith(prefix)
        }
        if not table:
            continue
        if protocol != "nvls":
            table.setdefault("own_part", values["own_part"])
        if protocol in _SERVED:
            table |= {"algorithms": (_SERVED[protocol],), "protocol": protocol}
        # A send is an all-to-all of two ranks.
        table["transfer"] = float(f"{values['all-to-all.start'] + values['all-to-all.hop']:.4g}")
        tables[fabric if protocol == "simple" else f"{fabric}.{protocol}"] = table
    return tables


def _nvlink_rows(folder: Path) -> dict[str, list[Row]]:
    table = grouped(read_rows(folder / "nccl-one-node.csv"), "device")
    return {
        name: rows for (name,), rows in table.items() if link(device(name).fabric).kind == "nvlink"
    }


def _split(rows: Sequence[Row]) -> Any:
    return held_out(rows, "pattern", "ranks", "bytes")


def fit_nvlink(folder: Path) -> Iterator[tuple[str, Mapping[str, Any]]]:
    """The section `links` of each device; devices with the same NVLink share a fit."""
    measured = _nvlink_rows(folder)
    for fabric in sorted({device(name).fabric for name in measured}):
        names = [name for name in measured if device(name).fabric == fabric]
        rows = [row for name in names for row in measured[name]]
        rows = [row for row, is_out in zip(rows, _split(rows), strict=True) if not is_out]
        base = load_profile(device(names[0]).profile)
        ranges = {"own_part": _OWN_PART, "all-to-all.own_part": _OWN_PART}
        for protocol, (start, hop, efficiency) in _PROTOCOLS.items():
            if protocol != "nvls" or "in-network" in base.algorithms:
                ranges |= {
                    f"{protocol}.start": range_in("us", start, 1, 200),
                    f"{protocol}.hop": range_in("us", hop, 0.1, max(hop, _LEAST_HOP_BOUND)),
                    f"{protocol}.efficiency": Range(efficiency, 0.05, 0.95),
                }
        values = fit(ranges, partial(_ratios, names[0], rows, base))
        for name in names:
            yield name, {"source": AICONFIGURATOR, **_link_tables(fabric, values)}


def _ratios(name: str, rows: Sequence[Row], base: Profile, values: Values) -> Numbers:
    tables = _link_tables(device(name).fabric, values)
    links = {key: LinkFit(**table) for key, table in tables.items()}
    times = _times(name, rows, "auto", with_fields(base, {"links": links}), {})
    ratios: Numbers = times / (column(rows, "time_us") * MICROSECOND)
    return ratios


def _scored(name: str, label: str, rows: Sequence[Row], algorithm: str) -> Problem:
    rows = [row for row in rows if int(row["bytes"]) >= _SCORED_FROM]
    predict = partial(_times, name, rows, algorithm)
    times = column(rows, "time_us") * MICROSECOND
    return Problem(name, "", label, "", {}, {}, predict, times, _split(rows))


def collectives(folder: Path) -> Iterator[Problem]:
    """Collectives from 1 MiB, to be scored.

    The efficiency of a network belongs to its site, so Echo's is fitted and not kept.
    """
    for name, rows in _nvlink_rows(folder).items():
        yield _scored(name, "NVLink collectives", rows, "auto")
    for (name,), rows in grouped(read_rows(folder / "nccl-a100-nodes.csv"), "device").items():
        inside = [row for row in rows if int(row["ranks"]) <= _PER_NODE]
        between = [row for row in rows if int(row["ranks"]) > _PER_NODE]
        for problem in (
            _scored(name, "Echo all-reduce, one node", inside, "auto"),
            _scored(name, "Echo all-reduce, 2-16 nodes", between, "auto"),
            _scored(name, "Echo 2-16 nodes as a tree", between, "double-binary-tree"),
        ):
            yield problem._replace(is_held_out=np.ones_like(problem.is_held_out))
        tree = _scored(name, "Echo as a tree, network fitted", between, "double-binary-tree")
        yield tree._replace(setup=_NETWORK, times=partial(_on_network, tree))


def _on_network(problem: Problem, profile: Profile, values: Values) -> Any:
    """Times of a problem with another efficiency of the network."""
    name = device(problem.device).network
    links = {name: replace(profile.links[name], efficiency=values["efficiency"])}
    return problem.times(with_fields(profile, {"links": links}), values)
