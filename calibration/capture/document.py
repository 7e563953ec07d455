"""Writes one precision's trace as the JSON of a capture file."""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from functools import lru_cache
from itertools import groupby
from typing import Any

import torch

from rehearsal.calibration.capture.layers import TracedLayer, traced_layers
from rehearsal.calibration.capture.liveness import Liveness
from rehearsal.calibration.capture.patterns import Recogniser, factors
from rehearsal.calibration.capture.scaling import Scaling
from rehearsal.calibration.capture.trace import Call, Operand, Storage, Trace
from rehearsal.models.captured.kernels import ATTENTION, ATTENTION_BACKWARD
from rehearsal.models.captured.sizes import LENGTH, ONE, Size, product
from rehearsal.models.operators import Split

Json = dict[str, Any]
_BACKWARD = {
    "mm": "mm",
    "addmm": "mm",
    "_grouped_mm": "_grouped_mm",
    "embedding": "embedding_dense_backward",
}


@lru_cache(maxsize=4096)
def _json(size: Size) -> Any:
    return size.to_json()


class Document:
    """The layers of a trace, with sizes that scale.

    Args:
        trace: at the captured sizes.
        scaling: of its tensors.
        batch_size, length: the captured sizes [1].
    """

    def __init__(self, trace: Trace, scaling: Scaling, batch_size: int, length: int) -> None:
        self._trace, self._scaling, self._length = trace, scaling, length
        self.layers, self._of_segment = traced_layers(trace)
        self._flow = Recogniser(trace, scaling, batch_size)
        self._found = self._flow.patterns(self.layers)
        self._backward: dict[Call, list[Call]] = defaultdict(list)
        for call in trace.calls[trace.num_forward :]:
            self._backward[call.forward or call].append(call)
        self._weights: dict[str, Call] = {}  # a sharded call that uses the parameter
        for call, split in self._found.splits.items():
            if split is not Split.INNER:
                self._weights[factors(call)[1].storage.name] = call
            if split is Split.COLUMN and call.op == "addmm":
                self._weights[call.inputs[0].storage.name] = call
        self._weights.pop("", None)
        self._sizes = {
            storage: self._sharded(storage)
            for storage in trace.storages
            if storage.origin != "parameter"
        }
        self._saved: dict[Call, list[Storage]] = defaultdict(list)
        for storage in filter(trace.is_saved, trace.storages):
            self._saved[self._holder(storage)].append(storage)

    def to_json(self) -> Json:
        """Distinct layers, and their order."""
        liveness = Liveness(self._trace, self._sizes, self._is_fresh, self._length)
        peaks = liveness.peaks(self.layers, self._of_segment)
        kinds: dict[str, tuple[int, Json]] = {}
        order = []
        for layer, most, (kept, sent) in zip(self.layers, peaks, self._borders(), strict=True):
            record = self._layer(layer)
            record["input"], record["output"] = _json(kept), _json(sent)
            record["peaks"] = {kind: [*map(_json, most[kind])] for kind in most}
            order.append(kinds.setdefault(json.dumps(record), (len(kinds), record))[0])
        layers = [record for _, record in kinds.values()]
        return {"order": order, "refusals": self._refusals(), "layers": layers}

    def _refusals(self) -> dict[str, str]:
        """Why kinds of parallelism do not apply, by plan key."""
        found, refusals = self._found, {}
        if not found.splits:
            refusals["tensor"] = (
                "it recomputes activations itself; capture it without"
                " torch.utils.checkpoint, and set parallelism.recompute"
                if self._trace.recomputes
                else "no attention, MLP or expert pattern was recognised: within one"
                " block, linear layers must feed another through per-head or"
                " elementwise operators only"
            )
        if not found.experts:
            refusals["expert"] = (
                "no experts were recognised: they must be grouped GEMMs"
                " (torch.nn.functional.grouped_mm) over stacked weights"
            )
        lengths = LENGTH, ONE * self._length
        is_local = all(
            self._is_self_attention(call) and self._scaling.shapes(call)[0][2] in lengths
            for call in found.core
        )
        mixes = ("convolution", "recurrence")
        if not found.core or not is_local or any(c.op in mixes for c in self._trace.calls):
            refusals["context"] = (
                "only fused self-attention over the whole sequence may mix its tokens"
            )
        return refusals

    def _is_fresh(self, storage: Storage) -> bool:
        is_backward = storage.born >= self._trace.num_forward
        return is_backward and self._scaling.is_weight_gradient(storage)

    def _sharded(self, storage: Storage) -> Size:
        """A storage's bytes on one GPU [B]."""
        size = self._scaling.size(storage)
        call = self._trace.calls[storage.born] if storage.born >= 0 else None
        if storage.name or self._is_fresh(storage):
            user = self._weights.get(storage.name) or (call and call.forward)
            is_expert = user in self._found.experts
            is_split = user in self._found.splits
            return size.sharded(by_tensor=is_split, by_expert=is_expert)
        if call is None:
            return size
        if call.forward is None:
            return size.sharded(by_tensor=self._flow.is_sharded(call))
        split = self._found.splits.get(call.forward)
        return size.sharded(by_tensor=split in {Split.INNER, Split.ROW})

    def _holder(self, storage: Storage) -> Call:
        """The call that a saved storage is listed under.

        Selective checkpointing drops what attention's core saves, but keeps its inputs
        and its output. Those are listed under the last call before the core.
        """
        saver, core = self._trace.saver(storage), self._found.core
        maker = self._trace.calls[max(storage.born, 0)]
        is_output = maker.op in ATTENTION and maker.outputs[0].storage is storage
        if saver not in core or (maker in core and not is_output):
            return saver
        calls = self._of_segment[saver.segment].forward
        earlier = reversed(calls[: calls.index(saver)])
        return next((call for call in earlier if call not in core), saver)

    def _borders(self) -> Iterator[tuple[Size, Size]]:
        """Bytes of each layer's inputs, and of what it hands to later layers [B].

        An input that several blocks read counts for the first. What is handed on
        includes skip connections and encoder outputs that only pass through.
        """
        made: dict[Storage, int] = {}
        last_read: dict[Storage, int] = {}
        first_block: dict[Storage, int] = {}
        for layer in self.layers:
            for call in layer.forward:
                for storage in (each.storage for each in call.inputs):
                    last_read[storage] = layer.index
                    is_state = storage.name or storage.origin == "buffer"
                    is_earlier = made.get(storage, -1) < layer.index
                    if layer.path and is_earlier and not is_state:
                        first_block.setdefault(storage, layer.index)
                for each in () if call.kind == "view" else call.outputs:
                    made.setdefault(each.storage, layer.index)
        kept, sent = [Size()] * len(self.layers), [Size()] * len(self.layers)
        for storage, index in first_block.items():
            kept[index] += self._sizes[storage]
        for storage, first in made.items():
            if storage in self._flow.activations:
                for index in range(first, last_read.get(storage, first)):
                    sent[index] += self._scaling.size(storage)
        return zip(kept, sent, strict=True)

    def _layer(self, layer: TracedLayer) -> Json:
        record: Json = {
            "name": layer.name,
            "role": layer.role,
            "is_block": bool(layer.path),
            "has_backward": any(self._backward[call] for call in layer.forward),
            "parameters": [self._parameter(name, layer) for name in layer.parameters],
            "divisors": self._found.divisors[layer.index],
            "operators": [*_joined(self._operators(layer))],
        }
        if layer.reused is not None:
            record["reused"] = layer.reused
        tied = {factors(c)[1].storage.name for c in layer.forward if c in self._found.linears}
        shared = tied.intersection(self.layers[0].parameters, self._trace.ready)
        if layer.role == "head" and shared:
            record["tied_to"] = self.layers[0].name
        return record

    def _parameter(self, name: str, layer: TracedLayer) -> Json:
        user = self._weights.get(name)
        return {
            "name": layer.relative(name),
            "shape": self._trace.parameters[name].shape,
            "is_frozen": name not in self._trace.ready,
            "split": self._found.splits[user].value if user else "none",
            **({"experts": True} if user in self._found.experts else {}),
        }

    def _operators(self, layer: TracedLayer) -> Iterator[Json]:
        found = self._found
        followers = {c for call in layer.forward for c in found.partners.get(call, ())}
        for call in layer.forward:
            forward = [] if call.kind == "view" else [call]
            backward = [*self._backward[call]]
            typed = self._typed(call, layer)
            if typed:
                forward, backward = [], self._beside_gemms(call, backward)
            saved = [
                {
                    "dtype": each.dtype,
                    "shape": [*map(_json, self._scaling.shape(each))],
                    "bytes": _json(self._sizes[each]),
                }
                for each in self._saved[call]
            ]
            record = {
                "name": layer.relative(call.module) or layer.name,
                "split": found.splits.get(call, Split.NONE).value,
                "forward": [*map(self._kernel, forward)],
                "backward": [*map(self._kernel, backward)],
                "saved": saved,
            }
            if typed and call not in followers:
                yield {**record, "as": typed}
            elif forward or backward or saved:
                yield {**record, "is_core": True} if call in found.core else record

    def _gradients(self, call: Call) -> tuple[bool, bool]:
        """Whether backward computes the gradients of a GEMM's input and weight."""
        rows, weight = factors(call)
        has_any = any(each.op == _BACKWARD[call.op] for each in self._backward[call])
        return has_any and rows.requires_grad, has_any and weight.requires_grad

    def _beside_gemms(self, call: Call, backward: list[Call]) -> list[Call]:
        """Backward calls less those that the typed operator stands for."""
        is_attention = call.op in ATTENTION
        names = ATTENTION_BACKWARD if is_attention else {_BACKWARD[call.op]}
        count = 1 if is_attention else sum(self._gradients(call))
        own = [each for each in reversed(backward) if each.op in names][:count]
        return [each for each in backward if each not in own]

    def _is_self_attention(self, call: Call) -> bool:
        """Whether a call is fused attention over a square of each sample's tokens."""
        if call.op not in ATTENTION:
            return False
        query, key = self._scaling.shapes(call)[:2]
        is_square = query[2] == key[2] and query[2].is_constant
        return is_square and (query[0] * self._scaling.count(call)).is_per_sample

    def _typed(self, call: Call, layer: TracedLayer) -> Json | None:
        """Dimensions of a linear layer, of experts, an embedding, or self-attention."""
        found = self._found
        if self._is_self_attention(call) and (call in found.splits or not found.splits):
            query, key = self._scaling.shapes(call)[:2]
            squares = query[0] * self._scaling.count(call)
            return {
                "kind": "attention",
                "rows": _json(query[2]),
                "heads": _json(squares * query[1]),
                "kv_heads": _json(squares * key[1]),
                "width": call.inputs[0].shape[3],
                "value_width": call.inputs[2].shape[3],
                "is_causal": bool(call.options.get("is_causal")),
                "input_gradient": any(
                    each.op in ATTENTION_BACKWARD for each in self._backward[call]
                ),
            }
        is_table = call.op == "embedding" and self._flow.has_whole_weight(call)
        if not (is_table or call in found.linears or call in found.experts):
            return None
        rows, weight = factors(call)
        shape = self._scaling.shapes(call)[call.inputs.index(rows)]
        weights = [factors(c)[1] for c in (call, *found.partners.get(call, ()))]
        of_input, of_weight = self._gradients(call)
        record = {
            "kind": "embedding" if is_table else "linear",
            "rows": _json(product(shape if is_table else shape[:1]) * self._scaling.count(call)),
            "inner": weight.shape[-2],
            "columns": [each.shape[-1] for each in weights],
            "owns": [layer.relative(each.storage.name) for each in weights],
            "input_gradient": of_input,
            "weight_gradient": of_weight,
        }
        if call in found.experts:
            top_k, is_first = found.experts[call]
            experts = {"experts": weight.shape[0], "top_k": top_k, "is_first": is_first}
            record.update(kind="experts", **experts)
        return record

    def _kernel(self, call: Call) -> Json:
        shapes = self._scaling.shapes(call)
        operands = [*map(_operand, call.inputs + call.outputs, shapes)]
        record = {
            "op": call.op,
            "inputs": operands[: len(call.inputs)],
            "outputs": operands[len(call.inputs) :],
        }
        if (count := self._scaling.count(call)) != ONE:
            record["count"] = _json(count)
        if call.kind in {"pointwise", "reduction"}:
            record["tag"] = call.kind
        return {**record, "options": call.options} if call.options else record


def _joined(records: Iterable[Json]) -> Iterator[Json]:
    """A module's consecutive plain calls as one record, equal calls with a count.

    That keeps a Python loop over time steps small.
    """
    for key, run in groupby(records, _joining):
        group = list(run)
        if key is None:
            yield from group
            continue
        yield {
            **group[0],
            "forward": _counted(k for each in group for k in each["forward"]),
            "backward": _counted(k for each in group[::-1] for k in each["backward"]),
            "saved": _counted(t for each in group for t in each["saved"]),
        }


def _joining(record: Json) -> tuple[object, ...] | None:
    is_plain = "as" not in record
    return (record["name"], record["split"], "is_core" in record) if is_plain else None


def _counted(entries: Iterable[Json]) -> list[Json]:
    """Distinct kernels or saved tensors; `count` and `bytes` cover all copies."""
    counted = []
    for text, copies in Counter(map(json.dumps, entries)).items():
        entry = json.loads(text)
        if copies > 1:
            key = "bytes" if "bytes" in entry else "count"
            entry[key] = _json(Size.parse(entry.get(key, 1)) * copies)
        counted.append(entry)
    return counted


def _operand(operand: Operand, shape: tuple[Size, ...]) -> Json:
    record = {
        "dtype": operand.dtype,
        "element": getattr(torch, operand.dtype).itemsize,
        "shape": [*map(_json, shape)],
    }
    is_repeated = operand.repeated and all(operand.shape)
    return {**record, "repeated": operand.repeated} if is_repeated else record
