"""`simulate calibrate --from-nccl-tests`: fit links to logs and write a profile.

The profile contains only links. Single-node logs determine the intra-node link. Multi-node logs
determine the network, the number of NICs in use and the ring step. Logs on several node counts also
determine the bus bandwidth by node count.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from rehearsal.calibration.nccl_tests.cluster_inference import describe_cluster, infer_cluster
from rehearsal.calibration.nccl_tests.log_parser import NcclTestLog, parse_nccl_log
from rehearsal.calibration.nccl_tests.protocol_fitting import (
    CollectiveSample,
    base_profile_name,
    bottleneck_link,
    relative_errors,
    required_line_rate_fraction,
    with_links,
)
from rehearsal.calibration.nccl_tests.site_fabric import fit_link_and_fabric
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.planning.shm_transport import HOST_MEMORY_LINK_NAME
from rehearsal.simulator.planning.text.file_reader import read_text
from rehearsal.simulator.planning.text.toml_writer import to_toml
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.process.atomic_write import atomic_write
from rehearsal.topologies.long_numbers import find_long_number
from rehearsal.topologies.profile import LinkFit, Profile
from rehearsal.topologies.profile_file import load_profile, parse_profile
from rehearsal.topologies.profile_schema import LINK_UNITS, format_version_for_links
from rehearsal.topologies.units import Ratio, format_quantity

LogFn = Callable[[str], None]

_MIN_SAMPLES = 4  # message sizes; every second one is held out
_REPORT_DIGITS = 4
_MAX_LINE_RATE_FRACTION: Ratio = 1.03  # above this, the assumed link must be wrong
_POOR_FIT_ERROR: Ratio = 0.25


def fit_log(
    paths: Sequence[Path], out: Path, overrides: Sequence[str] = (), report: LogFn = lambda _: None
) -> tuple[Ratio, Ratio]:
    """Fit links to nccl-tests logs and write the profile.

    Args:
        paths: The log files.
        out: The profile to write.
        overrides: Cluster keys that the logs do not state, such as
            `cluster.network.link=infiniband-hdr`.
        report: Receives the assumed cluster of each log and the errors of the fit.

    Returns:
        Two median errors on every second message size: that of a fit to the other sizes, and that
            of the device's built-in profile.

    Raises:
        PlanError: A log has no results, or its cluster is unknown or invalid.
    """
    samples = [sample for path in paths for sample in _read_samples(path, overrides, report)]
    if len(samples) < _MIN_SAMPLES:
        message = f"has {len(samples)} message sizes, but a fit needs at least {_MIN_SAMPLES}"
        raise _file_error(paths[0], message)
    base_name = base_profile_name(samples[0].plan)
    profile, test_samples = load_profile(base_name), samples[1::2]
    half_fit_profile = with_links(profile, fit_all_links(samples[::2], profile))
    held_out_errors, baseline_errors = (
        np.abs(relative_errors(test_samples, candidate))
        for candidate in (half_fit_profile, profile)
    )
    links = fit_all_links(samples, profile)
    log_names = ", ".join(path.name for path in paths)
    link_tables = format_link_tables(links)
    profile_sections = {
        "format": format_version_for_links(link_tables),
        "basis": f"links fitted to {len(samples)} sizes of {log_names}",
        "base": base_name,
        "links": link_tables,
    }
    # Report the errors of the rounded values that are written.
    fit_errors = relative_errors(samples, parse_profile(out.stem, profile_sections))
    fit_info = {
        "rows": len(samples),
        "on": log_names,
        "fitted": [f"links.{name}" for name in links],
        "median_error": round(float(np.median(np.abs(fit_errors))), _REPORT_DIGITS),
        "largest_error": round(float(np.abs(fit_errors).max()), _REPORT_DIGITS),
        "held_out_median_error": round(float(np.median(held_out_errors)), _REPORT_DIGITS),
        "held_out_largest_error": round(float(held_out_errors.max()), _REPORT_DIGITS),
    }
    heading = (
        "Written by `simulate calibrate --from-nccl-tests`.",
        "Set cluster.profile to this file to use it.",
    )
    with atomic_write(out) as file:
        file.write_text(to_toml(profile_sections | {"fit": fit_info}, heading), encoding="utf-8")
    for name, fit in links.items():
        if fit.nics < math.inf:
            report(f"{name}: {fit.nics:g} effective NIC{'s' * (fit.nics > 1)} per node")
        if fit.ring_step:
            report(f"{name}: a ring step takes at least {format_quantity(fit.ring_step, 's')}")
        for num_nodes, bandwidth in fit.bus_bandwidth:
            report(f"{name}: {format_quantity(bandwidth, 'B/s')} on {num_nodes} nodes")
    worst_index = int(np.abs(fit_errors).argmax())
    size = format_quantity(samples[worst_index].plan.collective.size, "B")
    report(
        f"the profile reproduces the log with a worst error of {fit_errors[worst_index]:+.1%}"
        f" (at {size}), and a median error of {fit_info['median_error']:.1%}"
    )
    if abs(fit_errors[worst_index]) > _POOR_FIT_ERROR:
        report(
            "warning: predictions near that message size will have a similar error;"
            " if the cluster described above is not yours, correct it with --set"
            " cluster.KEY=VALUE"
        )
    return float(np.median(held_out_errors)), float(np.median(baseline_errors))


def _read_samples(path: Path, overrides: Sequence[str], report: LogFn) -> list[CollectiveSample]:
    """Read a log's samples, and check that the assumed links can be that fast."""
    text = read_text(path)
    if number := find_long_number(text):
        issue = PlanIssue("file", number.problem, "", number.line, number.column)
        raise PlanError([issue], str(path))
    log = parse_nccl_log(text)
    if not log.rows:
        message = "has no nccl-tests result rows (size, count, type, time and bandwidths)"
        raise _file_error(path, message)
    cluster = infer_cluster(log, overrides, str(path))
    samples = _build_samples(log, cluster)
    report(f"{path.name}: {len(samples)} sizes on {describe_cluster(cluster)}")
    largest = max(samples, key=lambda sample: sample.plan.collective.size)
    link = bottleneck_link(largest.plan)
    if largest.plan.num_ranks == 1:
        message = "is from a single rank, so it measures no communication"
        raise _file_error(path, message, "run the test on two GPUs or more")
    line_rate_fraction = required_line_rate_fraction(
        largest, load_profile(base_profile_name(largest.plan))
    )
    if line_rate_fraction <= _MAX_LINE_RATE_FRACTION:
        return samples
    if link.name == HOST_MEMORY_LINK_NAME and "peer_to_peer" not in cluster:
        report(
            "the log is too fast for GPUs without peer-to-peer access; use this"
            " profile in plans with cluster.peer_to_peer = true"
        )
        return _build_samples(log, cluster | {"peer_to_peer": True})
    keys = "cluster.fabric"
    if "network" in cluster:
        keys = "cluster.network.link or cluster.network.nics_per_node"
    report(
        f"warning: the log shows {line_rate_fraction:.2f} times the line rate of the assumed"
        f" link, {link.name}; specify the actual links with --set {keys}"
    )
    return samples


def _file_error(path: Path, problem: str, hint: str = "") -> PlanError:
    return PlanError([PlanIssue("file", problem, hint, 1, 1)], str(path))


def _build_samples(log: NcclTestLog, cluster: Mapping[str, Any]) -> list[CollectiveSample]:
    ranks_key = {"ranks": log.num_ranks} if log.num_ranks else {}
    samples = []
    for row in log.rows:
        collective = {"pattern": row.pattern, "size": f"{row.size:.0f} B", **ranks_key}
        plan_sections = {"collective": collective, "cluster": cluster}
        samples.append(CollectiveSample(CollectivePlan.from_mapping(plan_sections), row.time))
    return samples


def fit_all_links(samples: Sequence[CollectiveSample], profile: Profile) -> dict[str, LinkFit]:
    """Fit every link, intra-node links first because the others depend on them."""
    samples_by_link: dict[str, list[CollectiveSample]] = {}
    for sample in sorted(samples, key=lambda sample: sample.plan.cluster.nodes):
        samples_by_link.setdefault(bottleneck_link(sample.plan).name, []).append(sample)
    links: dict[str, LinkFit] = {}
    for link_samples in samples_by_link.values():
        links |= fit_link_and_fabric(link_samples, with_links(profile, links))
    return links


def format_link_tables(links: Mapping[str, LinkFit]) -> dict[str, Any]:
    """Format fitted link constants as the `[links]` section of a calibration profile."""
    link_sections: dict[str, Any] = {}
    for name, fit in links.items():
        link, _, protocol = name.partition(".")
        link_constants: dict[str, Any] = {
            key: format_quantity(getattr(fit, key), unit, _REPORT_DIGITS)
            for key, unit in LINK_UNITS.items()
        }
        link_constants["algorithms"] = list(fit.algorithms)
        if fit.nics < math.inf:
            link_constants["nics"] = f"{fit.nics:g}"
        if fit.ring_step:
            link_constants["ring_step"] = format_quantity(fit.ring_step, "s", _REPORT_DIGITS)
        if fit.bus_bandwidth:
            link_constants["bus_bandwidth"] = {
                str(num_nodes): format_quantity(bandwidth, "B/s", _REPORT_DIGITS)
                for num_nodes, bandwidth in fit.bus_bandwidth
            }
        if protocol:
            link_sections[link][protocol] = link_constants
        else:
            link_sections[link] = link_constants | {"protocol": fit.protocol}
    return link_sections


def command(paths: Sequence[Path], out: Path, overrides: Sequence[str]) -> None:
    """Fit links to nccl-tests logs, write the profile and print the errors to stderr."""

    def report(line: str) -> None:
        sys.stderr.write(f"{line}\n")

    fitted_error, baseline_error = fit_log(paths, out, overrides, report)
    report(
        f"median error on held-out message sizes: {fitted_error:.1%} with this fit, "
        f"{baseline_error:.1%} with the device's built-in profile"
    )
