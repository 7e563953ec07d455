"""The link constants of a machine profile, fitted to its timed exchanges."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np

from rehearsal.calibration.fitting.links import LinkProblem, fit_links
from rehearsal.calibration.machine.links import Group, Row
from rehearsal.calibration.machine.sweep import Say
from rehearsal.calibration.nccl_tests.cluster import cluster_of, known_device
from rehearsal.calibration.nccl_tests.links import fitted_links, link_tables
from rehearsal.calibration.nccl_tests.log import Log
from rehearsal.calibration.nccl_tests.protocols import Sample, errors, link_of
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.topologies.profile_file import load_profile
from rehearsal.topologies.units import Ratio, Seconds, format_quantity

Table = dict[str, Any]

LOOPBACK = "loopback"
_STAND_IN = "a100-pcie-80gb"  # for a device outside the catalogue; only its links count
_CPU_LINKS = (
    f"cluster.fabric={LOOPBACK}",
    "cluster.network.link=ethernet-100",
    "cluster.network.adapters_per_node=1",
)
_DIGITS = 4
_POOR: Ratio = 0.25
_BOUNDS = {"efficiency": ["0.001", "1"], "start": ["1 us", "5 ms"], "hop": ["1 us", "5 ms"]}


def assumed_cluster(gpu: str | None, groups: Sequence[Group], changes: Sequence[str] = ()) -> Table:
    """Table `cluster` with the links that the measured ranks are assumed to have.

    Args:
        gpu: as the driver names it; None for CPUs.
        groups: that are timed.
        changes: from the command line, such as `cluster.network.link=roce-200`.

    Raises:
        PlanError: the changes describe no cluster.
    """
    ranks, nodes = (len(groups[-1].ranks), groups[-1].nodes) if groups else (1, 1)
    device = f"cluster.device={known_device(gpu or '') or _STAND_IN}"
    links = () if gpu else _CPU_LINKS[: None if nodes > 1 else 1]
    source = "the command line"
    cluster = cluster_of(Log((), ranks, nodes, ""), (device, *links, *changes), source)
    _plan("all-reduce", 1, cluster).build_cluster()
    return cluster


def device_links(cluster: Table) -> Table:
    """Keys of a profile's `[device]` that give plans these links by default."""
    built = _plan("all-reduce", 1, cluster).build_cluster()
    device, keys = built.device, {}
    if built.fabric.name != LOOPBACK:
        names = ("host", "pcie", "network", "adapters_per_device", "nvlink_domain")
        keys = {name: value for name in names if (value := getattr(device, name))}
        keys["peer_to_peer"] = cluster.get("peer_to_peer", device.peer_to_peer)
    if built.num_nodes > 1:
        nics = built.adapters_per_node / built.devices_per_node
        keys |= {"network": built.network.name, "adapters_per_device": nics}
    return {"fabric": cluster.get("fabric", device.fabric), **keys}


def fitted_tables(rows: Sequence[Row], cluster: Table, text: str, say: Say) -> Table:
    """Constants of the link that the rows of one group crossed.

    Args:
        rows: of one group.
        cluster: from `assumed_cluster`.
        text: of the profile so far, with the fit within a node before that between.
        say: told how well the fit reproduces the rows.
    """
    nodes = rows[0].nodes
    if nodes == 1 and cluster.get("fabric") == LOOPBACK:
        return {LOOPBACK: fitted(rows)}
    with TemporaryDirectory(prefix="rehearsal-") as folder:
        # The fit is made under the very profile that it will be used with.
        path = Path(folder, "machine.toml")
        path.write_text(text, encoding="utf-8")
        own = {k: v for k, v in cluster.items() if nodes > 1 or k != "network"}
        own |= {"device": str(path), "nodes": nodes}
        samples = [
            Sample(_plan(row.pattern, row.size, own), row.time)
            for row in rows
            if row.pattern != "send"
        ]
        profile = load_profile(str(path))
        fits = {
            name: replace(fit, transfer=_latency(rows))
            for name, fit in fitted_links(samples, profile).items()
        }
        off = np.abs(errors(samples, replace(profile, links={**profile.links, **fits})))
        link = link_of(samples[0].plan).name
    say(f"{link} fit: median error {np.median(off):.1%}, worst {off.max():.1%}")
    if np.median(off) > _POOR:
        key = "network.link" if nodes > 1 else "fabric"
        say(f"warning: if the link is not {link}, name it with --set cluster.{key}=NAME")
    return link_tables(fits)


def fitted(rows: Sequence[Row]) -> dict[str, str]:
    """Constants of loopback: collectives by the all-reduce, transfers by sends."""
    sums = [row for row in rows if row.pattern == "all-reduce"]
    first = {
        "efficiency": "0.3",
        "start": "50 us",
        "hop": "50 us",
        "transfer": format_quantity(_latency(rows), "s", _DIGITS),
    }
    table = {
        "base": "generic",
        "basis": "a send and receive between two processes",
        "links": {LOOPBACK: first},
        "bounds": {f"links.loopback.{name}": given for name, given in _BOUNDS.items()},
    }
    node = {"device": _STAND_IN, "devices_per_node": rows[0].ranks, "fabric": LOOPBACK}
    plans = tuple(_plan(row.pattern, row.size, node) for row in sums)
    problem = LinkProblem(LOOPBACK, table, plans, np.array([r.time for r in sums]))
    filled = problem.filled(fit_links(problem), _DIGITS)
    constants: dict[str, str] = filled["links"][LOOPBACK]
    return constants


def _latency(rows: Sequence[Row]) -> Seconds:
    """Time of the smallest send."""
    return min((row for row in rows if row.pattern == "send"), key=lambda r: r.size).time


def _plan(pattern: str, size: int, cluster: Mapping[str, Any]) -> CollectivePlan:
    collective = {"pattern": pattern, "size": f"{size} B"}
    return CollectivePlan.from_mapping({"collective": collective, "cluster": cluster})
