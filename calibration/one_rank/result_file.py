"""The JSON file that a one-rank job writes, and that `calibrate --from-run` reads.

It identifies the job, the libraries and the GPU, and each of its `runs` has step and kernel times,
peak memory and collectives. It is saved after every observation. If one fails, `failures` holds its
exception and calibration uses the others; only step times are required.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from textwrap import shorten
from typing import Annotated, Any, Literal, Self

from pydantic import AfterValidator, Field, ValidationInfo, field_validator

from rehearsal.parsing.printable_text import is_printable, replace_unprintable
from rehearsal.parsing.toml_section import InvalidValueError, Section, format_value
from rehearsal.parsing.validation_errors import InvalidKeysError, validate_section
from rehearsal.simulator.profiles.step_components import KernelClass
from rehearsal.units import Seconds

FORMAT_NAME = "rehearsal-one-rank"
FORMAT_VERSION = 2

Observation = Literal["time", "memory", "collectives", "kernels"]
EMPTY_FIELDS: Mapping[Observation, Mapping[str, Any]] = {
    "time": {},  # the steps before a failure are kept
    "memory": {"passes_peak_bytes": 0.0, "optimizer_peak_bytes": 0.0, "reserved_bytes": 0.0},
    "collectives": {"collectives": [], "collective_copies_s": 0.0, "side_stream_copies_s": 0.0},
    "kernels": {"kernels_s": {}},
}
"""The fields of `MeasuredDepth` that each observation sets, with their values if it fails."""

_MAX_NUMBER = 10**18
_MAX_ERROR_LENGTH = 400
_REPAIR_HINT = "restore the file, or run the one-rank job again"


def to_one_line(text: str) -> str:
    """Return the start of a program's message, in a form that the file can hold."""
    return shorten(replace_unprintable(text, " "), _MAX_ERROR_LENGTH)


def _check_printable(text: str) -> str:
    if not is_printable(text):
        raise InvalidValueError(f"expected one line of text, got {format_value(text)}")
    return text


_Text = Annotated[str, AfterValidator(_check_printable)]
_Amount = Annotated[float, Field(ge=0, lt=_MAX_NUMBER)]
_Count = Annotated[int, Field(ge=0, lt=_MAX_NUMBER)]
_PositiveCount = Annotated[int, Field(ge=1, lt=_MAX_NUMBER)]


class DamagedResultError(Exception):
    """The file cannot be used. The arguments are a message and a hint."""


class Collective(Section):
    """One rank's calls per step of a collective with one message size."""

    op: _Text
    group_size: _PositiveCount
    bytes: _Count
    calls: _PositiveCount


class MeasuredDepth(Section):
    """The measurements of the job at one number of layers.

    Fields:
        layers: 0 for the user's own module, which runs whole.
        is_host_probe: Whether the samples were so short that the host set the step time.
        collective_copies_s: The time per step in which fake collectives fill their outputs.
        side_stream_copies_s: The part of that which can overlap compute; None in version 1.
        kernels_s: The GPU time per step of each kernel class; empty on a CPU.
        passes_peak_bytes, optimizer_peak_bytes: Peak tensor memory before and in the optimizer.
        reserved_bytes: The peak of PyTorch's allocator; 0 on a CPU.
        has_finite_weights: None if they were not checked, as in version 1.
        failures: Why each missing observation failed.
        log: The program's output, relative to this file.
    """

    layers: _Count
    is_host_probe: bool
    step_times_s: list[Annotated[float, Field(gt=0, lt=_MAX_NUMBER)]]
    collective_copies_s: _Amount
    kernels_s: dict[KernelClass, _Amount]
    passes_peak_bytes: _Amount
    optimizer_peak_bytes: _Amount
    reserved_bytes: _Amount
    collectives: list[Collective]
    side_stream_copies_s: _Amount | None = None
    has_finite_weights: bool | None = None
    failures: dict[Observation, _Text] = Field(default_factory=dict)
    log: _Text = ""

    @property
    def label(self) -> str:
        """The run's name in a message."""
        name = "the host probe" if self.is_host_probe else "the run"
        return f"{name} of {self.layers} layers" if self.layers else name

    def find_defect(self) -> str | None:
        """Return why this run makes the whole result unusable, or None."""
        if self.is_host_probe:  # calibration can do without it
            return None
        if self.has_finite_weights is False:
            return (
                f"the weights of {self.label} are not finite, and kernels on NaNs do not take"
                f" their usual time (see {self.log})"
            )
        return None if self.step_times_s else self.describe_failure("time")

    def describe_failure(self, observation: Observation) -> str:
        """Return why an observation is missing or incomplete, and where its log is."""
        reason = self.failures.get(observation, "it has no step times")
        log = f" (see {self.log})" if self.log else ""
        return f"measuring the {observation} of {self.label} failed: {reason}{log}"

    @classmethod
    def from_step_times(cls, layers: int, times: list[Seconds], *, is_host_probe: bool) -> Self:
        """Return a run of which only the step times were measured."""
        empty = {name: value for fields in EMPTY_FIELDS.values() for name, value in fields.items()}
        return cls(layers=layers, is_host_probe=is_host_probe, step_times_s=times, **empty)

    @field_validator("collective_copies_s")
    @classmethod
    def _check_within_step(cls, time: Seconds, info: ValidationInfo) -> Seconds:
        if any(time >= step_time for step_time in info.data.get("step_times_s", ())):
            raise InvalidValueError(f"must be less than a step time, got {time}")
        return time


class OneRankResult(Section):
    """All that a one-rank job measured.

    Fields:
        settings: What identifies the job, by plan key.
        environment: The name of the `device`, and the versions of the libraries.
        has_full_length: Whether samples of varying length ran at their full length. The jobs of
            version 1 drew random lengths.
    """

    settings: dict[str, _Text]
    is_gpu: bool
    environment: dict[str, _Text]
    gpu_sms: _PositiveCount | None = None
    gpu_memory_bytes: _Amount | None = None
    has_full_length: bool = False
    runs: list[MeasuredDepth]

    def find_defect(self) -> str | None:
        """Return why the result cannot calibrate a plan, or None if it can."""
        return next(filter(None, (measured.find_defect() for measured in self.runs)), None)

    def describe_failures(self) -> Iterator[str]:
        """Yield a sentence on each failed observation, unless another depth has the same error."""
        errors = set()
        for measured in self.runs:
            for observation, error in measured.failures.items():
                if (observation, error) not in errors:
                    errors.add((observation, error))
                    yield measured.describe_failure(observation)

    @field_validator("runs")
    @classmethod
    def _check_depths(cls, measured_depths: list[MeasuredDepth]) -> list[MeasuredDepth]:
        depths = [measured.layers for measured in measured_depths if not measured.is_host_probe]
        probed = [measured.layers for measured in measured_depths if measured.is_host_probe]
        if len(depths) not in {1, 2} or depths != sorted(set(depths)) or probed not in ([], depths):
            problem = "needs one or two ascending depths, with a host probe at each or at none"
            raise InvalidValueError(problem)
        return measured_depths


class _Header(Section):
    """The part of the file that every version has."""

    version: _PositiveCount


def format_result(result: OneRankResult) -> str:
    """Return the text of the file."""
    document = {"format": FORMAT_NAME, "version": FORMAT_VERSION, **result.model_dump()}
    return json.dumps(document, indent=1) + "\n"


def parse_result(content: bytes) -> OneRankResult:
    """Parse and check the content of the file.

    Raises:
        DamagedResultError: It is cut off, has a later version, or lacks a valid entry.
    """
    try:
        document = json.loads(content)
    except (ValueError, RecursionError) as error:
        raise DamagedResultError(f"is not valid JSON: {error}", _REPAIR_HINT) from None
    try:
        version = validate_section(_Header, document, ignore_unknown=True).version
        if version > FORMAT_VERSION:
            problem = f"has version {version}, but this Rehearsal reads up to {FORMAT_VERSION}"
            raise DamagedResultError(problem, "upgrade Rehearsal")
        return validate_section(OneRankResult, document, ignore_unknown=True)
    except InvalidKeysError as error:
        # Nobody edits this file, so one issue is enough.
        raise DamagedResultError(error.issues[0].text().removeprefix(": "), _REPAIR_HINT) from None
