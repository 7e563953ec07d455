"""A compiled capture saves the tensors that PyTorch's min-cut partitioner saves."""

import pytest

torch = pytest.importorskip("torch")
pytest.importorskip("transformers")

from rehearsal import Plan, capture, simulate  # noqa: E402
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


def build_encoder(batch_size, sequence_length=16):
    layer = torch.nn.TransformerEncoderLayer(32, 4, 64, batch_first=True)
    inputs = torch.randn(batch_size, sequence_length, 32)
    return torch.nn.TransformerEncoder(layer, 3, enable_nested_tensor=False), (inputs,)


def test_a_model_with_nothing_before_its_blocks_can_be_compiled(tmp_path):
    capture(build_encoder, precisions=["bf16"]).save(tmp_path / "encoder.json")
    plan = Plan(model={"file": str(tmp_path / "encoder.json")}, global_=64, device="h100")
    assert simulate(plan.replace(kernels="compiled")).step_time_s < simulate(plan).step_time_s
