"""What a run measures on a GPU, with the device and the profiler's events replaced."""

from functools import partial
from unittest import mock

import pytest

torch = pytest.importorskip("torch")

from small_plans import LLAMA, MLP, plan_of  # noqa: E402
from torch.autograd import DeviceType  # noqa: E402
from torch.autograd.profiler_util import FunctionEvent  # noqa: E402
from worlds import launch  # noqa: E402

from rehearsal.calibration.devices import Cuda, Device  # noqa: E402
from rehearsal.calibration.torch_engine import training  # noqa: E402
from rehearsal.calibration.torch_engine.measurement import measured_of  # noqa: E402
from rehearsal.calibration.torch_engine.step_profile import spans_of  # noqa: E402
from rehearsal.calibration.torch_engine.task import assign  # noqa: E402
from rehearsal.calibration.torch_engine.text import report  # noqa: E402
from rehearsal.simulator.prediction.step.job import prepare  # noqa: E402


def test_a_gpu_profile_has_kernels_and_not_their_launches():
    on_gpu = {"device_type": DeviceType.CUDA}
    recorded = {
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
        FunctionEvent(number, name, 0, 10 * number, 10 * number + 5, **details)
        for number, (name, details) in enumerate(recorded.items())
    ]
    spans = spans_of(events, Cuda())
    assert [span.name for span in spans] == list(recorded)[4:]
    assert [span.stream for span in spans] == ["compute"] * 2 + ["communication"] * 3
    assert spans[0][2:] == pytest.approx((40e-6, 45e-6))


def train_on_a_spy(task, member):
    spy = mock.Mock(wraps=Device())
    spy.peak_memory.return_value, spy.peak_reserved_memory.return_value = 3e9, 4e9
    spy.timed.side_effect = lambda step: step() or 0.25
    with mock.patch.object(training, "device_of", return_value=spy):
        return training.train(task, member), [
            (name, options) for name, _, options in spy.method_calls
        ]


def test_times_and_peaks_come_from_the_device():
    plan = plan_of(
        MLP, cluster__device="h100", cluster__devices_per_node=1, training__precision="tf32"
    )
    task = assign(prepare(plan), warm_up=1, steps=2)
    ((own, calls),) = launch(partial(train_on_a_spy, task), 1)
    order = "select tf32 reset_peak_memory synchronize timed synchronize timed peak_memory"
    assert [call[0] for call in calls[:8]] == order.split()
    assert calls[1][1] == {"enabled": True}
    measured = measured_of(plan, 1, [own])
    found = measured.to_json()
    assert (found["step_time_s"], found["memory_peak_bytes"]) == (0.25, 3e9)
    assert found["environment"] == {
        "device": Device().name(),
        "backend": "gloo",
        "torch": torch.__version__,
    }
    assert f"backend gloo, torch {torch.__version__}" in report(measured)
    assert "peak allocated memory" in report(measured)


def peaks(tasks, member):
    return [training.train(task, member).memory_peak for task in tasks]


def test_the_last_stage_does_not_keep_the_logits_of_all_micro_batches():
    keys = {"parallelism__pipeline": 2, "batch__micro": 1, "model__vocabulary": 2048}
    plans = [plan_of(LLAMA, batch__global=count, **keys) for count in (4, 12)]
    tasks = [assign(prepare(plan), warm_up=1, steps=0) for plan in plans]
    few, many = launch(partial(peaks, tasks), 2)[1]
    logits = 8 * 2048 * 4
    assert many - few < logits
