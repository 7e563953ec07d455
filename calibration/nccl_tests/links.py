"""`simulate calibrate --from-nccl-tests`: links fitted to a log, written as a profile.

The profile holds links and nothing else. Logs of one node fit the link inside nodes,
logs of several the network and the number of NICs that carry traffic.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from rehearsal.calibration.nccl_tests.cluster import cluster_of, described
from rehearsal.calibration.nccl_tests.log import Log, read_log
from rehearsal.calibration.nccl_tests.protocols import (
    Sample,
    errors,
    fit_link,
    link_of,
    needed_share,
)
from rehearsal.simulator.errors import Fault, PlanError
from rehearsal.simulator.planning.host_memory import HOST_MEMORY
from rehearsal.simulator.planning.text.dumping import to_toml
from rehearsal.simulator.planning.text.files import read_text
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.process.writing import whole_file
from rehearsal.topologies.profile import LinkFit, Profile
from rehearsal.topologies.profile_file import load_profile, parse_profile
from rehearsal.topologies.profile_keys import FORMAT, LINK_UNITS
from rehearsal.topologies.units import Ratio, format_quantity

Say = Callable[[str], None]

_FEWEST = 4  # sizes, of which every second is held out
_DIGITS = 4
_FASTER: Ratio = 1.03  # than a link's line rate, which no fit reaches
_POOR: Ratio = 0.25


def fit_log(
    paths: Sequence[Path], out: Path, changes: Sequence[str] = (), say: Say = lambda _: None
) -> tuple[Ratio, Ratio]:
    """Fit links to logs and write the profile.

    Returns:
        Median error on sizes that a fit to every second one did not see, and that of
        the device's own profile on the same [1].

    Args:
        paths: of the logs.
        out: file of the profile.
        changes: of the cluster, where logs do not say it, such as
            `cluster.network.link=infiniband-hdr`.
        say: told where each log is taken to have been written, and how well it fits.

    Raises:
        PlanError: a log has no table, or its cluster is unknown or makes no sense.
    """
    samples = [each for path in paths for each in _read(path, changes, say)]
    if len(samples) < _FEWEST:
        problem = f"has {len(samples)} message sizes, but a fit needs at least {_FEWEST}"
        raise PlanError([Fault("file", problem, "", 1, 1)], str(paths[0]))
    base = _base(samples[0].plan)
    profile, unseen = load_profile(base), samples[1::2]
    halved = _with(profile, fitted_links(samples[::2], profile))
    held_out, before = (np.abs(errors(unseen, each)) for each in (halved, profile))
    links = fitted_links(samples, profile)
    source = ", ".join(path.name for path in paths)
    tables = {
        "format": FORMAT,
        "basis": f"links fitted to {len(samples)} sizes of {source}",
        "base": base,
        "links": link_tables(links),
    }
    # Errors are those of the file, with its rounded numbers.
    off = errors(samples, parse_profile(out.stem, tables))
    record = {
        "rows": len(samples),
        "on": source,
        "fitted": [f"links.{name}" for name in links],
        "median_error": round(float(np.median(np.abs(off))), _DIGITS),
        "largest_error": round(float(np.abs(off).max()), _DIGITS),
        "held_out_median_error": round(float(np.median(held_out)), _DIGITS),
        "held_out_largest_error": round(float(held_out.max()), _DIGITS),
    }
    heading = (
        "Written by `simulate calibrate --from-nccl-tests`.",
        "Set cluster.profile to this file to use it.",
    )
    with whole_file(out) as file:
        file.write_text(to_toml(tables | {"fit": record}, heading), encoding="utf-8")
    for name, fit in links.items():
        if fit.nics < math.inf:
            say(f"{name}: {fit.nics:g} effective NIC{'s' * (fit.nics > 1)} per node")
    worst = int(np.abs(off).argmax())
    size = format_quantity(samples[worst].plan.collective.size, "B")
    say(
        f"the profile reproduces the log with a worst error of {off[worst]:+.1%}"
        f" (at {size}), and a median error of {record['median_error']:.1%}"
    )
    if abs(off[worst]) > _POOR:
        say(
            "warning: predictions near that message size will have a similar error;"
            " if the cluster described above is not yours, correct it with --set"
            " cluster.KEY=VALUE"
        )
    return float(np.median(held_out)), float(np.median(before))


def _read(path: Path, changes: Sequence[str], say: Say) -> list[Sample]:
    """Rows of a log as plans, on a cluster whose links can be as fast."""
    log = read_log(read_text(path))
    if not log.rows:
        problem = "has no nccl-tests result rows (size, count, type, time and bandwidths)"
        raise PlanError([Fault("file", problem, "", 1, 1)], str(path))
    cluster = cluster_of(log, changes, str(path))
    samples = _samples(log, cluster)
    say(f"{path.name}: {len(samples)} sizes on {described(cluster)}")
    longest = max(samples, key=lambda sample: sample.plan.collective.size)
    link = link_of(longest.plan)
    if longest.plan.num_ranks == 1:
        problem = "is from a single rank, so it measures no communication"
        fault = Fault("file", problem, "run the test on two GPUs or more", 1, 1)
        raise PlanError([fault], str(path))
    needed = needed_share(longest, load_profile(_base(longest.plan)))
    if needed <= _FASTER:
        return samples
    if link.name == HOST_MEMORY and "peer_to_peer" not in cluster:
        say(
            "the log is too fast for GPUs without peer-to-peer access; use this"
            " profile in plans with cluster.peer_to_peer = true"
        )
        return _samples(log, cluster | {"peer_to_peer": True})
    keys = "cluster.fabric"
    if "network" in cluster:
        keys = "cluster.network.link or cluster.network.adapters_per_node"
    say(
        f"warning: the log shows {needed:.2f} times the line rate of the assumed"
        f" link, {link.name}; specify the actual links with --set {keys}"
    )
    return samples


def _base(plan: CollectivePlan) -> str:
    return plan.cluster.profile or plan.build_cluster().device.profile


def _samples(log: Log, cluster: Mapping[str, Any]) -> list[Sample]:
    ranks = {"ranks": log.ranks} if log.ranks else {}
    samples = []
    for row in log.rows:
        collective = {"pattern": row.pattern, "size": f"{row.size:.0f} B", **ranks}
        tables = {"collective": collective, "cluster": cluster}
        samples.append(Sample(CollectivePlan.from_mapping(tables), row.time))
    return samples


def fitted_links(samples: Sequence[Sample], profile: Profile) -> dict[str, LinkFit]:
    """Fits of all links; first those inside nodes, which the others depend on."""
    by_link: dict[str, list[Sample]] = {}
    for sample in sorted(samples, key=lambda sample: sample.plan.cluster.nodes):
        by_link.setdefault(link_of(sample.plan).name, []).append(sample)
    links: dict[str, LinkFit] = {}
    for rows in by_link.values():
        links |= fit_link(rows, _with(profile, links))
    return links


def _with(profile: Profile, links: Mapping[str, LinkFit]) -> Profile:
    return replace(profile, links={**profile.links, **links})


def link_tables(links: Mapping[str, LinkFit]) -> dict[str, Any]:
    """Fits as the table `links` of a profile."""
    tables: dict[str, Any] = {}
    for name, fit in links.items():
        link, _, protocol = name.partition(".")
        table: dict[str, Any] = {
            key: format_quantity(getattr(fit, key), unit, _DIGITS)
            for key, unit in LINK_UNITS.items()
        }
        table["algorithms"] = list(fit.algorithms)
        if fit.nics < math.inf:
            table["nics"] = f"{fit.nics:g}"
        if protocol:
            tables[link][protocol] = table
        else:
            tables[link] = table | {"protocol": fit.protocol}
    return tables


def command(paths: Sequence[Path], out: Path, changes: Sequence[str]) -> None:
    """Fit links for the command line, and say how well they fit."""

    def say(line: str) -> None:
        sys.stderr.write(f"{line}\n")

    after, before = fit_log(paths, out, changes, say)
    say(
        f"median error on held-out message sizes: {after:.1%} with this fit, "
        f"{before:.1%} with the device's built-in profile"
    )
