"""A small model of every family has gradients everywhere and overfits one batch."""

import pytest

torch = pytest.importorskip("torch")

from rehearsal.calibration.backend.models import build_module, get_loss_function, make_random_batch  # noqa: E402
from rehearsal.models.catalogue import create_model  # noqa: E402
from rehearsal.models.convolutional import lenet5, unet  # noqa: E402
from rehearsal.models.convolutional.elementwise_ops import FeatureMapShape  # noqa: E402
from rehearsal.models.non_transformers.autoencoder import AutoencoderStack, build_locally_connected  # noqa: E402
from rehearsal.models.non_transformers.dlrm import DlrmShape, build_dlrm  # noqa: E402
from rehearsal.models.non_transformers.lstm import LstmShape, build_lstm  # noqa: E402
from rehearsal.models.operators import Window  # noqa: E402

SMALL_TRANSFORMER = {"layers": 1, "hidden": 16, "heads": 4, "sequence_length": 8, "vocabulary": 16}
SMALL_STACK = AutoencoderStack(4, Window(5), Window(3))
MODELS = {
    "mlp": lambda: create_model("mlp", {"widths": [8, 16, 4]}),
    "binary classifier": lambda: create_model("mlp", {"widths": [8, 1]}),
    "gpt": lambda: create_model("gpt", SMALL_TRANSFORMER),
    "bert": lambda: create_model("bert", SMALL_TRANSFORMER),
    "llama": lambda: create_model("llama", SMALL_TRANSFORMER | {"feed_forward": 24}),
    "experts": lambda: create_model(
        "llama", SMALL_TRANSFORMER | {"feed_forward": 24, "experts": 4, "top_k": 2}
    ),
    "lenet": lenet5,
    "alexnet": lambda: create_model("alexnet", {"image": 64, "thinning": 16}),
    "vgg": lambda: create_model("vgg11", {"image": 32, "thinning": 16}),
    "resnet": lambda: create_model("resnet18", {"image": 64, "thinning": 16}),
    "bottlenecks": lambda: create_model("resnet50", {"image": 64, "thinning": 16}),
    "unet": lambda: unet(1, 2),
    "lstm": lambda: build_lstm("small", LstmShape(2, 16, 8, 16)),
    "lstm of a whole sequence": lambda: build_lstm(
        "small", LstmShape(2, 16, 8, 16, embedding_dim=8, num_classes=3)
    ),
    "recommendation": lambda: build_dlrm("small", DlrmShape((10, 20), (4, 8, 8), (16, 1), 2)),
    "locally connected": lambda: build_locally_connected(
        "small", FeatureMapShape(3, 20, 20), (SMALL_STACK, SMALL_STACK)
    ),
}


@pytest.mark.parametrize("name", MODELS)
def test_small_model_reduces_the_loss_on_one_batch(name):
    model = MODELS[name]()
    network = build_module(model)
    inputs, targets = make_random_batch(model, 4)
    inputs = inputs if isinstance(inputs, tuple) else (inputs,)
    optimizer = torch.optim.Adam(network.parameters(), lr=0.01)
    losses = []
    for _ in range(8):
        loss_value = get_loss_function(model)(network(*inputs), targets)
        optimizer.zero_grad()
        loss_value.backward()
        optimizer.step()
        losses.append(loss_value.item())
    names_without_grad = [key for key, p in network.named_parameters() if p.grad is None]
    assert names_without_grad == []
    assert losses[-1] < losses[0]
