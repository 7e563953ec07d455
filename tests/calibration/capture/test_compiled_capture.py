"""A compiled capture saves the tensors that PyTorch's min-cut partitioner saves."""

import pytest

torch = pytest.importorskip("torch")
pytest.importorskip("transformers")

from rehearsal import capture  # noqa: E402
from rehearsal.models.captured.loader import load_captured_model  # noqa: E402
from rehearsal.models.kernel_work import ShardSpec  # noqa: E402
from tests.calibration.capture.modules import llama  # noqa: E402

# torch.compile imports a module of its own that warns.
pytestmark = pytest.mark.filterwarnings("ignore:.*script_method")


def test_saved_activations_match_those_of_torch_compile():
    text = capture(llama, device="cpu", precisions=["bf16"]).text
    model = load_captured_model(text, "llama", "bf16", None, ("embedding", "block", "head"))
    module, inputs = llama(8)
    compiled = torch.compile(module.bfloat16(), backend="aot_eager_decomp_partition")
    weights = {parameter.untyped_storage().data_ptr() for parameter in module.parameters()}
    storages = {}

    def record(tensor):
        storages[tensor.untyped_storage().data_ptr()] = tensor.untyped_storage()
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(record, lambda tensor: tensor):
        compiled(**inputs)

    measured = sum(storages[address].nbytes() for address in storages.keys() - weights)
    operators = (operator for layer in model.layers for operator in layer.operators)
    predicted = sum(operator.saved_bytes(ShardSpec(samples=8)) for operator in operators)
    assert predicted == pytest.approx(measured, rel=0.05)
