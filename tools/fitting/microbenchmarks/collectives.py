"""Fit NCCL's protocols on NVLink, and the efficiencies of xGMI, PCIe and networks."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import compress
from pathlib import Path
from typing import Any

import numpy as np

from rehearsal.simulator.primitives.mesh import ParallelDims
from rehearsal.simulator.primitives.workload import Message
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.simulator.profiles.kernel_rates.profile_fields import replace_profile_fields
from rehearsal.simulator.profiles.profile import LinkFit, Profile
from rehearsal.simulator.profiles.profile_file import load_profile
from rehearsal.simulator.timing.cost_model import CostModel
from rehearsal.simulator.timing.effective_link_rates import get_link_fit
from rehearsal.topologies.catalogue import get_link
from rehearsal.topologies.graphs.ragged_arrays import FloatArray
from rehearsal.topologies.hardware import Cluster
from rehearsal.units import parse_quantity
from tools.fitting.microbenchmarks import network, pcie
from tools.fitting.microbenchmarks.harness import AICONFIGURATOR_SOURCE
from tools.fitting.microbenchmarks.problem import (
    MICROSECOND,
    BenchmarkProblem,
    FittedRates,
    ParamRange,
    ParamValues,
    column,
    fit_parameters,
    group_rows,
    held_out_mask,
    range_in_unit,
)
from tools.fitting.published_tables import CsvRow, read_csv_rows

_GPUS_PER_NODE = 8
_SHAPE_COLUMNS = ("pattern", "ranks", "bytes")
_MIN_SCORED_BYTES = parse_quantity("1 MiB", "B")  # training uses no smaller collectives
_LOCAL_COPY_RANGE = ParamRange(0.5, 0.01, 2.0)
# Initial startup latency [us], hop latency [us] and efficiency. Hop latencies are from NVIDIA/nccl
# v2.30.7, src/graph/tuning.cc. LL sends as many flag bytes as data.
_PROTOCOL_PRIORS = {
    "simple": (20, 3.4, 0.8),
    "ll128": (14, 1.9, 0.65),
    "ll": (6.6, 0.6, 0.3),
    "nvls": (25, 3.4, 0.6),
    "all-to-all": (10, 0.6, 0.7),
}
# Up to eight ranks cannot separate startup from hop latency, and a large ring would multiply the
# error. So a hop is capped at the larger of NCCL's value and this [us].
_MIN_HOP_UPPER_BOUND = 1.5
_ALGORITHM_BY_PROTOCOL = {
    "ll": "ring",
    "ll128": "ring",
    "nvls": "in-network",
    "all-to-all": "all-to-all",
}


def _build_cost_model(device_name: str, profile: Profile, num_ranks: int) -> CostModel:
    datasheet = load_device(device_name)
    gpus_per_node = min(num_ranks, _GPUS_PER_NODE)
    cluster = Cluster(
        device=datasheet,
        num_nodes=num_ranks // gpus_per_node,
        gpus_per_node=gpus_per_node,
        fabric=get_link(datasheet.fabric),
        network=get_link(datasheet.network),
        nics_per_node=gpus_per_node,
    )
    dims = ParallelDims(tensor=1, data=num_ranks, pipeline=1)
    return CostModel(cluster, profile, datasheet.peak["bf16"], dims, "auto")


def _predict_times(
    device_name: str, rows: Sequence[CsvRow], profile: Profile, _: ParamValues
) -> FloatArray:
    """Predict collective times with the simulator's cost model [s]."""
    profile = replace(profile, algorithms=load_profile(load_device(device_name).profile).algorithms)
    cost_models = {
        ranks: _build_cost_model(device_name, profile, int(ranks))
        for ranks in {row["ranks"] for row in rows}
    }
    times = []
    for row in rows:
        message = Message("", row["pattern"], "data", float(row["bytes"]))  # type: ignore[arg-type]  # a valid pattern
        times.append(cost_models[row["ranks"]].message_time(message))
    return np.array(times)


def _group_link_constants(fabric: str, values: ParamValues) -> dict[str, dict[str, Any]]:
    """Group fitted values into the `LinkFit` fields of each protocol."""
    constants_by_link = {}
    for protocol in _PROTOCOL_PRIORS:
        prefix = f"{protocol}."
        link_constants: dict[str, Any] = {
            key.removeprefix(prefix): value
            for key, value in values.items()
            if key.startswith(prefix)
        }
        if not link_constants:
            continue
        if protocol != "nvls":
            link_constants.setdefault("own_part", values["own_part"])
        if protocol in _ALGORITHM_BY_PROTOCOL:
            link_constants |= {
                "algorithms": (_ALGORITHM_BY_PROTOCOL[protocol],),
                "protocol": protocol,
            }
        # A send is an all-to-all of two ranks.
        link_constants["transfer"] = float(
            f"{values['all-to-all.start'] + values['all-to-all.hop']:.4g}"
        )
        constants_by_link[fabric if protocol == "simple" else f"{fabric}.{protocol}"] = (
            link_constants
        )
    return constants_by_link


def _fit_nvlink(rows_by_device: Mapping[str, Sequence[CsvRow]], rates: FittedRates) -> None:
    """Fit NVLink's latency and efficiency per NCCL protocol into `rates`."""
    for fabric in sorted({load_device(device_name).fabric for device_name in rows_by_device}):
        device_names = [name for name in rows_by_device if load_device(name).fabric == fabric]
        rows = [row for name in device_names for row in rows_by_device[name]]
        rows = list(compress(rows, ~held_out_mask(rows, *_SHAPE_COLUMNS)))
        base_profile = load_profile(load_device(device_names[0]).profile)
        ranges = {"own_part": _LOCAL_COPY_RANGE, "all-to-all.own_part": _LOCAL_COPY_RANGE}
        for protocol, (start, hop, efficiency) in _PROTOCOL_PRIORS.items():
            if protocol != "nvls" or "in-network" in base_profile.algorithms:
                ranges |= {
                    f"{protocol}.start": range_in_unit("us", start, 1, 200),
                    f"{protocol}.hop": range_in_unit(
                        "us", hop, 0.1, max(hop, _MIN_HOP_UPPER_BOUND)
                    ),
                    f"{protocol}.efficiency": ParamRange(efficiency, 0.05, 0.95),
                }
        values = fit_parameters(ranges, partial(_time_ratios, device_names[0], rows, base_profile))
        for device_name in device_names:
            links = {"source": AICONFIGURATOR_SOURCE, **_group_link_constants(fabric, values)}
            rates.setdefault(device_name, {})["links"] = links


def _time_ratios(
    device_name: str, rows: Sequence[CsvRow], base_profile: Profile, values: ParamValues
) -> FloatArray:
    constants_by_link = _group_link_constants(load_device(device_name).fabric, values)
    links = {
        link_name: LinkFit(**link_constants)
        for link_name, link_constants in constants_by_link.items()
    }
    times = _predict_times(
        device_name, rows, replace_profile_fields(base_profile, {"links": links}), {}
    )
    ratios: FloatArray = times / (column(rows, "time_us") * MICROSECOND)
    return ratios


def _build_scoring_problem(
    device_name: str, label: str, rows: Sequence[CsvRow]
) -> BenchmarkProblem:
    rows = [row for row in rows if int(row["bytes"]) >= _MIN_SCORED_BYTES]
    times = column(rows, "time_us") * MICROSECOND
    return BenchmarkProblem(
        device=device_name,
        label=label,
        predict_times=partial(_predict_times, device_name, rows),
        measured_times=times,
        is_held_out=held_out_mask(rows, *_SHAPE_COLUMNS),
    )


def _fit_xgmi(folder: Path, rates: FittedRates) -> None:
    """Fit the xGMI efficiencies of large collectives into `rates`; latencies are the profile's."""
    rows = read_csv_rows(folder / "components/collectives-network.csv")
    by_device = group_rows((row for row in rows if row["nodes"] == "1"), "device", "source")
    for (device_name, source), device_rows in by_device.items():
        device = load_device(device_name)
        fabric = get_link(device.fabric)
        fit = get_link_fit(fabric, load_profile(device.profile))
        links: dict[str, Any] = {"source": source}
        for row in device_rows:
            efficiency = parse_quantity(f"{row['bus_gb_s']} GB/s", "B/s") / fabric.bandwidth
            constants = {"start": fit.start, "hop": fit.hop, "transfer": fit.transfer}
            constants["efficiency"] = float(f"{efficiency:.4g}")
            if row["pattern"] == "all-to-all":
                names = {"algorithms": ("all-to-all",), "protocol": "all-to-all"}
                links[f"{fabric.name}.all-to-all"] = {**constants, **names}
            else:
                links[fabric.name] = constants
        rates.setdefault(device_name, {})["links"] = links


def iter_problems(folder: Path, rates: FittedRates) -> Iterator[BenchmarkProblem]:
    """Fit NVLink, xGMI and PCIe into `rates`, and yield the NCCL benchmarks for scoring."""
    one_node = group_rows(read_csv_rows(folder / "kernels/nccl-one-node.csv"), "device")
    nvlink_rows = {
        name: rows
        for (name,), rows in one_node.items()
        if get_link(load_device(name).fabric).kind == "nvlink"
    }
    _fit_nvlink(nvlink_rows, rates)
    _fit_xgmi(folder, rates)
    for device_name, benchmark_rows in nvlink_rows.items():
        yield _build_scoring_problem(device_name, "NVLink collectives", benchmark_rows)
    echo_rows = read_csv_rows(folder / "kernels/nccl-a100-nodes.csv")
    for (device_name,), benchmark_rows in group_rows(echo_rows, "device").items():
        intra_node = [row for row in benchmark_rows if int(row["ranks"]) <= _GPUS_PER_NODE]
        problem = _build_scoring_problem(device_name, "Echo all-reduce, one node", intra_node)
        yield problem._replace(is_held_out=np.ones_like(problem.is_held_out))
    yield from pcie.iter_problems(folder, rates)
    yield from network.iter_problems(folder)
