"""Value types of plan keys: strings with units in files, SI numbers in memory.

`Quantity` and `Threshold` sit in the annotations of the records, and are all that
the loader, the dump and the JSON Schema know about units.
"""

from __future__ import annotations

import math
import operator
import re
from dataclasses import dataclass
from typing import Any, Literal, get_args

from typing_extensions import override

from rehearsal.topologies.section import Parsed, Quantity, Refusal, quantity_of, shown
from rehearsal.topologies.units import exact_quantity

__all__ = ["Quantity", "shown"]  # declared below `simulator`, for profiles too

Precision = Literal[
    "fp16", "bf16", "fp32", "tf32", "fp8", "fp8-block", "mxfp8", "nvfp4", "fixed16", "fixed8"
]
Quantized = Literal["all", "experts", "dense"]
GradientPrecision = Literal["fp32", "fp16", "bf16", "fixed16", "fixed8"]
ConvolutionAlgorithm = Literal[
    "auto", "direct", "gemm", "implicit-gemm", "winograd", "fft", "cudnn-5.0"
]
Optimizer = Literal["adam", "adam-8bit", "adafactor", "adagrad", "lbfgs", "momentum", "muon", "sgd"]
Schedule = Literal[
    "1f1b", "gpipe", "interleaved", "zb-h1", "zb-h2", "zb-v", "zb-auto", "dualpipe", "dualpipe-v"
]
Order = Literal["tensor-data-pipeline", "tensor-pipeline-data"]
ORDERS: tuple[Order, ...] = get_args(Order)
Balance = Literal["layers", "time"]
ContextMethod = Literal["ring", "all-gather", "ulysses"]
Recompute = Literal[
    "none", "selective", "operators", "compiled-operators", "feed-forward", "all-but-qkv", "full"
]
RECOMPUTED: tuple[Recompute, ...] = get_args(Recompute)
BY_OPERATORS = frozenset(RECOMPUTED) - {"none", "selective", "full"}
"""Kinds of recomputation that choose among the operators of a transformer's block."""
RecomputedModule = Literal[
    "core_attn", "mla_up_proj", "layernorm", "mlp", "moe", "moe_act", "shared_experts"
]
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
Compression = Literal["fp16", "bf16", "sign", "one-bit", "top-k", "random-k", "power-sgd"]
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
    "training.precision": ("mxfp4", "int8"),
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
    }
}

_BOUNDS = {"s": "< 60 s", "B": "< 80 GB", "1": "> 0.4"}


_HOLDS = {"<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge}
_THRESHOLD = re.compile(r"(<=|>=|<|>)\s*(.*)", re.DOTALL)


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
            problem = f"expected a bound, got {shown(text)}"
            raise Refusal(problem, f'start with <, <=, > or >=, as in "{example}"')
        comparison = match[1]
        assert comparison in {"<", "<=", ">", ">="}
        value = quantity_of(match[2], self.unit, example)
        if value > self.most:
            problem = f"{shown(text)} is {value:.0%}"
            raise Refusal(problem, f'write "{comparison} {match[2]} %" for a percentage')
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
        pattern = Quantity(self.unit).schema()["pattern"].removeprefix("^")
        return {
            "type": "string",
            "pattern": rf"^\s*(<=|>=|<|>){pattern}",
            "examples": [_BOUNDS[self.unit]],
        }
