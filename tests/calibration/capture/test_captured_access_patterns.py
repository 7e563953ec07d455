"""The calls of a traced module get the access patterns of PyTorch's GPU kernels."""

import pytest

torch = pytest.importorskip("torch")

from torch import nn  # noqa: E402

from rehearsal import capture, simulate  # noqa: E402
from rehearsal.models.captured.loader import load_captured_model  # noqa: E402
from rehearsal.models.kernel_work import ShardSpec  # noqa: E402
from tests.calibration.capture.test_capture import build_with_function  # noqa: E402

ELEMENTS = 3 * 64 * 8


@pytest.mark.parametrize(
    ("function", "expected"),
    [
        (lambda x: x * x + 1, {}),
        (lambda x: x.mT * x.mT, {}),
        (lambda x: x.mT.contiguous(), {"strided": ELEMENTS}),
        (lambda x: x[..., :4] * x[..., 4:], {"strided": ELEMENTS / 2}),
        (lambda x: x.float().to(x.dtype), {"strided": ELEMENTS}),
        (lambda x: x - x.amax(-1, keepdim=True), {"strided": ELEMENTS, "reduction": ELEMENTS}),
        (nn.functional.gelu, {"activation": ELEMENTS}),
        (lambda x: nn.functional.layer_norm(x, [8]), {"layer-norm": 3 * 64 * 512}),  # padded rows
    ],
)
def test_forward_passes_of_a_traced_function(tmp_path, function, expected):
    text = capture(build_with_function(function)).save(tmp_path / "model.json").read_text()
    model, shard = load_captured_model(text, "model", "bf16", None), ShardSpec(samples=3)
    operators = (op for layer in model.layers if layer.role == "block" for op in layer.operators)
    passes = [each for op in operators for kernel in op.forward(shard) for each in kernel.passes]
    assert {each.pattern: each.elements for each in passes} == expected


@pytest.mark.parametrize("memory_format", [torch.contiguous_format, torch.channels_last])
def test_module_is_predicted_in_the_layout_that_its_convolutions_really_have(
    tmp_path, memory_format
):
    def build(batch):
        layers = nn.Conv2d(3, 16, 3), nn.BatchNorm2d(16), nn.Conv2d(16, 16, 3, groups=16)
        module = nn.Sequential(*layers).to(memory_format=memory_format)
        return module, torch.randn(batch, 3, 64, 64)

    module, images = build(2)
    is_channels_last = module(images).is_contiguous(memory_format=torch.channels_last)
    plan = {
        "model": {"file": str(capture(build).save(tmp_path / "model.json"))},
        "batch": {"global": 512, "micro": 512},
        "training": {"library": "ddp", "precision": "bf16"},
        "cluster": {"device": "h100", "gpus_per_node": 1},
    }

    times = {
        value: simulate(plan, overrides={"training.channels_last": value}).step_time_s
        for value in (False, True)
    }

    assert simulate(plan).step_time_s == times[is_channels_last]
    assert times[False] > 2 * times[True]
