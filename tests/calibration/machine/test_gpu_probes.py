"""The benchmarks of a GPU keep the host's time out of the kernels', and measure the clock.

The GPUs here are simulated. They cannot show that a real one keeps its queue as they do.
"""

import random
from collections import Counter
from types import SimpleNamespace

import pytest

pytest.importorskip("torch")

from torch.utils._python_dispatch import TorchDispatchMode

from rehearsal import Plan, simulate
from rehearsal.calibration.machine import host_overheads, step_benchmark, sustained_clock, timer
from rehearsal.calibration.machine.profile_writer import format_machine_profile
from rehearsal.models.kernel_work import KernelWork
from rehearsal.simulator.prediction.intervals.sensitivity import step_time_at
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.step.job import build_job
from tests.twins.machine import benchmark_machine, save_machine
from tests.twins.sites import Site


class QueuedGpu:
    """A GPU that starts each kernel once the host has launched it and the last one has ended."""

    is_asynchronous = True

    def __init__(self):
        self.host_clock = 0.0
        self.idle_from = 0.0

    def launch(self, host_time, kernel_time):
        self.host_clock += host_time
        self.idle_from = max(self.idle_from, self.host_clock) + kernel_time

    def measure_time(self, fn, *, delay=0.0):
        start = self.idle_from = self.host_clock + delay
        fn()
        self.host_clock = self.idle_from
        return self.idle_from - start


@pytest.mark.parametrize("kernel_time", [4e-6, 100e-6, 3e-3])
@pytest.mark.parametrize("host_time", [10e-6, 400e-6, 3e-3])
def test_time_of_a_kernel_excludes_its_launch(monkeypatch, host_time, kernel_time):
    """Beside an H200, a backward call took about 400 us to launch, and an optimizer step 3 ms."""
    gpu = QueuedGpu()
    rng = random.Random(0)
    buffer = SimpleNamespace(zero_=lambda: gpu.launch(8e-6, 30e-6))
    clock = SimpleNamespace(perf_counter=lambda: gpu.host_clock, monotonic=lambda: gpu.host_clock)
    monkeypatch.setattr(timer, "time", clock)
    monkeypatch.setattr(timer, "get_device", lambda _: gpu)
    monkeypatch.setattr(timer, "_cache_flush_buffer", lambda _: buffer)

    def call():
        gpu.launch(host_time * rng.lognormvariate(0, 0.6), kernel_time)

    (timing,) = timer.BenchmarkTimer("cuda").measure([call])

    assert timing.device_time == pytest.approx(kernel_time, rel=0.01)


@pytest.fixture(scope="module")
def h100():
    return benchmark_machine(Site("none", 1.0), "h100", random.Random(0))


class LaunchCounter(TorchDispatchMode):
    """Counts the operators that would launch a kernel."""

    def __init__(self):
        super().__init__()
        self.calls = Counter()

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        name = func.overloadpacket.__name__
        if not func.is_view and name not in {"_unsafe_view", "promote_types"}:
            self.calls[name] += 1
        return func(*args, **(kwargs or {}))


def test_host_probe_launches_about_as_many_kernels_as_predicted(h100, tmp_path, monkeypatch):
    """The host's time per launch is the probe's time over the predicted launches."""
    dtypes = {"training.precision": "bf16", "training.gradient_precision": "bf16"}
    plan = resolve_plan(host_overheads.build_probe_plan(save_machine(h100, tmp_path), dtypes))
    # On a GPU, the update takes a few kernels for all tensors.
    monkeypatch.setattr(step_benchmark, "build_update_fn", lambda *_, **__: list)
    step = step_benchmark.build_step_fn(plan, "cpu")
    job = build_job(plan)
    predicted = sum(
        count * item.launches
        for sequence, _, num_calls in job.workload.iter_calls()
        for item, _, count, *_ in job.iter_timed_items(sequence, num_calls)
        if isinstance(item, KernelWork)
    )

    with LaunchCounter() as counter:
        step()

    assert counter.calls.total() == pytest.approx(predicted, rel=0.1), counter.calls


@pytest.mark.parametrize("clock", [0.95, 1.3])
def test_profile_gets_the_clock_of_its_gpu(h100, tmp_path, monkeypatch, clock):
    def measure_step(plan, *_, **__):
        return SimpleNamespace(time=step_time_at(plan, {"site.clock": clock}))

    monkeypatch.setattr(sustained_clock, "measure_step", measure_step)

    measured = sustained_clock.measure_clock_slowdown(format_machine_profile(h100), "cpu", "bf16")

    path = save_machine(h100._replace(clock_slowdown=measured), tmp_path)
    plan = host_overheads.build_probe_plan(path, {"training.precision": "bf16"})
    assert simulate(plan).job.profile.parameters["site.clock"] == pytest.approx(clock, abs=0.01)


@pytest.mark.parametrize("is_channels_last", [False, True])
def test_timed_convolutions_apply_only_to_their_own_layout(h100, tmp_path, is_channels_last):
    """The benchmark runs channels-first, where a batch norm in bf16 is several times slower."""
    path = save_machine(h100, tmp_path)
    slow_norm = '"batch normalisation forward" = [[1e6, 0, 1e6, 1.0]]'
    text = path.read_text().replace(".points]", f".points]\n{slow_norm}")
    path.write_text(
        text.replace(".slowdowns]", '.slowdowns]\n"batch normalisation forward" = [9.0]')
    )
    sections = {
        "model": {"name": "resnet18"},
        "batch": {"global": 64, "micro": 64},
        "training": {"library": "ddp", "precision": "bf16", "channels_last": is_channels_last},
        "cluster": {"device": str(path), "gpus_per_node": 1},
    }

    is_slow = simulate(Plan.from_mapping(sections)).step_time_s > 1.0

    assert is_slow != is_channels_last
