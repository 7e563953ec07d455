"""The kinds of value that a plan holds: numbers in SI inside, text with units outside.

`Quantity` and `Threshold` sit in the annotations of the records, and are all that
the loader, the dump and the JSON Schema know about units.
"""

from __future__ import annotations

import math
import operator
import re
from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import Any, Literal, get_args

from pydantic import GetCoreSchemaHandler, GetJsonSchemaHandler
from pydantic_core import CoreSchema, core_schema
from typing_extensions import override

from rehearsal.topologies.units import UnitError, exact_quantity, parse_quantity

Precision = Literal["fp16", "bf16", "fp32", "tf32", "fp8", "fixed16", "fixed8"]
GradientPrecision = Literal["fp32", "fp16", "bf16", "fixed16", "fixed8"]
ConvolutionAlgorithm = Literal[
    "auto", "direct", "gemm", "implicit-gemm", "winograd", "fft", "cudnn-5.0"
]
Optimizer = Literal[
    "adam",
    "adam-8bit",
    "adafactor",
    "adagrad",
    "lbfgs",
    "momentum",
    "muon",
    "sgd",
]
Schedule = Literal[
    "1f1b",
    "gpipe",
    "interleaved",
    "zb-h1",
    "zb-h2",
    "zb-v",
    "zb-auto",
    "dualpipe",
]
Order = Literal["tensor-data-pipeline", "tensor-pipeline-data"]
ORDERS: tuple[Order, ...] = get_args(Order)
Balance = Literal["layers", "time"]
ContextMethod = Literal["ring", "all-gather"]
Recompute = Literal[
    "none",
    "selective",
    "operators",
    "compiled-operators",
    "feed-forward",
    "all-but-qkv",
    "full",
]
RECOMPUTED: tuple[Recompute, ...] = get_args(Recompute)
BY_OPERATORS = frozenset(RECOMPUTED) - {"none", "selective", "full"}
"""Kinds of recomputation that choose among the operators of a transformer's block."""
Framework = Literal["megatron", "torch"]
Library = Literal[
    "ddp",
    "deepspeed",
    "fms-fsdp",
    "fsdp",
    "hf-ddp",
    "hf-ddp-5",
    "hf-fsdp",
    "horovod",
    "internevo",
    "llm-foundry",
    "maxtext",
    "megatron-bridge",
    "megatron-bridge-performance",
    "megatron-lm",
    "megatron-recipe",
    "mxnet",
    "nanotron",
    "nemo",
    "nemo-performance",
    "tensorflow",
    "torchtitan",
    "torchtitan-2026-08",
    "torchtitan-compiled",
]
DispatchPrecision = Literal["compute", "fp8"]
ScaleGroup = Literal["none", "tensor", "stage"]
LayerSplit = Literal["samples", "neurons"]
DenseScheme = Literal["all-at-once", "in-turn", "in-slices"]
DenseUpdates = Literal["once", "each-portion"]
Gather = Literal["layer", "weight"]
Payload = Literal["fp32", "fp16", "bf16", "int8", "int4"]
Compression = Literal[
    "fp16",
    "bf16",
    "sign",
    "one-bit",
    "top-k",
    "random-k",
    "power-sgd",
]
Exchange = Literal["d-psgd", "sgp", "ad-psgd"]
Writes = Literal["free", "in-turn", "locked"]
Centre = Literal["servers", "neighbors"]
Neighbors = Literal["ring", "wheel", "exponential", "complete", "random"]
SumPlace = Literal["host", "device", "devices"]
Pull = Literal["after-push", "before-use", "before-forward"]
Algorithm = Literal[
    "auto",
    "ring",
    "bidirectional-ring",
    "multi-ring",
    "tree",
    "double-binary-tree",
    "recursive-doubling",
    "halving-doubling",
    "hierarchical",
    "torus-2d",
    "nvls-tree",
    "in-network",
    "parameter-server",
    "sharded-servers",
]
Comparison = Literal["<", "<=", ">", ">="]

HALVED: tuple[Compression, ...] = ("fp16", "bf16")
"""Compression that is a cast to another number format, and keeps no error."""

GATHERED: tuple[Compression, ...] = ("sign", "one-bit", "top-k")
"""Compression whose results cannot be summed on their way."""

MAX_DEVICES = 16_777_216  # 2 ** 24; the largest machines have some 2 ** 18
MAX_LAYERS = 1_048_576  # 2 ** 20
MAX_CAPACITY = 1_048_576.0  # 2 ** 20, as all rows at one of as many experts
MAX_AMOUNT = 1e15  # of tokens, steps or dollars
MAX_DIMENSION = 1_073_741_824  # 2 ** 30, of anything that a layer or batch counts

# Names from the literature: the answer is "not built yet" instead of "unknown".
PLANNED: dict[str, tuple[str, ...]] = {
    "parallelism.schedule": ("zero-bubble", "chimera", "hanayo", "seq1f1b"),
    "training.precision": ("fp4", "mxfp8", "int8"),
    "training.optimizer": ("lamb", "lars", "lion", "shampoo"),
}

# Names that others have for what another key says.
ELSEWHERE: dict[str, dict[str, str]] = {
    "synchronization.scheme": {
        "easgd": 'scheme = "elastic-averaging"',
        "zero-1": "parallelism.zero = 1",
        "zero-2": "parallelism.zero = 2",
        "zero-3": "parallelism.zero = 3",
        "fsdp": "parallelism.zero = 3",
    },
}

_EXAMPLES = {"s": "5 us", "B": "25 MB", "B/s": "200 Gbit/s", "W": "700 W"}
_EXAMPLES |= {"kg": "56 g", "1": "0.4"}
_BOUNDS = {"s": "< 60 s", "B": "< 80 GB", "1": "> 0.4"}
_LONGEST_TEXT = 80


def shown(value: object) -> str:
    """Return `value` as TOML would write it, cut short where it is long."""
    match value:
        case bool():
            return "true" if value else "false"
        case int() if abs(value) > 10**20:
            # str() of a huge integer is slow, and refused beyond 4300 digits.
            digits = int(value.bit_length() * 0.30103) + 1
            return f"a number of about {digits} digits"
        case dict():
            return "a table"
        case list() | tuple():
            return "an array"
        case str():
            text = repr(value)
        case _:
            text = str(value)
    if len(text) <= _LONGEST_TEXT:
        return text
    return f"{text[: _LONGEST_TEXT // 2]}... ({len(text)} characters)"


class Refusal(ValueError):  # noqa: N818 - says what it does
    """A value that its key does not take; it becomes a `Fault` unchanged."""

    def __init__(self, problem: str, remedy: str = "") -> None:
        self.problem = problem
        self.remedy = remedy
        super().__init__(problem, remedy)


def _parse(text: object, unit: str, example: str) -> float:
    """SI value of `text`; messages end in `example`."""
    example = f'"{example}"'
    if not isinstance(text, str):
        problem = f"takes text with a unit, got {shown(text)}"
        raise Refusal(problem, f"write it in quotes, such as {example}")
    if len(text) > _LONGEST_TEXT:
        raise Refusal(f"{shown(text)} is no quantity", f"write such as {example}")
    try:
        return parse_quantity(text, unit)
    except UnitError as error:
        problem, comma, remedy = str(error).partition(", this takes ")
        if comma:
            raise Refusal(problem, f"this takes {remedy}") from None
        problem, colon, remedy = problem.partition(": write ")
        raise Refusal(problem, f"write {remedy}" if colon else "") from None


class Parsed(ABC):
    """Marks, in `Annotated`, a value that a file spells differently from its type."""

    @abstractmethod
    def parse(self, value: object, /) -> Any:
        """Value that the file means, or a `Refusal`."""

    def write(self, value: Any, /) -> Any:
        """What `parse` reads back as the same value."""
        return value

    @abstractmethod
    def schema(self) -> dict[str, Any]:
        """JSON Schema of what the file has."""

    def __get_pydantic_core_schema__(
        self, source: type, handler: GetCoreSchemaHandler
    ) -> CoreSchema:
        """Have pydantic validate with `parse` and serialize with `write`."""
        writer = core_schema.plain_serializer_function_ser_schema(
            self.write, info_arg=False, when_used="unless-none"
        )
        return core_schema.no_info_plain_validator_function(
            self.parse, serialization=writer
        )

    def __get_pydantic_json_schema__(
        self, schema: CoreSchema, handler: GetJsonSchemaHandler
    ) -> dict[str, Any]:
        """Have pydantic describe the value with `schema`."""
        return self.schema()


@dataclass(frozen=True, slots=True)
class Quantity(Parsed):
    """Marks a float that text writes with a unit: `Annotated[float, Quantity("B")]`.

    Fields:
        unit: s, B, B/s, W, kg or 1.
        is_positive: whether zero is refused.
        at_most: the largest that is taken, with its unit; empty for any.
    """

    unit: str
    is_positive: bool = True
    at_most: str = ""

    @override
    def parse(self, text: object) -> float:
        """SI value of `text`, such as '25 MB'."""
        example = _EXAMPLES[self.unit]
        value = _parse(text, self.unit, example)
        if self.is_positive and value == 0:
            raise Refusal(f"must be above zero, got {text!r}", f'such as "{example}"')
        if self.at_most and value > parse_quantity(self.at_most, self.unit):
            raise Refusal(f"must be at most {self.at_most}, got {text!r}")
        return value

    @override
    def write(self, value: float) -> str:
        """Text that `parse` reads back to the very same float."""
        return exact_quantity(value, self.unit)

    @override
    def schema(self) -> dict[str, Any]:
        """JSON Schema of the text."""
        return {
            "type": "string",
            "pattern": _PATTERNS[self.unit],
            "examples": [_EXAMPLES[self.unit]],
        }


_HOLDS = {
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
}
_THRESHOLD = re.compile(r"(<=|>=|<|>)\s*(.*)", re.DOTALL)
_NUMBER = r"[0-9.]+([eE][+-]?[0-9]+)?\s*"
_PREFIX = r"([kMGTPEZ]|[KMGTPE]i)?"
_PATTERNS = {
    "s": rf"^\s*{_NUMBER}(ns|us|µs|μs|ms|s|min|h|d)\s*$",
    "B": rf"^\s*{_NUMBER}{_PREFIX}(B|bit)\s*$",
    "B/s": rf"^\s*{_NUMBER}({_PREFIX}(B|bit)/s|[kMGTPEZ]?bps)\s*$",
    "W": rf"^\s*{_NUMBER}[kMGTPEZ]?W\s*$",
    "kg": rf"^\s*{_NUMBER}(g|kg|t)\s*$",
    "1": rf"^\s*{_NUMBER}%?\s*$",
}


@dataclass(frozen=True, slots=True)
class Threshold:
    """A bound on a predicted number, such as '< 60 s'.

    Fields:
        comparison: `<`, `<=`, `>` or `>=`.
        value: the bound, in SI units.
        unit: of the value.
    """

    comparison: Comparison
    value: float
    unit: str

    def holds(self, predicted: float) -> bool:
        """Whether `predicted` is on the right side."""
        return bool(_HOLDS[self.comparison](predicted, self.value))

    def text(self) -> str:
        """Text that is read back to the same threshold."""
        return f"{self.comparison} {exact_quantity(self.value, self.unit)}"


@dataclass(frozen=True, slots=True)
class Bound(Parsed):
    """Marks a `Threshold` that text writes: `Annotated[Threshold, Bound("s")]`.

    Fields:
        unit: of the value.
        most: beyond which a bare number was meant in per cent.
    """

    unit: str
    most: float = math.inf

    @override
    def parse(self, text: object) -> Threshold:
        """Threshold that `text` states."""
        match = _THRESHOLD.fullmatch(text.strip()) if isinstance(text, str) else None
        example = _BOUNDS[self.unit]
        if match is None:
            problem = f"takes a bound, got {shown(text)}"
            raise Refusal(problem, f'write one of <, <=, >, >= first: "{example}"')
        comparison = match[1]
        assert comparison in {"<", "<=", ">", ">="}
        value = _parse(match[2], self.unit, example)
        if value > self.most:
            problem = f"{shown(text)} is {value:.0%}"
            raise Refusal(problem, f'write "{comparison} {match[2]} %" for per cent')
        return Threshold(
            comparison,  # type: ignore[arg-type]  # the pattern admits no other
            value,
            self.unit,
        )

    @override
    def write(self, value: Threshold) -> str:
        """Text that `parse` reads back to the same threshold."""
        return value.text()

    @override
    def schema(self) -> dict[str, Any]:
        """JSON Schema of the text."""
        pattern = _PATTERNS[self.unit].removeprefix("^")
        return {
            "type": "string",
            "pattern": rf"^\s*(<=|>=|<|>){pattern}",
            "examples": [_BOUNDS[self.unit]],
        }
