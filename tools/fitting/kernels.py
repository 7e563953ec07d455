"""Fit a device's kernel constants to published kernel benchmarks.

    python -m tools.fitting.kernels b200

A config in `tools/fitting/configs/kernels` names a device, a benchmark table and the profile
constants to fit, with bounds. The fit is least squares on log(predicted / measured) over every n-th
row of each kernel type; the other rows are held out. Copy the results by hand to `[constants]` of
the profile's config in `tools/fitting/configs/links`, where a test compares them.

Some constants only show in whole steps: the in-step kernel slowdown, the slowdown from overlapped
communication, and the GEMM efficiency where no benchmark was published. They are fitted afterwards
to the rows under `[steps]` with `fit = true`. Only a handful of rows determine them, so they are
printed with their leave-one-out ranges.

Limits: Python call overhead dominates short kernels, so rows below the config's `shortest` time are
ignored.
"""

from __future__ import annotations

import sys
import tomllib
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import click
import numpy as np
from scipy.optimize import least_squares

from rehearsal.calibration.command_runner import run_program
from rehearsal.calibration.data_folders import PUBLISHED_DIR
from rehearsal.calibration.score_files.parser import read_score_files
from rehearsal.calibration.scoring.error_statistics import ErrorStats, summarize
from rehearsal.models.attention_layers.flash_attention import FlashAttention
from rehearsal.models.kernel_work import KernelWork, ShardSpec, gemm_kernel
from rehearsal.simulator.planning.precision.dtype_sizes import get_dtype_bytes
from rehearsal.simulator.primitives.mesh import ParallelDims
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.profiles.profile_file import load_profile
from rehearsal.simulator.timing.cost_model import CostModel
from rehearsal.topologies.catalogue import get_link
from rehearsal.topologies.graphs.ragged_arrays import FloatArray
from rehearsal.topologies.hardware import Cluster
from rehearsal.units import Bytes, Flop, Seconds, parse_quantity
from tools.data_folders import FIT_CONFIGS_DIR
from tools.fitting.dataset import FitDataset, RowMask, build_dataset
from tools.fitting.deepbench import ALGORITHMS_BY_DEVICE, read_deepbench
from tools.fitting.published_tables import CsvRow, read_csv_rows

KERNEL_FITS_DIR = FIT_CONFIGS_DIR / "kernels"
_LOSS_SCALE_BY_KIND = {"convolution": 0.1}  # larger residuals count linearly
_DEFAULT_LOSS_SCALE = 0.02
_ACCUMULATION_BYTES = {"": 0.0, "bf16": 2.0, "fp32": 6.0}
"""Extra traffic per output element when a GEMM accumulates, by the accumulator's dtype [B]."""
_BACKWARD_FLOP_RATIO = 2.5  # attention backward over forward, as the tables count FLOP

_FINITE_DIFF_STEP = 2e-3  # relative; large because the longest path has kinks


class MeasuredKernel(NamedTuple):
    """A kernel and its time as measured in a published benchmark.

    Fields:
        kind: `product` (GEMM), `grouped`, `attention` or `convolution`.
        is_fit: Whether the row is fitted rather than held out.
        kernel_works: The kernels that `time` covers, such as forward and backward.
        time: Measured time [s].
    """

    id: str
    kind: str
    is_fit: bool
    kernel_works: tuple[KernelWork, ...]
    time: Seconds


@dataclass(frozen=True, slots=True, eq=False)
class KernelFitProblem:
    """The inputs for fitting one device's kernel constants to measured kernel times."""

    config: Mapping[str, Any]
    profile: Profile
    kernels: tuple[MeasuredKernel, ...]

    def with_constants(self, values: Mapping[str, float]) -> Profile:
        """Return the base profile with these constants replaced."""
        return replace(self.profile, **values)  # type: ignore[arg-type]  # floats

    def predict_times(
        self, kernels: Sequence[MeasuredKernel], values: Mapping[str, float]
    ) -> FloatArray:
        """Predict the kernels' times with these constants [s]."""
        profile = self.with_constants(values)
        algorithms = ALGORITHMS_BY_DEVICE.get(self.config["device"], profile.convolutions)
        # Benchmarks time kernels in a loop, so the in-step slowdown does not apply.
        profile = replace(profile, in_step=1.0, convolutions=algorithms)
        cost_model = _build_single_device_cost_model(self.config, profile)
        return np.array(
            [float(sum(map(cost_model.kernel_time, kernel.kernel_works))) for kernel in kernels]
        )

    def fit(self, kind: str) -> dict[str, float]:
        """Fit the constants of one kind of kernel."""
        names = _group_constants(self.config)[kind]
        fit_kernels = [kernel for kernel in self.kernels if kernel.kind == kind and kernel.is_fit]
        measured = np.array([kernel.time for kernel in fit_kernels])
        initial = np.log([float(self.config["fitted"][name]["start"]) for name in names])
        low = np.log([float(self.config["fitted"][name]["low"]) for name in names])
        high = np.log([float(self.config["fitted"][name]["high"]) for name in names])

        solution = least_squares(
            lambda log_values: np.log(
                self.predict_times(fit_kernels, dict(zip(names, np.exp(log_values), strict=True)))
                / measured
            ),
            initial,
            bounds=(low, high),
            loss="soft_l1",
            f_scale=_LOSS_SCALE_BY_KIND.get(kind, _DEFAULT_LOSS_SCALE),
        )
        return dict(zip(names, map(float, np.exp(solution.x)), strict=True))

    def errors(self, values: Mapping[str, float]) -> dict[tuple[str, bool], ErrorStats]:
        """Return the kernel-time error statistics by kernel kind and fitted/held-out split."""
        times = self.predict_times(self.kernels, values) if self.kernels else ()
        groups: dict[tuple[str, bool], list[tuple[str, float]]] = {}
        for kernel, time in zip(self.kernels, times, strict=True):
            group = groups.setdefault((kernel.kind, kernel.is_fit), [])
            group.append((kernel.id, float(time) / kernel.time - 1))
        summaries = ((key, summarize(group)) for key, group in groups.items())
        return {key: summary for key, summary in summaries if summary}


def load_kernel_problem(name: str) -> KernelFitProblem:
    """Load the fit described by `tools/fitting/configs/kernels/NAME.toml`."""
    config = tomllib.loads((KERNEL_FITS_DIR / f"{name}.toml").read_text("utf-8"))
    kernels = (
        (*_read_benchmark_table(config), *_read_convolutions(config)) if "table" in config else ()
    )
    return KernelFitProblem(config, load_profile(config["profile"]), kernels)


def fit_all_constants(problem: KernelFitProblem) -> dict[str, float]:
    """Fit constants to each kind of kernel in turn, then the rest to measured step times."""
    values: dict[str, float] = {}
    for kind in _group_constants(problem.config):
        values |= problem.fit(kind)
    if "steps" in problem.config:
        steps_config = problem.config["steps"]
        profile = problem.with_constants(values)
        values |= fit_steps(steps_config, profile, load_step_dataset(steps_config))
    return values


def _group_constants(config: Mapping[str, Any]) -> dict[str, list[str]]:
    """Return the names of a config's constants by the kind of kernel that they are fitted to."""
    names_by_kind = defaultdict(list)
    for name, bounds in config.get("fitted", {}).items():
        names_by_kind[bounds["on"]].append(name)
    return names_by_kind


def _read_benchmark_table(config: Mapping[str, Any]) -> Iterator[MeasuredKernel]:
    """Yield the kernels in the fit config's benchmark CSV, skipping very short ones."""
    min_time = parse_quantity(config["shortest"], "s")
    min_fit_time = parse_quantity(config.get("fit_from", config["shortest"]), "s")
    fitted_kinds = _group_constants(config)
    counts = Counter[str]()
    dtype_bytes = get_dtype_bytes(config["precision"])
    row_filter = {
        "device": config["device"],
        "peak": config["precision"],
        "element": f"{dtype_bytes:g}",
    }
    for row in read_csv_rows(PUBLISHED_DIR / config["table"]):
        if any(row.get(key, value) != value for key, value in row_filter.items()):
            continue
        kind = row.get("kind", "product")
        is_attention = kind == "attention"
        kernel_works, flop = (
            parse_attention_row(row) if is_attention else parse_gemm_row(row, dtype_bytes)
        )
        time = measured_time(row, flop)
        if time < min_time:
            continue
        is_fit = kind in fitted_kinds and counts[kind] % config["fit_every"] == 0
        counts[kind] += 1
        if is_fit and time < min_fit_time:
            continue
        yield MeasuredKernel(row["id"], kind, is_fit, kernel_works, time)


def _read_convolutions(config: Mapping[str, Any]) -> Iterator[MeasuredKernel]:
    """Yield the device's DeepBench convolutions, if any constant is fitted to them."""
    if "convolution" not in _group_constants(config):
        return
    precision = config["precision"]
    group_key = (config["device"], f"{get_dtype_bytes(precision):g}", precision)
    device_kernels = [kernel for kernel in read_deepbench() if kernel.group[:3] == group_key]
    row_ids = list(dict.fromkeys(kernel.name.split()[0] for kernel in device_kernels))
    for kernel in device_kernels:  # forward, dgrad and wgrad of a row stay in one split
        is_fit = row_ids.index(kernel.name.split()[0]) % config["fit_every"] == 0
        yield MeasuredKernel(
            kernel.name, "convolution", is_fit, (kernel.kernel_work,), kernel.measured_time
        )


def measured_time(row: CsvRow, flop: Flop) -> Seconds:
    """Return a benchmark row's kernel time, given directly or derived from TFLOP/s [s]."""
    if "ms" in row:
        return parse_quantity(f"{row['ms']} ms", "s")
    return flop / parse_quantity(f"{row['tflops']} TFLOP/s", "FLOP/s")


def parse_gemm_row(row: CsvRow, dtype_bytes: Bytes) -> tuple[tuple[KernelWork], Flop]:
    """Return a row's GEMM and the FLOP count that its reported rate assumes."""
    m = float(row["rows"])
    n = float(row["columns"])
    k = float(row["inner"])
    batch = float(row.get("batch", "1"))
    kernel = gemm_kernel(
        row["id"], rows=m, columns=n, inner=k, batch=batch, dtype_bytes=dtype_bytes
    )
    if row.get("kind") == "grouped":
        kernel = replace(kernel, kind="grouped")
    extra_bytes = _ACCUMULATION_BYTES[row.get("sum", "")] * batch * m * n
    return (replace(kernel, bytes_accessed=kernel.bytes_accessed + extra_bytes),), kernel.flop


def parse_attention_row(row: CsvRow) -> tuple[tuple[KernelWork, ...], Flop]:
    """Return a row's attention kernels and the FLOP that its reported rate assumes."""
    num_heads = int(row["heads"])
    seq_len = int(row["tokens"])
    key_dim = int(row["key_width"])
    value_dim = int(row["value_width"])
    num_kv_heads = int(row["kv_heads"])
    causal = row.get("causal", "true") == "true"
    attention = FlashAttention(
        row["id"], num_heads, seq_len, key_dim, causal, value_dim, num_kv_heads
    )
    shard = ShardSpec(float(row["batch"]))
    forward_flop = 2.0 * shard.samples * num_heads * seq_len * seq_len * (key_dim + value_dim)
    forward = attention.forward(shard)
    backward = attention.backward_input(shard)
    if row["direction"] == "both":
        return (*forward, *backward), (1 + _BACKWARD_FLOP_RATIO) * forward_flop
    if row["direction"] == "forward":
        return forward, forward_flop
    return backward, _BACKWARD_FLOP_RATIO * forward_flop


def _build_single_device_cost_model(config: Mapping[str, Any], profile: Profile) -> CostModel:
    datasheet = load_device(config["device"])
    fabric = get_link(datasheet.fabric)
    cluster = Cluster(
        device=datasheet,
        num_nodes=1,
        gpus_per_node=1,
        fabric=fabric,
        network=fabric,
        nics_per_node=1,
    )
    dims = ParallelDims(tensor=1, data=1, pipeline=1)
    return CostModel(cluster, profile, datasheet.peak[config["precision"]], dims, "ring")


def load_step_dataset(config: Mapping[str, Any]) -> FitDataset:
    """Build the dataset of measured step times that a fit config's `[steps]` lists."""
    paths = [PUBLISHED_DIR / f"{name}.toml" for name in config["on"]]
    return build_dataset(read_score_files(paths))


def fit_steps(
    config: Mapping[str, Any], profile: Profile, rows: FitDataset, mask: RowMask | None = None
) -> dict[str, float]:
    """Fit the constants that `config` lists to measured step times; others stay fixed."""
    selected = rows.all_rows if mask is None else mask
    names = list(config["constants"])

    def residuals(log_values: FloatArray) -> FloatArray:
        trial_values: dict[str, Any] = dict(zip(names, np.exp(log_values).tolist(), strict=True))
        times = rows.step_times(replace(profile, **trial_values), selected)
        return np.asarray(np.log(times / rows.measured_times[selected]))

    initial = np.log([float(config["constants"][name]) for name in names])
    solution = least_squares(
        residuals, initial, loss="soft_l1", f_scale=_DEFAULT_LOSS_SCALE, diff_step=_FINITE_DIFF_STEP
    )
    return dict(zip(names, map(float, np.exp(solution.x)), strict=True))


def leave_one_out_ranges(
    config: Mapping[str, Any], profile: Profile, rows: FitDataset
) -> dict[str, tuple[float, float]]:
    """Return each constant's min and max over leave-one-out fits; empty for a single run."""
    if len(rows.ids) == 1:
        return {}
    fits = [
        fit_steps(config, profile, rows, np.arange(len(rows.ids)) != held_out_index)
        for held_out_index in range(len(rows.ids))
    ]
    return {
        name: (min(fit[name] for fit in fits), max(fit[name] for fit in fits))
        for name in config["constants"]
    }


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return the exit code."""
    return run_program(_fit_command, arguments)


_FIT_NAMES = sorted(path.stem for path in KERNEL_FITS_DIR.glob("*.toml"))


@click.command("tools.fitting.kernels", epilog="\b\nNAME:\n  " + "\n  ".join(_FIT_NAMES))
@click.argument("name", metavar="NAME", type=click.Choice(_FIT_NAMES))
def _fit_command(name: str) -> None:
    """Fit the kernel model NAME, and print its constants and errors."""
    problem = load_kernel_problem(name)
    values = fit_all_constants(problem)
    lines = {constant: f'{constant} = "{value:.4g}"' for constant, value in values.items()}
    if steps_config := problem.config.get("steps"):
        profile = problem.with_constants(values)
        rows = load_step_dataset(steps_config)
        for constant, (low, high) in leave_one_out_ranges(steps_config, profile, rows).items():
            lines[constant] += f"  # leave-one-out range {low:.4g} to {high:.4g}"
    for line in lines.values():
        click.echo(line)
    for (kind, is_fit), errors in problem.errors(values).items():
        click.echo(
            f"{kind}, {'fitted' if is_fit else 'held out'}: {errors.rows} rows, MAPE "
            f"{errors.mape:.1%}, bias {errors.bias:+.1%}"
        )


if __name__ == "__main__":
    sys.exit(main())
