"""Value types of plan keys: strings with units in files, SI numbers in memory.

The loader, the TOML writer and the JSON Schema learn about units only from the `Quantity` and
`ThresholdParser` annotations on the fields.
"""

from __future__ import annotations

import math
import operator
import re
from dataclasses import dataclass
from typing import Any, Literal, get_args

from typing_extensions import override

from rehearsal.parsing.toml_section import (
    FieldCodec,
    InvalidValueError,
    Quantity,
    format_value,
    parse_quantity_value,
)
from rehearsal.units import format_exact_quantity

Precision = Literal[
    "fp16", "bf16", "fp32", "tf32", "fp8", "fp8-block", "mxfp8", "nvfp4", "fixed16", "fixed8"
]
QuantizedGemms = Literal["all", "experts", "dense"]
GradientPrecision = Literal["fp32", "fp16", "bf16", "fixed16", "fixed8"]
ConvolutionAlgorithm = Literal[
    "auto", "direct", "gemm", "implicit-gemm", "winograd", "fft", "cudnn-5.0"
]
Optimizer = Literal[
    "adam",
    "adam-fp32",
    "adam-bf16",
    "adam-8bit",
    "adam-4bit",
    "adam-mini",
    "adafactor",
    "adagrad",
    "apollo",
    "came",
    "galore",
    "galore-8bit",
    "lbfgs",
    "lion",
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
    "dualpipe-v",
    "naive",
]
RankOrder = Literal["tensor-data-pipeline", "tensor-pipeline-data"]
RANK_ORDERS: tuple[RankOrder, ...] = get_args(RankOrder)
StageBalance = Literal["layers", "time"]
ContextMethod = Literal["ring", "all-gather", "ulysses"]
Recompute = Literal[
    "none",
    "selective",
    "elementwise",
    "operators",
    "compiled-operators",
    "feed-forward",
    "all-but-qkv",
    "full",
]
RECOMPUTE_MODES: tuple[Recompute, ...] = get_args(Recompute)
PER_OP_RECOMPUTE_MODES = frozenset(RECOMPUTE_MODES) - {"none", "selective", "full"}
"""Checkpointing modes that recompute only some operators of a transformer block."""
RecomputedModule = Literal[
    "core_attn", "mla_up_proj", "layernorm", "mlp", "moe", "moe_act", "shared_experts"
]
Framework = Literal["megatron", "torch"]
DispatchPrecision = Literal["compute", "fp8"]
AmaxReductionGroup = Literal["none", "tensor", "stage"]
LayerSplit = Literal["samples", "neurons"]
NeuronSplitInputScheme = Literal["all-at-once", "in-turn", "in-slices"]
NeuronSplitUpdateTiming = Literal["once", "each-portion"]
GatherGranularity = Literal["layer", "weight", "model"]
PayloadDtype = Literal["fp32", "fp16", "bf16", "int8", "int4"]
Compression = Literal["fp16", "bf16", "sign", "one-bit", "top-k", "random-k", "power-sgd"]
GossipAlgorithm = Literal["d-psgd", "sgp", "ad-psgd"]
WritePolicy = Literal["free", "in-turn", "locked"]
EasgdCentre = Literal["servers", "neighbors"]
NeighborGraph = Literal["ring", "wheel", "exponential", "complete", "random", "topology"]
OuterStepLocation = Literal["device", "host-backup", "host"]
ReduceLocation = Literal["host", "device", "devices"]
PullTiming = Literal["after-push", "before-use", "before-forward"]
AllReduceAlgorithm = Literal[
    "auto",
    "library",
    "library-fastest",
    "fastest",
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
ComparisonOperator = Literal["<", "<=", ">", ">="]

CAST_COMPRESSIONS: tuple[Compression, ...] = ("fp16", "bf16")
"""Compression methods that only cast gradients to another dtype, without error feedback."""

MAX_DEVICES = 16_777_216  # 2 ** 24; the largest clusters have about 2 ** 18
MAX_LAYERS = 1_048_576  # 2 ** 20
MAX_CAPACITY_FACTOR = 1_048_576.0  # 2 ** 20: that many experts, all tokens sent to one
MAX_AMOUNT = 1e15  # tokens, steps or dollars
MAX_DIMENSION = 1_073_741_824  # 2 ** 30, for any layer or batch dimension

# Names from the literature that are reported as unsupported instead of unknown.
UNSUPPORTED_VALUES: dict[str, tuple[str, ...]] = {
    "parallelism.schedule": ("zero-bubble", "chimera", "hanayo", "seq1f1b"),
    "training.precision": ("mxfp4", "int8"),
    "training.optimizer": ("lamb", "lars", "shampoo"),
}

# Values that users may try here but that a different setting expresses.
EQUIVALENT_SETTINGS: dict[str, dict[str, str]] = {
    "synchronization.scheme": {
        "easgd": 'scheme = "elastic-averaging"',
        "zero-1": "parallelism.zero = 1",
        "zero-2": "parallelism.zero = 2",
        "zero-3": "parallelism.zero = 3",
        "fsdp": "parallelism.zero = 3",
    }
}

_EXAMPLE_BOUNDS = {"s": "< 60 s", "B": "< 80 GB", "1": "> 0.4"}


_COMPARATORS = {"<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge}
_THRESHOLD_PATTERN = re.compile(r"(<=|>=|<|>)\s*(.*)", re.DOTALL)


@dataclass(frozen=True, slots=True)
class Threshold:
    """A bound on a predicted number, such as '< 60 s'; `value` is in SI units."""

    comparison: ComparisonOperator
    value: float
    unit: str

    def is_satisfied_by(self, predicted: float) -> bool:
        """Return whether `predicted` satisfies the bound."""
        return bool(_COMPARATORS[self.comparison](predicted, self.value))

    def to_text(self) -> str:
        """Return the text that parses back to the same threshold."""
        return f"{self.comparison} {format_exact_quantity(self.value, self.unit)}"


@dataclass(frozen=True, slots=True)
class ThresholdParser(FieldCodec):
    """Parses a `Threshold`: `Annotated[Threshold, ThresholdParser("s")]`.

    Fields:
        max_value: A larger bare number is assumed to be a mistyped percentage.
    """

    unit: str
    max_value: float = math.inf

    @override
    def parse(self, text: object) -> Threshold:
        """Parse a bound such as `< 60 s` into a `Threshold`."""
        match = _THRESHOLD_PATTERN.fullmatch(text.strip()) if isinstance(text, str) else None
        example = _EXAMPLE_BOUNDS[self.unit]
        if match is None:
            problem = f"expected a bound, got {format_value(text)}"
            raise InvalidValueError(problem, f'start with <, <=, > or >=, as in "{example}"')
        comparison = match[1]
        assert comparison in {"<", "<=", ">", ">="}
        value = parse_quantity_value(match[2], self.unit, example)
        if value > self.max_value:
            problem = f"{format_value(text)} is {value:.0%}"
            raise InvalidValueError(problem, f'write "{comparison} {match[2]} %" for a percentage')
        return Threshold(
            comparison,  # type: ignore[arg-type]  # the pattern admits no other
            value,
            self.unit,
        )

    @override
    def serialize(self, value: Threshold) -> str:
        """Return the text that `parse` reads back to the same threshold."""
        return value.to_text()

    @override
    def schema(self) -> dict[str, Any]:
        """Return the JSON Schema of the text form."""
        pattern = Quantity(self.unit).schema()["pattern"].removeprefix("^")
        return {
            "type": "string",
            "pattern": rf"^\s*(<=|>=|<|>){pattern}",
            "examples": [_EXAMPLE_BOUNDS[self.unit]],
        }
