"""Estimate what `torch.compile` makes of a captured layer.

Inductor fuses the pointwise operators and reductions between two GEMMs, convolutions or attention
calls. The fused kernel keeps intermediates in registers, so it moves about the bytes of its widest
operator, in the narrowest dtype that it casts from or to. The partitioner saves the inputs of that
kernel and recomputes its intermediates in the backward pass.

Limits: a capture has no dataflow, so each run of operators counts as one kernel. Graph breaks are
not known. Batch norms, and the temporaries of the backward pass, stay those of eager PyTorch.

Source: torch 2.13, `_inductor/scheduler.py` and `_functorch/partitioners.py`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby, pairwise
from typing import Any, NamedTuple

from rehearsal.models.captured.recorded_calls import COPY_OPS, RecordedCall
from rehearsal.models.captured.symbolic_size import SymbolicSize
from rehearsal.models.kernel_work import ShardSpec

Json = Mapping[str, Any]
_Record = dict[str, Any]
_FUSIBLE_OPS = re.compile(
    r"_to_copy|copy_|clone|cat|stack|constant_pad_nd|(slice|select)_backward|nll_loss_.*|mse_loss.*"
    r"|.*(softmax|dropout|layer_norm|rms_norm|group_norm|masked_fill|elu|relu|silu|where).*"
)
_HALF_BYTES = 2
_FP32_BYTES = 4


class _Call(NamedTuple):
    """A recorded call, its JSON, and the record of the operator that contains it."""

    parsed: RecordedCall
    json: Json
    record: _Record


@dataclass(frozen=True, slots=True)
class KernelFuser:
    """Rewrites the JSON records of a captured layer; `shard` is the size at which to compare."""

    read_call: Callable[[Json], RecordedCall]
    parse_size: Callable[[object], SymbolicSize]
    shard: ShardSpec

    def fuse_layer(self, layer: Json) -> Json:
        """Return the layer with fused calls, and without the tensors that are recomputed."""
        records = [dict(record) for record in layer["operators"]]
        groups = [list(group) for _, group in groupby(records, self._is_boundary)]
        recomputed = SymbolicSize()
        for group, following in pairwise([*groups, []]):
            if not self._is_boundary(group[0]):
                recomputed += self._recompute_intermediates(group, following[:1])
        for _, group_records in groupby(records, lambda record: "as" in record):
            group = list(group_records)
            self._fuse_calls(group, "forward")
            self._fuse_calls(group[::-1], "backward")
        # The forward peak includes the saved tensors.
        forward_peaks = (self.parse_size(peak) for peak in layer["peaks"]["forward"])
        forward = [(peak + recomputed * -1).to_json() for peak in forward_peaks]
        return {**layer, "operators": records, "peaks": {**layer["peaks"], "forward": forward}}

    def _is_boundary(self, record: Json) -> bool:
        """Return whether an operator runs a kernel that Inductor does not fuse."""
        calls = map(self.read_call, record["forward"])
        return "as" in record or not all(_is_fusible(call) for call in calls if call.is_launched)

    def _iter_calls(self, records: Sequence[_Record], direction: str) -> Iterator[_Call]:
        calls = (
            _Call(self.read_call(call), call, record)
            for record in records
            for call in record[direction]
        )
        return (call for call in calls if call.parsed.is_launched)

    def _fuse_calls(self, records: Sequence[_Record], direction: str) -> None:
        """Replace each run of fusible calls by one kernel, in the record of its widest call."""
        calls = list(self._iter_calls(records, direction))
        for record in records:
            record[direction] = []
        for is_fusible, run in groupby(calls, lambda call: _is_fusible(call.parsed)):
            if is_fusible:
                kernel = self._build_kernel(list(run))
                kernel.record[direction].append(kernel.json)
            else:
                for call in run:
                    call.record[direction].append(call.json)

    def _build_kernel(self, run: Sequence[_Call]) -> _Call:
        """Return the widest call of a run as the one kernel that stands for all of them."""
        has_casts = any(_casts_16_bits(call.parsed) for call in run)

        def narrow(call: _Call) -> _Call:
            operands = {
                side: [
                    _in_16_bits(operand) if has_casts else operand for operand in call.json[side]
                ]
                for side in ("inputs", "outputs")
            }
            # Equal calls of a module are recorded once. If all repeat, so does the kernel.
            siblings = (other for other in run if other.record is call.record)
            rarest = min(siblings, key=lambda other: other.parsed.count.evaluate(self.shard))
            count = rarest.json.get("count", 1)
            json = {**call.json, **operands, "tag": "fused", "count": count}
            return _Call(self.read_call(json), json, call.record)

        return max(
            map(narrow, run), key=lambda call: call.parsed.bytes_accessed.evaluate(self.shard)
        )

    def _recompute_intermediates(
        self, records: Sequence[_Record], following: Sequence[Json]
    ) -> SymbolicSize:
        """Reduce the tensors that a run saves to its kernel's inputs, and return the difference.

        A tensor is recorded with the first module that saves it, so the run may also hold the
        operands of the operator that follows.
        """
        saving_records = [record for record in records if record["saved"]]
        feeds_attention = any(
            record.get("as", {}).get("kind") == "attention" for record in following
        )
        run = list(self._iter_calls(records, "forward"))
        saving_calls = [call for call in run if call.record["saved"] or _casts_16_bits(call.parsed)]
        if feeds_attention or not saving_records or not saving_calls:
            return SymbolicSize()

        # The kernel's output counts too, unless the next operator is one that records it itself.
        kernel = self._build_kernel(saving_calls).parsed
        keeps_output = any(not record["saved"] or "as" not in record for record in following)
        kept = (*kernel.inputs, *kernel.outputs) if keeps_output else kernel.inputs
        kept_bytes = sum(operand.num_bytes.evaluate(self.shard) for operand in kept)
        kept_bytes *= kernel.count.evaluate(self.shard)
        tensors = (tensor for record in saving_records for tensor in record["saved"])
        saved = sum((self.parse_size(tensor["bytes"]) for tensor in tensors), SymbolicSize())
        if kept_bytes >= saved.evaluate(self.shard):
            return SymbolicSize()

        # All saved tensors shrink by one factor, which keeps how they scale with batch and
        # sharding.
        fraction = kept_bytes / saved.evaluate(self.shard)
        for record in saving_records:
            sizes = (self.parse_size(tensor["bytes"]) * fraction for tensor in record["saved"])
            record["saved"] = [{"bytes": size.to_json()} for size in sizes]
        return saved * (1 - fraction)


def _is_fusible(call: RecordedCall) -> bool:
    """Return whether a call is pointwise or a row reduction; batch norms need two passes."""
    is_known = bool(call.tag) or bool(_FUSIBLE_OPS.fullmatch(call.op))
    is_memory_bound = not call.has_flop and call.kind == "memory"
    return is_known and is_memory_bound and call.has_cost_model


def _casts_16_bits(call: RecordedCall) -> bool:
    sizes = {operand.dtype_bytes for operand in (*call.inputs, *call.outputs)}
    return call.op in COPY_OPS and sizes == {_HALF_BYTES, _FP32_BYTES}


def _in_16_bits(operand: Json) -> Json:
    return {**operand, "element": _HALF_BYTES} if operand["element"] == _FP32_BYTES else operand
