"""Fitting what a device gives single kernels to published timings of kernels.

    python -m rehearsal.calibration.fitting.kernels b200

A file in `calibration/fits/kernels` names a device, a table of kernels beside the score
files, and the constants of a profile that the kernels show, with bounds. Least squares
on log(predicted ÷ measured) over every n-th row of a kind, as in `profile.py`; the
other rows are reported apart. The values go to `[constants]` of the profile's file in
`calibration/fits/links` by hand, where a test compares them.

What single kernels do not show, such as how much longer they take within a step, is
fitted on the steps that a file names under `[steps]`, with the others as they are
(`steps.py`); how far each constant moves if a row is left out is printed beside it.

Limits: a call from Python takes longer than a short kernel, so that rows below the
shortest time are neither fitted nor reported.
"""

from __future__ import annotations

import csv
import sys
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

import click
import numpy as np
from numpy.typing import NDArray
from scipy.optimize import least_squares

from rehearsal.calibration.fitting.steps import fit_steps, left_out, step_rows
from rehearsal.calibration.program import run_program
from rehearsal.calibration.scoring.kernels import LIBRARIES
from rehearsal.calibration.scoring.kernels import kernels as convolutions
from rehearsal.calibration.scoring.statistics import Errors, summarize
from rehearsal.models.flash_attention import FlashAttention
from rehearsal.models.work import Share, Work, matrix_work
from rehearsal.simulator.lowering.formats import element_bytes
from rehearsal.simulator.pricing.pricer import Pricer
from rehearsal.simulator.primitives.mesh import Degrees
from rehearsal.topologies.catalogue import device, link
from rehearsal.topologies.hardware import Cluster
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.profile_file import load_profile
from rehearsal.topologies.units import Bytes, Flop, Seconds, parse_quantity

FOLDER = Path(__file__).parents[1] / "fits" / "kernels"
PUBLISHED = Path(__file__).parents[1] / "published"
_LOSS_SCALE = {"convolution": 0.1}  # residuals beyond count linearly
_CLOSE = 0.02  # the same of other kernels
_SUM_BYTES = {"": 0.0, "bf16": 2.0, "fp32": 6.0}
"""More than a fresh 16-bit output, by the format of a sum read and written [B]."""
_BACKWARD_FLOP = 2.5
"""Of an attention's backward over its forward, by the convention of the tables."""
Numbers = NDArray[np.float64]


class Timed(NamedTuple):
    """One measured kernel.

    Fields:
        id: of the row.
        kind: product, grouped product, attention or convolution.
        is_fit: whether constants are fitted on it.
        works: what it does; forward and backward where they were timed together.
        time: measured [s].
    """

    id: str
    kind: str
    is_fit: bool
    works: tuple[Work, ...]
    time: Seconds


@dataclass(frozen=True, slots=True, eq=False)
class KernelProblem:
    """A fit that is asked for.

    Fields:
        table: the declaration.
        profile: whose constants are replaced.
        kernels: measured.
    """

    table: Mapping[str, Any]
    profile: Profile
    kernels: tuple[Timed, ...]

    def constants(self, kind: str) -> list[str]:
        """Names of the constants that kernels of a kind show."""
        fitted = self.table.get("fitted", {})
        return [name for name, given in fitted.items() if given["on"] == kind]

    def with_constants(self, values: Mapping[str, float]) -> Profile:
        """Profile with these constants."""
        return replace(self.profile, **values)  # type: ignore[arg-type]  # floats

    def times(self, kernels: Sequence[Timed], values: Mapping[str, float]) -> Numbers:
        """Predicted times of kernels under these constants [s]."""
        profile = self.with_constants(values)
        offered = LIBRARIES.get(self.table["device"], profile.convolutions)
        profile = replace(profile, in_step=1.0, convolutions=offered)
        pricer = _pricer(self.table, profile)
        return np.array([float(sum(map(pricer.kernel_time, kernel.works))) for kernel in kernels])

    def fit(self, kind: str) -> dict[str, float]:
        """Constants that suit the fitted rows of a kind best."""
        names = self.constants(kind)
        rows = [kernel for kernel in self.kernels if kernel.kind == kind and kernel.is_fit]
        measured = np.array([kernel.time for kernel in rows])
        start, low, high = (
            np.log([float(self.table["fitted"][name][key]) for name in names])
            for key in ("start", "low", "high")
        )

        solution = least_squares(
            lambda logs: np.log(
                self.times(rows, dict(zip(names, np.exp(logs), strict=True))) / measured
            ),
            start,
            bounds=(low, high),
            loss="soft_l1",
            f_scale=_LOSS_SCALE.get(kind, _CLOSE),
        )
        return dict(zip(names, map(float, np.exp(solution.x)), strict=True))

    def errors(self, values: Mapping[str, float]) -> dict[tuple[str, bool], Errors]:
        """Errors by kind, and by whether rows were fitted on."""
        times = self.times(self.kernels, values)
        groups: dict[tuple[str, bool], list[tuple[str, float]]] = {}
        for kernel, time in zip(self.kernels, times, strict=True):
            group = groups.setdefault((kernel.kind, kernel.is_fit), [])
            group.append((kernel.id, float(time) / kernel.time - 1))
        summaries = ((key, summarize(group)) for key, group in groups.items())
        return {key: summary for key, summary in summaries if summary}


def read_kernels(name: str) -> KernelProblem:
    """Fit that `calibration/fits/kernels/NAME.toml` asks for."""
    table = tomllib.loads((FOLDER / f"{name}.toml").read_text("utf-8"))
    kernels = (*_kernels(table), *_convolutions(table)) if "table" in table else ()
    return KernelProblem(table, load_profile(table["profile"]), kernels)


def fit_all(problem: KernelProblem) -> dict[str, float]:
    """All constants of a problem, each kind of kernels by itself."""
    kinds = dict.fromkeys(bounds["on"] for bounds in problem.table.get("fitted", {}).values())
    values: dict[str, float] = {}
    for kind in kinds:
        values |= problem.fit(kind)
    if "steps" in problem.table:
        steps = problem.table["steps"]
        profile = problem.with_constants(values)
        values |= fit_steps(steps, profile, step_rows(steps, profile))
    return values


def _kernels(table: Mapping[str, Any]) -> Iterator[Timed]:
    """Kernels of a problem's table that are not too short."""
    shortest = parse_quantity(table["shortest"], "s")
    longer = parse_quantity(table.get("fit_from", table["shortest"]), "s")
    lines = (PUBLISHED / table["table"]).read_text("utf-8").splitlines()
    fitted = {given["on"] for given in table.get("fitted", {}).values()}
    seen: dict[str, int] = {}
    element = element_bytes(table["precision"])
    chosen = {"device": table["device"], "peak": table["precision"], "element": f"{element:g}"}
    for row in csv.DictReader(line for line in lines if not line.startswith("#")):
        if any(row.get(key, value) != value for key, value in chosen.items()):
            continue
        kind = row.get("kind", "product")
        is_attention = kind == "attention"
        works, flop = attention_works(row) if is_attention else product_works(row, element)
        time = measured_time(row, flop)
        if time < shortest:
            continue
        seen[kind] = seen.get(kind, -1) + 1
        is_fit = kind in fitted and seen[kind] % table["fit_every"] == 0
        if is_fit and time < longer:
            continue
        yield Timed(row["id"], kind, is_fit, works, time)


def _convolutions(table: Mapping[str, Any]) -> Iterator[Timed]:
    """Convolutions of DeepBench on a problem's device, if constants rest on them."""
    if "convolution" not in {given["on"] for given in table.get("fitted", {}).values()}:
        return
    precision = table["precision"]
    chosen = (table["device"], f"{element_bytes(precision):g}", precision)
    found = [kernel for kernel in convolutions() if kernel.group[:3] == chosen]
    rows = list(dict.fromkeys(kernel.name.split()[0] for kernel in found))
    for kernel in found:  # up to three directions of a row
        is_fit = rows.index(kernel.name.split()[0]) % table["fit_every"] == 0
        yield Timed(kernel.name, "convolution", is_fit, (kernel.work,), kernel.measured)


def measured_time(row: Mapping[str, str], flop: Flop) -> Seconds:
    """Time of a kernel, where a table has it, or from the rate there."""
    if "ms" in row:
        return parse_quantity(f"{row['ms']} ms", "s")
    return flop / parse_quantity(f"{row['tflops']} TFLOP/s", "FLOP/s")


def product_works(row: Mapping[str, str], element: Bytes) -> tuple[tuple[Work], Flop]:
    """GEMM of a published row, and the FLOP that its rate counts."""
    rows, columns, inner = (float(row[key]) for key in ("rows", "columns", "inner"))
    batch = float(row.get("batch", "1"))
    work = matrix_work(
        row["id"], rows=rows, columns=columns, inner=inner, batch=batch, element=element
    )
    if row.get("kind") == "grouped":
        work = replace(work, kind="grouped")
    more = _SUM_BYTES[row.get("sum", "")] * batch * rows * columns
    return (replace(work, size=work.size + more),), work.flop


def attention_works(row: Mapping[str, str]) -> tuple[tuple[Work, ...], Flop]:
    """Attention kernels of a published row, and the FLOP that its rate counts."""
    heads, tokens, width, value_width, kv_heads = (
        int(row[key]) for key in ("heads", "tokens", "key_width", "value_width", "kv_heads")
    )
    causal = row.get("causal", "true") == "true"
    kernel = FlashAttention(row["id"], heads, tokens, width, causal, value_width, kv_heads)
    share = Share(float(row["batch"]))
    full = 2.0 * share.samples * heads * tokens * tokens * (width + value_width)
    forward, backward = kernel.forward(share), kernel.backward_input(share)
    if row["direction"] == "both":
        return (*forward, *backward), (1 + _BACKWARD_FLOP) * full
    if row["direction"] == "forward":
        return forward, full
    return backward, _BACKWARD_FLOP * full


def _pricer(table: Mapping[str, Any], profile: Profile) -> Pricer:
    """Pricer of kernels on a single device."""
    board = device(table["device"])
    fabric = link(board.fabric)
    alone = Cluster(
        device=board,
        num_nodes=1,
        devices_per_node=1,
        fabric=fabric,
        network=fabric,
        adapters_per_node=1,
    )
    degrees = Degrees(tensor=1, data=1, pipeline=1)
    return Pricer(alone, profile, board.peak[table["precision"]], degrees, "ring")


def _ranges(problem: KernelProblem, values: Mapping[str, float]) -> dict[str, str]:
    """Remarks beside constants that were fitted on steps."""
    if "steps" not in problem.table:
        return {}
    steps, profile = problem.table["steps"], problem.with_constants(values)
    ranges = left_out(steps, profile, step_rows(steps, profile))
    return {
        name: f"  # leave-one-out range {low:.4g} to {high:.4g}"
        for name, (low, high) in ranges.items()
    }


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return the exit code."""
    return run_program(_fit, arguments)


_NAMES = sorted(path.stem for path in FOLDER.glob("*.toml"))


@click.command("fitting.kernels", epilog="\b\nNAME:\n  " + "\n  ".join(_NAMES))
@click.argument("name", metavar="NAME", type=click.Choice(_NAMES))
def _fit(name: str) -> None:
    """Fit the kernel model NAME, and print its constants and errors."""
    problem = read_kernels(name)
    values = fit_all(problem)
    ranges = _ranges(problem, values)
    lines = [
        f'{constant} = "{value:.4g}"{ranges.get(constant, "")}'
        for constant, value in values.items()
    ]
    errors_of = problem.errors(values) if problem.kernels else {}
    for (kind, is_fit), errors in errors_of.items():
        lines.append(
            f"{kind}, {'fitted' if is_fit else 'held out'}: {errors.rows} rows, MAPE "
            f"{errors.mape:.1%}, bias {errors.bias:+.1%}"
        )
    click.echo("\n".join(lines))


if __name__ == "__main__":
    sys.exit(main())
