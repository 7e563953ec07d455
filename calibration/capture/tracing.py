"""Traces a module at every size and precision that a capture holds."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch.utils._pytree import tree_leaves

from rehearsal.calibration.capture.document import Document, Json
from rehearsal.calibration.capture.errors import CaptureError, DataDependentError
from rehearsal.calibration.capture.job import Build, default_length, takes_length
from rehearsal.calibration.capture.layers import TracedLayer
from rehearsal.calibration.capture.recorder import Device, build_without_data, record
from rehearsal.calibration.capture.scaling import Scaling, batch_axis, length_axis
from rehearsal.calibration.capture.trace import Trace
from rehearsal.models.captured.file import Precision
from rehearsal.simulator.process.collector import collector_paused

_LISTED = 3


@dataclass(frozen=True, slots=True)
class Request:
    """What to capture; see `capture` for the fields."""

    build: Build
    batch_size: int
    length: int | None
    blocks: tuple[str, ...]
    device: Device


def traced(request: Request, precisions: Sequence[Precision]) -> Json:
    """Content of a capture file.

    A precision in which the module raises is left out, with the reason.

    Raises:
        CaptureError: no precision could be traced.
    """
    tracer = _Tracer(request)
    traces: Json = {}
    errors: dict[str, CaptureError] = {}
    for precision in precisions:
        try:
            with collector_paused():
                traces[precision] = tracer.document(precision)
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
        "sequence_length": tracer.length,
        "fixed_length": tracer.fixed_length,
        "blocks": request.blocks,
        "notes": tracer.notes,
        "failed": {key: str(error).splitlines()[0] for key, error in errors.items()},
        "precisions": traces,
    }


class _Tracer:
    """Holds the module and its inputs at each size.

    Fields:
        length: tokens per sample; None if the inputs have none.
        fixed_length: why plans cannot set another; empty if they can.
    """

    def __init__(self, request: Request) -> None:
        self._request, build = request, request.build
        self.length = request.length or default_length(build)
        self.name, self.fixed_length = "", ""
        self.notes: list[str] = []
        self._first = build_without_data(build, request.batch_size, self.length)
        self._doubled = build_without_data(build, 2 * request.batch_size, self.length)
        self._other: Any = None
        if not self.length or not takes_length(build):
            self.fixed_length = "build has no sequence_length argument"
            self.length = self.length or _tokens(self._first[1], self._doubled[1])
            return
        self._lengths = self.length, self.length // 2 if self.length > 3 else 4
        try:
            self._other = build_without_data(build, request.batch_size, self._lengths[1])
        except CaptureError as error:
            self._fix_length(error)

    def _fix_length(self, error: CaptureError) -> None:
        reason = str(error).splitlines()[0]
        self.fixed_length = f"it fails at {self._lengths[1]} tokens ({reason})"
        self._other = None

    def document(self, precision: Precision) -> Json:
        """The layers in one precision."""
        request = self._request

        def trace_of(job: Any) -> Trace:
            device, blocks = request.device, request.blocks
            return record(job[0], job[1], precision, device=device, blocks=blocks)

        trace = trace_of(self._first)
        batch = batch_axis(trace, trace_of(self._doubled), request.batch_size)
        if all(one.shape == two.shape for one, two in batch.storages.items()):
            raise CaptureError(
                "the inputs do not grow with batch_size; make it their first dimension"
            )
        length = None
        if self._other is not None:
            try:
                length = length_axis(trace, trace_of(self._other), self._lengths)
            except CaptureError as error:
                self._fix_length(error)
        scaling = Scaling(trace, batch, length)
        if scaling.has_length_branches:
            self.fixed_length = "it runs other attention kernels at other lengths"
            scaling = Scaling(trace, batch, None)
        document = Document(trace, scaling, request.batch_size, self.length or 1)
        if not self.name:
            self.name = trace.name
            self.notes += _notes(trace, scaling, document.layers)
        return document.to_json()


def _tokens(inputs: Any, doubled: Any) -> int | None:
    """Length of the first input that looks like token ids, batch first or not."""
    for one, two in zip(tree_leaves(inputs), tree_leaves(doubled), strict=False):
        is_matrix = isinstance(one, torch.Tensor) and one.dim() == 2
        if is_matrix and one.dtype in {torch.int32, torch.int64}:
            return int(one.shape[one.shape[0] != two.shape[0]])
    return None


def _notes(trace: Trace, scaling: Scaling, layers: list[TracedLayer]) -> Iterator[str]:
    """What a reader of the prediction has to know about the capture."""
    if not trace.has_own_loss:
        yield "the module returns no loss, so the mean of its outputs stands in for one"
    if unused := [
        name
        for name, parameter in trace.parameters.items()
        if parameter.requires_grad and name not in trace.ready
    ]:
        yield f"counted as frozen, since no gradient reaches them: {_listed(unused)}"
    if trace.recomputes:
        yield (
            "the module checkpoints activations itself, and its recomputation counts"
            " as backward FLOP"
        )
    if scaling.looping:
        yield (
            f"the calls of {_listed(name or trace.name for name in scaling.looping)}"
            " change with the input size, and are scaled in proportion to it"
        )
    if shared := [layer.path for layer in layers if layer.reused is not None]:
        yield (
            f"{_listed(dict.fromkeys(shared))} run more than once, and a pipeline holds"
            " their parameters only on the stage of the first call"
        )


def _listed(names: Iterable[str]) -> str:
    names = list(names)
    more = f" and {len(names) - _LISTED} more" * (len(names) > _LISTED)
    return ", ".join(names[:_LISTED]) + more
