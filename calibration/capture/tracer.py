"""Trace a module at two batch sizes, two sequence lengths and each requested precision."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from rehearsal.calibration.backend.private_api.torch_api import tree_leaves
from rehearsal.calibration.capture.errors import CaptureError, DataDependentError
from rehearsal.calibration.capture.layer_grouping import TracedLayer
from rehearsal.calibration.capture.recorder import CaptureDevice, build_without_data, record_trace
from rehearsal.calibration.capture.serialization import Json, TraceSerializer
from rehearsal.calibration.capture.shape_scaling import ScalingAxis, TraceScaling
from rehearsal.calibration.capture.trace import ModuleTrace
from rehearsal.calibration.capture.user_module import (
    BuildFunction,
    accepts_sequence_length,
    default_sequence_length,
)
from rehearsal.models.captured.file_format import Precision
from rehearsal.models.captured.symbolic_size import SYMBOLIC_BATCH_SIZE, SYMBOLIC_SEQ_LEN
from rehearsal.simulator.process.garbage_collection import gc_disabled

_MAX_LISTED_NAMES = 3


@dataclass(frozen=True, slots=True)
class CaptureRequest:
    """The arguments of `capture` that tracing needs."""

    build: BuildFunction
    batch_size: int
    seq_len: int | None
    blocks: tuple[str, ...]
    device: CaptureDevice


def trace_all_precisions(request: CaptureRequest, precisions: Sequence[Precision]) -> Json:
    """Trace the module in each of `precisions`, and return the JSON of the model file.

    A precision in which the module raises is omitted, and the reason is stored.

    Raises:
        CaptureError: No precision could be traced.
    """
    tracer = _ModuleTracer(request)
    traces: Json = {}
    errors: dict[str, CaptureError] = {}
    for precision in precisions:
        try:
            with gc_disabled():
                traces[precision] = tracer.trace_precision(precision)
        # Data-dependent shapes fail in every precision, so do not try the others.
        except DataDependentError:
            raise
        except CaptureError as error:
            errors[precision] = error
    if not traces:
        raise errors.get("fp32") or errors[precisions[0]]
    return {
        "name": tracer.name,
        "torch": torch.__version__,
        "device": request.device,
        "batch_size": request.batch_size,
        "sequence_length": tracer.seq_len,
        "fixed_length": tracer.fixed_length_reason,
        "blocks": request.blocks,
        "notes": tracer.notes,
        "failed": {key: str(error).splitlines()[0] for key, error in errors.items()},
        "precisions": traces,
    }


class _ModuleTracer:
    """Traces a module that it builds once for each batch size and sequence length needed.

    Fields:
        seq_len: None if the inputs have no tokens.
        fixed_length_reason: Why plans cannot set another length; empty if they can.
    """

    def __init__(self, request: CaptureRequest) -> None:
        self._request = request
        build = request.build
        self.seq_len = request.seq_len or default_sequence_length(build)
        self.name = ""
        self.fixed_length_reason = ""
        self.notes: list[str] = []
        self._base_build = build_without_data(build, request.batch_size, self.seq_len)
        self._double_batch_build = build_without_data(build, 2 * request.batch_size, self.seq_len)
        self._other_length_build: Any = None
        if not self.seq_len or not accepts_sequence_length(build):
            self.fixed_length_reason = "build has no sequence_length argument"
            self.seq_len = self.seq_len or _infer_sequence_length(
                self._base_build[1], self._double_batch_build[1]
            )
            return
        self._lengths = self.seq_len, self.seq_len // 2 if self.seq_len > 3 else 4
        try:
            self._other_length_build = build_without_data(
                build, request.batch_size, self._lengths[1]
            )
        except CaptureError as error:
            self._disable_length_scaling(error)

    def _disable_length_scaling(self, error: CaptureError) -> None:
        reason = str(error).splitlines()[0]
        self.fixed_length_reason = f"it fails at {self._lengths[1]} tokens ({reason})"
        self._other_length_build = None

    def trace_precision(self, precision: Precision) -> Json:
        """Trace the module in one precision, and return the JSON of its layers."""
        request = self._request

        def record_build(module: Any, inputs: Any) -> ModuleTrace:
            device = request.device
            blocks = request.blocks
            return record_trace(module, inputs, precision, device=device, blocks=blocks)

        trace = record_build(*self._base_build)
        batch_sizes = request.batch_size, 2 * request.batch_size
        batch_axis = ScalingAxis(
            trace, record_build(*self._double_batch_build), SYMBOLIC_BATCH_SIZE, batch_sizes
        )
        if all(base.shape == doubled.shape for base, doubled in batch_axis.storages.items()):
            raise CaptureError(
                "the inputs do not grow with batch_size; make it their first dimension"
            )
        length_axis = None
        if self._other_length_build is not None:
            try:
                other_trace = record_build(*self._other_length_build)
                length_axis = ScalingAxis(trace, other_trace, SYMBOLIC_SEQ_LEN, self._lengths)
            except CaptureError as error:
                self._disable_length_scaling(error)
        scaling = TraceScaling(trace, batch_axis, length_axis)
        if scaling.has_length_branches:
            self.fixed_length_reason = "it runs other attention kernels at other lengths"
            scaling = TraceScaling(trace, batch_axis, None)
        serializer = TraceSerializer(trace, scaling, request.batch_size, self.seq_len or 1)
        if not self.name:
            self.name = trace.name
            self.notes += _iter_notes(trace, scaling, serializer.layers)
        return serializer.to_json()


def _infer_sequence_length(inputs: Any, doubled_inputs: Any) -> int | None:
    """Return the length of the first input that looks like token ids."""
    for tensor, doubled in zip(tree_leaves(inputs), tree_leaves(doubled_inputs), strict=False):
        is_matrix = isinstance(tensor, torch.Tensor) and tensor.dim() == 2
        if is_matrix and tensor.dtype in {torch.int32, torch.int64}:
            # The sequence dimension is the one that does not grow with the batch.
            return int(tensor.shape[tensor.shape[0] != doubled.shape[0]])
    return None


def _iter_notes(
    trace: ModuleTrace, scaling: TraceScaling, layers: list[TracedLayer]
) -> Iterator[str]:
    """Yield the caveats of the capture, which are shown with its predictions."""
    if not trace.has_own_loss:
        yield "the module returns no loss, so the mean of its outputs stands in for one"
    if unused := [
        name
        for name, parameter in trace.parameters.items()
        if parameter.requires_grad and name not in trace.gradient_ready_at
    ]:
        yield f"counted as frozen, since no gradient reaches them: {_format_names(unused)}"
    if trace.recomputes:
        yield (
            "the module checkpoints activations itself, and its recomputation counts"
            " as backward FLOP"
        )
    if scaling.looping_modules:
        yield (
            f"the calls of {_format_names(name or trace.name for name in scaling.looping_modules)}"
            " change with the input size, and are scaled in proportion to it"
        )
    if reused_blocks := [layer.path for layer in layers if layer.reused_layer is not None]:
        yield (
            f"{_format_names(dict.fromkeys(reused_blocks))} run more than once, and a pipeline"
            " holds their parameters only on the stage of the first call"
        )


def _format_names(names: Iterable[str]) -> str:
    names = list(names)
    text = ", ".join(names[:_MAX_LISTED_NAMES])
    if len(names) > _MAX_LISTED_NAMES:
        text += f" and {len(names) - _MAX_LISTED_NAMES} more"
    return text
