"""Fit the fraction of line rate that large collectives reach on any RDMA network.

The result is printed, and kept as `links.rdma.efficiency` of the profile `generic`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np

from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective
from rehearsal.topologies.graphs.ragged_arrays import FloatArray
from rehearsal.units import parse_quantity
from tools.data_folders import COMPONENTS_DIR
from tools.fitting.microbenchmarks.problem import (
    BenchmarkProblem,
    group_rows,
    row_time,
)
from tools.fitting.published_tables import CsvRow, read_csv_rows

_SHIPPED_ROWS = COMPONENTS_DIR / "collectives-network.csv"
_EFFICIENCIES = np.arange(80, 98) / 100
_TARGET_BYTES = parse_quantity("1 GiB", "B")
_GPUS_PER_NODE = 8
_ECHO_COLUMNS = {"source": "NetX-lab/Echo", "link": "infiniband-hdr", "nics_per_node": "8"}
_SETUP_COLUMNS = ("source", "device", "nodes", "link", "pattern")


def _read_rows(folder: Path) -> list[CsvRow]:
    """Return each inter-node log's first row from 1 GiB, except logs that were posted as faults."""
    rows = read_csv_rows(folder / "components/collectives-network.csv")
    rows += read_csv_rows(_SHIPPED_ROWS)
    rows += [
        {**row, **_ECHO_COLUMNS, "nodes": str(int(row["ranks"]) // _GPUS_PER_NODE)}
        for row in read_csv_rows(folder / "kernels/nccl-a100-nodes.csv")
    ]
    usable = (
        row
        for row in rows
        if int(row["nodes"]) > 1
        and int(row["bytes"]) >= _TARGET_BYTES
        and row["pattern"] != "all-to-all"
        and "fault" not in row.get("note", "")
    )
    logs = group_rows(usable, *_SETUP_COLUMNS).values()
    return [min(log, key=lambda row: int(row["bytes"])) for log in logs]


def _time_ratios(row: CsvRow) -> list[float]:
    """Return a row's predicted over its measured time, for each of `_EFFICIENCIES`."""
    cluster = {
        "device": row["device"],
        "nodes": int(row["nodes"]),
        "gpus_per_node": int(row.get("gpus_per_node", _GPUS_PER_NODE)),
        "network": {"link": row["link"], "nics_per_node": int(row["nics_per_node"])},
    }
    collective = {"pattern": row["pattern"], "size": f"{row['bytes']} B"}
    plan = CollectivePlan.from_mapping({"collective": collective, "cluster": cluster})
    profile = predict_collective(plan).profile
    ratios = []
    for efficiency in _EFFICIENCIES.tolist():
        links = {
            name: replace(fit, efficiency=efficiency) if name in {"rdma", row["link"]} else fit
            for name, fit in profile.links.items()
        }
        time = predict_collective(plan, replace(profile, links=links)).time_s
        ratios.append(time / row_time(row))
    return ratios


def _find_best_column(ratios: FloatArray, sources: Sequence[str]) -> int:
    """Return the column with the least absolute log error, with equal weight for each source."""
    weights = np.array([1 / sources.count(source) for source in sources])
    return int(np.argmin(weights @ np.abs(np.log(ratios))))


def scored_ratios(device_name: str, label: str, ratios: Sequence[float]) -> BenchmarkProblem:
    """Wrap predicted over measured times as a benchmark that is scored, but not fitted."""
    ones = np.ones(len(ratios))
    return BenchmarkProblem(
        device=device_name,
        label=label,
        predict_times=lambda *_: np.array(ratios),
        measured_times=ones,
        is_held_out=ones.astype(bool),
    )


def iter_problems(folder: Path) -> Iterator[BenchmarkProblem]:
    """Yield each device's all-reduces, predicted with the efficiency of the other sources."""
    rows = _read_rows(folder)
    ratios = np.array([_time_ratios(row) for row in rows])
    sources = np.array([row["source"] for row in rows])
    efficiency = _EFFICIENCIES[_find_best_column(ratios, sources.tolist())]
    ratios_by_device: dict[str, list[float]] = {}
    for row, row_ratios in zip(rows, ratios, strict=True):
        if row["pattern"] == "all-reduce":
            is_other = sources != row["source"]
            best_column = _find_best_column(ratios[is_other], sources[is_other].tolist())
            ratios_by_device.setdefault(row["device"], []).append(row_ratios[best_column])
    label = f"RDMA at {efficiency:.2f}, source left out"
    for device_name, device_ratios in sorted(ratios_by_device.items()):
        yield scored_ratios(device_name, label, device_ratios)
