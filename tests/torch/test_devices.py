"""The CUDA device's calls, bound to the signatures of the installed torch.

This shows that the calls exist, accept their arguments and come in the right order. It
does not show that they work on a GPU.
"""

import inspect
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest

torch = pytest.importorskip("torch")

from rehearsal.calibration import devices  # noqa: E402
from rehearsal.calibration.devices import Cuda, Device, device_of  # noqa: E402

PROPERTIES = SimpleNamespace(total_memory=80e9, L2_cache_size=50e6, uuid="GPU-1")
RESULTS = {
    "device_count": 4,
    "max_memory_allocated": 3,
    "max_memory_reserved": 5,
    "memory_reserved": 30,
    "mem_get_info": (60, 100),
    "get_device_properties": PROPERTIES,
    "get_device_capability": (9, 0),
    "get_device_name": "H100",
    "Event.elapsed_time": 250.0,
    "nccl.version": (2, 30, 7),
    "stream": nullcontext(),
    "graph": nullcontext(),
}


class Checked:
    """Stands in for part of `torch.cuda`; rejects what the real one would not bind."""

    def __init__(self, real, calls, path="", *, is_instance=False):
        self._real, self._calls, self._path = real, calls, path
        self._is_instance = is_instance

    def __getattr__(self, name):
        path = f"{self._path}.{name}".lstrip(".")
        real = getattr(self._real, name)
        return Checked(real, self._calls, path, is_instance=self._is_instance)

    def __call__(self, *args, **kwargs):
        own = (self,) if self._is_instance else ()
        inspect.signature(self._real).bind(*own, *args, **kwargs)
        self._calls.append((self._path, *args))
        if self._path == "current_stream":
            return Checked(self._real.__globals__["Stream"], [], is_instance=True)
        if inspect.isclass(self._real) and self._path not in RESULTS:
            return Checked(self._real, self._calls, self._path, is_instance=True)
        return RESULTS.get(self._path)


@pytest.fixture
def calls(monkeypatch):
    made = []
    checked = SimpleNamespace(**vars(torch) | {"cuda": Checked(torch.cuda, made)})
    monkeypatch.setattr(devices, "torch", checked)
    return made


def test_the_stand_in_rejects_wrong_calls(calls):
    with pytest.raises(TypeError):
        devices.torch.cuda.Event(timing=True)
    with pytest.raises(AttributeError):
        devices.torch.cuda.peak_memory()


def test_no_other_module_of_the_backend_calls_torch_cuda():
    root = Path(devices.__file__).parent
    for folder in ("machine", "modules", "torch_engine"):
        for path in (root / folder).rglob("*.py"):
            assert "torch.cuda" not in path.read_text(), path


def test_every_method_of_cuda_binds_to_torch(calls):
    arguments = {"select": (0,), "timed": (list,), "captured": (list,)}
    methods = [name for name, f in vars(Device).items() if inspect.isfunction(f)]
    assert set(methods) <= set(vars(Cuda))
    tested_below = {"tf32", "attention", "attention_backward", "in_background"}
    for name in {*methods, "uuid", "free_memory"} - tested_below:
        before = len(calls)
        getattr(Cuda(), name)(*arguments.get(name, ()))
        assert len(calls) > before, name


def test_device_properties_exist_in_torchs_type_stubs():
    stubs = (Path(torch.__file__).parent / "_C" / "__init__.pyi").read_text()
    declared = stubs.partition("class _CudaDeviceProperties")[2].partition("\n\n")[0]
    assert all(f"    {name}:" in declared for name in vars(PROPERTIES))


def test_a_step_is_timed_by_events_after_all_streams_have_finished(calls):
    took = Cuda().timed(lambda: calls.append(("work",)))
    assert took == pytest.approx(0.25)
    order = "synchronize Event.record work synchronize Event.record synchronize"
    assert [call[0] for call in calls[2:-1]] == order.split()


def test_a_kernel_is_timed_behind_a_delay_without_the_host(calls):
    Cuda().timed(lambda: calls.append(("work",)), delay=1e-3)
    order = "synchronize _sleep Event.record work Event.record synchronize"
    assert [call[0] for call in calls[2:-1]] == order.split()


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32])
def test_attention_kernels_accept_their_arguments(calls, dtype):
    """Torch's meta kernels check the schemas: FlashAttention's, and the fp32 one's."""
    heads = tuple(torch.empty(2, 3, tokens, 8, dtype=dtype, device="meta") for tokens in (5, 7, 7))
    settings = {"is_causal": False, "scale": 0.5}
    attended = Cuda().attention(heads, **settings)
    assert (attended.output.shape, attended.lse.shape) == ((2, 3, 5, 8), (2, 3, 5))
    gradients = Cuda().attention_backward(attended.output, heads, attended, **settings)
    assert [each.shape for each in gradients] == [each.shape for each in heads]


def test_background_work_follows_the_current_stream(calls, monkeypatch):
    def future(**options):
        inspect.signature(torch.futures.Future.__init__).bind(None, **options)
        return torch.futures.Future()

    monkeypatch.setattr(devices, "Future", future)
    tensor = SimpleNamespace(device="cuda:0", record_stream=lambda _: None)
    assert Cuda().in_background(lambda: calls.append(("work",)), tensor).wait() is tensor
    order = "Stream current_stream Stream.wait_stream stream work"
    assert [call[0] for call in calls] == order.split()


def test_values_of_a_gpu(calls):
    gpu = device_of("cuda")
    gpu.select(6)
    assert calls[-1] == ("set_device", 2)
    assert (gpu.peak_memory(), gpu.memory_overhead()) == (3, 10)
    assert gpu.versions()["nccl"] == "2.30.7"


@pytest.mark.parametrize("enabled", [False, True])
def test_tf32_applies_to_gemms_and_convolutions_and_is_restored(enabled):
    def flags():
        return torch.backends.cuda.matmul.allow_tf32, torch.backends.cudnn.allow_tf32

    before = flags()
    with Cuda().tf32(enabled=enabled):
        assert flags() == (enabled, enabled)
    assert flags() == before
