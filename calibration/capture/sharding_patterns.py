"""Recognise what tensor and expert parallelism can shard.

Megatron-LM shards pairs of linear layers (arXiv:1909.08053, section 3): column-parallel
ones, then operators that never mix the shards, then a row-parallel one. That covers
attention and MLPs. The search goes back from each linear layer along the data flow.
Experts are consecutive grouped GEMMs of one module over stacked weights.
"""

from __future__ import annotations

import re
from collections import defaultdict
from dataclasses import dataclass, field
from itertools import groupby
from math import gcd, prod
from operator import attrgetter

from rehearsal.calibration.capture.layer_grouping import TracedLayer
from rehearsal.calibration.capture.shape_scaling import TraceScaling
from rehearsal.calibration.capture.trace import (
    ModuleTrace,
    TracedCall,
    TracedOperand,
    TracedStorage,
)
from rehearsal.models.captured.recorded_calls import ATTENTION_OPS, GROUPED_GEMM
from rehearsal.models.operators import Split

_COPY_OPS = re.compile(r"clone|_to_copy|copy_|native_dropout|bernoulli_|empty_like")
_REARRANGING_OPS = re.compile(r"cat|stack|glu|where|masked_fill_?|repeat|flip|index_select")
_PER_HEAD_OPS = re.compile(r"(_safe)?_softmax|native_layer_norm|rms_norm")


@dataclass(slots=True)
class ShardingPatterns:
    """The calls of a traced module that tensor and expert parallelism can shard, and how.

    Fields:
        linears: GEMMs of an entire weight matrix with an input whose rows grow with the batch size.
        same_input_gemms: Maps a column-parallel GEMM to the later ones with the same input.
        experts: Maps a grouped GEMM to the top-k, and whether it is its module's first.
        tp_divisible_sizes: Counts that the TP size must divide, by layer index and name.
    """

    splits: dict[TracedCall, Split] = field(default_factory=dict)
    linears: set[TracedCall] = field(default_factory=set)
    same_input_gemms: dict[TracedCall, list[TracedCall]] = field(default_factory=dict)
    experts: dict[TracedCall, tuple[int, bool]] = field(default_factory=dict)
    core_attention: set[TracedCall] = field(default_factory=set)
    tp_divisible_sizes: dict[int, dict[str, int]] = field(default_factory=lambda: defaultdict(dict))


def get_input_and_weight(call: TracedCall) -> tuple[TracedOperand, TracedOperand]:
    """Return the input and weight of a linear layer, experts or an embedding."""
    if call.op == "embedding":
        return call.inputs[1], call.inputs[0]
    input_index = call.op == "addmm"
    return call.inputs[input_index], call.inputs[input_index + 1]


class ShardingPatternMatcher:
    """Finds sharding patterns by following the data flow of the forward pass.

    Fields:
        activations: storages that depend on a parameter and grow with the batch.
    """

    def __init__(self, trace: ModuleTrace, scaling: TraceScaling, batch_size: int) -> None:
        self._trace = trace
        self._scaling = scaling
        self._batch_size = batch_size
        self._patterns = ShardingPatterns()
        self._producers: dict[TracedCall, list[TracedCall]] = {}
        self._consumers: dict[TracedCall, list[TracedCall]] = defaultdict(list)
        self.activations: set[TracedStorage] = set()
        last_writer: dict[TracedStorage, TracedCall] = {}
        parameter_dependent = {
            storage for storage in trace.storages if storage.origin == "parameter"
        }
        for call in trace.calls[: trace.num_forward_calls]:
            input_storages = [operand.storage for operand in call.inputs]
            self._producers[call] = [
                last_writer[storage] for storage in input_storages if storage in self.activations
            ]
            if call.kind == "view":
                continue
            for producer in self._producers[call]:
                self._consumers[producer].append(call)
            if not parameter_dependent.isdisjoint(input_storages):
                for storage in (operand.storage for operand in call.outputs):
                    parameter_dependent.add(storage)
                    last_writer[storage] = call
                    if not scaling.storage_bytes(storage).is_constant:
                        self.activations.add(storage)

    def find_patterns(self, layers: list[TracedLayer]) -> ShardingPatterns:
        """Find the calls in `layers` that tensor or expert parallelism can shard."""
        patterns = self._patterns
        for layer in layers:
            patterns.linears.update(call for call in layer.forward_calls if self._is_linear(call))
            self._find_experts(layer)
            self._find_core_attention(layer)
            # A module's own recomputation is in backward, where nothing is sharded.
            if self._trace.recomputes:
                continue
            for call in layer.forward_calls:
                if call in patterns.linears and call not in patterns.splits:
                    self._find_column_row_pair(call, layer)
        if patterns.splits:
            self._find_vocab_parallel()
        for call, producers in self._producers.items():
            if call.kind == "view" and producers and self.is_sharded(producers[0]):
                patterns.splits[call] = Split.INNER
        return patterns

    def is_sharded(self, call: TracedCall) -> bool:
        """Return whether TP shards a call's output."""
        return self._patterns.splits.get(call) in {Split.COLUMN, Split.INNER}

    def uses_full_parameter(self, call: TracedCall) -> bool:
        """Return whether a GEMM or lookup applies a whole weight to inputs that grow with batch."""
        inputs, weight = get_input_and_weight(call)
        parameter = self._trace.parameters.get(weight.storage.name)
        if parameter is None or inputs.storage.name:
            return False
        shape = self._scaling.operand_shapes(call)[call.inputs.index(inputs)]
        num_rows = self._scaling.call_count(call)
        row_dimensions = shape if call.op == "embedding" else shape[:1]
        for dimension in row_dimensions:
            num_rows = num_rows * dimension
        return num_rows.is_per_sample and prod(parameter.shape) == prod(weight.shape) > 0

    def _is_linear(self, call: TracedCall) -> bool:
        return call.op in {"mm", "addmm"} and self.uses_full_parameter(call)

    def _find_core_attention(self, layer: TracedLayer) -> None:
        """Mark fused attention, and a softmax with the batched GEMMs around it."""
        for index, call in enumerate(layer.forward_calls):
            if call.op in ATTENTION_OPS:
                self._patterns.core_attention.add(call)
            elif call.op.endswith("_softmax") and len(call.inputs[0].shape) > 2:
                preceding_calls = _calls_up_to_batched_gemm(layer.forward_calls[:index][::-1])
                following_calls = _calls_up_to_batched_gemm(layer.forward_calls[index:])
                if preceding_calls and following_calls:
                    self._patterns.core_attention.update(preceding_calls, following_calls)

    def _find_column_row_pair(self, row_linear: TracedCall, layer: TracedLayer) -> None:
        """Mark `row_linear` row-parallel and the linears feeding it column-parallel, if valid."""
        patterns = self._patterns
        layer_calls = set(layer.forward_calls)
        region: set[TracedCall] = set()
        pending = [*self._producers[row_linear]]
        while pending:
            call = pending.pop()
            if call in region:
                continue
            if call not in layer_calls or call in patterns.splits:
                return
            region.add(call)
            if call not in patterns.linears:
                if not _preserves_sharding(call, patterns.core_attention):
                    return
                pending += self._producers[call]
        members = [call for call in layer.forward_calls if call in region]
        column_linears = [call for call in members if call in patterns.linears]
        inner_calls = [call for call in members if call not in patterns.linears]
        # If anything outside the region read a sharded tensor, it would need an all-gather.
        is_closed = all(
            consumer in region or consumer is row_linear
            for member in region
            for consumer in self._consumers[member]
        )
        only_copies = all(_COPY_OPS.fullmatch(member.op) for member in inner_calls)
        if not column_linears or not is_closed or only_copies:
            return
        patterns.splits.update(dict.fromkeys(inner_calls, Split.INNER))
        patterns.splits.update(dict.fromkeys(column_linears, Split.COLUMN))
        patterns.splits[row_linear] = Split.ROW
        for _, same_input in groupby(column_linears, self._input_key):
            first_gemm, *partners = same_input
            patterns.same_input_gemms[first_gemm] = partners
        attention_call = next((op for op in inner_calls if op in patterns.core_attention), None)
        in_features = get_input_and_weight(row_linear)[1].shape[0]
        if attention_call is None:
            self._require_tp_divides(layer, "feed_forward", in_features)
        elif attention_call.op in ATTENTION_OPS:
            self._require_tp_divides(layer, "heads", attention_call.inputs[0].shape[1])
            self._require_tp_divides(layer, "kv_heads", attention_call.inputs[1].shape[1])
        else:
            heads = attention_call.outputs[0].shape[0] // self._batch_size
            self._require_tp_divides(layer, "heads", gcd(heads, in_features))

    def _input_key(self, linear: TracedCall) -> tuple[object, ...]:
        """Return a key for a linear layer's input, ignoring autocast's cast."""
        inputs, weight = get_input_and_weight(linear)
        producers = self._producers[linear]
        is_cast = producers and producers[0].op in {"_to_copy", "clone"}
        storage = producers[0].inputs[0].storage if is_cast else inputs.storage
        return storage, inputs.shape, weight.requires_grad

    def _require_tp_divides(self, layer: TracedLayer, name: str, count: int) -> None:
        sizes = self._patterns.tp_divisible_sizes[layer.index]
        sizes[name] = gcd(sizes.get(name, count), count)

    def _find_experts(self, layer: TracedLayer) -> None:
        patterns = self._patterns
        calls = layer.forward_calls
        # An expert GEMM multiplies a matrix of tokens by a 3-D stack of weights.
        grouped_gemms = [
            call
            for call in calls
            if call.op == GROUPED_GEMM
            and [len(operand.shape) for operand in get_input_and_weight(call)] == [2, 3]
            and self.uses_full_parameter(call)
        ]
        for _, module_gemms in groupby(grouped_gemms, attrgetter("module")):
            gemms = list(module_gemms)
            if len(gemms) < 2:  # an expert needs an up and a down projection
                continue
            first_index, last_index = calls.index(gemms[0]), calls.index(gemms[-1])
            # The last `topk` before the experts is the router's choice.
            top_k_values = [
                call.outputs[0].shape[-1] for call in calls[:first_index] if call.op == "topk"
            ]
            top_k = top_k_values[-1] if top_k_values else 1
            # As in an MLP, the last GEMM is row-parallel and the others column-parallel. The calls
            # between them work on the shards.
            patterns.splits.update(dict.fromkeys(calls[first_index:last_index], Split.INNER))
            patterns.splits.update(dict.fromkeys(gemms, Split.COLUMN))
            patterns.splits[gemms[-1]] = Split.ROW
            patterns.experts.update({gemm: (top_k, gemm is gemms[0]) for gemm in gemms})
            ffn_hidden = get_input_and_weight(gemms[-1])[1].shape[1]
            self._require_tp_divides(layer, "expert_feed_forward", ffn_hidden)

    def _find_vocab_parallel(self) -> None:
        """Mark the embeddings, logit projections and loss that can be sharded by vocabulary."""
        patterns = self._patterns
        embeddings = [
            call
            for call in self._producers
            if call.op == "embedding" and self.uses_full_parameter(call)
        ]
        for head in [call for call in self._producers if call in patterns.linears]:
            hidden, vocab_size = get_input_and_weight(head)[1].shape
            matching = [op for op in embeddings if op.inputs[0].shape[0] == vocab_size != hidden]
            if not matching or head in patterns.splits:
                continue
            loss_calls = set()
            pending = [head]
            while pending:
                for consumer in self._consumers[pending.pop()]:
                    is_logits = any(vocab_size in operand.shape for operand in consumer.inputs)
                    if is_logits and consumer not in loss_calls:
                        loss_calls.add(consumer)
                        pending.append(consumer)
            if loss_calls.isdisjoint(patterns.linears) and loss_calls.isdisjoint(patterns.splits):
                patterns.splits.update(dict.fromkeys(loss_calls, Split.INNER))
                patterns.splits.update(dict.fromkeys(matching, Split.VOCABULARY))
                patterns.splits[head] = Split.COLUMN


def _calls_up_to_batched_gemm(calls: list[TracedCall]) -> list[TracedCall]:
    """Return the calls up to a batched GEMM; none if another GEMM comes first."""
    for index, call in enumerate(calls):
        if call.op in {"bmm", "baddbmm"}:
            return calls[: index + 1]
        if call.op in {"mm", "addmm", "convolution"}:
            break
    return []


def _preserves_sharding(call: TracedCall, core_attention: set[TracedCall]) -> bool:
    """Return whether a call treats each head or MLP feature independently."""
    if call in core_attention or call.kind == "pointwise":
        return True
    if call.kind == "reduction" or _PER_HEAD_OPS.fullmatch(call.op):
        return len(call.inputs[0].shape) == 4  # batch, heads, tokens and features
    return bool(_COPY_OPS.fullmatch(call.op) or _REARRANGING_OPS.fullmatch(call.op))
