"""Fitted slowdowns due to the training software and the site (cluster), with priors.

`software.toml` holds the overheads that a training library adds to the hardware's kernels.
`site.toml` holds what a real cluster loses. Every parameter is a slowdown or a time, so the step
time is piecewise linear in it. The joint fit in `calibration` writes the `value` lines.
"""

from __future__ import annotations

import math
import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Literal, NamedTuple

SLOWDOWNS_DIR = Path(__file__).parent
SLOWDOWN_KINDS = ("software", "site")

ParameterValues = Mapping[str, float]
"""Parameter values in SI units by dotted name, such as `site.network`."""

AttentionKernel = Literal[
    "flash-1", "flash-2", "flash-3", "cudnn", "sdpa", "efficient", "aiter", "ck", "triton"
]


@dataclass(frozen=True, slots=True, kw_only=True)
class SlowdownParameter:
    """One fitted slowdown or overhead of the training software or the site (cluster).

    Fields:
        meaning: Description of what the parameter multiplies or adds.
        value: Value for the default software and site.
        prior: Median of the log-normal prior.
        spread: Log standard deviation of the prior. 0 if the parameter is not fitted.
        bounds: The range that measurements of the component allow. The fit stays within it.
        between: Log standard deviation between sites. Calibration takes it as the prior where no
            row of the table of unknowns applies.
        off: The value that disables the effect.
        needs: Whether it matters only with several `gpus`, `nodes` or `sites`, MoE `experts`, or
            a `rollout`.
        reason: Justification of the prior.
        fitted_to: The addresses of tables that set its value, but are not part of the joint fit.
    """

    meaning: str
    value: float
    prior: float
    spread: float
    bounds: Sequence[float] = (0.0, math.inf)
    between: float = 0.0
    off: float
    unit: Literal["1", "s"] = "1"
    needs: Literal["", "gpus", "nodes", "sites", "experts", "rollout"] = ""
    reason: str
    fitted_to: Sequence[str] = ()


class SoftwareVersion(NamedTuple):
    """The attention kernel and cuBLAS age that a library or calibration profile implies.

    Fields:
        attention_kernel: None if unspecified.
        is_older: Whether the software predates the cuBLAS used in the kernel microbenchmarks.
    """

    attention_kernel: AttentionKernel | None = None
    is_older: bool = False


@cache
def slowdown_parameters() -> Mapping[str, SlowdownParameter]:
    """Return all software and site slowdown parameters by dotted name, like `site.network`."""
    files = {
        kind: tomllib.loads((SLOWDOWNS_DIR / f"{kind}.toml").read_text("utf-8"))
        for kind in SLOWDOWN_KINDS
    }
    return {
        f"{kind}.{name}": SlowdownParameter(**parameter_fields)
        for kind, file in files.items()
        for name, parameter_fields in file["parameters"].items()
    }


def default_parameter_values() -> dict[str, float]:
    """Return the default value of every software and site slowdown parameter."""
    return {name: parameter.value for name, parameter in slowdown_parameters().items()}
