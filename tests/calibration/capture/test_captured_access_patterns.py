"""The calls of a traced module get the access patterns of PyTorch's GPU kernels."""

import pytest

torch = pytest.importorskip("torch")

from torch import nn  # noqa: E402

from rehearsal import capture  # noqa: E402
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
        (lambda x: nn.functional.layer_norm(x, [8]), {"layer-norm": ELEMENTS}),
    ],
)
def test_forward_passes_of_a_traced_function(tmp_path, function, expected):
    text = capture(build_with_function(function)).save(tmp_path / "model.json").read_text()
    model, shard = load_captured_model(text, "model", "bf16", None), ShardSpec(samples=3)
    operators = (op for layer in model.layers if layer.role == "block" for op in layer.operators)
    passes = [each for op in operators for kernel in op.forward(shard) for each in kernel.passes]
    assert {each.pattern: each.elements for each in passes} == expected
