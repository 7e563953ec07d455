"""Convert a PyTorch module's trace, in one precision, to the JSON of a model file."""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from itertools import groupby
from math import prod
from typing import Any

import torch

from rehearsal.calibration.capture.layer_grouping import TracedLayer, group_into_layers
from rehearsal.calibration.capture.memory_liveness import MemoryLiveness
from rehearsal.calibration.capture.shape_scaling import TraceScaling
from rehearsal.calibration.capture.sharding_patterns import (
    ShardingPatternMatcher,
    get_input_and_weight,
)
from rehearsal.calibration.capture.trace import (
    ModuleTrace,
    TracedCall,
    TracedOperand,
    TracedStorage,
)
from rehearsal.models.captured.recorded_calls import ATTENTION_BACKWARD_OPS, ATTENTION_OPS
from rehearsal.models.captured.symbolic_size import (
    ONE,
    SYMBOLIC_SEQ_LEN,
    SymbolicSize,
    size_product,
)
from rehearsal.models.operators import Split

Json = dict[str, Any]
_BACKWARD_OPS = {
    "mm": "mm",
    "addmm": "mm",
    "_grouped_mm": "_grouped_mm",
    "embedding": "embedding_dense_backward",
}


def _size_to_json(size: SymbolicSize) -> Any:
    return size.to_json()


class TraceSerializer:
    """Converts a trace into layer records whose sizes are symbolic.

    `batch_size` and `seq_len` are the sizes at which `trace` was recorded.
    """

    def __init__(
        self, trace: ModuleTrace, scaling: TraceScaling, batch_size: int, seq_len: int
    ) -> None:
        self._trace = trace
        self._scaling = scaling
        self._seq_len = seq_len
        self.layers, self._layer_by_segment = group_into_layers(trace)
        self._dataflow = ShardingPatternMatcher(trace, scaling, batch_size)
        self._patterns = self._dataflow.find_patterns(self.layers)
        self._backward_calls: dict[TracedCall, list[TracedCall]] = defaultdict(list)
        for call in trace.calls[trace.num_forward_calls :]:
            self._backward_calls[call.forward_call or call].append(call)
        self._call_by_weight: dict[str, TracedCall] = {}  # a sharded call that uses the parameter
        for call, split in self._patterns.splits.items():
            if split is not Split.INNER:
                self._call_by_weight[get_input_and_weight(call)[1].storage.name] = call
            if split is Split.COLUMN and call.op == "addmm":
                self._call_by_weight[call.inputs[0].storage.name] = call
        # Storages that are not parameters have the empty name.
        self._call_by_weight.pop("", None)
        self._sizes = {
            storage: self._sharded_bytes(storage)
            for storage in trace.storages
            if storage.origin != "parameter"
        }
        self._saved_by_call: dict[TracedCall, list[TracedStorage]] = defaultdict(list)
        for storage in filter(trace.is_saved, trace.storages):
            self._saved_by_call[self._attribute_saved_storage(storage)].append(storage)

    def to_json(self) -> Json:
        """Return the JSON of the model's distinct layers, their order and parallelism limits."""
        liveness = MemoryLiveness(
            self._trace, self._sizes, self._is_new_weight_gradient, self._seq_len
        )
        peaks = liveness.peaks(self.layers, self._layer_by_segment)
        distinct_layers: dict[str, tuple[int, Json]] = {}
        order = []
        for layer, layer_peaks, (input_bytes, output_bytes) in zip(
            self.layers, peaks, self._boundary_bytes(), strict=True
        ):
            record = self._layer_record(layer)
            record["input"] = _size_to_json(input_bytes)
            record["output"] = _size_to_json(output_bytes)
            record["peaks"] = {
                kind: [*map(_size_to_json, layer_peaks[kind])] for kind in layer_peaks
            }
            # Layers with equal JSON are stored once.
            entry = distinct_layers.setdefault(json.dumps(record), (len(distinct_layers), record))
            order.append(entry[0])
        layers = [record for _, record in distinct_layers.values()]
        return {
            "order": order,
            "refusals": self._unsupported_parallelism(),
            "is_channels_last": _is_channels_last(self._trace),
            "layers": layers,
        }

    def _unsupported_parallelism(self) -> dict[str, str]:
        """Return why each kind of parallelism does not apply, by plan key."""
        patterns = self._patterns
        reasons = {}
        if not patterns.splits:
            reasons["tensor"] = (
                "it recomputes activations itself; capture it without"
                " torch.utils.checkpoint, and set parallelism.recompute"
                if self._trace.recomputes
                else "no attention, MLP or expert pattern was recognised: within one"
                " block, linear layers must feed another through per-head or"
                " elementwise operators only"
            )
        if not patterns.experts:
            reasons["expert"] = (
                "no experts were recognised: they must be grouped GEMMs"
                " (torch.nn.functional.grouped_mm) over stacked weights"
            )
        full_lengths = SYMBOLIC_SEQ_LEN, ONE * self._seq_len
        has_only_self_attention = all(
            self._is_self_attention(call)
            and self._scaling.operand_shapes(call)[0][2] in full_lengths
            for call in patterns.core_attention
        )
        token_mixing_ops = ("convolution", "recurrence")
        if (
            not patterns.core_attention
            or not has_only_self_attention
            or any(call.op in token_mixing_ops for call in self._trace.calls)
        ):
            reasons["context"] = (
                "only fused self-attention over the whole sequence may mix its tokens"
            )
        return reasons

    def _is_new_weight_gradient(self, storage: TracedStorage) -> bool:
        is_backward = storage.allocated_at >= self._trace.num_forward_calls
        return is_backward and self._scaling.is_weight_gradient(storage)

    def _sharded_bytes(self, storage: TracedStorage) -> SymbolicSize:
        """Return a storage's bytes on one GPU."""
        size = self._scaling.storage_bytes(storage)
        call = self._trace.calls[storage.allocated_at] if storage.allocated_at >= 0 else None
        if storage.name or self._is_new_weight_gradient(storage):
            consumer = self._call_by_weight.get(storage.name) or (call and call.forward_call)
            is_expert = consumer in self._patterns.experts
            is_split = consumer in self._patterns.splits
            return size.sharded(by_tensor=is_split, by_expert=is_expert)
        if call is None:
            return size
        if call.forward_call is None:
            return size.sharded(by_tensor=self._dataflow.is_sharded(call))
        split = self._patterns.splits.get(call.forward_call)
        return size.sharded(by_tensor=split in {Split.INNER, Split.ROW})

    def _attribute_saved_storage(self, storage: TracedStorage) -> TracedCall:
        """Return the forward call to which a tensor that is saved for backward is attributed.

        Selective checkpointing drops what core attention saves, except its inputs and output. Those
        are therefore attributed to the last call before core attention.
        """
        saver = self._trace.saving_call(storage)
        core = self._patterns.core_attention
        producer = self._trace.calls[max(storage.allocated_at, 0)]
        is_output = producer.op in ATTENTION_OPS and producer.outputs[0].storage is storage
        if saver not in core or (producer in core and not is_output):
            return saver
        calls = self._layer_by_segment[saver.segment].forward_calls
        earlier_calls = reversed(calls[: calls.index(saver)])
        return next((call for call in earlier_calls if call not in core), saver)

    def _boundary_bytes(self) -> Iterator[tuple[SymbolicSize, SymbolicSize]]:
        """Return the bytes of each layer's inputs, and of what it passes on.

        An input that several blocks read counts only for the first of them. The output includes
        skip connections and encoder outputs that only pass through.
        """
        # Find the layers that write and read each storage.
        producer_layer: dict[TracedStorage, int] = {}
        last_reader: dict[TracedStorage, int] = {}
        first_reading_block: dict[TracedStorage, int] = {}
        for layer in self.layers:
            for call in layer.forward_calls:
                for storage in (operand.storage for operand in call.inputs):
                    last_reader[storage] = layer.index
                    is_state = storage.name or storage.origin == "buffer"
                    is_earlier = producer_layer.get(storage, -1) < layer.index
                    if layer.path and is_earlier and not is_state:
                        first_reading_block.setdefault(storage, layer.index)
                if call.kind != "view":  # a view creates no storage
                    for operand in call.outputs:
                        producer_layer.setdefault(operand.storage, layer.index)

        # An activation crosses every boundary from its producer to its last reader.
        input_bytes = [SymbolicSize()] * len(self.layers)
        output_bytes = [SymbolicSize()] * len(self.layers)
        for storage, index in first_reading_block.items():
            input_bytes[index] += self._sizes[storage]
        for storage, first_layer in producer_layer.items():
            if storage in self._dataflow.activations:
                for index in range(first_layer, last_reader.get(storage, first_layer)):
                    output_bytes[index] += self._scaling.storage_bytes(storage)
        return zip(input_bytes, output_bytes, strict=True)

    def _layer_record(self, layer: TracedLayer) -> Json:
        record: Json = {
            "name": layer.name,
            "role": layer.role,
            "is_block": bool(layer.path),
            "has_backward": any(self._backward_calls[call] for call in layer.forward_calls),
            "parameters": [self._parameter_record(name, layer) for name in layer.parameters],
            "divisors": self._patterns.tp_divisible_sizes[layer.index],
            "operators": [*_merge_generic_records(self._iter_operator_records(layer))],
        }
        if layer.reused_layer is not None:
            record["reused"] = layer.reused_layer
        linear_weights = {
            get_input_and_weight(call)[1].storage.name
            for call in layer.forward_calls
            if call in self._patterns.linears
        }
        shared = linear_weights.intersection(
            self.layers[0].parameters, self._trace.gradient_ready_at
        )
        if layer.role == "head" and shared:
            record["tied_to"] = self.layers[0].name
        return record

    def _parameter_record(self, name: str, layer: TracedLayer) -> Json:
        consumer = self._call_by_weight.get(name)
        return {
            "name": layer.relative_path(name),
            "shape": self._trace.parameters[name].shape,
            "is_frozen": name not in self._trace.gradient_ready_at,
            "split": self._patterns.splits[consumer].value if consumer else "none",
            **({"experts": True} if consumer in self._patterns.experts else {}),
        }

    def _iter_operator_records(self, layer: TracedLayer) -> Iterator[Json]:
        patterns = self._patterns
        fused_partners = {
            partner
            for call in layer.forward_calls
            for partner in patterns.same_input_gemms.get(call, ())
        }
        for call in layer.forward_calls:
            forward_calls = [] if call.kind == "view" else [call]
            backward_calls = [*self._backward_calls[call]]
            parallel_record = self._parallel_operator_record(call, layer)
            if parallel_record:
                forward_calls = []
                backward_calls = self._remaining_backward_calls(call, backward_calls)
            saved = [
                {
                    "dtype": storage.dtype,
                    "shape": [*map(_size_to_json, self._scaling.storage_shape(storage))],
                    "bytes": _size_to_json(self._sizes[storage]),
                }
                for storage in self._saved_by_call[call]
            ]
            record = {
                "name": layer.relative_path(call.module) or layer.name,
                "split": patterns.splits.get(call, Split.NONE).value,
                "forward": [*map(self._call_record, forward_calls)],
                "backward": [*map(self._call_record, backward_calls)],
                "saved": saved,
            }
            if parallel_record and call not in fused_partners:
                yield {**record, "as": parallel_record}
            elif forward_calls or backward_calls or saved:
                yield {**record, "is_core": True} if call in patterns.core_attention else record

    def _needed_gradients(self, call: TracedCall) -> tuple[bool, bool]:
        """Return whether backward computes a GEMM's input and weight gradients."""
        inputs, weight = get_input_and_weight(call)
        has_backward = any(grad.op == _BACKWARD_OPS[call.op] for grad in self._backward_calls[call])
        return has_backward and inputs.requires_grad, has_backward and weight.requires_grad

    def _remaining_backward_calls(
        self, call: TracedCall, backward_calls: list[TracedCall]
    ) -> list[TracedCall]:
        """Return the backward calls besides a layer's own gradient GEMMs or attention kernel."""
        is_attention = call.op in ATTENTION_OPS
        op_names = ATTENTION_BACKWARD_OPS if is_attention else {_BACKWARD_OPS[call.op]}
        count = 1 if is_attention else sum(self._needed_gradients(call))
        covered = [other for other in reversed(backward_calls) if other.op in op_names][:count]
        return [other for other in backward_calls if other not in covered]

    def _is_self_attention(self, call: TracedCall) -> bool:
        """Return whether a call is fused self-attention within each sample."""
        if call.op not in ATTENTION_OPS:
            return False
        query, key = self._scaling.operand_shapes(call)[:2]
        is_square = query[2] == key[2] and query[2].is_constant
        return is_square and (query[0] * self._scaling.call_count(call)).is_per_sample

    def _attention_record(self, call: TracedCall) -> Json:
        """Return the JSON dimensions of a self-attention call."""
        # The inputs are q, k and v, of shape (batch, heads, tokens, dim), and an optional mask.
        query, key = self._scaling.operand_shapes(call)[:2]
        num_sequences = query[0] * self._scaling.call_count(call)
        backward_ops = {backward_call.op for backward_call in self._backward_calls[call]}
        record = {
            "kind": "attention",
            "rows": _size_to_json(query[2]),
            "heads": _size_to_json(num_sequences * query[1]),
            "kv_heads": _size_to_json(num_sequences * key[1]),
            "width": call.inputs[0].shape[3],
            "value_width": call.inputs[2].shape[3],
            "is_causal": bool(call.options.get("is_causal")),
        }
        if len(call.inputs) > 3:
            record["has_mask"] = True
        record["input_gradient"] = not backward_ops.isdisjoint(ATTENTION_BACKWARD_OPS)
        return record

    def _parallel_operator_record(self, call: TracedCall, layer: TracedLayer) -> Json | None:
        """Return the JSON dimensions of a linear, expert, embedding or attention call, or None."""
        patterns = self._patterns
        if self._is_self_attention(call) and (call in patterns.splits or not patterns.splits):
            return self._attention_record(call)
        is_embedding = call.op == "embedding" and self._dataflow.uses_full_parameter(call)
        if not (is_embedding or call in patterns.linears or call in patterns.experts):
            return None
        inputs, weight = get_input_and_weight(call)
        shape = self._scaling.operand_shapes(call)[call.inputs.index(inputs)]
        # GEMMs that read the same input, such as Q, K and V, form one operator.
        gemms = (call, *patterns.same_input_gemms.get(call, ()))
        weights = [get_input_and_weight(gemm)[1] for gemm in gemms]
        rows = size_product(shape if is_embedding else shape[:1]) * self._scaling.call_count(call)
        has_input_gradient, has_weight_gradient = self._needed_gradients(call)
        record = {
            "kind": "embedding" if is_embedding else "linear",
            "rows": _size_to_json(rows),
            "inner": weight.shape[-2],
            "columns": [operand.shape[-1] for operand in weights],
            "owns": [layer.relative_path(operand.storage.name) for operand in weights],
            "input_gradient": has_input_gradient,
            "weight_gradient": has_weight_gradient,
        }
        if call in patterns.experts:
            top_k, is_first = patterns.experts[call]
            expert_fields = {"experts": weight.shape[0], "top_k": top_k, "is_first": is_first}
            record.update(kind="experts", **expert_fields)
        return record

    def _call_record(self, call: TracedCall) -> Json:
        shapes = self._scaling.operand_shapes(call)
        operands = [*map(_operand_record, call.inputs + call.outputs, shapes)]
        record = {
            "op": call.op,
            "inputs": operands[: len(call.inputs)],
            "outputs": operands[len(call.inputs) :],
        }
        if (count := self._scaling.call_count(call)) != ONE:
            record["count"] = _size_to_json(count)
        if call.kind in {"pointwise", "reduction"}:
            is_strided = call.kind == "pointwise" and _has_strided_operands(call)
            record["tag"] = "strided" if is_strided else call.kind
        return {**record, "options": call.options} if call.options else record


def _merge_generic_records(records: Iterable[Json]) -> Iterator[Json]:
    """Merge a module's consecutive non-shardable calls into one record, counting equal ones.

    That keeps a Python loop over time steps small.
    """
    for merge_key, consecutive in groupby(records, _merge_key):
        group = list(consecutive)
        if merge_key is None:
            yield from group
            continue
        yield {
            **group[0],
            "forward": _deduplicate(call for record in group for call in record["forward"]),
            "backward": _deduplicate(call for record in group[::-1] for call in record["backward"]),
            "saved": _deduplicate(tensor for record in group for tensor in record["saved"]),
        }


def _merge_key(record: Json) -> tuple[object, ...] | None:
    is_generic = "as" not in record
    return (record["name"], record["split"], "is_core" in record) if is_generic else None


def _deduplicate(json_records: Iterable[Json]) -> list[Json]:
    """Return the distinct JSON records, with `count` or `bytes` covering all their copies."""
    distinct = []
    for text, num_copies in Counter(map(json.dumps, json_records)).items():
        json_record = json.loads(text)
        if num_copies > 1:
            scaled_field = "bytes" if "bytes" in json_record else "count"
            json_record[scaled_field] = _size_to_json(
                SymbolicSize.parse(json_record.get(scaled_field, 1)) * num_copies
            )
        distinct.append(json_record)
    return distinct


def _is_channels_last(trace: ModuleTrace) -> bool | None:
    """Return whether most convolutions write channels-last outputs; None if there are none."""
    outputs = [call.outputs[0] for call in trace.calls if call.op == "convolution"]
    # A single channel or pixel is in both layouts at once.
    feature_maps = [x for x in outputs if min(x.shape[1], prod(x.shape[2:])) > 1]
    if not feature_maps:
        return None
    return 2 * sum(x.stride[1] == 1 for x in feature_maps) > len(feature_maps)


def _has_strided_operands(call: TracedCall) -> bool:
    """Return whether the operands cannot all be walked as flat arrays in the same order."""
    layouts = {
        tuple(
            sorted(
                (step, size)
                for step, size in zip(operand.stride, operand.shape, strict=True)
                if size > 1
            )
        )
        for operand in call.inputs + call.outputs
    }
    return len(layouts - {()}) > 1


def _operand_record(operand: TracedOperand, shape: tuple[SymbolicSize, ...]) -> Json:
    record = {
        "dtype": operand.dtype,
        "element": getattr(torch, operand.dtype).itemsize,
        "shape": [*map(_size_to_json, shape)],
    }
    is_broadcast = operand.broadcast_dims and all(operand.shape)
    return {**record, "repeated": operand.broadcast_dims} if is_broadcast else record
