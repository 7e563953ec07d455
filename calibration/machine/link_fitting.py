"""Fit link latency and efficiency to the collective times measured on this machine."""

from __future__ import annotations

import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np

from rehearsal.calibration.fitting.links import LinkFitProblem, fit_links
from rehearsal.calibration.machine.kernel_sweep import LogFn
from rehearsal.calibration.machine.link_benchmark import CollectiveTiming, RankGroup
from rehearsal.calibration.nccl_tests.cluster_inference import infer_cluster, match_catalogue_device
from rehearsal.calibration.nccl_tests.links import fit_all_links, format_link_tables
from rehearsal.calibration.nccl_tests.log_parser import NcclTestRun
from rehearsal.calibration.nccl_tests.protocol_fitting import (
    CollectiveSample,
    bottleneck_link,
    relative_errors,
    with_links,
)
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.topologies.profile_file import load_profile
from rehearsal.topologies.units import Ratio, Seconds, format_quantity

TomlTable = dict[str, Any]

LOOPBACK = "loopback"
_PLACEHOLDER_DEVICE = "a100-pcie-80gb"  # for unknown devices; only its links are used
_CPU_LINK_OVERRIDES = (
    f"cluster.fabric={LOOPBACK}",
    "cluster.network.link=ethernet-100",
    "cluster.network.adapters_per_node=1",
)
_SIGNIFICANT_DIGITS = 4
_POOR_FIT_ERROR: Ratio = 0.25
_PLACEHOLDER_CPU = "xeon-8380"  # unlike a GPU, it selects algorithms as this machine will
_GLOO_BOUNDS = {"efficiency": ["0.00001", "1"], "hop": ["1 us", "1 s"]}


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
    empty_run = NcclTestRun((), num_ranks, num_nodes, "")
    cluster = infer_cluster(empty_run, all_overrides, "the command line")
    _collective_plan("all-reduce", 1, cluster).build_cluster()  # fail before benchmarking
    return cluster


def device_links(cluster: TomlTable) -> TomlTable:
    """Return the profile's `[device]` entries that make the cluster's links the defaults."""
    hardware = _collective_plan("all-reduce", 1, cluster).build_cluster()
    device, device_fields = hardware.device, {}
    if hardware.fabric.name != LOOPBACK:
        link_field_names = ("host", "pcie", "network", "adapters_per_device", "nvlink_domain")
        device_fields = {
            name: value for name in link_field_names if (value := getattr(device, name))
        }
        device_fields["peer_to_peer"] = cluster.get("peer_to_peer", device.peer_to_peer)
    if hardware.num_nodes > 1:
        nics_per_gpu = hardware.adapters_per_node / hardware.devices_per_node
        device_fields |= {"network": hardware.network.name, "adapters_per_device": nics_per_gpu}
    return {"fabric": cluster.get("fabric", device.fabric), **device_fields}


def fit_link_tables(
    rows: Sequence[CollectiveTiming], cluster: TomlTable, profile_text: str, log: LogFn
) -> TomlTable:
    """Fit the link that one group of ranks used, and return its `[links]` profile entries.

    Args:
        rows: The group's collective timings.
        cluster: From `assumed_cluster`.
        profile_text: This machine's profile as TOML. For a multi-node group it must already have
            the intra-node link.
        log: Receives the errors of the fit.
    """
    num_nodes = rows[0].nodes
    group_cluster = {k: v for k, v in cluster.items() if num_nodes > 1 or k != "network"}
    group_cluster["nodes"] = num_nodes
    if rows[0].backend == "gloo":
        return fit_gloo_link(rows, group_cluster, tomllib.loads(profile_text).get("links", {}))
    with TemporaryDirectory(prefix="rehearsal-") as folder:
        # Fit under the same profile that will use the result.
        path = Path(folder, "machine.toml")
        path.write_text(profile_text, encoding="utf-8")
        group_cluster["device"] = str(path)
        samples = [
            CollectiveSample(
                _collective_plan(timing.pattern, timing.size, group_cluster), timing.time
            )
            for timing in rows
            if timing.pattern != "send"
        ]
        profile = load_profile(str(path))
        fits = {
            name: replace(fit, transfer=_send_latency(rows))
            for name, fit in fit_all_links(samples, profile).items()
        }
        abs_errors = np.abs(relative_errors(samples, with_links(profile, fits)))
        link_name = bottleneck_link(samples[0].plan).name
    log(f"{link_name} fit: median error {np.median(abs_errors):.1%}, worst {abs_errors.max():.1%}")
    if np.median(abs_errors) > _POOR_FIT_ERROR:
        link_key = "network.link" if num_nodes > 1 else "fabric"
        log(f"warning: if the link is not {link_name}, name it with --set cluster.{link_key}=NAME")
    return format_link_tables(fits)


def fit_gloo_link(
    rows: Sequence[CollectiveTiming], cluster: TomlTable, fitted_links: TomlTable
) -> TomlTable:
    """Fit the link that a group of CPU ranks used, and return its `[links]` profile entry.

    Each collective gets its own constants. With NCCL, an all-gather or a reduce-scatter takes half
    the time of an all-reduce; with Gloo, about as long or longer.

    Args:
        cluster: The group's ranks and links.
        fitted_links: The links within a node, if the group spans several.
    """
    cluster = cluster | {"device": _PLACEHOLDER_CPU}
    link_name = bottleneck_link(_collective_plan("all-reduce", 1, cluster)).name
    fits = {}
    for pattern in dict.fromkeys(timing.pattern for timing in rows if timing.pattern != "send"):
        timings = [timing for timing in rows if timing.pattern == pattern]
        # One group size cannot tell `start` from `hop`. Gloo's latency is that of its messages.
        initial = {
            "efficiency": "0.1",
            "start": "0 s",
            "hop": "100 us",
            "transfer": format_quantity(_send_latency(rows), "s", _SIGNIFICANT_DIGITS),
        }
        config = {
            "base": "generic",
            "basis": "collectives between CPU processes",
            "loss_scale": _POOR_FIT_ERROR,
            "links": fitted_links | {link_name: initial},
            "bounds": {f"links.{link_name}.{name}": pair for name, pair in _GLOO_BOUNDS.items()},
        }
        plans = tuple(_collective_plan(pattern, timing.size, cluster) for timing in timings)
        times = np.array([timing.time for timing in timings])
        problem = LinkFitProblem(link_name, config, plans, times)
        fitted_config = problem.fill_template(fit_links(problem), _SIGNIFICANT_DIGITS)
        fits[pattern] = fitted_config["links"][link_name]
    general_fit = fits.pop("all-reduce")
    by_pattern = {pattern: fit | {"algorithms": [pattern]} for pattern, fit in fits.items()}
    return {link_name: general_fit | by_pattern}


def _send_latency(rows: Sequence[CollectiveTiming]) -> Seconds:
    """Return the time of the smallest send."""
    return min(
        (timing for timing in rows if timing.pattern == "send"), key=lambda timing: timing.size
    ).time


def _collective_plan(pattern: str, size: int, cluster: Mapping[str, Any]) -> CollectivePlan:
    collective = {"pattern": pattern, "size": f"{size} B"}
    return CollectivePlan.from_mapping({"collective": collective, "cluster": cluster})
