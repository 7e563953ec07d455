"""Builds a `Model` from a capture file, for one precision and sequence length."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import groupby
from math import prod
from typing import Any, get_args

from rehearsal.models.captured.file import MAX_LAYERS, MAX_STEPS, Precision, parse
from rehearsal.models.captured.kernels import Kernel, Operand
from rehearsal.models.captured.operators import (
    Calls,
    CapturedAttention,
    CapturedEmbedding,
    CapturedExchange,
    CapturedExperts,
    CapturedLinear,
    Shapes,
    Traffic,
    Weight,
)
from rehearsal.models.captured.recorded import Gradient, PeakKind, Recorded
from rehearsal.models.captured.sizes import Size
from rehearsal.models.flash_attention import FlashAttention
from rehearsal.models.mixture import ExpertLinear
from rehearsal.models.model import Layer, LayerRole, Model
from rehearsal.models.operators import Operator, Split
from rehearsal.models.work import Share

Json = Mapping[str, Any]
_ONE_SAMPLE = Share(samples=1)
_MALFORMED = (ArithmeticError, AttributeError, LookupError, TypeError, ValueError)
_MAX_COUNT = 10**13


def captured_model(text: str, source: str, precision: Precision, length: int | None) -> Model:
    """Model of a capture file.

    Args:
        text: of the file.
        source: its name, for messages.
        precision: which of its traces to use.
        length: sequence length; None for the captured one.

    Raises:
        ValueError: the message begins with the plan key that it is about.
    """
    try:
        content = parse(text)
    except ValueError as error:
        raise ValueError(f"file: {source} {error}") from None
    captured, reason = content.get("sequence_length"), content.get("fixed_length")
    if length not in {None, captured if isinstance(captured, int) else None} and reason:
        raise ValueError(
            f"sequence_length: {source} holds one length only, because {reason};"
            " capture the model again at this length"
        )
    try:
        model = _model(content, precision, length or _count(captured or 1))
        # Every formula runs once, so that a damaged file fails here.
        if min(model.forward_flop(), model.backward_flop()) < 0:
            raise ValueError("negative FLOP")
    except _MALFORMED as error:
        what = f"no key {error}" if isinstance(error, KeyError) else str(error)
        raise ValueError(
            f"file: {source} is damaged ({what[:80]}); capture the model again"
        ) from None
    return model


def _model(content: Json, precision: Precision, length: int) -> Model:
    traces, notes = content["precisions"], [*map(str, content["notes"])]
    if precision not in traces:
        reason = content["failed"].get(precision, "it was not requested")
        wanted, precision = precision, next(iter(traces))
        notes.append(
            f"has no {wanted} trace ({reason}), so activations and kernels are those of {precision}"
        )
    trace = traces[precision]
    if not 3 <= len(trace["order"]) <= MAX_LAYERS:
        raise ValueError(f"it must have 3 to {MAX_LAYERS} layers")
    reader = _Reader(length, _count(content["batch_size"]), precision)
    kinds = [reader.layer(each) for each in trace["layers"]]
    layers = tuple(kinds[place] for place in trace["order"])
    roles = [role for role, _ in groupby(layer.role for layer in layers)]
    if roles != [*get_args(LayerRole)]:
        raise ValueError("its layers are out of order")
    if any(each.get("reused", 0) >= len(layers) for each in trace["layers"]):
        raise ValueError("a layer reuses one that does not exist")
    operators = [operator for layer in kinds for operator in layer.operators]
    is_causal = any(isinstance(op, FlashAttention) and op.is_causal for op in operators)
    has_attention = any(operator.is_core_attention for operator in operators)
    return Model(
        str(content["name"])[:80],
        layers,
        length,
        "causal" if is_causal else "full" if has_attention else "none",
        "captured",
        tuple(notes),
        refusals={str(key): str(why) for key, why in trace["refusals"].items()},
    )


def _count(value: object) -> int:
    if type(value) is not int or not 0 < value < _MAX_COUNT:
        raise ValueError(f"{value!r} is not a positive integer")
    return value


def _shape(values: Sequence[object]) -> tuple[int, ...]:
    return tuple(0 if value == 0 else _count(value) for value in values) or (1,)


class _Reader:
    """Reads layers at one sequence length."""

    def __init__(self, length: int, batch_size: int, precision: Precision) -> None:
        self._length = length
        self._captured = Share(samples=batch_size)
        self._element = 4 if precision == "fp32" else 2

    def _size(self, value: object) -> Size:
        return Size.parse(value).with_length(self._length)

    def _per_sample(self, value: object) -> Any:
        """A count of one sample; a fraction where samples share a row [1]."""
        count = self._size(value).at(_ONE_SAMPLE)
        if count <= 0:
            raise ValueError(f"a dimension is {count:g} at this sequence length")
        return round(count) if abs(count - round(count)) < count / _MAX_COUNT else count

    def layer(self, layer: Json) -> Layer:
        """One layer."""
        parameters = {each["name"]: each for each in layer["parameters"]}
        trained = {n: each for n, each in parameters.items() if not each["is_frozen"]}
        unclaimed = dict(trained)
        operators = [*self._operators(layer["operators"], unclaimed)]
        if "tied_to" not in layer:  # only a tied head copies a weight that it shares
            operators = [
                replace(op, owns_weight=True) if isinstance(op, CapturedLinear) else op
                for op in operators
            ]
        weights = [_weight(each) for each in unclaimed.values()]
        frozen = [_frozen(each) for each in parameters.values() if each["is_frozen"]]
        sent = self._size(layer["output"]).at(self._captured) / self._captured.samples
        peaks = layer["peaks"]
        return Layer(
            str(layer["name"]),
            (*weights, *operators) or (Calls("nothing"),),
            max(round(sent / self._element), 1),
            layer["role"],
            tied_to=layer.get("tied_to") and str(layer["tied_to"]),
            frozen=tuple(frozen),
            recorded=Recorded(
                bool(layer["is_block"]),
                bool(layer["has_backward"]),
                self._size(layer["input"]),
                {kind: (*map(self._size, peaks[kind]),) for kind in get_args(PeakKind)},
                tuple(
                    Gradient(prod(p["shape"]), p["split"] != "none", "experts" in p)
                    for p in trained.values()
                ),
                {str(name): _count(n) for name, n in layer["divisors"].items()},
                _count(layer["reused"]) if "reused" in layer else None,
            ),
        )

    def _operators(self, records: Sequence[Json], unclaimed: dict[str, Json]) -> Iterator[Operator]:
        """Operators in forward order; neighbouring plain calls are joined."""
        for (name, split, is_core, _), run in groupby(records, _joining):
            group = list(run)
            first = group[0]
            saved = sum((self._size(each["bytes"]) for op in group for each in op["saved"]), Size())
            forward = [each for op in group for each in op["forward"]]
            backward = [each for op in reversed(group) for each in op["backward"]]
            typed: list[Operator] = []
            if "as" in first:
                owned = (unclaimed.pop(n, None) for n in first["as"].get("owns", ()))
                shapes = tuple(_shape(each["shape"]) for each in owned if each)
                typed = self._typed(first["as"], name, Split(split), shapes, saved)
                saved = Size()
            inner = Split.NONE if split in {"none", "row"} else Split.INNER
            plain = Calls(
                name,
                inner,
                self._calls(forward, inner),
                self._calls(backward, inner),
                saved,
                is_core,
            )
            if plain.forward_calls or plain.input_calls or saved.terms:
                yield plain
            yield from typed

    def _typed(
        self, record: Json, name: str, split: Split, shapes: Shapes, saved: Size
    ) -> list[Operator]:
        """Operators that parallelism has rules for."""
        rows = self._per_sample(record["rows"])
        has_backward = bool(record["input_gradient"])
        if record["kind"] == "attention":
            heads = self._per_sample(record["heads"])
            widths = _count(record["width"]), bool(record["is_causal"])
            return [
                CapturedAttention(
                    *(name, heads, rows, *widths, _count(record["value_width"])),
                    kv_heads=self._per_sample(record["kv_heads"]),
                    saved=saved,
                    has_backward=has_backward,
                )
            ]
        inner, parts = _count(record["inner"]), (*map(_count, record["columns"]),)
        common: dict[str, Any] = {
            "split": split,
            "is_frozen": not record["weight_gradient"],
            "shapes": shapes,
            "saved": saved,
        }
        if record["kind"] == "embedding":
            return [CapturedEmbedding(name, inner, parts[0], rows, **common)]
        common["needs_input_gradient"] = has_backward
        if record["kind"] == "linear":
            return [
                CapturedLinear(
                    *(name, rows, inner, sum(parts)),
                    bias=False,
                    owns_weight=bool(shapes) or not record["weight_gradient"],
                    parts=parts if len(parts) > 1 else (),
                    is_apart=True,
                    **common,
                )
            ]
        experts, top_k = _count(record["experts"]), _count(record["top_k"])
        gemm = CapturedExperts(name, rows, inner, parts[0], experts, top_k, **common)
        is_last = split is Split.ROW
        exchanged = rows / top_k, parts[0] if is_last else inner, top_k, experts
        if is_last:
            return [gemm, CapturedExchange("combine", "combine", *exchanged)]
        dispatch = CapturedExchange("dispatch", "dispatch", *exchanged)
        return [dispatch, gemm] if record["is_first"] else [gemm]

    def _calls(self, records: Sequence[Json], split: Split) -> tuple[Traffic | Kernel, ...]:
        """Calls with FLOP one by one, and the others summed by kind."""
        calls: list[Traffic | Kernel] = []
        summed: dict[tuple[str, str], Traffic] = {}
        for kernel in map(self._kernel, records):
            if kernel.has_flop:
                calls.append(kernel)
            elif kernel.is_launched:
                unpriced = "" if kernel.is_priced else kernel.op
                key = kernel.kind, unpriced
                old = summed.get(key, Traffic(Size(), Size(), kernel.kind, unpriced))
                moved = kernel.moved.sharded(by_tensor=split is not Split.NONE)
                summed[key] = old._replace(
                    size=old.size + moved, launches=old.launches + kernel.count
                )
        return (*calls, *summed.values())

    def _kernel(self, record: Json) -> Kernel:
        inputs, outputs = (
            tuple(
                Operand(
                    _count(each["element"]),
                    (*map(self._size, each["shape"]),),
                    tuple(each.get("repeated", ())),
                )
                for each in record[side]
            )
            for side in ("inputs", "outputs")
        )
        name = str(record["op"])
        if name.startswith("recurrence") and (inputs[0].shape[0].at(_ONE_SAMPLE) > MAX_STEPS):
            raise ValueError(f"a recurrence has more than {MAX_STEPS} time steps")
        count = self._size(record.get("count", 1))
        options = record.get("options", {})
        return Kernel(name, inputs, outputs, count, "tag" in record, options)


def _joining(record: Json) -> tuple[str, str, bool, int]:
    """Key that is equal for records that become one operator."""
    alone = id(record) if "as" in record else 0
    return str(record["name"]), record["split"], bool(record.get("is_core")), alone


def _weight(parameter: Json) -> Weight:
    shapes = (_shape(parameter["shape"]),)
    return Weight(str(parameter["name"]), Split(parameter["split"]), shapes=shapes)


def _frozen(parameter: Json) -> Operator:
    """A frozen parameter, as an operator that parallelism shards alike."""
    weight = _weight(parameter)
    if "experts" not in parameter:
        return weight
    experts, inner, columns = weight.shapes[0]
    return ExpertLinear(weight.name, 1, inner, columns, experts, 1, weight.split)
