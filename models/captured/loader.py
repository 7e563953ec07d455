"""Build a `Model` from a traced PyTorch model's file, for one precision and length."""

from __future__ import annotations

from collections.abc import Container, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import groupby
from math import prod
from typing import Any, Literal, get_args

from rehearsal.models.attention_layers.flash_attention import FlashAttention
from rehearsal.models.captured.file_format import MAX_LAYERS, MAX_STEPS, Precision, parse_capture
from rehearsal.models.captured.kernel_fusion import KernelFuser
from rehearsal.models.captured.layer_measurements import (
    CapturedGradient,
    LayerMeasurements,
    PeakKind,
)
from rehearsal.models.captured.operators import (
    CapturedAttention,
    CapturedCalls,
    CapturedEmbedding,
    CapturedExchange,
    CapturedExperts,
    CapturedLinear,
    CapturedParameter,
    MemoryTraffic,
    ParameterShapes,
)
from rehearsal.models.captured.recorded_calls import Operand, RecordedCall
from rehearsal.models.captured.symbolic_size import SymbolicSize
from rehearsal.models.experts.moe import ExpertLinear
from rehearsal.models.kernel_work import ShardSpec
from rehearsal.models.model import Layer, LayerRole, Model
from rehearsal.models.operators import Operator, Split

Json = Mapping[str, Any]
_ONE_SAMPLE = ShardSpec(samples=1)
_MALFORMED_FILE_ERRORS = (ArithmeticError, AttributeError, LookupError, TypeError, ValueError)
_MAX_COUNT = 10**13


def load_captured_model(
    text: str,
    file_name: str,
    precision: Precision,
    seq_len: int | None,
    compiled_roles: Container[str] = (),
) -> Model:
    """Build the model from the text of a capture file.

    Args:
        seq_len: None for the captured sequence length.
        compiled_roles: The roles of the layers that run under `torch.compile`.

    Raises:
        ValueError: The message starts with the plan key that it is about.
    """
    try:
        content = parse_capture(text)
    except ValueError as error:
        raise ValueError(f"file: {file_name} {error}") from None
    captured_length = content.get("sequence_length")
    fixed_length_reason = content.get("fixed_length")
    fixed_length = captured_length if isinstance(captured_length, int) else None
    if fixed_length_reason and seq_len not in {None, fixed_length}:
        raise ValueError(
            f"sequence_length: {file_name} holds one length only, because {fixed_length_reason};"
            " capture the model again at this length"
        )
    try:
        model = _build_model(
            content, precision, seq_len or _parse_positive_int(captured_length or 1), compiled_roles
        )
        # Every formula runs once, so that a damaged file fails here.
        if min(model.forward_flop(), model.backward_flop()) < 0:
            raise ValueError("negative FLOP")
    except _MALFORMED_FILE_ERRORS as error:
        detail = f"no key {error}" if isinstance(error, KeyError) else str(error)
        raise ValueError(
            f"file: {file_name} is damaged ({detail[:80]}); capture the model again"
        ) from None
    return model


def _classify_attention(operators: Sequence[Operator]) -> Literal["causal", "full", "none"]:
    if any(isinstance(op, FlashAttention) and op.is_causal for op in operators):
        return "causal"
    return "full" if any(op.is_core_attention for op in operators) else "none"


def _build_model(
    content: Json, precision: Precision, seq_len: int, compiled_roles: Container[str]
) -> Model:
    traces = content["precisions"]
    notes = [*map(str, content["notes"])]
    if precision not in traces:
        reason = content["failed"].get(precision, "it was not requested")
        requested = precision
        precision = next(iter(traces))
        notes.append(
            f"has no {requested} trace ({reason}), so activations and kernels are those"
            f" of {precision}"
        )
    trace = traces[precision]
    if not 3 <= len(trace["order"]) <= MAX_LAYERS:
        raise ValueError(f"it must have 3 to {MAX_LAYERS} layers")
    reader = _LayerReader(seq_len, _parse_positive_int(content["batch_size"]), precision)
    # The file stores equal layers once, and `order` lists the index of each layer in turn.
    distinct_layers = [
        reader.read_layer(
            reader.compile_layer(record) if record["role"] in compiled_roles else record
        )
        for record in trace["layers"]
    ]
    layers = tuple(distinct_layers[index] for index in trace["order"])
    # Each role must appear as one run of layers, in the order of `LayerRole`.
    roles = [role for role, _ in groupby(layer.role for layer in layers)]
    if roles != [*get_args(LayerRole)]:
        raise ValueError("its layers are out of order")
    if any(record.get("reused", 0) >= len(layers) for record in trace["layers"]):
        raise ValueError("a layer reuses one that does not exist")
    operators = [operator for layer in distinct_layers for operator in layer.operators]

    return Model(
        str(content["name"])[:80],
        layers,
        seq_len,
        _classify_attention(operators),
        "captured",
        tuple(notes),
        unsupported_parallelism={str(key): str(text) for key, text in trace["refusals"].items()},
        is_channels_last=trace.get("is_channels_last"),
    )


def _parse_positive_int(value: object) -> int:
    if type(value) is not int or not 0 < value < _MAX_COUNT:
        raise ValueError(f"{value!r} is not a positive integer")
    return value


def _parse_shape(values: Sequence[object]) -> tuple[int, ...]:
    return tuple(0 if value == 0 else _parse_positive_int(value) for value in values) or (1,)


class _LayerReader:
    """Builds `Layer` objects from a traced model's JSON records, at one sequence length."""

    def __init__(self, seq_len: int, batch_size: int, precision: Precision) -> None:
        self._seq_len = seq_len
        self._captured_shard = ShardSpec(samples=batch_size)
        self._dtype_bytes = 4 if precision == "fp32" else 2

    def _parse_size(self, value: object) -> SymbolicSize:
        return SymbolicSize.parse(value).with_length(self._seq_len)

    def _parse_per_sample(self, value: object) -> Any:
        """Evaluate a size from the file for one sample; it may be a fraction."""
        count = self._parse_size(value).evaluate(_ONE_SAMPLE)
        if count <= 0:
            raise ValueError(f"a dimension is {count:g} at this sequence length")
        return round(count) if abs(count - round(count)) < count / _MAX_COUNT else count

    def compile_layer(self, layer: Json) -> Json:
        """Return a layer's JSON record with the kernels that `torch.compile` would fuse."""
        fuser = KernelFuser(self._read_call, self._parse_size, self._captured_shard)
        return fuser.fuse_layer(layer)

    def read_layer(self, layer: Json) -> Layer:
        """Build one `Layer` from its JSON record in the traced-model file."""
        parameters = {parameter["name"]: parameter for parameter in layer["parameters"]}
        trainable = {name: param for name, param in parameters.items() if not param["is_frozen"]}
        unowned_parameters = dict(trainable)
        operators = [*self._read_operators(layer["operators"], unowned_parameters)]
        if "tied_to" not in layer:  # only a tied head copies a weight that it shares
            operators = [
                replace(op, owns_weight=True) if isinstance(op, CapturedLinear) else op
                for op in operators
            ]
        weights = [_read_parameter(parameter) for parameter in unowned_parameters.values()]
        frozen = [_read_frozen_parameter(p) for p in parameters.values() if p["is_frozen"]]
        shard = self._captured_shard
        output_bytes = self._parse_size(layer["output"]).evaluate(shard) / shard.samples
        gradients = tuple(
            CapturedGradient(prod(param["shape"]), param["split"] != "none", "experts" in param)
            for param in trainable.values()
        )
        peaks = layer["peaks"]
        return Layer(
            str(layer["name"]),
            (*weights, *operators) or (CapturedCalls("nothing"),),
            max(round(output_bytes / self._dtype_bytes), 1),
            layer["role"],
            tied_to=layer.get("tied_to") and str(layer["tied_to"]),
            frozen_operators=tuple(frozen),
            measurements=LayerMeasurements(
                bool(layer["is_block"]),
                bool(layer["has_backward"]),
                self._parse_size(layer["input"]),
                {kind: (*map(self._parse_size, peaks[kind]),) for kind in get_args(PeakKind)},
                gradients,
                {
                    str(name): _parse_positive_int(divisor)
                    for name, divisor in layer["divisors"].items()
                },
                _parse_positive_int(layer["reused"]) if "reused" in layer else None,
            ),
        )

    def _read_operators(
        self, records: Sequence[Json], unowned_parameters: dict[str, Json]
    ) -> Iterator[Operator]:
        """Yield a layer's operators in forward order, merging consecutive calls of one module."""
        for (name, split, is_core, _), consecutive in groupby(records, _merge_key):
            group = list(consecutive)
            first_record = group[0]
            tensors = (tensor for record in group for tensor in record["saved"])
            saved = sum((self._parse_size(tensor["bytes"]) for tensor in tensors), SymbolicSize())
            forward_records = [call for record in group for call in record["forward"]]
            backward_records = [call for record in reversed(group) for call in record["backward"]]
            parallel_operators: list[Operator] = []
            if "as" in first_record:
                owned = (
                    unowned_parameters.pop(weight, None)
                    for weight in first_record["as"].get("owns", ())
                )
                shapes = tuple(_parse_shape(param["shape"]) for param in owned if param)
                parallel_operators = self._read_shardable_operators(
                    first_record["as"], name, Split(split), shapes, saved
                )
                # The parallel operator now accounts for the saved tensors.
                saved = SymbolicSize()
            calls_split = Split.NONE if split in {"none", "row"} else Split.INNER
            calls = CapturedCalls(
                name,
                calls_split,
                self._read_calls(forward_records, calls_split),
                self._read_calls(backward_records, calls_split),
                saved,
                is_core,
            )
            if calls.forward_calls or calls.backward_calls or saved.terms:
                yield calls
            yield from parallel_operators

    def _read_shardable_operators(
        self, record: Json, name: str, split: Split, shapes: ParameterShapes, saved: SymbolicSize
    ) -> list[Operator]:
        """Build the attention, embedding, linear or expert operators that a record describes."""
        rows = self._parse_per_sample(record["rows"])
        has_backward = bool(record["input_gradient"])
        if record["kind"] == "attention":
            heads = self._parse_per_sample(record["heads"])
            head_dim = _parse_positive_int(record["width"])
            is_causal = bool(record["is_causal"])
            v_head_dim = _parse_positive_int(record["value_width"])
            return [
                CapturedAttention(
                    name,
                    heads,
                    rows,
                    head_dim,
                    is_causal,
                    v_head_dim,
                    kv_heads=self._parse_per_sample(record["kv_heads"]),
                    masked_fraction=1.0 if record.get("has_mask") else 0.0,
                    saved=saved,
                    has_backward=has_backward,
                )
            ]
        in_features = _parse_positive_int(record["inner"])
        split_sizes = tuple(map(_parse_positive_int, record["columns"]))
        common_kwargs: dict[str, Any] = {
            "split": split,
            "is_frozen": not record["weight_gradient"],
            "shapes": shapes,
            "saved": saved,
        }
        if record["kind"] == "embedding":
            return [CapturedEmbedding(name, in_features, split_sizes[0], rows, **common_kwargs)]
        common_kwargs["needs_input_gradient"] = has_backward
        if record["kind"] == "linear":
            return [
                CapturedLinear(
                    name,
                    rows,
                    in_features,
                    sum(split_sizes),
                    bias=False,
                    # A trained weight without a shape here belongs to another operator.
                    owns_weight=bool(shapes) or not record["weight_gradient"],
                    split_sizes=split_sizes if len(split_sizes) > 1 else (),
                    is_unfused=True,
                    is_padded=False,
                    **common_kwargs,
                )
            ]
        num_experts = _parse_positive_int(record["experts"])
        top_k = _parse_positive_int(record["top_k"])
        gemm = CapturedExperts(
            name, rows, in_features, split_sizes[0], num_experts, top_k, **common_kwargs
        )

        # The dispatch precedes the first expert GEMM. The combine follows the row-parallel one.
        is_last = split is Split.ROW
        token_features = split_sizes[0] if is_last else in_features
        exchange_dims = rows / top_k, token_features, top_k, num_experts
        if is_last:
            return [gemm, CapturedExchange("combine", "combine", *exchange_dims)]
        dispatch = CapturedExchange("dispatch", "dispatch", *exchange_dims)
        return [dispatch, gemm] if record["is_first"] else [gemm]

    def _read_calls(
        self, records: Sequence[Json], split: Split
    ) -> tuple[MemoryTraffic | RecordedCall, ...]:
        """Return recorded compute calls one by one, and memory-bound calls summed by kind."""
        calls: list[MemoryTraffic | RecordedCall] = []
        traffic_by_kind: dict[tuple[object, ...], MemoryTraffic] = {}
        for call in map(self._read_call, records):
            if call.has_flop:
                calls.append(call)
            elif call.is_launched:
                unmodelled_op = "" if call.has_cost_model else call.op
                traffic_kind = call.kind, unmodelled_op, call.pattern
                traffic = traffic_by_kind.get(
                    traffic_kind,
                    MemoryTraffic(SymbolicSize(), SymbolicSize(), *traffic_kind),
                )
                is_sharded = split is not Split.NONE
                bytes_accessed = call.bytes_accessed.sharded(by_tensor=is_sharded)
                elements = call.elements if call.pattern else SymbolicSize()
                traffic_by_kind[traffic_kind] = traffic._replace(
                    bytes_accessed=traffic.bytes_accessed + bytes_accessed,
                    launches=traffic.launches + call.count,
                    elements=traffic.elements + elements.sharded(by_tensor=is_sharded),
                    serial_elements=traffic.serial_elements + call.serial_elements,
                )
        return (*calls, *traffic_by_kind.values())

    def _read_call(self, record: Json) -> RecordedCall:
        inputs, outputs = (
            tuple(
                Operand(
                    _parse_positive_int(operand["element"]),
                    (*map(self._parse_size, operand["shape"]),),
                    tuple(operand.get("repeated", ())),
                )
                for operand in record[side]
            )
            for side in ("inputs", "outputs")
        )
        name = str(record["op"])
        if name.startswith("recurrence") and (inputs[0].shape[0].evaluate(_ONE_SAMPLE) > MAX_STEPS):
            raise ValueError(f"a recurrence has more than {MAX_STEPS} time steps")
        count = self._parse_size(record.get("count", 1))
        options = record.get("options", {})
        return RecordedCall(name, inputs, outputs, count, str(record.get("tag", "")), options)


def _merge_key(record: Json) -> tuple[str, str, bool, int]:
    """Return a key that is equal for records that become one operator."""
    # A unique id keeps each parallel operator out of its neighbours' group.
    unique_id = id(record) if "as" in record else 0
    return str(record["name"]), record["split"], bool(record.get("is_core")), unique_id


def _read_parameter(parameter: Json) -> CapturedParameter:
    shapes = (_parse_shape(parameter["shape"]),)
    return CapturedParameter(str(parameter["name"]), Split(parameter["split"]), shapes=shapes)


def _read_frozen_parameter(parameter: Json) -> Operator:
    """Build an operator that is sharded like the frozen parameter."""
    weight = _read_parameter(parameter)
    if "experts" not in parameter:
        return weight
    num_experts, in_features, out_features = weight.shapes[0]
    return ExpertLinear(weight.name, 1, in_features, out_features, num_experts, 1, weight.split)
