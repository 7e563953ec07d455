"""Fit each GPU's kernel rates to microbenchmarks, report errors and format them as TOML."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import tomlkit
from numpy.typing import NDArray

from rehearsal.simulator.profiles.kernel_rates.references import (
    COMPONENTS,
    FORMAT_VERSION,
    KernelRates,
    read_rates_file,
)
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.topologies.graphs.ragged_arrays import FloatArray
from tools.fitting.microbenchmarks import (
    attention,
    collectives,
    elementwise,
    gemm,
    grouped,
)
from tools.fitting.microbenchmarks.harness import build_profile
from tools.fitting.microbenchmarks.problem import (
    BenchmarkProblem,
    FittedRates,
    ParamValues,
    fit_parameters,
)

_PROBLEMS_BY_COMPONENT: Mapping[str, Callable[[Path, FittedRates], Iterator[BenchmarkProblem]]] = {
    "links": collectives.iter_problems,
    "elementwise": elementwise.iter_problems,
    "gemm": gemm.iter_problems,
    "attention": attention.iter_problems,
    "grouped": grouped.iter_problems,
}


class BenchmarkScore(NamedTuple):
    """Median absolute kernel-time errors on the held-out shapes of one benchmark.

    Fields:
        error: With the fitted rates.
        bias: The median signed error.
        in_step: With the GPU power-throttled from the start, as in a training step.
        inherited: With only the rates fitted on other devices.
        other_sources: On all shapes, with each row's source left out of the fit.
    """

    label: str
    device: str
    num_rows: int
    error: float
    bias: float
    in_step: float
    inherited: float
    other_sources: float


def _fit_rows(
    problem: BenchmarkProblem, profile: Profile, is_fitted: NDArray[np.bool_]
) -> tuple[ParamValues, FloatArray]:
    """Fit a benchmark's parameters to some rows; return them and the time ratios of all rows."""

    def ratios(values: ParamValues) -> FloatArray:
        fields: dict[str, Any] = {**problem.fixed, **{key: values[key] for key in problem.ranges}}
        return problem.time_ratios(replace(profile, **fields), values)

    ranges = {**problem.ranges, **problem.setup}
    values = fit_parameters(ranges, lambda values: ratios(values)[is_fitted])
    return values, ratios(values)


def _fit_benchmark(problem: BenchmarkProblem, rates: FittedRates) -> tuple[ParamValues, float]:
    """Fit a benchmark's constants into `rates`.

    Return the parameters of its harness, and the error with each source left out (NaN with one).
    """
    if not problem.ranges and not problem.setup:
        return {}, math.nan
    profile = build_profile(problem.device, rates, **problem.profile_options)
    values, _ = _fit_rows(problem, profile, ~problem.is_held_out)
    error = math.nan
    if len(sources := sorted(set(problem.row_sources))) > 1:
        masks = (np.array(problem.row_sources) == source for source in sources)
        error = _median_error(
            np.concatenate([_fit_rows(problem, profile, ~mask)[1][mask] for mask in masks])
        )
    if problem.section:
        section = rates.setdefault(problem.device, {}).setdefault(problem.section, {})
        section["source"] = "; ".join(filter(None, (section.get("source"), problem.source)))
        section |= {
            **problem.fixed,
            **{key: values[key] for key in problem.ranges or problem.setup},
        }
    return {key: values[key] for key in problem.setup}, error


def fit_kernel_rates(
    folder: Path, components: Sequence[str], progress: Callable[[str], None]
) -> tuple[dict[str, KernelRates], list[BenchmarkScore]]:
    """Fit `components` to the benchmark CSVs in `folder`; return each one's rates, and the errors.

    The other components keep their stored rates.
    """
    rates: FittedRates = {}
    fitted: dict[str, KernelRates] = {}
    solved = []
    for component in COMPONENTS:
        if component not in components:
            for device_name, sections in read_rates_file(component).items():
                rates.setdefault(device_name, {}).update(
                    {name: dict(section) for name, section in sections.items()}
                )
            continue
        earlier = {(device_name, name) for device_name in rates for name in rates[device_name]}
        for problem in _PROBLEMS_BY_COMPONENT[component](folder, rates):
            progress(f"{problem.label} on {problem.device}")
            solved.append((problem, *_fit_benchmark(problem, rates)))
        new_sections = {
            device_name: {
                name: section
                for name, section in sections.items()
                if (device_name, name) not in earlier
            }
            for device_name, sections in sorted(rates.items())
        }
        fitted[component] = {name: sections for name, sections in new_sections.items() if sections}
    return fitted, [_score_problem(*solution, rates) for solution in solved]


def _median(values: FloatArray) -> float:
    return float(np.median(values)) if len(values) else math.nan  # tiny tables hold out nothing


def _median_error(ratios: FloatArray) -> float:
    return _median(np.abs(ratios - 1))


def _score_problem(
    problem: BenchmarkProblem, setup: ParamValues, other_sources: float, rates: KernelRates
) -> BenchmarkScore:
    other_devices = {name: sections for name, sections in rates.items() if name != problem.device}
    profile = build_profile(problem.device, rates, **problem.profile_options)
    inherited = build_profile(problem.device, other_devices, **problem.profile_options)
    held_out = problem.is_held_out
    fitted_ratios = problem.time_ratios(profile, setup)[held_out]
    return BenchmarkScore(
        label=problem.label,
        device=problem.device,
        num_rows=len(fitted_ratios),
        error=_median_error(fitted_ratios),
        bias=_median(fitted_ratios - 1),
        in_step=_median_error(problem.time_ratios(profile, {**setup, "burst": 0.0})[held_out]),
        inherited=_median_error(problem.time_ratios(inherited, setup)[held_out]),
        other_sources=other_sources,
    )


def format_rates_file(rates: KernelRates) -> str:
    """Format a component's rates as TOML."""
    document: Mapping[str, Any] = {"format": FORMAT_VERSION, "devices": rates}
    command = "python -m tools.fitting.microbenchmarks FOLDER --write"
    return f"# Written by `{command}`.\n{tomlkit.dumps(document)}"
