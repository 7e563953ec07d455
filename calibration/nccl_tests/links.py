"""`simulate calibrate --from-nccl-tests`: links fitted to a log, written as a profile.

The profile has all else from that of the device. Of the link that bounds the tests,
each protocol's latency and its share of the bandwidth move; what a step costs moves
only with logs of different numbers of ranks, which alone tell it from the rest.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from rehearsal.calibration.fitting.links import (
    LinkProblem,
    Numbers,
    fit_links,
)
from rehearsal.calibration.nccl_tests.log import Log, Row, read_log
from rehearsal.simulator.errors import Fault, PlanError
from rehearsal.simulator.interop.importing.machine import usual_machine
from rehearsal.simulator.planning.text.dumping import to_toml
from rehearsal.simulator.planning.text.files import read_text
from rehearsal.simulator.planning.text.overrides import parse_override
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.pricing.link_fits import link_fit
from rehearsal.simulator.process.writing import whole_file
from rehearsal.topologies.profile import LinkFit, Profile
from rehearsal.topologies.profile_file import load_profile
from rehearsal.topologies.profile_keys import FORMAT, LINK_OPTIONS, LINK_UNITS
from rehearsal.topologies.units import Ratio, format_quantity

Say = Callable[[str], None]

_FEWEST = 4  # sizes, of which every second is held out
_PER_NODE = 8
_BOUNDS: Mapping[str, tuple[str, str]] = {
    "efficiency": ("0.01", "1"),
    "start": ("0.5 us", "10 ms"),
}
_STEPS = {"hop": ("0.05 us", "1 ms")}
_DIGITS = 4
_ALGORITHMS = ("ring", "double-binary-tree", "nvls-tree")
_LOSS_SCALES = (0.1, 0.02)  # residuals beyond count linearly


def fit_log(
    paths: Sequence[Path],
    out: Path,
    changes: Sequence[str] = (),
    say: Say = lambda _: None,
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
        say: told where each log is taken to have been written.

    Raises:
        PlanError: a log has no table, or its cluster makes no sense.
    """
    plans: list[CollectivePlan] = []
    times: list[float] = []
    for path in paths:
        log = read_log(read_text(path))
        if not log.rows:
            problem = "has no row of nccl-tests: size, count, type, time and bandwidths"
            raise PlanError([Fault("file", problem, "", 1, 1)], str(path))
        template = _cluster(log, changes)
        say(f"{path.name}: {len(log.rows)} sizes on {_described(template)}")
        plans += [_plan(row, log, template) for row in log.rows]
        times += [row.time for row in log.rows]
    if len(plans) < _FEWEST:
        problem = f"has {len(plans)} sizes, and a fit needs {_FEWEST}"
        raise PlanError([Fault("file", problem, "", 1, 1)], str(paths[0]))
    problem_ = _problem(plans, np.array(times))
    seen, unseen = _part(problem_, 0), _part(problem_, 1)
    held_out = _errors(unseen, unseen.times(_fitted(seen)))
    before = _errors(unseen, unseen.times(unseen.first_values()))
    values = _fitted(problem_)
    with whole_file(out) as file:
        file.write_text(_text(problem_, values, held_out, paths), encoding="utf-8")
    return float(np.median(held_out)), float(np.median(before))


def _cluster(log: Log, changes: Sequence[str]) -> dict[str, Any]:
    """Table `cluster` of a log's plans."""
    device, link, adapters = usual_machine(log.device)
    nodes = log.nodes or -(-log.ranks // _PER_NODE)
    table: dict[str, Any] = {
        "device": device,
        "nodes": nodes,
        "devices_per_node": -(-log.ranks // nodes),
    }
    if nodes > 1:
        table["network"] = {"link": link, "adapters_per_node": adapters}
    for change in map(parse_override, changes):
        *path, name = change.key.split(".")
        if path[:1] != ["cluster"] or len(path) > 2:
            remedy = "only keys of [cluster] say where a test ran"
            fault = Fault(change.key, "is none of them", remedy, given=change.given)
            raise PlanError([fault], "the command line")
        inner = table if len(path) == 1 else table.setdefault(path[1], {})
        inner[name] = change.value
    return table


def _described(cluster: Mapping[str, Any]) -> str:
    """Where a log is taken to have been written."""
    nodes, device = cluster["nodes"], cluster["device"]
    place = f"{nodes} x {cluster['devices_per_node']} {device}"
    network = cluster.get("network")
    return f"{place}, {network.get('link')} between nodes" if network else place


def _plan(row: Row, log: Log, cluster: Mapping[str, Any]) -> CollectivePlan:
    collective = {
        "pattern": row.pattern,
        "size": f"{row.size:.0f} B",
        "ranks": log.ranks,
    }
    return CollectivePlan.from_mapping({"collective": collective, "cluster": cluster})


def _problem(plans: Sequence[CollectivePlan], times: Numbers) -> LinkProblem:
    """Fit of the link between nodes, or of that within one."""
    cluster = plans[0].build_cluster()
    link = cluster.network if cluster.num_nodes > 1 else cluster.fabric
    base = plans[0].cluster.profile or cluster.device.profile
    profile = load_profile(base)
    own = link_fit(link, profile)
    table: dict[str, Any] = {
        "base": base,
        "links": {link.name: _constants(own, is_first=True)},
    }
    bounds: dict[str, Any] = {}
    free = _BOUNDS
    if len({plan.num_ranks for plan in plans}) > 1:
        free = {**_BOUNDS, **_STEPS}
    further = _protocols(link.name, profile)
    if cluster.num_nodes > 1:
        further = {}  # of switches that add, which no library uses by itself
    if all(fit.algorithms and "ring" not in fit.algorithms for fit in further.values()):
        adds = cluster.num_nodes == 1 and link.has_sums
        further["second"] = _second(own, adds=adds)
    for protocol, fit in {"": own, **further}.items():
        path = f"links.{link.name}" + f".{protocol}" * bool(protocol)
        if protocol:
            table["links"][link.name][protocol] = _constants(fit)
        bounds |= {f"{path}.{name}": limits for name, limits in free.items()}
    return LinkProblem(
        name="links",
        table={**table, "basis": "", "bounds": bounds},
        plans=tuple(plans),
        measured=times,
    )


def _second(own: LinkFit, *, adds: bool) -> LinkFit:
    """First guess of a protocol for other sizes: two straight lines fit most tables."""
    return replace(
        own,
        protocol="second",
        efficiency=own.efficiency / 4,
        hop=own.hop / 4,
        algorithms=(*_ALGORITHMS, *("in-network",) * adds),
    )


def _protocols(link: str, profile: Profile) -> dict[str, LinkFit]:
    """Fits of a link's further protocols."""
    return {
        name.removeprefix(f"{link}."): fit
        for name, fit in profile.links.items()
        if name.startswith(f"{link}.")
    }


def _constants(fit: LinkFit, *, is_first: bool = False) -> dict[str, Any]:
    """Constants of a fit as a profile has them."""
    plain = LinkFit(efficiency=1.0, start=0.0, hop=0.0, transfer=0.0)
    table: dict[str, Any] = {
        name: format_quantity(getattr(fit, name), unit, _DIGITS)
        for name, unit in {**LINK_UNITS, **LINK_OPTIONS}.items()
        if name in LINK_UNITS or getattr(fit, name) != getattr(plain, name)
    }
    if fit.algorithms:
        table["algorithms"] = list(fit.algorithms)
    if is_first and fit.protocol != plain.protocol:
        table["protocol"] = fit.protocol
    return table


def _fitted(problem: LinkProblem) -> list[float]:
    """Constants that suit the rows, first all of them, then most of them well."""
    values = problem.first_values()
    for scale in _LOSS_SCALES:
        table = {**problem.filled(values), "loss_scale": scale}
        values = fit_links(replace(problem, table=table))
    return values


def _part(problem: LinkProblem, begin: int) -> LinkProblem:
    """Every second row of a problem."""
    rows = slice(begin, None, 2)
    return replace(problem, plans=problem.plans[rows], measured=problem.measured[rows])


def _errors(problem: LinkProblem, times: Numbers) -> Numbers:
    return np.abs(times / problem.measured - 1)


def _text(
    problem: LinkProblem,
    values: Sequence[float],
    held_out: Numbers,
    paths: Sequence[Path],
) -> str:
    """Profile as TOML text."""
    filled = problem.filled(values, _DIGITS)
    source = ", ".join(path.name for path in paths)
    count = len(problem.plans)
    errors = _errors(problem, problem.times(values))
    heading = (
        "Written by `simulate calibrate --from-nccl-tests`.",
        "A plan names this file in cluster.profile.",
    )
    record = {
        "rows": count,
        "on": source,
        "fitted": list(problem.moved),
        "median_error": round(float(np.median(errors)), _DIGITS),
        "held_out_median_error": round(float(np.median(held_out)), _DIGITS),
        "held_out_largest_error": round(float(np.max(held_out)), _DIGITS),
    }
    tables = {
        "format": FORMAT,
        "basis": f"links fitted to {count} sizes of {source}",
        "base": filled["base"],
        "links": filled["links"],
        "fit": record,
    }
    return to_toml(tables, heading)


def command(paths: Sequence[Path], out: Path, changes: Sequence[str]) -> None:
    """Fit links for the command line, and say how well they fit."""

    def say(line: str) -> None:
        sys.stderr.write(f"{line}\n")

    after, before = fit_log(paths, out, changes, say)
    say(
        f"on sizes left out of a fit, its median error is {after:.1%};"
        f" that of the device's own profile {before:.1%}"
    )
