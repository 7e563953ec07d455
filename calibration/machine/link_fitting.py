"""Fit link latency and efficiency to the collective times measured on this machine."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, cast

import numpy as np

from rehearsal.calibration.machine.kernel_sweep import LogFn
from rehearsal.calibration.machine.link_benchmark import CollectiveTiming, RankGroup
from rehearsal.calibration.machine.link_fit_problem import LinkFitProblem, fit_links
from rehearsal.calibration.nccl_tests.cluster_inference import infer_cluster, match_catalogue_device
from rehearsal.calibration.nccl_tests.collective_sample import CollectiveSample
from rehearsal.calibration.nccl_tests.links import (
    build_link_profile,
    fit_all_links,
    format_link_tables,
)
from rehearsal.calibration.nccl_tests.log_parser import NcclBenchmark
from rehearsal.calibration.nccl_tests.measured_network import with_enough_nics
from rehearsal.calibration.nccl_tests.protocol_fitting import (
    base_profile_name,
    bottleneck_link,
)
from rehearsal.simulator.algorithms.collectives.algorithm import CollectivePattern
from rehearsal.simulator.planning.import_guesses import LINK_KEY
from rehearsal.simulator.planning.text.overrides import parse_override
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.result import bus_factor
from rehearsal.simulator.profiles.profile_file import parse_profile
from rehearsal.topologies import catalogue
from rehearsal.units import BytesPerSecond, Ratio, Seconds, format_quantity

TomlTable = dict[str, Any]

LOOPBACK = "loopback"
_PLACEHOLDER_DEVICE = "a100-pcie-80gb"  # for unknown devices; only its links are used
_CPU_LINK_OVERRIDES = (
    f"cluster.fabric={LOOPBACK}",
    "cluster.network.link=ethernet-100",
    "cluster.network.nics_per_node=1",
)
_ETHERNET_LINKS = ("ethernet-1", "ethernet-10", "ethernet-25")
_SIGNIFICANT_DIGITS = 4
_LOSS_SCALE: Ratio = 0.25  # larger residuals count linearly
_PLACEHOLDER_CPU = "xeon-8380"  # unlike a GPU, it selects algorithms as this machine will
_GLOO_BOUNDS = {"efficiency": ["0.0000001", "1"], "hop": ["1 us", "1 s"]}


def assumed_cluster(
    gpu_name: str | None, groups: Sequence[RankGroup], overrides: Sequence[str] = ()
) -> TomlTable:
    """Return the plan's `[cluster]` section that describes the benchmarked ranks.

    Args:
        gpu_name: As the driver reports it; None for CPUs.
        groups: The benchmarked rank groups.
        overrides: From the command line, such as `cluster.network.link=roce-200`.

    Raises:
        PlanError: The overrides give an invalid cluster.
    """
    num_ranks, num_nodes = (len(groups[-1].ranks), groups[-1].num_nodes) if groups else (1, 1)
    device = match_catalogue_device(gpu_name or "") or _PLACEHOLDER_DEVICE
    link_overrides = () if gpu_name else _CPU_LINK_OVERRIDES[: None if num_nodes > 1 else 1]
    all_overrides = (f"cluster.device={device}", *link_overrides, *overrides)
    empty_run = NcclBenchmark((), num_ranks, num_nodes, "")
    cluster = infer_cluster(empty_run, all_overrides, "the command line")
    cluster.pop("profile", None)  # a benchmark starts a new one
    cluster |= {"nodes": num_nodes, "gpus_per_node": num_ranks // num_nodes}
    _collective_plan("all-reduce", 1, cluster).build_cluster()  # fail before benchmarking
    return cluster


def with_likely_ethernet(
    cluster: TomlTable, timings: Sequence[CollectiveTiming], overrides: Sequence[str]
) -> TomlTable:
    """Replace the assumed link of CPU nodes by the slowest Ethernet that carries their rate."""
    rows = [timing for timing in timings if timing.nodes > 1 and timing.backend == "gloo"]
    if not rows or LINK_KEY in {parse_override(override).key for override in overrides}:
        return cluster
    rate = max(_compute_bus_bandwidths(rows).values())
    for name in _ETHERNET_LINKS:
        if catalogue.get_link(name).bandwidth >= rate:
            return cluster | {"network": cluster["network"] | {"link": name}}
    return cluster


def select_wire_timings(timings: Sequence[CollectiveTiming]) -> list[CollectiveTiming]:
    """Return the timings that also hold for another library, and for more nodes.

    Gloo's reduce-scatter all-reduces. In its all-gather of only two ranks, one connection carries
    both directions, and the wire is idle for a third of the time; a longer ring fills it.
    """

    def is_peculiar(timing: CollectiveTiming) -> bool:
        if timing.backend != "gloo":
            return False
        if timing.pattern == "all-gather":
            return timing.ranks == timing.nodes == 2
        return timing.pattern == "reduce-scatter"

    return [timing for timing in timings if not is_peculiar(timing)]


def device_links(cluster: TomlTable) -> TomlTable:
    """Return the profile's `[device]` entries that make the cluster's links the defaults."""
    hardware = _collective_plan("all-reduce", 1, cluster).build_cluster()
    device = hardware.device
    device_fields = {}
    if hardware.fabric.name != LOOPBACK:
        link_field_names = ("host", "pcie", "network", "adapters_per_device", "nvlink_domain")
        device_fields = {
            name: value for name in link_field_names if (value := getattr(device, name))
        }
        device_fields["peer_to_peer"] = cluster.get("peer_to_peer", device.peer_to_peer)
    if hardware.num_nodes > 1:
        nics_per_gpu = hardware.nics_per_node / hardware.gpus_per_node
        device_fields |= {"network": hardware.network.name, "adapters_per_device": nics_per_gpu}
    return {"fabric": cluster.get("fabric", device.fabric), **device_fields}


def fit_link_profile(
    timings: Sequence[CollectiveTiming], cluster: TomlTable, overrides: Sequence[str], log: LogFn
) -> TomlTable:
    """Fit the link that each group of ranks used, and return the sections of a profile of links.

    Args:
        timings: Those within a node first, because their fit is part of the network's.
        cluster: From `assumed_cluster`.
        overrides: What the user stated of it.
        log: Receives the fitted rate between nodes, and the errors of the fit.
    """
    backend = timings[0].backend
    if backend == "gloo":
        cluster = cluster | {"device": _PLACEHOLDER_CPU, "profile": "generic"}
    all_samples: list[CollectiveSample] = []
    link_tables: TomlTable = {}
    for num_nodes in dict.fromkeys(timing.nodes for timing in timings):
        rows = [timing for timing in timings if timing.nodes == num_nodes]
        samples = with_enough_nics(_build_samples(rows, cluster), overrides)
        fit_link = _fit_gloo_link if backend == "gloo" else _fit_nccl_link
        link_tables |= fit_link(samples, _send_latency(rows), link_tables)
        all_samples += samples
    return build_link_profile(link_tables, all_samples, f"a {backend} benchmark", overrides, log)


def refit_for_device(
    timings: Sequence[CollectiveTiming],
    cluster: TomlTable,
    overrides: Sequence[str],
    profile_text: str,
) -> TomlTable:
    """Fit all timings for the measured device itself, of which `cluster` has a placeholder."""
    with TemporaryDirectory(prefix="rehearsal-") as folder:
        path = Path(folder, "machine.toml")
        path.write_text(profile_text, encoding="utf-8")
        return fit_link_profile(timings, cluster | {"device": str(path)}, overrides, lambda _: None)


def _build_samples(rows: Sequence[CollectiveTiming], cluster: TomlTable) -> list[CollectiveSample]:
    """Return the collectives of one group of ranks, each on that group's part of the cluster."""
    num_nodes = rows[0].nodes
    group_cluster = {k: v for k, v in cluster.items() if num_nodes > 1 or k != "network"}
    group_cluster["nodes"] = num_nodes
    return [
        CollectiveSample(_collective_plan(timing.pattern, timing.size, group_cluster), timing.time)
        for timing in rows
        if timing.pattern != "send"
    ]


def format_measured_rates(timings: Sequence[CollectiveTiming]) -> Iterator[str]:
    """Yield a line with the latency and the bus bandwidths of each group of ranks."""
    for num_nodes in dict.fromkeys(timing.nodes for timing in timings):
        rows = [timing for timing in timings if timing.nodes == num_nodes]
        latency = format_quantity(_send_latency(rows), "s")
        rates = ", ".join(
            f"{format_quantity(rate, 'B/s')} ({pattern})"
            for pattern, rate in _compute_bus_bandwidths(rows).items()
        )
        place = "between nodes" if num_nodes > 1 else "within a node"
        yield f"{place}: latency {latency}; bus bandwidth {rates}"


def _compute_bus_bandwidths(rows: Sequence[CollectiveTiming]) -> dict[str, BytesPerSecond]:
    """Return each collective's bus bandwidth at the largest size, as nccl-tests defines it."""
    size = max(row.size for row in rows)
    return {
        row.pattern: bus_factor(cast(CollectivePattern, row.pattern), row.ranks) * size / row.time
        for row in rows
        if row.size == size and row.pattern != "send"
    }


def _send_latency(rows: Sequence[CollectiveTiming]) -> Seconds:
    return min(row.time for row in rows if row.pattern == "send")


def _fit_nccl_link(
    samples: Sequence[CollectiveSample], send_latency: Seconds, fitted_links: TomlTable
) -> TomlTable:
    """Fit the link that a group of GPUs used, given the `[links]` within a node."""
    sections = {"basis": "", "base": base_profile_name(samples[0].plan), "links": fitted_links}
    fits = fit_all_links(samples, parse_profile("links", sections))
    return format_link_tables(
        {name: replace(fit, transfer=send_latency) for name, fit in fits.items()}
    )


def _fit_gloo_link(
    samples: Sequence[CollectiveSample], send_latency: Seconds, fitted_links: TomlTable
) -> TomlTable:
    """Fit the link that a group of CPU ranks used, given the `[links]` within a node.

    Each collective gets its own constants. With NCCL, an all-gather or a reduce-scatter takes half
    the time of an all-reduce; with Gloo, about as long or longer.
    """
    link_name = bottleneck_link(samples[0].plan).name
    fits = {}
    for pattern in dict.fromkeys(sample.plan.collective.pattern for sample in samples):
        series = [sample for sample in samples if sample.plan.collective.pattern == pattern]
        # One group size cannot tell `start` from `hop`. Gloo's latency is that of its messages.
        initial = {
            "efficiency": "0.1",
            "start": "0 s",
            "hop": "100 us",
            "transfer": format_quantity(send_latency, "s", _SIGNIFICANT_DIGITS),
        }
        fit = _solve_gloo_link(series, fitted_links | {link_name: initial}, ("efficiency", "hop"))
        if series[-1].plan.cluster.nodes > 1:
            # Shaped links let short bursts through faster, so the largest message gives the rate.
            fit = _solve_gloo_link(series[-1:], fitted_links | {link_name: fit}, ("efficiency",))
        fits[pattern] = fit
    general_fit = fits.pop("all-reduce")
    by_pattern = {pattern: fit | {"algorithms": [pattern]} for pattern, fit in fits.items()}
    return {link_name: general_fit | by_pattern}


def _solve_gloo_link(
    samples: Sequence[CollectiveSample], links: TomlTable, constants: Sequence[str]
) -> TomlTable:
    """Return the entry of `links` that the samples used, with some of its constants fitted."""
    link_name = bottleneck_link(samples[0].plan).name
    config = {
        "base": "generic",
        "basis": "collectives between CPU processes",
        "loss_scale": _LOSS_SCALE,
        "links": links,
        "bounds": {f"links.{link_name}.{name}": _GLOO_BOUNDS[name] for name in constants},
    }
    plans = tuple(sample.plan for sample in samples)
    times = np.array([sample.time for sample in samples])
    problem = LinkFitProblem(link_name, config, plans, times)
    fitted_config = problem.fill_template(fit_links(problem), _SIGNIFICANT_DIGITS)
    return dict(fitted_config["links"][link_name])


def _collective_plan(pattern: str, size: int, cluster: Mapping[str, Any]) -> CollectivePlan:
    collective = {"pattern": pattern, "size": f"{size} B"}
    return CollectivePlan.from_mapping({"collective": collective, "cluster": cluster})
