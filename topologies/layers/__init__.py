"""The software and site layers of a profile: parameters with priors, as data.

`software.toml` holds what a training library adds to the hardware's kernels, and
`site.toml` what a cluster loses in practice. Every parameter is a slowdown or a time,
so that a step time is piecewise linear in it. `rehearsal.calibration.fitting.joint`
writes the `value` lines.
"""

from __future__ import annotations

import tomllib
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any, Literal, NamedTuple

FOLDER = Path(__file__).parent
LAYERS = ("software", "site")

Values = Mapping[str, float]
"""Values of parameters by dotted name, such as `site.network`, in SI units."""

AttentionKernel = Literal["flash-1", "flash-2", "flash-3", "cudnn", "sdpa", "ck"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Parameter:
    """One constant of a layer.

    Fields:
        meaning: what it multiplies or adds.
        value: of the default software and site.
        prior: median of its log-normal prior.
        spread: standard deviation of the logarithm in that prior; 0 if the parameter is
            not fitted [1].
        between: standard deviation of the logarithm between sites, which is the prior
            for calibrating one site [1].
        off: the value without the mechanism.
        unit: `1` or `s`.
        needs: what a job must have for the parameter to matter.
        reason: where the prior comes from.
    """

    meaning: str
    value: float
    prior: float
    spread: float
    between: float
    off: float
    unit: Literal["1", "s"] = "1"
    needs: Literal["", "gpus", "nodes", "experts"] = ""
    reason: str


class Software(NamedTuple):
    """What a library or a profile says about the software's version.

    Fields:
        attention_kernel: that it calls; None if it does not say.
        is_older: whether it predates the cuBLAS that the hardware layer was timed with.
    """

    attention_kernel: AttentionKernel | None = None
    is_older: bool = False


@cache
def parameters() -> Mapping[str, Parameter]:
    """All parameters by dotted name."""
    return {
        f"{layer}.{name}": Parameter(**table)
        for layer in LAYERS
        for name, table in _file(layer)["parameters"].items()
    }


def default_values() -> dict[str, float]:
    """Values of the default software and site."""
    return {name: parameter.value for name, parameter in parameters().items()}


def usual_attention(library: str | None, kernels: str | None) -> AttentionKernel:
    """Attention kernel of a `training.library`, or else of a `model.kernels`."""
    table = _file("software")["attention"]
    kernel: AttentionKernel = table["library"].get(library) or table["kernels"].get(kernels, "sdpa")
    return kernel


@cache
def _file(layer: str) -> dict[str, Any]:
    return tomllib.loads((FOLDER / f"{layer}.toml").read_text("utf-8"))
