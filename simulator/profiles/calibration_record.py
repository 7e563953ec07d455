"""Schema of a calibration profile's `[calibration]` section: its runs and the fit to them."""

from __future__ import annotations

from math import inf
from typing import Annotated, Self

from pydantic import AfterValidator, Field, field_validator, model_validator

from rehearsal.parsing.toml_section import InvalidValueError, Section
from rehearsal.simulator.key_aliases import canonical_key
from rehearsal.simulator.profiles.measured_networks import MeasuredNetwork
from rehearsal.simulator.profiles.slowdowns import slowdown_parameters
from rehearsal.simulator.profiles.step_components import RlPhase, TimedComponent
from rehearsal.topologies.bus_bandwidths import BusBandwidths, BusBandwidthsParser

SettingValue = bool | int | float | str
_Waits = dict[str, Annotated[float, Field(ge=0, le=1)]]
_Positive = Annotated[float, Field(gt=0)]
_NonNegative = Annotated[float, Field(ge=0)]
# A stored key may have a name that is now an alias.
_PlanKey = Annotated[str, AfterValidator(canonical_key)]
_MAX_SETTINGS = 64  # each costs a plan one more validation
_MAX_HOST_SHARE = 0.05
_REPAIR_HINT = "restore the file, or calibrate again"


def _select_known_parameters(values: dict[str, float]) -> dict[str, float]:
    """Drop the parameters of another release, whose fit is made again anyway."""
    return {name: value for name, value in values.items() if name in slowdown_parameters()}


_ByParameter = Annotated[dict[str, _NonNegative], AfterValidator(_select_known_parameters)]


class OtherReading(Section):
    """Another plan that a run may have had, with the fields of `StoredMeasurement` that differ."""

    factor: _Positive
    waits: _Waits = Field(default_factory=dict)
    sizes: dict[str, _Positive]
    settings: dict[str, str]
    plan: str
    defaults: str


class StoredMeasurement(Section):
    """One measured training run, stored so that a later calibration can refit it.

    Fields:
        origin: Free-text description of the measurement.
        step_time_s: Measured step time [s].
        reserved_bytes, used_bytes: Peak memory from PyTorch and from `nvidia-smi` [B].
        allocated_bytes, components_s, input_wait_s, rank_wait_s, is_profiled, is_one_rank: As in
            `TrainingMeasurement`.
        phases_s: The measured phases of an RL step [s].
        is_backend: Whether the real backend ran the job.
        is_trusted: Whether the user ruled out faults of this run.
        doubtful_keys: The keys that the plan did not state and that could explain why the run is
            far from its prediction.
        unfitted_time_s: The step time that was predicted before the fit, if it is so far off that
            the run may not be the plan's job.
        factor: What the fitted parameters leave of the step time. Similar jobs get it too.
        waits: The fraction of its fitted step that it waits for links, offloading and data.
        trend: Its measured ÷ unfitted time, over that of its job on the next fewer GPUs.
        fitted_time_s, fitted_bytes: What the profile predicts for the step time and the peak.
        skip_reason: Why the run cannot be predicted, so that it is kept but not fitted.
        sizes, settings: Job properties used to measure similarity to other jobs.
        network: The network of a run on several nodes.
        plan: What the user stated, as TOML text. It names files by their key in
            `CalibrationRecord.files`.
        defaults: The other values that the fit used, as TOML text by dotted key.
        possibly_stated: The values that may have been stated or defaults, in the same form.
        other_readings: The other jobs that those values allow.
    """

    origin: str
    step_time_s: _Positive
    reserved_bytes: _Positive | None = None
    used_bytes: _Positive | None = None
    allocated_bytes: _Positive | None = None
    components_s: dict[TimedComponent, _NonNegative] = Field(default_factory=dict)
    phases_s: dict[RlPhase, _Positive] = Field(default_factory=dict)
    input_wait_s: _NonNegative = 0.0
    rank_wait_s: _NonNegative = 0.0
    is_profiled: bool = False
    is_one_rank: bool = False
    is_backend: bool = False
    is_trusted: bool = False
    doubtful_keys: list[_PlanKey] = Field(default_factory=list)
    unfitted_time_s: _Positive | None = None
    factor: _Positive = 1.0
    waits: _Waits = Field(default_factory=dict)
    trend: _Positive = 1.0
    fitted_time_s: _Positive | None = None
    fitted_bytes: _Positive | None = None
    skip_reason: str = ""
    sizes: dict[str, _Positive]
    settings: dict[str, str]
    network: MeasuredNetwork | None = None
    plan: str
    defaults: str = ""
    possibly_stated: str = ""
    other_readings: list[OtherReading] = Field(default_factory=list)

    @property
    def is_whole_step(self) -> bool:
        """Whether the step time is that of the whole job, without a profiler's overhead."""
        if self.is_profiled:  # it slows only the host, for which the GPU may hardly wait
            return self.components_s.get("host", inf) < _MAX_HOST_SHARE * self.step_time_s
        return not self.is_one_rank


class CalibratedSetting(Section):
    """A value of a dotted plan key that explained runs, and is now the default of their library."""

    library: str | None = None
    key: _PlanKey
    value: SettingValue


class StoredCause(Section):
    """A cause that could give all measured times in place of the fit.

    Fields:
        factors: The factor on the time of each parameter, relative to its fitted value.
        bus_bandwidth: The rate between nodes, if the cause is the network.
        read_rate: The samples per second that a node loads, if the cause is the data loader.
        settings: The plan keys that it changes, if it is a setting such as FP32.
        min_gpus: A job on fewer GPUs avoids it, as a run of that size has.
        scale: The mean of the measured times over those that it gives without this factor.
        misfit: The largest factor that is then left between the two.
    """

    name: str
    factors: Annotated[dict[str, _Positive], AfterValidator(_select_known_parameters)] = Field(
        default_factory=dict
    )
    bus_bandwidth: Annotated[BusBandwidths, BusBandwidthsParser()] = ()
    read_rate: _Positive | None = None
    settings: dict[_PlanKey, SettingValue] = Field(default_factory=dict)
    min_gpus: _NonNegative = 0
    scale: _Positive = 1.0
    misfit: Annotated[float, Field(ge=1)] = 1.0


class CalibrationRecord(Section):
    """The user's runs, and the fit that is derived from them.

    Fields:
        release: The version and code hash that made the fit.
        digest: The hash of the profile's values at that time, which shows later edits. It is
            empty if there is no fit.
        parameters: The fitted values in SI units, by parameter name.
        spreads: The standard deviation of each after the fit, over that before it.
        settings: The settings that explained the runs.
        causes: What could explain runs that are far from their predictions.
        rl_runs: The runs with a `[rollout]`.
        files: The model, device and topology files of the runs, compressed, by name.
    """

    device: str
    release: str = ""
    digest: str = ""
    parameters: _ByParameter = Field(default_factory=dict)
    spreads: _ByParameter = Field(default_factory=dict)
    settings: Annotated[list[CalibratedSetting], Field(max_length=_MAX_SETTINGS)] = Field(
        default_factory=list
    )
    causes: list[StoredCause] = Field(default_factory=list)
    runs: list[StoredMeasurement] = Field(default_factory=list)
    rl_runs: list[StoredMeasurement] = Field(default_factory=list)
    files: dict[str, str] = Field(default_factory=dict)

    @model_validator(mode="after")
    def _check_runs(self) -> Self:
        if not (self.runs or self.rl_runs):
            raise InvalidValueError("has no runs", _REPAIR_HINT)
        return self

    @field_validator("parameters")
    @classmethod
    def _check_parameters(cls, values: dict[str, float]) -> dict[str, float]:
        for name, value in values.items():
            if value == 0 and slowdown_parameters()[name].off > 0:
                raise InvalidValueError(f"'{name}' must be above 0", _REPAIR_HINT)
        return values
