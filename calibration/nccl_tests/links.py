"""`simulate calibrate --from-nccl-tests`: fit links to logs and write a profile.

The profile contains only links. Single-node logs determine the intra-node link. Multi-node logs
determine the network, the number of NICs in use and the ring step. Logs on several node counts also
determine the bus bandwidth by node count.

Runs with equal groups (`NCCL_TESTS_SPLIT`) count as one group with its share of the NICs, and
repeated runs by their median. The worst error of a fit is usually at a size where NCCL changes its
algorithm.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

import click
import numpy as np

from rehearsal.calibration.nccl_tests.cluster_inference import describe_cluster, infer_cluster
from rehearsal.calibration.nccl_tests.collective_sample import CollectiveSample
from rehearsal.calibration.nccl_tests.log_parser import (
    NcclBenchmark,
    find_long_result,
    parse_nccl_log,
)
from rehearsal.calibration.nccl_tests.measured_network import (
    MAX_LINE_RATE_FRACTION,
    record_networks,
    report_networks,
    with_enough_nics,
)
from rehearsal.calibration.nccl_tests.protocol_fitting import (
    base_profile_name,
    bottleneck_link,
    is_bandwidth_bound,
    relative_errors,
    required_line_rate_fraction,
    with_links,
)
from rehearsal.calibration.nccl_tests.site_fabric import fit_link_and_fabric
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.planning.hardware.shm_transport import HOST_MEMORY_LINK_NAME
from rehearsal.simulator.planning.text.file_reader import file_error, read_text
from rehearsal.simulator.planning.text.toml_writer import to_toml
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.process.atomic_write import write_text
from rehearsal.simulator.profiles.profile import LinkFit, Profile, split_fit_name
from rehearsal.simulator.profiles.profile_file import load_profile, parse_profile
from rehearsal.simulator.profiles.profile_schema import (
    LINK_UNITS,
    OPTIONAL_LINK_UNITS,
    PROFILE_FORMAT_VERSION,
)
from rehearsal.units import Ratio, format_quantity

LogFn = Callable[[str], None]

_PRINT: LogFn = partial(click.echo, err=True)
_MIN_SAMPLES = 4  # message sizes; every second one is held out
_REPORT_DIGITS = 4
_POOR_FIT_ERROR: Ratio = 0.25


def fit_log(
    paths: Sequence[Path], out: Path, overrides: Sequence[str] = (), report: LogFn = _PRINT
) -> None:
    """Fit links to nccl-tests logs and write the profile.

    Args:
        paths: The log files.
        out: The profile to write.
        overrides: Cluster keys that the logs do not state, such as
            `cluster.network.link=infiniband-hdr`.
        report: Receives the assumed cluster of each run and the errors of the fit.

    Raises:
        PlanError: The logs have no usable run, or a cluster is unknown or invalid.
    """
    results = _read_samples(paths, overrides, report)
    samples = _merge_repeats(results)
    profile = load_profile(base_profile_name(samples[0].plan))
    link_tables = format_link_tables(fit_all_links(samples, profile))
    log_names = ", ".join(path.name for path in paths)
    sections = build_link_profile(link_tables, results, log_names, overrides, report)
    fit_info = sections["fit"]
    if len(samples) >= _MIN_SAMPLES:
        half_fit_profile = with_links(profile, fit_all_links(samples[::2], profile))
        errors = np.abs(relative_errors(samples[1::2], half_fit_profile))
        baseline_errors = np.abs(relative_errors(samples[1::2], profile))
        fit_info["held_out_median_error"] = round(float(np.median(errors)), _REPORT_DIGITS)
        fit_info["held_out_largest_error"] = round(float(errors.max()), _REPORT_DIGITS)
        report(
            f"median error on held-out message sizes: {np.median(errors):.1%} with this fit, "
            f"{np.median(baseline_errors):.1%} with the device's built-in profile"
        )
    write_text(out, format_link_profile(sections, "--from-nccl-tests"))


def format_link_profile(sections: Mapping[str, Any], option: str) -> str:
    """Format a profile of links, which an option of `simulate calibrate` has made, as TOML."""
    heading = (
        f"Written by `simulate calibrate {option}`.",
        "Set cluster.profile to this file to use it.",
    )
    return to_toml(sections, heading)


def build_link_profile(
    link_tables: Mapping[str, Any],
    results: Sequence[CollectiveSample],
    source: str,
    overrides: Sequence[str],
    report: LogFn,
) -> dict[str, Any]:
    """Return the sections of a profile of fitted links, and report its rates and errors.

    Args:
        results: What the links were fitted to, with any repeats.
        source: The name of their logs or benchmark.
        overrides: Those of the user, without any that were assumed.
    """
    samples = _merge_repeats(results)
    profile_sections = {
        "format": PROFILE_FORMAT_VERSION,
        "basis": f"links fitted to {len(samples)} sizes of {source}",
        "base": base_profile_name(samples[0].plan),
        "links": link_tables,
    }
    fitted_links = parse_profile("links", profile_sections).links
    profile_sections |= record_networks(samples, overrides, fitted_links)
    # Report the errors of the rounded values that are written, also on repeats that disagree.
    written = parse_profile("links", profile_sections)
    links = {
        name: fit for name, fit in written.links.items() if split_fit_name(name)[0] in link_tables
    }
    fit_errors = relative_errors(results, written)
    fit_info = {
        "rows": len(samples),
        "on": source,
        "fitted": [f"links.{name}" for name in links],
        "median_error": round(float(np.median(np.abs(fit_errors))), _REPORT_DIGITS),
        "largest_error": round(float(np.abs(fit_errors).max()), _REPORT_DIGITS),
    }
    report_networks(written, report)
    for name, fit in links.items():
        if fit.nics < math.inf:
            noun = "NICs" if fit.nics > 1 else "NIC"
            report(f"{name}: {fit.nics:g} effective {noun} per node")
        if fit.ring_step:
            report(f"{name}: a ring step takes at least {format_quantity(fit.ring_step, 's')}")
        for num_nodes, bandwidth in fit.bus_bandwidth:
            report(f"{name}: {format_quantity(bandwidth, 'B/s')} on {num_nodes} nodes")
    worst_index = int(np.abs(fit_errors).argmax())
    size = format_quantity(results[worst_index].plan.collective.size, "B")
    report(
        f"the profile reproduces its times with a worst error of {fit_errors[worst_index]:+.1%}"
        f" (at {size}), and a median error of {fit_info['median_error']:.1%}"
    )
    if abs(fit_errors[worst_index]) > _POOR_FIT_ERROR:
        report(
            "warning: predictions near that message size will have a similar error;"
            " if the cluster described above is not yours, correct it with --set"
            " cluster.KEY=VALUE"
        )
    return profile_sections | {"fit": fit_info}


def _read_samples(
    paths: Sequence[Path], overrides: Sequence[str], report: LogFn
) -> list[CollectiveSample]:
    """Return the usable results of all runs, and report the runs that are skipped."""
    benchmarks = [(path, benchmark) for path in paths for benchmark in _read_runs(path)]
    samples = []
    for path, benchmark in benchmarks:
        if not benchmark.problem:
            samples += _check_samples(benchmark, path, overrides, report)
        elif all(other.problem for _, other in benchmarks):
            raise PlanError(
                [PlanIssue("file", f"the run {benchmark.problem}", "", benchmark.line)], str(path)
            )
        else:
            report(f"{path.name}:{benchmark.line}: skipped a run that {benchmark.problem}")
    samples = with_enough_nics(samples, overrides)
    for name, link_samples in _group_by_link(samples).items():
        small = [sample for sample in link_samples if not is_bandwidth_bound(sample)]
        if small and len({sample.plan.collective.size for sample in link_samples}) >= _MIN_SAMPLES:
            continue
        if small == link_samples:
            message = f"a fit of {name} needs at least {_MIN_SAMPLES} sizes, or a large one"
            raise file_error(paths[0], message, "run the test with -b 8 -e 8G -f 2")
        samples = [sample for sample in samples if sample not in small]
        report(f"{name}: too few small sizes, so the bandwidth is fitted and the latency is kept")
    return samples


def _merge_repeats(samples: Sequence[CollectiveSample]) -> list[CollectiveSample]:
    """Return one sample per collective, size and cluster, with the median time."""
    repeats: dict[str, list[CollectiveSample]] = {}
    for sample in samples:
        repeats.setdefault(sample.plan.model_dump_json(), []).append(sample)
    return [same[0]._replace(time=median(s.time for s in same)) for same in repeats.values()]


def _read_runs(path: Path) -> list[NcclBenchmark]:
    text = read_text(path, errors="replace")
    if number := find_long_result(text):
        issue = PlanIssue("file", number.problem, "", number.line, number.column)
        raise PlanError([issue], str(path))
    if benchmarks := list(parse_nccl_log(text)):
        return benchmarks
    raise file_error(path, "has no nccl-tests result rows (size, count, type, time and bandwidths)")


def _check_samples(
    benchmark: NcclBenchmark, path: Path, overrides: Sequence[str], report: LogFn
) -> list[CollectiveSample]:
    """Return a run's samples, and check that the assumed links can be that fast."""
    cluster = infer_cluster(benchmark, overrides, str(path))
    samples = _build_samples(benchmark, path, cluster)
    description = (
        f"{path.name}:{benchmark.line}: {benchmark.pattern} on {describe_cluster(cluster)}"
    )
    if benchmark.groups_per_node > 1:
        description += f", as {benchmark.groups_per_node} groups that ran at once"
    report(description)
    largest = max(samples, key=lambda sample: sample.plan.collective.size)
    (largest,) = with_enough_nics([largest], overrides)
    link = bottleneck_link(largest.plan)
    line_rate_fraction = required_line_rate_fraction(
        largest, load_profile(base_profile_name(largest.plan))
    )
    if line_rate_fraction <= MAX_LINE_RATE_FRACTION:
        return samples
    if link.name == HOST_MEMORY_LINK_NAME and "peer_to_peer" not in cluster:
        report("the log is too fast for host memory, so the profile has peer-to-peer access")
        return _build_samples(benchmark, path, cluster | {"peer_to_peer": True})
    keys = "cluster.fabric"
    if "network" in cluster:
        keys = "cluster.network.link or cluster.network.nics_per_node"
    report(
        f"warning: the log shows {line_rate_fraction:.2f} times the line rate of the assumed"
        f" link, {link.name}; specify the actual links with --set {keys}"
    )
    return samples


def _build_samples(
    benchmark: NcclBenchmark, path: Path, cluster: Mapping[str, Any]
) -> list[CollectiveSample]:
    ranks_key = {"ranks": benchmark.num_ranks} if benchmark.num_ranks else {}
    samples = []
    num_groups = benchmark.groups_per_node
    for row in sorted(benchmark.rows, key=lambda row: row.size):
        collective = {"pattern": benchmark.pattern, "size": f"{row.size:.0f} B", **ranks_key}
        plan = CollectivePlan.from_mapping({"collective": collective, "cluster": cluster})
        whole_cluster = None
        if num_groups > 1:
            whole_cluster = plan.cluster
            if (hardware := plan.build_cluster()).num_nodes < benchmark.num_nodes:
                message = "the run's groups share an NVLink domain (allowed: one group on it)"
                raise PlanError([PlanIssue("file", message, "", benchmark.line)], str(path))
            # One group gets its share of each node. Groups on one NIC act as one larger message.
            num_nics = int(hardware.nics_per_node)
            num_rails = math.gcd(num_groups, num_nics)
            share = {
                "collective.size": f"{row.size * num_groups / num_rails:.0f} B",
                "cluster.gpus_per_node": plan.cluster.gpus_per_node // num_groups,
                "cluster.network.nics_per_node": num_nics // num_rails,
            }
            plan = plan.replace(share)
        samples.append(CollectiveSample(plan, row.time, whole_cluster))
    return samples


def _group_by_link(samples: Sequence[CollectiveSample]) -> dict[str, list[CollectiveSample]]:
    samples_by_link: dict[str, list[CollectiveSample]] = {}
    for sample in sorted(samples, key=lambda sample: sample.plan.cluster.nodes):
        samples_by_link.setdefault(bottleneck_link(sample.plan).name, []).append(sample)
    return samples_by_link


def fit_all_links(samples: Sequence[CollectiveSample], profile: Profile) -> dict[str, LinkFit]:
    """Fit every link, intra-node links first because the others depend on them."""
    links: dict[str, LinkFit] = {}
    for link_samples in _group_by_link(samples).values():
        links |= fit_link_and_fabric(link_samples, with_links(profile, links))
    return links


def format_link_tables(links: Mapping[str, LinkFit]) -> dict[str, Any]:
    """Format fitted link constants as the `[links]` section of a calibration profile."""
    link_sections: dict[str, Any] = {}
    for name, fit in links.items():
        link, protocol = split_fit_name(name)
        link_constants: dict[str, Any] = {
            key: format_quantity(getattr(fit, key), unit, _REPORT_DIGITS)
            for key, unit in LINK_UNITS.items()
        }
        link_constants["algorithms"] = list(fit.algorithms)
        if fit.nics < math.inf:
            link_constants["nics"] = f"{fit.nics:g}"
        if fit.tree_nodes:
            link_constants["tree_nodes"] = f"{fit.tree_nodes:g}"
        for key in ("ring_step", "fabric_rate", "fabric_hop", "fabric_limit"):
            if 0 < (value := getattr(fit, key)) < math.inf:
                unit = OPTIONAL_LINK_UNITS[key]
                link_constants[key] = format_quantity(value, unit, _REPORT_DIGITS)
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
