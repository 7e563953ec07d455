"""The plan of a kernel benchmark: one operator with its dimensions, on one GPU.

    [plan.kernel]
    operator = "gemm"
    rows = 4096
    columns = 4096
    inner = 4096
    [plan.cluster]
    device = "h100-sxm5-80gb"

All other tables are those of a training plan, so `training.precision`, `training.attention_kernel`
and `model.kernels` select the implementation as they do in a step. The operator is taken from a
one-layer model with the kernel's dimensions.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Annotated, Any, Literal, NamedTuple

from pydantic import Field

from rehearsal.parsing.name_matching import format_choices
from rehearsal.parsing.toml_section import Section, format_value
from rehearsal.parsing.validation_errors import InvalidKeysError, validate_section
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.planning.plan import Plan


class _OperatorKeys(NamedTuple):
    """The `[kernel]` keys that an operator needs, and those that it also accepts."""

    required: tuple[str, ...]
    optional: tuple[str, ...] = ()


_GEMM_KEYS = ("rows", "columns", "inner")
_HEAD_KEYS = ("heads", "tokens", "key_width")
_ROW_WISE = _OperatorKeys(("rows", "columns"))
_KEYS_BY_OPERATOR = {
    "gemm": _OperatorKeys(_GEMM_KEYS, ("batch",)),
    "grouped-gemm": _OperatorKeys((*_GEMM_KEYS, "experts")),
    "attention": _OperatorKeys(_HEAD_KEYS, ("batch", "kv_heads", "value_width", "causal")),
    "convolution": _OperatorKeys(
        ("channels_in", "channels_out", "height", "width", "kernel_height", "kernel_width"),
        ("batch", "stride", "padding", "groups"),
    ),
    "rope": _OperatorKeys(_HEAD_KEYS, ("batch", "kv_heads")),
    **dict.fromkeys(
        ("rms-norm", "layer-norm", "swiglu", "gelu", "residual", "cross-entropy"), _ROW_WISE
    ),
    "stream": _OperatorKeys(("bytes",), ("launches",)),
    "model": _OperatorKeys(("select",), ("batch",)),
}
_COMMON_KEYS = ("operator", "direction", "in_step", "host")
_MAX_DIMENSION = 2**31
_Size = Annotated[int, Field(ge=1, le=_MAX_DIMENSION)]
_SMALL_MODEL = {
    "family": "llama",
    "layers": 1,
    "hidden": 128,
    "heads": 1,
    "sequence_length": 128,
    "vocabulary": 128,
    "feed_forward": 128,
}


class KernelSection(Section):
    """The `[kernel]` table of a score file.

    Fields:
        operator: `stream` moves `bytes` in a fused element-wise kernel. `model` is the sum of all
            operators of `[model]` whose names match `select`.
        direction: `backward` is the gradients of `input` and `weight`; `both` adds `forward`.
        in_step: Whether it was timed within a training step, so that the site's slowdowns apply.
        host: Whether the time includes launching, so that the slower of host and GPU counts.
        rows, columns, inner: (rows x inner) @ (inner x columns), per expert in a grouped GEMM.
            Row-wise operators write (rows x columns), and `cross-entropy` reads it.
        batch: Samples, or the matrices of a batched GEMM.
        height, width: Of a convolution's input.
        select: Operator names with wildcards, separated by commas, such as `pool*`.
    """

    operator: str
    direction: Literal["forward", "backward", "input", "weight", "both"] = "forward"
    in_step: bool = False
    host: bool = False
    batch: _Size = 1
    rows: _Size = 1
    columns: _Size = 1
    inner: _Size = 1
    experts: _Size = 1
    heads: _Size = 1
    kv_heads: _Size | None = None
    tokens: _Size = 1
    key_width: _Size = 1
    value_width: _Size | None = None
    causal: bool = True
    channels_in: _Size = 1
    channels_out: _Size = 1
    height: _Size = 1
    width: _Size = 1
    kernel_height: _Size = 1
    kernel_width: _Size = 1
    stride: _Size = 1
    padding: Annotated[int, Field(ge=0, le=_MAX_DIMENSION)] = 0
    groups: _Size = 1
    bytes: Annotated[float, Field(gt=0)] = 1.0
    launches: _Size = 1
    select: str = ""

    @property
    def output_size(self) -> tuple[int, int]:
        """The height and width of a convolution's output."""
        return (
            (self.height + 2 * self.padding - self.kernel_height) // self.stride + 1,
            (self.width + 2 * self.padding - self.kernel_width) // self.stride + 1,
        )


KERNEL_KEYS = tuple(f"kernel.{name}" for name in KernelSection.model_fields)


@dataclass(frozen=True, slots=True)
class KernelPlan:
    """A kernel benchmark.

    Fields:
        step: A training plan on one GPU, which supplies the operator, profile and cost model.
    """

    kernel: KernelSection
    step: Plan


def is_kernel_plan(mapping: Mapping[str, Any]) -> bool:
    """Return whether the base plan of a score file describes a kernel rather than training."""
    return "kernel" in mapping


def build_kernel_plan(mapping: Mapping[str, Any], overrides: Mapping[str, Any]) -> KernelPlan:
    """Build a kernel benchmark from TOML tables and values by dotted key.

    Raises:
        PlanError: The kernel or the training plan around it is invalid.
    """
    tables = dict(mapping)
    for name in ("kernel", "model", "cluster"):
        if not isinstance(tables.setdefault(name, {}), Mapping):
            raise PlanError([PlanIssue(name, f"must be a table, got {format_value(tables[name])}")])
    kernel_overrides = {
        key.removeprefix("kernel."): value for key, value in overrides.items() if key in KERNEL_KEYS
    }
    kernel = _parse_kernel(tables.pop("kernel") | kernel_overrides)
    tables["model"] = _model_table(kernel) | tables["model"]
    tables["cluster"] = {"gpus_per_node": 1} | tables["cluster"]
    tables["batch"] = {"global": 1, "micro": 1}
    step_overrides = {key: value for key, value in overrides.items() if key not in KERNEL_KEYS}
    return KernelPlan(kernel, Plan.from_mapping(tables, step_overrides))


def _parse_kernel(table: Mapping[str, Any]) -> KernelSection:
    if issues := list(_check_keys(table)):
        raise PlanError(issues)
    try:
        kernel = validate_section(KernelSection, table)
    except InvalidKeysError as error:
        raise PlanError(
            PlanIssue(f"kernel.{issue.key}", issue.problem, issue.hint) for issue in error.issues
        ) from None
    if min(kernel.output_size) < 1:
        raise PlanError([PlanIssue("kernel.height", "the padded input is smaller than the filter")])
    if kernel.channels_in % kernel.groups or kernel.channels_out % kernel.groups:
        raise PlanError([PlanIssue("kernel.groups", "must divide channels_in and channels_out")])
    return kernel


def _check_keys(table: Mapping[str, Any]) -> Iterator[PlanIssue]:
    """Yield an issue for an unknown operator, and for each key that it lacks or does not take."""
    operator = table.get("operator", "")
    if not isinstance(operator, str) or operator not in _KEYS_BY_OPERATOR:
        problem = f"unknown operator {format_value(operator)}" if operator else "is missing"
        yield PlanIssue("kernel.operator", problem, f"allowed: {', '.join(_KEYS_BY_OPERATOR)}")
        return
    keys = _KEYS_BY_OPERATOR[operator]
    allowed = (*keys.required, *keys.optional, *_COMMON_KEYS)
    for key in table:
        if key not in allowed:
            problem = f"is not a key of {operator}"
            yield PlanIssue(f"kernel.{key}", problem, format_choices(key, allowed))
    for key in keys.required:
        if key not in table:
            hint = f"{operator} needs {', '.join(keys.required)}"
            yield PlanIssue(f"kernel.{key}", "is missing", hint)


def _model_table(kernel: KernelSection) -> dict[str, Any]:
    """Return the `[model]` table of a small model that contains the kernel's operator."""
    row_wise = _SMALL_MODEL | {"sequence_length": kernel.rows, "head_dim": 128}
    match kernel.operator:
        case "model":
            return {}
        case "convolution":
            return {"name": "resnet-50"}
        case "attention" | "rope":
            return _SMALL_MODEL | {
                "hidden": kernel.heads * kernel.key_width,
                "heads": kernel.heads,
                "kv_heads": kernel.kv_heads or kernel.heads,
                "sequence_length": kernel.tokens,
            }
        case "grouped-gemm":
            return _SMALL_MODEL | {"experts": max(kernel.experts, 2), "top_k": 1}
        case "rms-norm" | "residual":
            return row_wise | {"hidden": kernel.columns}
        case "layer-norm":
            return row_wise | {"family": "gpt", "hidden": kernel.columns}
        case "swiglu":
            return row_wise | {"feed_forward": kernel.columns}
        case "gelu":
            return row_wise | {"family": "gpt", "feed_forward": kernel.columns}
        case "cross-entropy":
            return row_wise | {"vocabulary": kernel.columns}
    return dict(_SMALL_MODEL)
