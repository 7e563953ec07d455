"""The `Cuda` device on torch's CUDA build, and the mock GPU that lets it run."""

import subprocess
import sys
from itertools import product

import pytest

torch = pytest.importorskip("torch")

from torch.nn.attention import SDPBackend, sdpa_kernel  # noqa: E402
from torch.utils.flop_counter import FlopCounterMode  # noqa: E402

from rehearsal.calibration.devices import Cuda  # noqa: E402
from rehearsal.calibration.machine.kernel_sweep import KernelSweep  # noqa: E402
from rehearsal.calibration.machine.timer import BenchmarkTimer  # noqa: E402
from rehearsal.simulator.profiles.attention_kernel_limits import AttentionCall  # noqa: E402
from rehearsal.simulator.profiles.device_file import load_device  # noqa: E402
from rehearsal.simulator.profiles.kernel_rates.attention import select_fallback_kernel  # noqa: E402

pytestmark = pytest.mark.mock_gpu

GIB = 2**30


def run_on_mock(code, *options):
    command = [sys.executable, "-m", "rehearsal.calibration.mock_gpu", *options, sys.executable]
    process = subprocess.run([*command, "-c", code], capture_output=True, text=True, check=False)
    assert process.returncode == 0, process.stderr
    return process.stdout.strip()


@pytest.fixture
def gpu():
    device = Cuda()
    device.set_device(0)
    device.empty_cache()
    return device


def test_gpu_is_the_h100_of_the_catalogue_under_a_name_that_marks_it(gpu):
    h100 = load_device("h100")
    assert (gpu.total_memory(), gpu.num_sms()) == (h100.memory, h100.num_units)
    assert (gpu.is_mock(), gpu.has_fp8(), gpu.supported_dtypes()[0]) == (True, True, "bf16")
    assert {"torch", "cuda", "cudnn", "nccl"} == gpu.versions().keys()


def test_local_rank_beyond_the_visible_gpus_wraps_around(gpu):
    first_uuid = gpu.uuid()
    gpu.set_device(gpu.device_count() + 2)
    assert torch.cuda.current_device() == 2
    assert gpu.uuid() != first_uuid


def test_freed_tensor_stays_in_the_peaks_and_in_the_cache(gpu):
    gpu.reset_peak_memory()
    allocated, free, overhead = gpu.peak_memory(), gpu.free_memory(), gpu.memory_overhead()

    torch.empty(40 * GIB, dtype=torch.uint8, device="cuda")

    assert gpu.peak_memory() == allocated + 40 * GIB
    assert gpu.peak_reserved_memory() >= gpu.peak_memory()
    assert torch.cuda.mem_get_info()[0] == free - 40 * GIB
    assert (gpu.memory_overhead(), gpu.free_memory()) == (overhead, free)


def test_tensor_beyond_the_capacity_is_oom(gpu):
    with pytest.raises(torch.OutOfMemoryError):
        torch.empty(int(gpu.free_memory()) + GIB, dtype=torch.uint8, device="cuda")


@pytest.mark.parametrize(
    ("module", "shape"),
    [
        (torch.nn.Conv2d(8, 8, 3), (2, 8, 8, 8)),
        (torch.nn.BatchNorm2d(8), (2, 8, 8, 8)),
        (torch.nn.LSTM(8, 8, num_layers=2, dropout=0.1), (4, 2, 8)),
    ],
)
def test_cudnn_takes_no_workspace(gpu, module, shape):
    gpu.reset_peak_memory()
    allocated = gpu.peak_memory()

    module.cuda()(torch.ones(shape, device="cuda"))[0].sum().backward()

    assert gpu.peak_memory() - allocated < 2**20


def test_calibration_times_all_kernels_in_smaller_rounds_on_a_smaller_gpu(gpu, monkeypatch):
    def sweep():
        kernels = KernelSweep(timer=BenchmarkTimer("cuda", repetitions=1), log=str)
        kernels.benchmark_model({"family": "mlp", "widths": [4096] * 6}, 2**16)
        return sorted((each.function, each.point.dims) for each in kernels.measurements)

    expected = sweep()
    capacity = 0.7 * torch.cuda.memory_reserved()
    monkeypatch.setattr(Cuda, "total_memory", lambda _: capacity)
    gpu.empty_cache()
    torch.cuda.set_per_process_memory_fraction(capacity / torch.cuda.mem_get_info()[1])
    try:
        assert sweep() == expected
    finally:
        torch.cuda.set_per_process_memory_fraction(1.0)


def test_ada_gpu_runs_the_kernels_that_torch_compiled_for_ampere():
    code = "import torch; print(len(torch.ones(2**16, device='cuda').sort().values))"
    assert run_on_mock(code, "--device", "rtx-4090") == str(2**16)


def test_older_gpu_has_no_bf16_and_expandable_segments_are_returned(monkeypatch):
    monkeypatch.setenv("PYTORCH_CUDA_ALLOC_CONF", "expandable_segments:True")
    code = (
        "import torch; from rehearsal.calibration.devices import Cuda; gpu = Cuda()\n"
        "free = gpu.free_memory(); torch.empty(2**30, dtype=torch.uint8, device='cuda')\n"
        "print(torch.cuda.memory_snapshot()[0]['is_expandable'], gpu.free_memory() == free)\n"
        "print(gpu.device_count(), gpu.supported_dtypes(), gpu.has_fp8())"
    )
    output = run_on_mock(code, "--device", "t4", "--gpus", "2")
    assert output.splitlines() == ["True True", "2 ('fp16', 'fp32') False"]


def test_measured_time_excludes_the_delay_and_the_alignment(gpu):
    launch = torch.zeros(1, device="cuda").neg_
    one = gpu.measure_time(launch, delay=1e-3, align=launch)
    assert gpu.measure_time(lambda: [launch() for _ in range(3)]) == pytest.approx(
        3 * one, rel=0.01
    )


@pytest.mark.parametrize(
    ("dtype", "head_dim", "kernel"),
    [
        (torch.bfloat16, 128, "cudnn"),
        (torch.bfloat16, 160, "flash"),
        (torch.float32, 64, "efficient"),
    ],
)
def test_attention_runs_the_kernel_that_torch_selects(gpu, dtype, head_dim, kernel):
    qkv = tuple(torch.empty(2, 3, n, head_dim, dtype=dtype, device="cuda") for n in (70, 90, 90))
    options = {"is_causal": False, "scale": 0.5}
    with FlopCounterMode(display=False) as counter:
        result = gpu.attention(qkv, **options)
        gradients = gpu.attention_backward(result.output, qkv, result, **options)
    assert {str(operator) for operator in counter.get_flop_counts()["Global"]} == {
        f"aten._scaled_dot_product_{kernel}_attention{suffix}" for suffix in ("", "_backward")
    }
    assert (result.output.shape, result.lse.shape) == ((2, 3, 70, head_dim), (2, 3, 70))
    assert [gradient.shape for gradient in gradients] == [tensor.shape for tensor in qkv]


def test_attention_kernel_is_named_as_in_a_plan(gpu):
    queries = torch.empty(1, 2, 64, 128, device="cuda")
    assert gpu.attention_kernel(queries.bfloat16(), queries.bfloat16()) == "cudnn"
    assert gpu.attention_kernel(queries, queries) == "sdpa"


def test_graph_replays_a_step_without_calling_it(gpu):
    tensor, calls = torch.zeros(1, device="cuda"), []
    replay = gpu.capture_graph(lambda: calls.append(tensor.neg_()))
    num_calls = len(calls)
    replay()
    assert len(calls) == num_calls
    assert gpu.has_graphs()


def test_function_runs_on_a_side_stream(gpu):
    tensor, streams = torch.zeros(1, device="cuda"), []
    future = gpu.run_on_side_stream(lambda: streams.append(gpu.current_stream()), tensor)
    assert future.wait() is tensor
    assert streams != [gpu.current_stream()]


@pytest.mark.skipif(
    (torch.backends.cudnn.version() or 0) < 92300, reason="cuDNN takes heads of 256 since 9.23"
)
@pytest.mark.parametrize("prefers_cudnn", [True, False])
def test_sdpa_selects_the_predicted_kernel_for_every_head_size(gpu, prefers_cudnn):
    names = {"cudnn": "CUDNN", "flash-2": "FLASH", "efficient": "EFFICIENT"}
    if not prefers_cudnn:
        del names["cudnn"]
    backends = {name: getattr(SDPBackend, f"{word}_ATTENTION") for name, word in names.items()}
    first = next(iter(names))
    h100 = load_device("h100")
    sizes = (64, 96, 128, 160, 192, 256, 512)
    for head_dim, v_head_dim, has_mask in product(sizes, sizes, (False, True)):
        call = AttentionCall(head_dim, v_head_dim, has_mask)
        kernel = select_fallback_kernel(h100, first, call, is_plain_sdpa=True) or first
        if has_mask and kernel == "flash-2":  # `attention_masked` has the speed of this fallback
            kernel = "efficient"
        options = {"device": "cuda", "dtype": torch.bfloat16, "requires_grad": True}
        queries = torch.empty(1, 2, 256, head_dim, **options)
        values = torch.empty(1, 2, 256, v_head_dim, **options)
        mask = torch.empty(256, 256, device="cuda", dtype=torch.bool) if has_mask else None
        with sdpa_kernel(list(backends.values())):
            choice = torch._fused_sdp_choice(queries, queries, values, mask, 0.0, not has_mask)
        assert SDPBackend(choice) == backends[kernel], call
