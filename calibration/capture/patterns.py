"""Recognises what tensor and expert parallelism can shard.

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

from rehearsal.calibration.capture.layers import TracedLayer
from rehearsal.calibration.capture.scaling import Scaling
from rehearsal.calibration.capture.trace import Call, Operand, Storage, Trace
from rehearsal.models.captured.kernels import ATTENTION, GROUPED_GEMM
from rehearsal.models.operators import Split

_COPIES = re.compile(r"clone|_to_copy|copy_|native_dropout|bernoulli_|empty_like")
_REARRANGING = re.compile(r"cat|stack|glu|where|masked_fill_?|repeat|flip|index_select")
_WITHIN_HEADS = re.compile(r"(_safe)?_softmax|native_layer_norm|rms_norm")


@dataclass(slots=True)
class Patterns:
    """What was recognised in a trace.

    Fields:
        splits: of the calls that tensor parallelism shards.
        linears: GEMMs of a whole weight matrix with rows of each sample.
        partners: column-parallel GEMMs that read one input, by the first of them.
        experts: top-k of each grouped GEMM of experts, and whether it is their first.
        core: calls of attention between its projections and its output.
        divisors: counts that the TP size must divide, by layer and name.
    """

    splits: dict[Call, Split] = field(default_factory=dict)
    linears: set[Call] = field(default_factory=set)
    partners: dict[Call, list[Call]] = field(default_factory=dict)
    experts: dict[Call, tuple[int, bool]] = field(default_factory=dict)
    core: set[Call] = field(default_factory=set)
    divisors: dict[int, dict[str, int]] = field(default_factory=lambda: defaultdict(dict))


def factors(call: Call) -> tuple[Operand, Operand]:
    """Input and weight of a linear layer, of experts, or of an embedding."""
    if call.op == "embedding":
        return call.inputs[1], call.inputs[0]
    first = call.op == "addmm"
    return call.inputs[first], call.inputs[first + 1]


class Recogniser:
    """Follows the data flow of the forward pass.

    Fields:
        activations: storages that depend on a parameter and grow with the batch.
    """

    def __init__(self, trace: Trace, scaling: Scaling, batch_size: int) -> None:
        self._trace, self._scaling, self._batch_size = trace, scaling, batch_size
        self._found = Patterns()
        self._sources: dict[Call, list[Call]] = {}
        self._readers: dict[Call, list[Call]] = defaultdict(list)
        self.activations: set[Storage] = set()
        writers: dict[Storage, Call] = {}
        derived = {each for each in trace.storages if each.origin == "parameter"}
        for call in trace.calls[: trace.num_forward]:
            read = [each.storage for each in call.inputs]
            self._sources[call] = [writers[s] for s in read if s in self.activations]
            if call.kind == "view":
                continue
            for source in self._sources[call]:
                self._readers[source].append(call)
            if not derived.isdisjoint(read):
                for storage in (each.storage for each in call.outputs):
                    derived.add(storage)
                    writers[storage] = call
                    if not scaling.size(storage).is_constant:
                        self.activations.add(storage)

    def patterns(self, layers: list[TracedLayer]) -> Patterns:
        """All that is recognised in the layers."""
        found = self._found
        for layer in layers:
            found.linears.update(c for c in layer.forward if self._is_linear(c))
            self._find_experts(layer)
            self._find_core(layer)
            # A module's own recomputation is in backward, where nothing is sharded.
            for call in () if self._trace.recomputes else layer.forward:
                if call in found.linears and call not in found.splits:
                    self._find_pair(call, layer)
        if found.splits:
            self._find_vocabulary()
        for call, sources in self._sources.items():
            if call.kind == "view" and sources and self.is_sharded(sources[0]):
                found.splits[call] = Split.INNER
        return found

    def is_sharded(self, call: Call) -> bool:
        """Whether each TP rank has a part of a call's output."""
        return self._found.splits.get(call) in {Split.COLUMN, Split.INNER}

    def has_whole_weight(self, call: Call) -> bool:
        """Whether a call applies a whole parameter to rows of each sample."""
        rows, weight = factors(call)
        parameter = self._trace.parameters.get(weight.storage.name)
        if parameter is None or rows.storage.name:
            return False
        shape = self._scaling.shapes(call)[call.inputs.index(rows)]
        size = self._scaling.count(call)
        for dimension in shape if call.op == "embedding" else shape[:1]:
            size = size * dimension
        return size.is_per_sample and prod(parameter.shape) == prod(weight.shape) > 0

    def _is_linear(self, call: Call) -> bool:
        return call.op in {"mm", "addmm"} and self.has_whole_weight(call)

    def _find_core(self, layer: TracedLayer) -> None:
        """Fused attention, and a softmax with the batched GEMMs around it."""
        for place, call in enumerate(layer.forward):
            if call.op in ATTENTION:
                self._found.core.add(call)
            elif call.op.endswith("_softmax") and len(call.inputs[0].shape) > 2:
                before = _up_to_gemm(layer.forward[:place][::-1])
                after = _up_to_gemm(layer.forward[place:])
                self._found.core.update([*before, *after] if before and after else ())

    def _find_pair(self, row: Call, layer: TracedLayer) -> None:
        """Mark `row` and the linear layers before it, if they form a pair."""
        found, own = self._found, set(layer.forward)
        region: set[Call] = set()
        pending = [*self._sources[row]]
        while pending:
            call = pending.pop()
            if call in region:
                continue
            if call not in own or call in found.splits:
                return
            region.add(call)
            if call not in found.linears:
                if not _keeps_shards(call, found.core):
                    return
                pending += self._sources[call]
        columns = [c for c in layer.forward if c in region and c in found.linears]
        inner = [c for c in layer.forward if c in region and c not in found.linears]
        is_closed = all(r in region or r is row for c in region for r in self._readers[c])
        if not columns or not is_closed or all(_COPIES.fullmatch(c.op) for c in inner):
            return
        found.splits.update(dict.fromkeys(inner, Split.INNER))
        found.splits.update(dict.fromkeys(columns, Split.COLUMN))
        found.splits[row] = Split.ROW
        for _, same in groupby(columns, self._input_of):
            first, *others = same
            found.partners[first] = others
        core = next((call for call in inner if call in found.core), None)
        if core is None:
            self._divides(layer, "feed_forward", factors(row)[1].shape[0])
        elif core.op in ATTENTION:
            self._divides(layer, "heads", core.inputs[0].shape[1])
            self._divides(layer, "kv_heads", core.inputs[1].shape[1])
        else:
            heads = core.outputs[0].shape[0] // self._batch_size
            self._divides(layer, "heads", gcd(heads, factors(row)[1].shape[0]))

    def _input_of(self, linear: Call) -> tuple[object, ...]:
        """What a linear layer reads, before autocast's cast."""
        rows, weight = factors(linear)
        sources = self._sources[linear]
        is_cast = sources and sources[0].op in {"_to_copy", "clone"}
        storage = sources[0].inputs[0].storage if is_cast else rows.storage
        return storage, rows.shape, weight.requires_grad

    def _divides(self, layer: TracedLayer, name: str, count: int) -> None:
        divisors = self._found.divisors[layer.index]
        divisors[name] = gcd(divisors.get(name, count), count)

    def _find_experts(self, layer: TracedLayer) -> None:
        found, calls = self._found, layer.forward
        grouped = [
            call
            for call in calls
            if call.op == GROUPED_GEMM
            and [len(each.shape) for each in factors(call)] == [2, 3]
            and self.has_whole_weight(call)
        ]
        for _, run in groupby(grouped, attrgetter("module")):
            gemms = list(run)
            if len(gemms) < 2:
                continue
            first, last = calls.index(gemms[0]), calls.index(gemms[-1])
            choices = [c.outputs[0].shape[-1] for c in calls[:first] if c.op == "topk"]
            top_k = choices[-1] if choices else 1
            found.splits.update(dict.fromkeys(calls[first:last], Split.INNER))
            found.splits.update(dict.fromkeys(gemms, Split.COLUMN))
            found.splits[gemms[-1]] = Split.ROW
            found.experts.update({gemm: (top_k, gemm is gemms[0]) for gemm in gemms})
            inner = factors(gemms[-1])[1].shape[1]
            self._divides(layer, "expert_feed_forward", inner)

    def _find_vocabulary(self) -> None:
        """Mark embeddings, the linear layers that give their logits, and the loss."""
        found = self._found
        tables = [
            call for call in self._sources if call.op == "embedding" and self.has_whole_weight(call)
        ]
        for head in [c for c in self._sources if c in found.linears]:
            width, entries = factors(head)[1].shape
            matching = [t for t in tables if t.inputs[0].shape[0] == entries != width]
            if not matching or head in found.splits:
                continue
            loss, pending = set(), [head]
            while pending:
                for reader in self._readers[pending.pop()]:
                    is_logits = any(entries in each.shape for each in reader.inputs)
                    if is_logits and reader not in loss:
                        loss.add(reader)
                        pending.append(reader)
            if loss.isdisjoint(found.linears) and loss.isdisjoint(found.splits):
                found.splits.update(dict.fromkeys(loss, Split.INNER))
                found.splits.update(dict.fromkeys(matching, Split.VOCABULARY))
                found.splits[head] = Split.COLUMN


def _up_to_gemm(calls: list[Call]) -> list[Call]:
    """The first calls up to a batched GEMM; none if another GEMM comes first."""
    for place, call in enumerate(calls):
        if call.op in {"bmm", "baddbmm"}:
            return calls[: place + 1]
        if call.op in {"mm", "addmm", "convolution"}:
            break
    return []


def _keeps_shards(call: Call, core: set[Call]) -> bool:
    """Whether a call treats each head, or each feature of an MLP, by itself."""
    if call in core or call.kind == "pointwise":
        return True
    if call.kind == "reduction" or _WITHIN_HEADS.fullmatch(call.op):
        return len(call.inputs[0].shape) == 4  # batch, heads, tokens and features
    return bool(_COPIES.fullmatch(call.op) or _REARRANGING.fullmatch(call.op))
