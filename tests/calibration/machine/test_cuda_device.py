"""What can be said of the `Cuda` device without a CUDA build; `make test-cuda` runs the rest."""

import inspect
from pathlib import Path

import pytest

torch = pytest.importorskip("torch")

from rehearsal.calibration import devices  # noqa: E402
from rehearsal.calibration.devices import Cuda, Device  # noqa: E402
from rehearsal.calibration.mock_gpu.__main__ import main as run_on_mock  # noqa: E402


def test_only_the_devices_module_uses_torch_cuda():
    root = Path(devices.__file__).parent
    for folder in ("backend", "machine", "one_rank"):
        for path in (root / folder).rglob("*.py"):
            is_stub = "library_validation" in path.parts  # these hide CUDA from other libraries
            is_private_name = "private_api" in path.parts
            assert is_stub or is_private_name or "torch.cuda" not in path.read_text(), path


def test_cuda_overrides_every_method_of_the_cpu():
    methods = {name for name, member in vars(Device).items() if inspect.isfunction(member)}
    assert methods - set(vars(Cuda)) == {"is_mock"}  # which goes by the name


@pytest.mark.parametrize("enabled", [False, True])
def test_tf32_applies_to_gemms_and_convolutions_and_is_restored(enabled):
    def tf32_flags():
        return torch.backends.cuda.matmul.allow_tf32, torch.backends.cudnn.allow_tf32

    before = tf32_flags()
    with Cuda().tf32(enabled=enabled):
        assert tf32_flags() == (enabled, enabled)
    assert tf32_flags() == before


def test_mock_gpu_asks_for_a_cuda_build_of_torch(capsys, monkeypatch, tmp_path):
    # A CPU build brings no packages of NVIDIA's.
    monkeypatch.setattr("rehearsal.calibration.mock_gpu.build._locate_packages", lambda: tmp_path)
    assert run_on_mock(["true"]) == 2
    assert "needs torch for CUDA 13 on Linux: pip install" in capsys.readouterr().err


@pytest.mark.parametrize(("device", "message"), [("mi300x", "hopper"), ("h1000", "h100")])
def test_mock_gpu_rejects_a_device_that_it_cannot_stand_for(capsys, device, message):
    assert run_on_mock(["--device", device, "true"]) == 2
    assert message in capsys.readouterr().err
