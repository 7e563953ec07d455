"""Dataclasses for a score file: published measurements, their plans and baselines."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, get_args

from rehearsal.calibration.score_files.schema import ErrorBounds
from rehearsal.simulator.prediction.results.kernel_classes import DETAILED_CLASSES, DetailedClass
from rehearsal.simulator.primitives.workload import Phase
from rehearsal.simulator.profiles.slowdowns import slowdown_parameters

KERNEL_QUANTITY = "kernel_time_s"

_CLASSES_BY_PASS: tuple[DetailedClass, ...] = ("gemm", "attention", "convolution")
_PASSES: tuple[Phase, ...] = ("forward", "backward")
CLASS_QUANTITIES: dict[str, tuple[DetailedClass, tuple[Phase, ...]]] = {
    **{f"{name}_time_s": (name, get_args(Phase)) for name in DETAILED_CLASSES},
    **{
        f"{name}_{phase}_time_s": (name, (phase,)) for name in _CLASSES_BY_PASS for phase in _PASSES
    },
}
"""The kernel class and phases behind each GPU time per step."""

COMPONENT_QUANTITIES = (KERNEL_QUANTITY, *CLASS_QUANTITIES)
"""Times of parts of a step, which enter no step-time statistic, interval or fit."""

PHASE_QUANTITIES = tuple(
    f"{phase}_time_s"
    for phase in ("generation", "logprob", "update", "weight_sync", "sync_and_generation")
)
"""The phases of an RL step. The last is the sum that verl's `gen` timer measures."""

QUANTITIES: dict[str, str] = {
    "step_time_s": "s",
    "samples_per_s": "1",
    "tokens_per_s": "1",
    "tokens_per_s_per_device": "1",
    "mfu": "1",
    "flop_per_s": "1",
    "speedup": "1",
    "flop_speedup": "1",
    "memory_peak_bytes": "B",
    "memory_allocated_bytes": "B",
    "memory_reserved_bytes": "B",
    "staleness_mean": "1",
    **dict.fromkeys(PHASE_QUANTITIES, "s"),
    "collective_time_s": "s",
    **dict.fromkeys(COMPONENT_QUANTITIES, "s"),
}
"""The unit of each measurable quantity. The order decides a row's default main quantity."""

SPEEDUPS: dict[str, str] = {"speedup": "samples_per_s", "flop_speedup": "flop_per_s"}
"""The rate behind each speedup. FLOP/s compares models that grow with the device count."""

OUTCOMES = ("ran", "oom")  # values of a row's `outcome`; the first is the default

CONSTANT_MFU = "constant-mfu"  # the only computed baseline; see `scoring.statistics`


@dataclass(frozen=True, slots=True, kw_only=True)
class ScoreRow:
    """One row of a score file: a published measurement and the plan overrides for it.

    Fields:
        id: Unique within its file.
        location: file:line:column.
        overrides: Values by dotted plan key.
        measured: Positive values in SI units, by quantity.
        is_fit: Whether constants were fitted to this row.
        relative_to: The ID of the baseline row of a speedup, or empty.
        is_oom: Whether the run ran out of memory, so that nothing was measured.
    """

    id: str
    location: str
    overrides: Mapping[str, Any]
    measured: Mapping[str, float]
    is_fit: bool
    relative_to: str
    is_oom: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Baseline:
    """The accuracy of another predictor on these measurements.

    Fields:
        mape: Its reported mean absolute relative error, or None if `compute` is set.
        num_rows: The number of rows behind `mape`, if stated.
        source: Where `mape` was reported.
        compute: `constant-mfu` to evaluate a predictor that assumes one MFU, or empty.
    """

    name: str
    mape: float | None = None
    num_rows: int | None = None
    source: str = ""
    compute: str = ""


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class ScoreFile:
    """A file of published measurements and the plans that describe their runs.

    Fields:
        plan: The TOML sections of the base plan, which each row overrides.
        quantity: The measured quantity that rows are scored by, if stated.
        notes: Explanations of the largest errors, by row ID.
        text: The file's TOML source.
        organisation: Who measured. Cross-validation holds out all its files together.
        seen: What was tuned while these rows' errors were known: `form` (the simulator's formulas),
            `settings` (of the plans) or `nothing`.
        chosen: That tuning, in prose.
        composed: If nonempty, why the times are sums of separately measured parts. Such a file is
            excluded from all averages.
        group_by: Plan keys. Rows with equal values form a group with its own statistics.
    """

    path: str
    title: str
    plan: Mapping[str, Any]
    rows: tuple[ScoreRow, ...]
    quantity: str
    baselines: tuple[Baseline, ...]
    notes: Mapping[str, str]
    text: str
    organisation: str = ""
    url: str = ""
    seen: str = ""
    chosen: str = ""
    composed: str = ""
    group_by: tuple[str, ...] = ()
    bounds: ErrorBounds = field(default_factory=ErrorBounds)

    @property
    def fitted_constants(self) -> list[str]:
        """The built-in constants that were fitted to this source, and cannot be held out."""
        return [name for name, each in slowdown_parameters().items() if self.url in each.fitted_to]

    @property
    def has_components(self) -> bool:
        """Whether the rows measure kernels or kernel classes instead of whole runs."""
        return any(name in COMPONENT_QUANTITIES for row in self.rows for name in row.measured)
