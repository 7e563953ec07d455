"""A training run's measured step time and memory, and the settings found in its log."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from math import isfinite
from typing import Any

from rehearsal.calibration.mock_gpu import MOCK_NOTE, is_mock_device
from rehearsal.calibration.network_record import describe_network
from rehearsal.parsing.toml_section import format_value
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.interop.logs.step_records import LoggedSetting
from rehearsal.simulator.planning.import_guesses import LINK_KEY, NICS_KEY
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.job_identity import job_settings, job_sizes
from rehearsal.simulator.prediction.stored_measurements import MeasuredPlan
from rehearsal.simulator.prediction.stored_plans import pack_plan
from rehearsal.simulator.profiles.calibration_record import StoredMeasurement
from rehearsal.simulator.profiles.measured_networks import MeasuredNetwork
from rehearsal.simulator.profiles.step_components import RlPhase, TimedComponent
from rehearsal.units import Bytes, Seconds

_LOGGED_ROLLOUT_KEYS = ("prompts", "samples_per_prompt", "max_response_length", "gpus", "tensor")


class UnusableMeasurementError(Exception):
    """The input has no usable step time. The arguments are a message and a hint."""


def reject_mock_device(device_name: str) -> None:
    """Raise `UnusableMeasurementError` if a result is from the mock GPU."""
    if is_mock_device(device_name):
        hint = "use a real GPU, or calibrate only memory on `simulate validate --library --json`"
        raise UnusableMeasurementError(MOCK_NOTE, hint)


def check_finite(entry: Mapping[str, Any], keys: Sequence[str], prefix: str = "") -> None:
    """Reject NaN and Infinity, which Python's JSON parser accepts, as a value of these keys."""
    for key in keys:
        if isinstance(value := entry.get(key), float) and not isfinite(value):
            problem = f"{prefix}{key} is {json.dumps(value)}"
            raise UnusableMeasurementError(problem, "allowed: a finite number")


@contextmanager
def reporting_malformed_entries() -> Iterator[None]:
    """Turn the errors of reading a JSON document into `UnusableMeasurementError`."""
    try:
        yield
    except PlanError:
        raise
    except (TypeError, KeyError, ValueError, AttributeError) as error:
        message = f"has a missing or malformed entry: {error}"
        raise UnusableMeasurementError(message, "") from None


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainingMeasurement:
    """The measured step time and peak memory of one training run.

    Fields:
        step_time: One optimizer step in the steady state [s].
        origin: Describes how the step time was obtained.
        reserved_bytes: The peak of PyTorch's allocator over all GPUs.
        used_bytes: The peak that `nvidia-smi` shows.
        allocated_bytes: The peak of all tensors.
        components: Time per step and GPU of the components that were measured [s]. Kernel classes
            are sums of kernel durations. `collectives` is the transfer time, overlapped or not,
            without waiting for late ranks. `host` is the time in which the GPU runs nothing
            because the host is behind, without `input_wait` and `rank_wait`. With offloading,
            `host_copy` is the time of copies to and from the host, and `cpu_optimizer` the GPU's
            idle time during the optimizer step; if that is omitted, `host` includes it.
        phases: Time per step of the phases of an RL step that were measured [s].
        input_wait: Time per step that the GPU is known to wait for the data loader [s].
        rank_wait: Time per step that the GPU is known to wait for a late rank [s].
        is_trace: Whether it is from a trace, and not from a log or a stated time.
        is_profiled: Whether a profiler ran. It slows the host, so `step_time` and the `host`
            component are only upper bounds.
        is_one_rank: Whether one rank ran alone under a fake process group, so that communication
            took no time.
        is_backend: Whether the real backend ran the job, on the plan's hardware.
        plan: The plan as it ran, if that differs from the user's.
        companions: Further runs of the same file, each with its own `plan`.
        settings: Job settings found in the log, by plan key.
        notes: Caveats for the user.
        num_megatron_steps: The logged steps behind `step_time`, if it is from a Megatron-LM log.
        defect: Why `step_time` is too rough to fit, although it can be shown.
    """

    step_time: Seconds
    origin: str = "given"
    reserved_bytes: Bytes | None = None
    used_bytes: Bytes | None = None
    allocated_bytes: Bytes | None = None
    components: Mapping[TimedComponent, Seconds] = field(default_factory=dict)
    phases: Mapping[RlPhase, Seconds] = field(default_factory=dict)
    input_wait: Seconds = 0.0
    rank_wait: Seconds = 0.0
    is_trace: bool = False
    is_profiled: bool = False
    is_one_rank: bool = False
    is_backend: bool = False
    plan: ResolvedPlan | None = None
    companions: Sequence[TrainingMeasurement] = ()
    settings: Mapping[str, LoggedSetting] = field(default_factory=dict)
    notes: tuple[str, ...] = ()
    num_megatron_steps: int = 0
    defect: PlanIssue | None = None


def make_measured_plan(
    job: ResolvedPlan, measurement: TrainingMeasurement, *, is_trusted: bool = False
) -> MeasuredPlan:
    """Bundle a job's measurement with its plan, in the form in which a profile stores them."""
    plan = measurement.plan or job
    # A one-rank run resembles the whole job that it stands for, except for the pipeline.
    sizes = job_sizes(job) | {"pipeline": 1.0} if measurement.is_one_rank else job_sizes(plan)
    texts, files = pack_plan(plan.source)
    record = StoredMeasurement(
        origin=measurement.origin,
        step_time_s=measurement.step_time,
        reserved_bytes=measurement.reserved_bytes,
        used_bytes=measurement.used_bytes,
        allocated_bytes=measurement.allocated_bytes,
        components_s=dict(measurement.components),
        phases_s=dict(measurement.phases),
        input_wait_s=measurement.input_wait,
        rank_wait_s=measurement.rank_wait,
        is_profiled=measurement.is_profiled,
        is_one_rank=measurement.is_one_rank,
        is_backend=measurement.is_backend,
        # These jobs have no fault of their own: they come from the plan, and have no data loader.
        is_trusted=is_trusted or measurement.is_one_rank or measurement.is_backend,
        sizes=sizes,
        settings=job_settings(plan),
        network=None if measurement.is_one_rank else _describe_run_network(plan),
        plan=texts["plan"],
        defaults=texts["defaults"],
    )
    return MeasuredPlan(plan, record, files)


def _describe_run_network(plan: ResolvedPlan) -> MeasuredNetwork | None:
    if plan.built_cluster.num_nodes == 1 or not plan.built_cluster.network.is_nic:
        return None
    source = plan.source
    stated = {NICS_KEY} if source.is_written(NICS_KEY) else set()
    if source.is_written("cluster.network") and source.is_written(LINK_KEY):
        stated.add(LINK_KEY)
    if source.imported:
        stated -= {guess.key for guess in source.imported.guesses}
    return describe_network(plan.cluster, stated)


def get_planned_settings(plan: ResolvedPlan) -> dict[str, tuple[str, int]]:
    """Return the label and value of each setting that a log may state, by plan key."""
    parallelism = plan.parallelism
    seq_len = plan.built_model.tokens_per_sample
    rollout = plan.source.rollout
    rollout_settings = {
        f"rollout.{name}": (name, value)
        for name in _LOGGED_ROLLOUT_KEYS
        if (value := getattr(rollout, name, None)) is not None
    }
    return {
        "cluster": ("world size", plan.world_size),
        "batch.global": ("global batch size", plan.batch.global_),
        "batch.micro": ("micro-batch size", plan.batch.micro),
        "batch": ("tokens per step", plan.batch.global_ * seq_len),
        "model.sequence_length": ("sequence length", seq_len),
        "parallelism.tensor": ("tensor-parallel size", parallelism.tensor),
        "parallelism.pipeline": ("pipeline-parallel size", parallelism.pipeline),
    } | rollout_settings


def find_contradictions(plan: ResolvedPlan, measurement: TrainingMeasurement) -> list[PlanIssue]:
    """Return an issue for each setting in which the run differs from its plan."""
    issues = []
    for plan_key, (setting_name, planned) in get_planned_settings(plan).items():
        logged = measurement.settings.get(plan_key)
        if logged and logged.value != planned:
            value = format_value(logged.value)
            message = f"the run has {setting_name} {value}, but the plan has {planned}"
            hint = "the plan must describe the measured run; edit it or use --set"
            issues.append(PlanIssue(plan_key, message, hint, logged.line_number, 1))
    return issues
