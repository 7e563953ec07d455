"""Torch modules of published models have the predicted shapes, sizes and FLOPs."""

import pytest

torch = pytest.importorskip("torch")

from torch.utils.flop_counter import FlopCounterMode  # noqa: E402

from rehearsal.calibration.backend.models import build_module, get_loss_function, make_random_batch  # noqa: E402
from rehearsal.calibration.backend.models.registry import UnsupportedOperatorError  # noqa: E402
from rehearsal.models.catalogue import create_model  # noqa: E402
from rehearsal.models.kernel_work import ShardSpec  # noqa: E402
from rehearsal.models.operators import Convolution, Lstm  # noqa: E402
from rehearsal.models.parameter_shapes import operator_parameter_shapes  # noqa: E402

BATCH_SIZE = 2
NETWORKS = (
    "lenet-5",
    "alexnet",
    "vgg16",
    "overfeat-fast",
    "resnet18",
    "resnet50",
    "resnext50-32x4d",
    "googlenet-no-aux",
    "inception-v3-no-aux",
    "unet-5-64",
    "amoebanet-d-18-128",
    "le2012",
    "lstm-ptb-medium",
    "lstm-imdb-256",
    "dlrm-criteo-kaggle",
)
LARGE_MODELS = ("gpt3-175b", "llama3-8b", "mixtral-8x7b", "deepseek-v3", "bert-large")


def flop_counter_discrepancy(model):
    """Return the backward FLOPs that torch 2.13 counts beyond the simulator's.

    Torch counts the weight gradient of a convolution with g groups as a dense one, which is g times
    as much. Unlike cuDNN, autograd skips the gradient of an LSTM's first state.
    """
    flop = 0.0
    for layer in model.layers:
        for operator in layer.operators:
            if isinstance(operator, Convolution):
                kernels = operator.backward_weight(ShardSpec(samples=BATCH_SIZE))
                flop += (operator.groups - 1) * sum(kernel.flop for kernel in kernels)
            if isinstance(operator, Lstm):
                flop -= 2.0 * BATCH_SIZE * 4 * operator.hidden_size * operator.hidden_size
    return flop


@pytest.mark.parametrize("name", NETWORKS)
def test_published_model_matches_predicted_flops_and_output_sizes(name):
    model = create_model(name)
    network = build_module(model, device="meta")
    activations, targets = make_random_batch(model, BATCH_SIZE, device="meta")
    activations = activations if isinstance(activations, tuple) else (activations,)
    output_sizes, forward_flops = [], []
    for layer in network.layers:
        with FlopCounterMode(display=False) as counter:
            activations = layer(*activations)
        forward_flops.append(counter.get_total_flops())
        activations = activations if isinstance(activations, tuple) else (activations,)
        output_sizes.append(sum(tensor.numel() for tensor in activations))
    # The simulator's head outputs the loss, whereas the module outputs the logits.
    predicted_sizes = [BATCH_SIZE * layer.output_elements for layer in model.layers]
    assert predicted_sizes[:-1] == output_sizes[:-1]
    loss_value = get_loss_function(model)(activations[0], targets)
    with FlopCounterMode(display=False) as backward_counter:
        loss_value.backward()
    assert [BATCH_SIZE * layer.forward_flop() for layer in model.layers] == forward_flops
    expected = BATCH_SIZE * model.backward_flop() + flop_counter_discrepancy(model)
    assert expected == backward_counter.get_total_flops()


@pytest.mark.parametrize("name", [*NETWORKS, *LARGE_MODELS])
def test_published_model_matches_predicted_parameters(name):
    model = create_model(name)
    network = build_module(model, device="meta")
    seen_ids = set()
    for layer_spec, layer in zip(model.layers, network.layers, strict=True):
        new_parameters = [p for p in layer.parameters() if id(p) not in seen_ids]
        seen_ids |= {id(p) for p in new_parameters}
        assert layer_spec.parameters == sum(p.numel() for p in new_parameters)
        shapes = [tuple(p.shape) for p in new_parameters]
        tensors = (
            tensor for op in layer_spec.operators for tensor in operator_parameter_shapes(op)
        )
        assert [tensor.shape for tensor in tensors] == shapes


@pytest.mark.parametrize("name", ["googlenet", "inception-v3"])
def test_building_a_module_with_auxiliary_classifier_heads_is_rejected(name):
    message = rf"model {name} \(convolutional\): operator 'auxiliary join'"
    with pytest.raises(UnsupportedOperatorError, match=message):
        build_module(create_model(name), device="meta")


def test_building_an_moe_module_with_a_capacity_factor_other_than_1_is_rejected():
    overrides = {"layers": 1, "capacity_factor": 1.25}
    with pytest.raises(UnsupportedOperatorError, match=r"capacity_factor 1\.25 pads or drops"):
        build_module(create_model("mixtral-8x7b", overrides), device="meta")
