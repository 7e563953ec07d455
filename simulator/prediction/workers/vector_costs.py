"""The bytes, kernel times and memory of a scheme function's vectors, for the plan's model."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import chain

from rehearsal.simulator.lowering.data_parallel.compression_operators import (
    average_kernels,
    count_temporary_bytes,
    decode_kernel,
    encode_kernels,
)
from rehearsal.simulator.prediction.workers.context import SimulationContext
from rehearsal.simulator.prediction.workers.scheme_rounds import MemoryLog, Round, iter_work
from rehearsal.simulator.prediction.workers.worker_all_reduce import WorkerAllReduce
from rehearsal.simulator.primitives.compression.compressed_sizes import AveragingPattern
from rehearsal.simulator.primitives.scheme_functions.extents import count_elements, get_fraction
from rehearsal.simulator.primitives.scheme_functions.requests import NUMBER_BYTES
from rehearsal.simulator.primitives.scheme_functions.usage import (
    CodecCall,
    Form,
    MemoryEvent,
    VectorWork,
)
from rehearsal.simulator.primitives.workload import SequenceItem
from rehearsal.units import Bytes, Count, Seconds

Collectives = dict[Form | None, list[tuple[WorkerAllReduce, Bytes]]]


def count_send_bytes(context: SimulationContext, form: Form | None) -> Bytes:
    """Return the size of a vector, or else of a number, over all devices of a worker."""
    if form is None:
        return float(NUMBER_BYTES)
    return float(form.count_bytes(round(context.num_parameters), context.param_dtype_bytes))


def list_collectives(context: SimulationContext, forms: Iterable[Form | None]) -> Collectives:
    """Return the collectives that average each kind of vector, or a number, with their sizes."""
    by_form: Collectives = {}
    by_kind: dict[object, WorkerAllReduce] = {}  # all sizes of a kind share their routing
    for form in forms:
        method = form.encoding.method if form and form.encoding else None
        by_form[form] = []
        for pattern, size in _list_sizes(context, form):
            if (pattern, method) not in by_kind:
                by_kind[pattern, method] = WorkerAllReduce(context, pattern=pattern, method=method)
            by_form[form].append((by_kind[pattern, method], float(size)))
    return by_form


def _list_sizes(
    context: SimulationContext, form: Form | None
) -> list[tuple[AveragingPattern, Bytes]]:
    if form is None or form.encoding is None:
        return [("all-reduce", count_send_bytes(context, form))]
    length = count_elements(form.extent, round(context.num_parameters))
    return form.encoding.list_collectives(length, context.param_dtype_bytes, context.num_workers)


def time_vector_work(
    context: SimulationContext, rounds: Iterable[Round]
) -> dict[VectorWork, Seconds]:
    """Return the kernel time of each distinct work in some rounds."""
    times = {}
    for work in set(iter_work(rounds)):
        times[work] = time_codec_calls(context, work.codec_calls)
        if work.passes:
            times[work] += context.memory_pass_time(work.passes)
    return times


def time_codec_calls(
    context: SimulationContext, calls: Iterable[tuple[CodecCall, Form]]
) -> Seconds:
    """Return the time of consecutive calls of codecs on a device."""
    kernels = tuple(chain.from_iterable(_list_kernels(context, *call) for call in calls))
    return context.time_kernels(kernels) if kernels else 0.0


def _list_kernels(
    context: SimulationContext, call: CodecCall, form: Form
) -> Sequence[SequenceItem]:
    assert form.encoding is not None
    length = get_fraction(form.extent) * context.encoded_parameters
    size = context.param_dtype_bytes
    if call == "encode":
        return encode_kernels(form.encoding, length, size)
    if call == "decode":
        return (decode_kernel(form.encoding, length, size),)
    return average_kernels(form.encoding, length, size, context.num_workers)


def count_buffer_bytes(context: SimulationContext, logs: Iterable[MemoryLog]) -> Bytes:
    """Return what the vectors add to the peak memory of a device."""
    during_steps = peak = 0.0
    for log in logs:
        sizes = {entry: _count_copies(context, *entry) for entry in set(log)}
        live = 0.0
        for entry in log:
            event = entry[0]
            if event == "step":
                during_steps = max(during_steps, live)
            elif event == "free":
                live -= sizes[entry]
            else:  # a codec frees its temporary tensors at once
                peak = max(peak, live + sizes[entry])
                if event == "allocate":
                    live += sizes[entry]
    return context.count_copy_bytes(during_steps, peak)


def _count_copies(context: SimulationContext, event: MemoryEvent, form: Form, copies: int) -> Count:
    """Return the memory that an event concerns, in copies of the parameters."""
    if form.encoding is None:
        return get_fraction(form.extent)
    if event in {"allocate", "free"}:
        return copies * count_send_bytes(context, form) / context.parameter_bytes
    size = context.param_dtype_bytes
    return get_fraction(form.extent) * count_temporary_bytes(form.encoding, size)[event] / size
