"""Schema of a calibration profile's `[calibration]` section: its runs and what they leave open."""

from __future__ import annotations

import tomllib
from typing import Annotated, Self

from pydantic import AfterValidator, Field, ValidationInfo, field_validator, model_validator

from rehearsal.parsing.name_matching import format_choices
from rehearsal.parsing.toml_section import InvalidValueError, Section
from rehearsal.simulator.key_aliases import canonical_key, resolve_aliases
from rehearsal.simulator.profiles.measured_networks import MeasuredNetwork
from rehearsal.simulator.profiles.slowdowns import slowdown_parameters
from rehearsal.simulator.profiles.step_components import RlPhase, TimedComponent

SettingValue = bool | int | float | str
_Positive = Annotated[float, Field(gt=0)]
_NonNegative = Annotated[float, Field(ge=0)]
_Probability = Annotated[float, Field(ge=0, le=1)]
MAX_STORED_FACTOR = 1e3
_Factor = Annotated[float, Field(ge=1 / MAX_STORED_FACTOR, le=MAX_STORED_FACTOR)]
_GpuCount = Annotated[str, Field(pattern=r"^[1-9][0-9]{0,8}$")]
# A stored key may have a name that is now an alias.
_PlanKey = Annotated[str, AfterValidator(canonical_key)]
_MAX_SCENARIOS = 64  # each costs a prediction one more simulation
_MAX_SETTINGS = 64  # each costs a plan one more validation
_REPAIR_HINT = "restore the file, or calibrate again"


def _check_parameter_names(factors: dict[str, float]) -> dict[str, float]:
    for name in factors.keys() - slowdown_parameters().keys():
        hint = format_choices(name, slowdown_parameters(), list_all=True)
        raise InvalidValueError(f"unknown parameter '{name}'", hint)
    return factors


_Factors = Annotated[dict[str, _Factor], AfterValidator(_check_parameter_names)]


class StoredMeasurement(Section):
    """One measured training run, stored so that a later calibration can refit it.

    Fields:
        origin: Free-text description of the measurement.
        step_time_s: Measured step time [s].
        reserved_bytes, used_bytes: Peak memory from PyTorch and from `nvidia-smi` [B].
        allocated_bytes, components_s, input_wait_s, rank_wait_s, is_profiled, is_one_rank: As in
            `TrainingMeasurement`.
        phases_s: The measured phases of an RL step [s].
        is_backend: Whether the real backend ran the job, since format 9.
        is_trusted: Whether the user ruled out faults of this run, so that the fit follows it.
        fault: The fault that the fit suspects, for which it does not follow this run.
        is_fault_certain: Whether that fault has a known mechanism and no likely rival.
        doubtful_keys: The keys that the plan did not state and that could explain why the run is
            far from its prediction, since format 9.
        unfitted_time_s: The step time that was predicted before the fit, if it is so far off that
            the run may not be the plan's job, since format 9.
        cautious_time_s: The step time with the parameters for other workloads.
        fitted_time_s, fitted_bytes: What the profile predicts for the step time and the peak.
        sizes, settings: Job properties used to measure similarity to other jobs.
        network: The network of a run on several nodes, stored since format 8.
        plan: What the user stated, as TOML text. It names files by their key in
            `CalibrationRecord.files`. Before format 9, it has most defaults written out too.
        defaults: The other values that the fit used, as TOML text by dotted key, since format 9.
        possibly_stated: The values of an older format's plan that may have been stated or
            defaults, in the same form.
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
    fault: str = ""
    is_fault_certain: bool = False
    doubtful_keys: list[_PlanKey] = Field(default_factory=list)
    unfitted_time_s: _Positive | None = None
    cautious_time_s: _Positive | None = None
    fitted_time_s: _Positive | None = None
    fitted_bytes: _Positive | None = None
    sizes: dict[str, _Positive]
    settings: dict[str, str]
    network: MeasuredNetwork | None = None
    plan: str
    defaults: str = ""
    possibly_stated: str = ""

    @property
    def is_whole_step(self) -> bool:
        """Whether the step time is that of the whole job, without a profiler's overhead."""
        return not (self.is_profiled or self.is_one_rank)


def _read_older_network(measurement: StoredMeasurement, device: str) -> MeasuredNetwork | None:
    """Return the network in the plan of a run from before format 8."""
    try:
        cluster = resolve_aliases(tomllib.loads(measurement.plan))["cluster"]
        network = cluster.get("network", {})
        if cluster["nodes"] == 1 or measurement.is_one_rank:
            return None
        keys = {key: network[key] for key in ("bandwidth", "latency") if key in network}
        return MeasuredNetwork(
            link=network.get("link", ""),
            is_link_stated="link" in network,
            device=device,
            nodes=cluster["nodes"],
            gpus_per_node=cluster.get("gpus_per_node", 1),
            nics_per_node=network.get("nics_per_node"),
            **keys,
        )
    except (ValueError, KeyError, TypeError, AttributeError):  # a refit reports the damage
        return None


class CalibratedSetting(Section):
    """A value of a dotted plan key that explained runs, and is now the default of their library."""

    library: str | None = None
    key: _PlanKey
    value: SettingValue


class Scenario(Section):
    """One state of the site that the runs allow. Prediction intervals span all of them.

    Fields:
        cause: The component that is far off, the fault of a run, or `none`.
        weight: Its posterior probability.
        factors: Its parameter values divided by those of the profile; 1 if omitted.
        is_job_fault: Whether it blames a followed run's job instead of the site, since format 8.
            It then holds only for other jobs, and the other weights still sum to 1.
    """

    cause: str
    weight: Annotated[_Probability, Field(gt=0)]
    factors: _Factors = Field(default_factory=dict)
    is_job_fault: bool = False


class CalibrationRecord(Section):
    """The calibration runs and the parameter uncertainty that remains after the fit.

    Fields:
        release: The version and code hash that made the fit, since format 7.
        misfit: Root mean square of log(measured / fitted step time) of the runs without a fault.
        names: Parameters that the runs depend on.
        covariance: Covariance of those parameters within a scenario, in units of their standard
            deviations between sites.
        workload_factors: If the runs leave their cause open, the factors on the profile's
            parameters that reproduce them. They apply to workloads like those of the runs.
        size_factors: The factor on the compute time of those workloads that reproduces the runs on
            each number of GPUs, since format 9.
        start: Parameter values that the profile set before calibration.
        scenarios: Empty in format 1, whose only scenario is the profile itself.
        rl_runs: The runs with a `[rollout]`, since format 3. They set the RL parameters alone.
        settings: The settings that explained the runs, since format 5.
        files: The model, device and topology files of the runs, compressed, by name.
    """

    device: str
    release: str = ""
    misfit: _NonNegative
    names: list[str]
    covariance: list[list[float]]
    workload_factors: _Factors = Field(default_factory=dict)
    size_factors: dict[_GpuCount, _Factor] = Field(default_factory=dict)
    start: dict[str, _NonNegative] = Field(default_factory=dict)
    scenarios: Annotated[list[Scenario], Field(max_length=_MAX_SCENARIOS)] = Field(
        default_factory=list
    )
    settings: Annotated[list[CalibratedSetting], Field(max_length=_MAX_SETTINGS)] = Field(
        default_factory=list
    )
    runs: list[StoredMeasurement] = Field(default_factory=list)
    rl_runs: list[StoredMeasurement] = Field(default_factory=list)
    files: dict[str, str] = Field(default_factory=dict)

    @model_validator(mode="after")
    def _check_runs(self) -> Self:
        if not (self.runs or self.rl_runs):
            raise InvalidValueError("has no runs", _REPAIR_HINT)
        return self

    @field_validator("runs")
    @classmethod
    def _add_networks(
        cls, measurements: list[StoredMeasurement], info: ValidationInfo
    ) -> list[StoredMeasurement]:
        device = info.data.get("device", "")
        return [
            measurement.with_derived(
                network=measurement.network or _read_older_network(measurement, device)
            )
            for measurement in measurements
        ]

    @field_validator("start")
    @classmethod
    def _check_start(cls, values: dict[str, float]) -> dict[str, float]:
        for name in values.keys() & slowdown_parameters().keys():
            if values[name] == 0 and slowdown_parameters()[name].off > 0:
                raise InvalidValueError(f"'{name}' must be above 0", _REPAIR_HINT)
        return values

    @field_validator("covariance")
    @classmethod
    def _check_shape(cls, rows: list[list[float]], info: ValidationInfo) -> list[list[float]]:
        size = len(info.data.get("names", rows))
        if {len(rows), *map(len, rows)} != {size}:
            problem = f"needs {size} rows of {size} numbers, one for each of calibration.names"
            raise InvalidValueError(problem, _REPAIR_HINT)
        if any(row[k] < 0 for k, row in enumerate(rows)):
            raise InvalidValueError("has a negative variance on its diagonal", _REPAIR_HINT)
        return rows
