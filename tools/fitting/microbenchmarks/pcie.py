"""Find the typical PCIe host, and the spread of hosts, in nccl-tests logs.

Hosts differ so much that a least-squares fit would describe the outliers. Every constant is
therefore a median or quantile, with one vote per host.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from math import log
from pathlib import Path
from statistics import linear_regression, median
from typing import NamedTuple

import numpy as np

from rehearsal.simulator.planning.hardware.pcie_hosts import (
    PCIE_SECTION,
    PCIE_SECTION_DEVICE,
    REFERENCE_GROUP_SIZE,
    slot_efficiency,
)
from rehearsal.simulator.prediction.collective_benchmark.result import bus_factor
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.topologies.catalogue import get_link
from rehearsal.units import Ratio, parse_quantity
from tools.data_folders import COMPONENTS_DIR
from tools.fitting.microbenchmarks.network import scored_ratios
from tools.fitting.microbenchmarks.problem import (
    MICROSECOND,
    BenchmarkProblem,
    FittedRates,
    column,
    group_rows,
)
from tools.fitting.published_tables import CsvRow, read_csv_rows

_SHIPPED_ROWS = COMPONENTS_DIR / "collectives-pcie.csv"
_MIN_BYTES = parse_quantity("16 MiB", "B")  # latency is negligible from here
_TRANSPORTS = {"off": "host_memory", "default": "peer_to_peer", "patched": "patched_driver"}
# One log was posted as a fault, and the other's PCIe generation is in doubt. Both count in the
# spread of hosts, but not in the typical one.
_ATYPICAL_MACHINES = frozenset({"c", "i"})


class _Ring(NamedTuple):
    """The bus bandwidth of an all-reduce on one host, as a fraction of a PCIe slot's."""

    machine: str
    transport: str
    num_gpus: int
    efficiency: Ratio


def _read_rings(rows: Sequence[CsvRow]) -> Iterator[_Ring]:
    large = (r for r in rows if r["pattern"] == "all-reduce" and int(r["bytes"]) >= _MIN_BYTES)
    groups = group_rows(large, "machine", "device", "peer_to_peer", "ranks")
    for (machine, device, peer_to_peer, ranks), sizes in groups.items():
        algbw = median(column(sizes, "bytes") / (column(sizes, "time_us") * MICROSECOND))
        slot = get_link(load_device(device).pcie_link_name)
        efficiency = algbw * bus_factor("all-reduce", int(ranks)) / slot.bandwidth
        yield _Ring(machine, _TRANSPORTS[peer_to_peer], int(ranks), float(efficiency))


def _group_by_host(rings: Sequence[_Ring]) -> list[list[_Ring]]:
    hosts = defaultdict(list)
    for ring in rings:
        hosts[ring.machine, ring.transport].append(ring)
    return list(hosts.values())


def _log_slope(host: Sequence[_Ring]) -> float:
    log_sizes = [log(ring.num_gpus) for ring in host]
    return linear_regression(log_sizes, [log(ring.efficiency) for ring in host]).slope


def _fit_typical_host(rings: Sequence[_Ring]) -> dict[str, float]:
    """Return the constants of `slot_efficiency`; the exponent comes from within each host."""
    hosts = _group_by_host([ring for ring in rings if ring.machine not in _ATYPICAL_MACHINES])
    exponent = -median(_log_slope(host) for host in hosts if len(host) > 1)
    log_levels = defaultdict(list)
    for host in hosts:
        scaled = [r.efficiency * (r.num_gpus / REFERENCE_GROUP_SIZE) ** exponent for r in host]
        log_levels[host[0].transport].append(np.log(scaled).mean())
    return {
        **{name: float(np.exp(median(log_levels[name]))) for name in _TRANSPORTS.values()},
        "exponent": exponent,
        "best": max(ring.efficiency for ring in rings),
    }


def compare_hosts(rows: Sequence[CsvRow]) -> list[Ratio]:
    """Return each host's bandwidth in its largest group ÷ that of a fit to all other hosts.

    The ends of the unknown `pcie` are the reciprocals of their 5 % and 95 % quantiles.
    """
    rings = list(_read_rings(rows))
    ratios = []
    for host in _group_by_host(rings):
        ring = max(host, key=lambda ring: ring.num_gpus)
        constants = _fit_typical_host([other for other in rings if other.machine != ring.machine])
        ratios.append(ring.efficiency / slot_efficiency(constants, ring.transport, ring.num_gpus))
    return ratios


def iter_problems(folder: Path, rates: FittedRates) -> Iterator[BenchmarkProblem]:
    """Fit the typical host into `rates`, and yield each host's largest group for scoring."""
    rows = read_csv_rows(folder / "components/collectives-pcie.csv")
    # The shipped rows add the hosts that the folder lacks.
    known_machines = {row["machine"] for row in rows}
    rows += [row for row in read_csv_rows(_SHIPPED_ROWS) if row["machine"] not in known_machines]
    rings = list(_read_rings(rows))
    constants = _fit_typical_host(rings)
    sources = "; ".join(sorted({row["source"] for row in rows}, key=str.lower))
    rates.setdefault(PCIE_SECTION_DEVICE, {})[PCIE_SECTION] = {
        "source": f"all PCIe GPUs, from {len({ring.machine for ring in rings})} hosts: {sources}",
        **{name: float(f"{value:.3g}") for name, value in constants.items()},
    }
    yield scored_ratios(PCIE_SECTION_DEVICE, "PCIe all-reduce, host left out", compare_hosts(rows))
