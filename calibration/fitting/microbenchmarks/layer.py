"""Fitting all sections in turn, scoring them, and writing the files."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import tomlkit

from rehearsal.calibration.fitting.microbenchmarks import collectives, kernels
from rehearsal.calibration.fitting.microbenchmarks.problem import Numbers, Problem, Values, fit
from rehearsal.calibration.fitting.microbenchmarks.training_kernels import (
    PUBLISHED_IN,
    training_kernels,
)
from rehearsal.topologies.catalogue import device
from rehearsal.topologies.kernel_rates import FORMAT, Rates, Sections, hardware_fields, with_fields
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.profile_file import load_profile

TABLES = (
    "products.csv",
    "attention-forward.csv",
    "experts-forward.csv",
    "block-forward.csv",
    "elementwise-fp32.csv",
    "nccl-one-node.csv",
    "nccl-a100-nodes.csv",
)
"""Files that the folder of microbenchmarks must have."""

_Fitted = dict[str, dict[str, dict[str, Any]]]
_NO_OVERLAP = {
    "hidden_functions": 0.0,
    "attention_backward": 1.0,
    "attention_tail": 0.5,
    "attention_sustained": 0.0,
}


class Score(NamedTuple):
    """Median absolute errors on the rows that were held out.

    Fields:
        label: kind of kernel.
        device: catalogue name.
        rows: held out.
        error: with the fitted coefficients.
        bias: median of the signed errors.
        in_step: with no burst above the power limit, as a step is priced.
        inherited: with the coefficients of the other devices only.
        unfitted: on all rows, before anything was fitted on the table.
    """

    label: str
    device: str
    rows: int
    error: float
    bias: float
    in_step: float
    inherited: float
    unfitted: float


def _profile(problem: Problem, rates: Rates) -> Profile:
    """A section's name is also the precision or attention kernel that selects it."""
    board, section = device(problem.device), problem.section
    if "attention_backward" in problem.ranges and section not in rates.get(board.name, {}):
        section = ""  # the forward pass is that of the kernel that was measured
    is_format = "narrow_efficiency" in problem.ranges
    fields = hardware_fields(board, section if is_format else "bf16", section, rates)
    return with_fields(load_profile(board.profile), fields)


def _ratios(problem: Problem, profile: Profile, setup: Values) -> Numbers:
    ratios: Numbers = problem.times(profile, setup) / problem.measured
    return ratios


def _solve(problem: Problem, rates: _Fitted) -> Values:
    """Fit a problem into `rates`, and return the values of its benchmark's setup."""
    if not problem.ranges and not problem.setup:
        return {}
    base, fixed = _profile(problem, rates), {}
    if "attention_backward" in problem.ranges:
        fixed = {key: getattr(base, key) for key in kernels.ATTENTION}
    elif "attention_efficiency" in problem.ranges and not problem.setup:
        fixed = _NO_OVERLAP

    def ratios(values: Values) -> Numbers:
        fields: dict[str, Any] = fixed | {key: values[key] for key in problem.ranges}
        return _ratios(problem, replace(base, **fields), values)[~problem.is_held_out]

    values = fit({**problem.ranges, **problem.setup}, ratios)
    if not problem.section:
        return values
    section = rates.setdefault(problem.device, {}).setdefault(problem.section, {})
    section["source"] = "; ".join(filter(None, (section.get("source"), problem.source)))
    section |= fixed | {key: values[key] for key in problem.ranges or problem.setup}
    return {key: values[key] for key in problem.setup}


def fit_layer(folder: Path, progress: Callable[[str], None]) -> tuple[Rates, list[Score]]:
    """Coefficients from the tables in a folder, and their errors."""
    rates: _Fitted = {}
    progress("NVLink")
    for name, links in collectives.fit_nvlink(folder):
        rates[name] = {"links": dict(links)}
    solved = []
    for problem in _problems(folder):
        progress(f"{problem.label} on {problem.device}")
        if problem.source.startswith(PUBLISHED_IN):
            before = _ratios(problem, _profile(problem, rates), {})
        else:
            before = np.full(1, np.nan)
        solved.append((problem, _solve(problem, rates), _median(before)))
    _share_backward(rates)
    return rates, [_score(*each, rates) for each in solved]


def _share_backward(rates: _Fitted) -> None:
    """No table has FlashAttention-3's backward pass, so take cuDNN's."""
    for sections in rates.values():
        if "flash-3" in sections and "cudnn" in sections:
            flash, cudnn = sections["flash-3"], sections["cudnn"]
            flash["attention_backward"] = cudnn["attention_backward"]
            flash["source"] += "; backward assumed to be as cuDNN's"
            cudnn["source"] += "; forward assumed to be as FlashAttention-3's"


def _problems(folder: Path) -> Iterator[Problem]:
    """All problems, each after those whose coefficients it builds on."""
    yield from kernels.elementwise(folder)
    yield from sorted(kernels.gemms(folder), key=lambda each: each.section != "gemm")
    yield from kernels.attention(folder)
    yield from kernels.experts(folder)
    yield from collectives.collectives(folder)
    yield from training_kernels()


def _median(ratios: Numbers) -> float:
    return float(np.median(np.abs(ratios - 1)))


def _score(problem: Problem, setup: Values, unfitted: float, rates: Rates) -> Score:
    others = {name: each for name, each in rates.items() if name != problem.device}
    own, inherited = _profile(problem, rates), _profile(problem, others)
    fitted, in_step, alien = (
        _ratios(problem, profile, values)[problem.is_held_out]
        for profile, values in ((own, setup), (own, {**setup, "burst": 0.0}), (inherited, setup))
    )
    return Score(
        label=problem.label,
        device=problem.device,
        rows=len(fitted),
        error=_median(fitted),
        bias=float(np.median(fitted - 1)),
        in_step=_median(in_step),
        inherited=_median(alien),
        unfitted=unfitted,
    )


def file_text(sections: Sections) -> str:
    """A device's file."""
    tables: Mapping[str, Any] = {"format": FORMAT, **sections}
    command = "python -m rehearsal.calibration.fitting.microbenchmarks FOLDER --write"
    return f"# Written by `{command}`.\n{tomlkit.dumps(tables)}"
