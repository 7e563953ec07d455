"""Schema of a calibration profile's `[calibration]` section: the runs it was fitted to."""

from __future__ import annotations

from typing import Annotated, Self

from pydantic import Field, model_validator

from rehearsal.topologies.toml_section import Section

_PositiveFloat = Annotated[float, Field(gt=0, allow_inf_nan=False)]
_FiniteFloat = Annotated[float, Field(allow_inf_nan=False)]


class CalibratedRun(Section):
    """One measured training run, stored so that a later calibration can refit it.

    Fields:
        origin: Free-text description of the measurement.
        step_time_s: Measured step time [s].
        reserved_bytes, used_bytes: Peak memory from PyTorch and from `nvidia-smi` [B].
        sizes, settings: Job properties used to measure similarity to other jobs.
        plan: The plan as TOML text.
    """

    origin: str
    step_time_s: _PositiveFloat
    reserved_bytes: _PositiveFloat | None = None
    used_bytes: _PositiveFloat | None = None
    sizes: dict[str, _PositiveFloat]
    settings: dict[str, str]
    plan: str


class CalibratedRuns(Section):
    """The calibration runs and the parameter uncertainty that remains after the fit.

    Fields:
        misfit: Root mean square of log(measured / fitted step time).
        names: Parameters that the runs depend on.
        covariance: Covariance of those parameters, in units of their standard deviations between
            sites.
        start: Parameter values that the profile set before calibration.
    """

    device: str
    misfit: Annotated[float, Field(ge=0, allow_inf_nan=False)]
    names: list[str]
    covariance: list[list[_FiniteFloat]]
    start: dict[str, _FiniteFloat] = Field(default_factory=dict)
    runs: Annotated[list[CalibratedRun], Field(min_length=1)]

    @model_validator(mode="after")
    def _check_covariance_shape(self) -> Self:
        if {len(self.covariance), *map(len, self.covariance)} != {len(self.names)}:
            raise ValueError("covariance needs one row and one column for each name")
        return self
