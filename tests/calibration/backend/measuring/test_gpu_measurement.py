"""GPU measurements of a run, with a mock device and mock profiler events."""

from dataclasses import replace
from functools import partial
from unittest import mock

import pytest

torch = pytest.importorskip("torch")

from torch.autograd import DeviceType  # noqa: E402
from torch.autograd.profiler_util import FunctionEvent  # noqa: E402

from rehearsal import simulate  # noqa: E402
from rehearsal.calibration.backend.errors import NO_GPU_KERNELS  # noqa: E402
from rehearsal.calibration.backend.measuring.execution_report import format_execution_report  # noqa: E402
from rehearsal.calibration.backend.measuring.measurement import aggregate_reports  # noqa: E402
from rehearsal.calibration.backend.measuring.step_profiler import (  # noqa: E402
    events_to_spans,
    lacks_gpu_kernels,
    sum_kernel_times,
)
from rehearsal.calibration.backend.training import trainer  # noqa: E402
from rehearsal.calibration.backend.training.training_task import (  # noqa: E402
    ProfiledSpan,
    RankReport,
    build_task,
)
from rehearsal.calibration.backend.validating.validation import ExecutionComparison, Validation  # noqa: E402
from rehearsal.calibration.devices import Cuda, Device  # noqa: E402
from rehearsal.simulator.prediction.freeze import freeze_plan  # noqa: E402
from rehearsal.simulator.prediction.step.job import build_job  # noqa: E402
from tests.calibration.backend.small_plans import LLAMA, MLP, make_plan  # noqa: E402
from tests.calibration.backend.worlds import launch  # noqa: E402


def test_gpu_profiler_spans_include_kernels_but_not_their_cpu_launches():
    on_gpu = {"device_type": DeviceType.CUDA}
    details_by_event = {
        "aten::mm": {},
        "nccl:all_reduce": {},
        "Optimizer.step#Adam.step": on_gpu | {"is_user_annotation": True},
        "ncclDevKernel_SendRecv(ncclDevKernelArgsStorage<4096ul>)": on_gpu,
        "void at::native::vectorized_elementwise_kernel<4>": on_gpu,
        "Memcpy DtoD (Device -> Device)": on_gpu,
        "ncclDevKernel_AllReduce_Sum_bf16_RING_LL": on_gpu,
        "Memcpy DtoH (Device -> Pageable)": on_gpu,
        "gloo:all_reduce": {},
    }
    events = [
        FunctionEvent(index, name, 0, 10 * index, 10 * index + 5, **details)
        for index, (name, details) in enumerate(details_by_event.items())
    ]
    spans = events_to_spans(events, Cuda())
    assert [span.name for span in spans] == list(details_by_event)[3:]
    streams = ["communication", "compute", "compute"] + ["communication"] * 3
    assert [span.stream for span in spans] == streams
    assert (spans[1].start, spans[1].end) == pytest.approx((40e-6, 45e-6))


def measure_breakdown(events, step_time, **changes):
    spans = events_to_spans(events, Cuda())
    report = RankReport(comm_stats=(), flop=1, parameters=1, memory_peak=1, times=(step_time,))
    report = replace(report, spans=spans, allocated_peak=1)
    return aggregate_reports(freeze_plan(make_plan(MLP, **changes)), 1, [report] * 2).breakdown


@pytest.mark.parametrize(
    ("call", "pp_size", "exposed_time"),
    [("all_to_all", 1, 80e-6), ("all_to_all", 2, 80e-6), ("recv", 1, 80e-6), ("recv", 2, 0.0)],
)
def test_sendrecv_is_communication_unless_it_may_be_a_bubble(call, pp_size, exposed_time):
    on_gpu = {"device_type": DeviceType.CUDA}
    events = [
        FunctionEvent(1, "gemm", 0, 0, 10, **on_gpu),
        FunctionEvent(2, f"nccl:{call}", 0, 10, 90, is_user_annotation=True, **on_gpu),
        FunctionEvent(3, "ncclDevKernel_SendRecv", 0, 10, 90, **on_gpu),
    ]
    assert [span.stream for span in events_to_spans(events, Cuda())] == ["compute", "communication"]
    breakdown = measure_breakdown(events, 100e-6, parallelism__pipeline=pp_size)
    assert breakdown == pytest.approx((10e-6, exposed_time, 90e-6 - exposed_time))


def test_kernels_keep_their_times_although_the_profiler_slows_the_host():
    starts = (0, 990)
    events = [FunctionEvent(n, "gemm", 0, n, n + 10, device_type=DeviceType.CUDA) for n in starts]
    assert measure_breakdown(events, 50e-6) == pytest.approx((20e-6, 0.0, 30e-6))


def test_kernel_times_are_classified_by_their_operators():
    kernels_by_operator = {
        "aten::cudnn_convolution": "sm90_xmma_gemm_bf16",
        "aten::mm": "nvjet_tst_256x128",
        "aten::_scaled_dot_product_cudnn_attention": "cudnn_generated_fort_native",
        "aten::copy_": "Memcpy HtoD (Pageable -> Device)",
        "aten::add": "vectorized_elementwise_kernel",
        "record_param_comms": "ncclDevKernel_AllReduce_Sum_bf16_RING_LL",
        "profiled step": "profiled step",
    }
    events = [FunctionEvent(n, name, 0, n, n + 1) for n, name in enumerate(kernels_by_operator)]
    for event in events:
        event.append_kernel(kernels_by_operator[event.name], 0, 5.0)
    classes = ("convolution", "gemm", "attention", "elementwise")
    assert sum_kernel_times(events) == pytest.approx(dict.fromkeys(classes, 5e-6))


def test_gpu_profile_without_a_kernel_is_a_failed_observation():
    copy = ProfiledSpan("Memcpy DtoD (Device -> Device)", "compute", 0.0, 1.0)
    spans = copy, copy._replace(name="gloo:all_reduce", stream="communication")
    assert lacks_gpu_kernels(spans, Cuda())
    assert not lacks_gpu_kernels((*spans, copy._replace(name="nvjet_gemm")), Cuda())
    assert not lacks_gpu_kernels((), Device())

    report = RankReport(comm_stats=(), flop=1, parameters=1, memory_peak=1, times=(1.0,))
    reports = [replace(report, spans=spans), replace(report, profile_failure=NO_GPU_KERNELS)]
    plan = make_plan(MLP)
    measured = aggregate_reports(freeze_plan(plan), 1, reports)
    comparison = ExecutionComparison("plan", simulate(plan), measured)

    assert measured.to_json()["failures"] == {"kernels": NO_GPU_KERNELS}
    assert comparison.to_json()["error"]["compute_s"] is None
    for text in (format_execution_report(measured), Validation([comparison]).text()):
        assert f"warning no breakdown, as {NO_GPU_KERNELS}" in " ".join(text.split())
    assert "compute" not in format_execution_report(measured)


def train_with_mock_device(task, rank_context):
    spy = mock.Mock(wraps=Device())
    spy.is_asynchronous = False
    spy.peak_memory.return_value, spy.peak_reserved_memory.return_value = 3e9, 4e9
    spy.measure_time.side_effect = lambda step: step() or 0.25
    with mock.patch.object(trainer, "get_device", return_value=spy):
        return trainer.train(task, rank_context), [
            (name, kwargs) for name, _, kwargs in spy.method_calls
        ]


def test_run_reports_the_step_times_and_peak_memory_that_the_device_measured():
    plan = make_plan(
        MLP, cluster__device="h100", cluster__gpus_per_node=1, training__precision="tf32"
    )
    task = build_task(build_job(freeze_plan(plan)), warm_up=1, steps=2)
    ((rank_report, calls),) = launch(partial(train_with_mock_device, task), 1)
    expected_order = (
        "set_device tf32 reset_peak_memory " + "synchronize measure_time " * 2 + "peak_memory"
    )
    assert [call[0] for call in calls[:8]] == expected_order.split()
    assert calls[1][1] == {"enabled": True}
    measured = aggregate_reports(freeze_plan(plan), 1, [rank_report])
    document = measured.to_json()
    assert (document["step_time_s"], document["memory_peak_bytes"]) == (0.25, 3e9)
    assert document["environment"] == {
        "device": Device().name(),
        "backend": "gloo",
        "torch": torch.__version__,
    }
    assert f"backend gloo, torch {torch.__version__}" in format_execution_report(measured)
    assert "peak allocated memory" in format_execution_report(measured)


def measure_peaks(tasks, rank_context):
    return [trainer.train(task, rank_context).memory_peak for task in tasks]


def test_last_stage_does_not_keep_logits_of_all_microbatches():
    overrides = {"parallelism__pipeline": 2, "batch__micro": 1, "model__vocabulary": 2048}
    plans = [make_plan(LLAMA, batch__global=batch_size, **overrides) for batch_size in (4, 12)]
    tasks = [build_task(build_job(freeze_plan(plan)), warm_up=1, steps=0) for plan in plans]
    small_batch_peak, large_batch_peak = launch(partial(measure_peaks, tasks), 2)[1]
    logits_bytes = 8 * 2048 * 4
    assert large_batch_peak - small_batch_peak < logits_bytes


class KinetoRecord:
    """A record as CUPTI gives it to torch's parser; all other fields are 0."""

    def __init__(self, name, start_us, end_us, device=DeviceType.CPU, **ids):
        times = {"start_ns": 1000 * start_us, "end_ns": 1000 * end_us}
        self.values = {"name": name, "device_type": device, "stack": [], **times, **ids}

    def __getattr__(self, key):
        return lambda: self.values.get(key, 0)


FULL = "Command Buffer Full"


@pytest.mark.parametrize(
    "others",
    [
        [(FULL, 10, 40, 7)],
        [("Unrecognized", 10, 20, 7), (FULL, 25, 40, 7)],
        [(FULL, 40, 55, 7)],  # ends after its operator
        [("aten::mm", 1, 52, 6), (FULL, 10, 40, 7)],  # torch merges both operators
    ],
)
def test_records_of_the_profilers_overhead_repeat_no_kernel(others):
    host = [*others, ("aten::mm", 2, 50, 7), ("aten::mm", 56, 58, 8)]
    records = [
        KinetoRecord(*fields, correlation_id=number, external_id=number) for *fields, number in host
    ]
    for start, number in [(60, 7), (160, 8)]:  # equal kernels, which both count
        ids = {"correlation_id": 900 + number, "linked_correlation_id": number}
        records.append(KinetoRecord("kernel", start, start + 100, DeviceType.CUDA, **ids))
    profiler = torch.autograd.profiler.profile()
    profiler.kineto_results = mock.Mock(events=lambda: records, trace_start_ns=lambda: 0)
    assert sum_kernel_times(profiler.function_events) == pytest.approx({"gemm": 200e-6})
