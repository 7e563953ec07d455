"""Trace a PyTorch module or a Hugging Face model into a JSON file that plans can use."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any, get_args

from typing_extensions import override

from rehearsal.calibration.backend.private_api import name_untested_releases
from rehearsal.calibration.capture.errors import CaptureError
from rehearsal.models.captured.file_format import (
    CAPTURE_FORMAT_NAME,
    MAX_FILE_SIZE,
    VERSION,
    Precision,
)
from rehearsal.models.captured.loader import load_captured_model
from rehearsal.models.captured.unmodelled_kernels import find_unmodelled_kernels
from rehearsal.models.kernel_work import ShardSpec
from rehearsal.models.model import Model
from rehearsal.simulator.errors import MissingOptional
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.output.findings.answer import frame_report
from rehearsal.simulator.output.findings.collection import Findings
from rehearsal.simulator.planning.text.overwrite_protection import check_output_paths, list_inputs
from rehearsal.simulator.process.atomic_write import write_text
from rehearsal.units import format_quantity, parse_quantity

if TYPE_CHECKING:
    from rehearsal.calibration.capture.recorder import CaptureDevice
    from rehearsal.calibration.capture.user_module import BuildFunction


@dataclass(frozen=True)
class Capture:
    """The traced training step of a PyTorch module; save it and set `model.file` to its path.

    Fields:
        text: The JSON of the capture file.
    """

    text: str
    _inputs: tuple[Path, ...] = field(default=(), compare=False, repr=False)

    @cached_property
    def model(self) -> Model:
        """The captured model, in bf16 at the captured sequence length."""
        return load_captured_model(self.text, "the capture", "bf16", None)

    @property
    def findings(self) -> Findings:
        """What the capture could not record or price, as records."""
        return Findings(_iter_findings(self.model))

    def save(self, path: str | os.PathLike[str]) -> Path:
        """Write the capture file, and return its path."""
        check_output_paths(self._inputs, path)
        write_text(path, self.text)
        return Path(path)

    @override
    def __repr__(self) -> str:
        """Summarize the parameters, FLOP, supported parallelism and findings."""
        return frame_report("\n".join(_iter_summary_lines(self.model)), self.findings)


@name_untested_releases("torch", "transformers")
def capture(  # noqa: PLR0913 - the options of `simulate capture`
    build: BuildFunction | str | os.PathLike[str],
    *,
    batch_size: int = 2,
    sequence_length: int | None = None,
    blocks: Collection[str] = (),
    precisions: Sequence[Precision] = get_args(Precision),
    device: CaptureDevice = "cuda",
    trust_remote_code: bool = False,
) -> Capture:
    """Record a PyTorch module's forward and backward pass, without a GPU or weights.

    Args:
        build: A function `build(batch_size)` that returns the module and a tuple or dict of example
            inputs; `"FILE.py:FUNCTION"`; or the config file, folder or repository id of a
            transformers or diffusers model.
        batch_size: The module is traced at this size and at twice this size.
        sequence_length: Passed to `build` if it has an argument of that name. Plans can then set
            another length.
        blocks: Class names of the units of FSDP, activation checkpointing and pipelines. Default:
            the repeated submodules.
        precisions: The traces to record, from `bf16`, `autocast` and `fp32`.
        device: `cuda` or `cpu`. Selects the kernels and autocast rules.
        trust_remote_code: Whether a Hugging Face model may run its repository's code.

    Raises:
        CaptureError: The module cannot be captured. The message suggests a fix.
        MissingOptional: torch, or the model's library, is not installed.
    """
    if find_spec("torch") is None:
        raise MissingOptional("torch", "pip install torch")
    from rehearsal.calibration.capture import pretrained, tracer, user_module  # noqa: PLC0415

    _check_arguments(batch_size, sequence_length, precisions, device)
    name = ""
    notes: list[str] = []
    source_file = None
    if not callable(build):
        model_location = os.fspath(build)
        source_file = re.sub(r"\.py:.*", ".py", model_location)
        if model_location.endswith(".py") or ".py:" in model_location:
            build = user_module.load_build(model_location)
        else:
            loaded = pretrained.load_pretrained(model_location, sequence_length, trust_remote_code)
            build, name, sequence_length, notes = loaded
    blocks = (blocks,) if isinstance(blocks, str) else tuple(blocks)
    request = tracer.CaptureRequest(build, batch_size, sequence_length, blocks, device)
    content = tracer.trace_all_precisions(request, precisions)
    content.update(name=name or content["name"], notes=notes + content["notes"])
    text = json.dumps(
        {"format": CAPTURE_FORMAT_NAME, "version": VERSION, **content}, separators=(",", ":")
    )
    if len(text) > parse_quantity(MAX_FILE_SIZE, "B"):
        raise CaptureError(
            f"the capture takes {format_quantity(len(text), 'B')}, above the limit of"
            f" {MAX_FILE_SIZE}; record one precision, or name the repeated class in blocks"
        )
    captured = Capture(text, tuple(list_inputs([source_file])))
    try:
        _ = captured.model
    except ValueError as error:
        raise CaptureError(str(error).partition(": ")[2]) from error
    return captured


def _check_arguments(batch_size: Any, sequence_length: Any, precisions: Any, device: str) -> None:
    for name, value in (("batch_size", batch_size), ("sequence_length", sequence_length)):
        if value is not None and (type(value) is not int or value < 1):
            raise CaptureError(f"{name}: must be a positive integer, got {value!r}")
    if not precisions or not set(precisions) <= set(get_args(Precision)):
        raise CaptureError("precisions: must be a list of bf16, autocast and fp32")
    if device not in {"cuda", "cpu"}:
        raise CaptureError(f"device: must be cuda or cpu, got {device!r}")


def _iter_summary_lines(model: Model) -> Iterator[str]:
    frozen = f", {model.frozen_parameters:,} frozen" if model.frozen_parameters else ""
    yield f"{model.name}: {model.parameters:,} trained parameters{frozen}"
    flop = format_quantity(model.forward_flop() + model.backward_flop(), "FLOP")
    tokens = model.tokens_per_sample
    sample = f"sample of {tokens:,} tokens" if tokens > 1 else "sample"
    yield f"{model.num_blocks} layers; {flop} per {sample}, forward and backward"
    for kind in ("tensor", "expert", "context"):
        reason = model.unsupported_parallelism.get(kind)
        yield f"{kind} parallelism: " + (f"no ({reason})" if reason else "yes")


def _iter_findings(model: Model) -> Iterator[Finding]:
    if unmodelled := find_unmodelled_kernels(model, ShardSpec(samples=1)):
        text = f"priced by their bytes, for lack of a cost model: {', '.join(unmodelled)}"
        yield Finding("warning", text, key="model")
    for note in model.notes:
        yield Finding("note", note, key="model")
