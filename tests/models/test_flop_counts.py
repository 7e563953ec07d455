"""FLOP of the forward and backward pass, by formula and by torch's counter."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal.models.catalogue import create_model, model_names
from rehearsal.models.kernel_work import ShardSpec
from rehearsal.models.operators import Convolution, Linear

# torch.utils.flop_counter (torch 2.13) on torchvision 0.28, training mode, one image:
# multiply-adds of the forward pass, FLOP of the backward pass of the summed outputs.
TORCH_FLOP_COUNTS = {
    "alexnet": (714_188_480, 2_716_200_320),
    "vgg11": (7_609_090_048, 30_262_951_936),
    "vgg16": (15_470_264_320, 61_707_649_024),
    "vgg19": (19_632_062_464, 78_354_841_600),
    "resnet18": (1_814_073_344, 7_020_265_472),
    "resnet34": (3_663_761_408, 14_419_017_728),
    "resnet50": (4_089_184_256, 16_120_709_120),
    "resnet101": (7_801_405_440, 30_969_593_856),
    "resnet152": (11_513_626_624, 45_818_478_592),
    "inception-v3": (5_718_899_296, 22_837_233_856),
    "inception-v3-no-aux": (5_713_216_096, 22_814_501_056),
}


def layer_kernels(layer, shard, direction):
    """Return the kernels of one pass of a layer: F, I, W or B (I and W)."""
    kernels = []
    for operator in layer.operators:
        if direction == "F":
            kernels += operator.forward(shard)
        if direction in {"I", "B"}:
            kernels += operator.backward_input(shard)
        if direction in {"W", "B"}:
            kernels += operator.backward_weight(shard)
    return kernels


@pytest.mark.parametrize(("name", "counts"), TORCH_FLOP_COUNTS.items())
def test_cnn_flop_equal_torch_flop_counter(name, counts):
    multiply_adds, backward_flop = counts
    model = create_model(name)
    assert 2 * multiply_adds == model.forward_flop()
    assert backward_flop == model.backward_flop()


def test_alexnet_forward_flop_match_a_manual_count():
    # output pixels x output channels x input channels x filter
    conv_macs = (
        55**2 * 64 * 3 * 11**2
        + 27**2 * 192 * 64 * 5**2
        + 13**2 * 384 * 192 * 3**2
        + 13**2 * 256 * 384 * 3**2
        + 13**2 * 256 * 256 * 3**2
    )
    linear_macs = 256 * 6**2 * 4096 + 4096**2 + 4096 * 1000
    assert 2 * (conv_macs + linear_macs) == create_model("alexnet").forward_flop()


def test_vgg16_forward_flop_match_a_manual_count():
    conv_macs, in_channels = 0, 3
    groups = ((2, 64, 224), (2, 128, 112), (3, 256, 56), (3, 512, 28), (3, 512, 14))
    for num_convs, channels, size in groups:
        for _ in range(num_convs):
            conv_macs += size**2 * channels * in_channels * 3**2
            in_channels = channels
    linear_macs = 512 * 7**2 * 4096 + 4096**2 + 4096 * 1000
    assert 2 * (conv_macs + linear_macs) == create_model("vgg16").forward_flop()


def test_resnet50_forward_flop_match_a_manual_count():
    total, in_channels, input_size = 112**2 * 64 * 3 * 7**2, 64, 56
    for num_blocks, width, size in ((3, 64, 56), (4, 128, 28), (6, 256, 14), (3, 512, 7)):
        for block in range(num_blocks):
            # The stride is on the 3x3, so the first 1x1 runs at the input size.
            conv1_size = size if block else input_size
            total += conv1_size**2 * in_channels * width
            total += size**2 * (9 * width**2 + 4 * width**2)
            if block == 0:
                total += size**2 * in_channels * 4 * width
            in_channels = 4 * width
        input_size = size
    assert 2 * (total + 2048 * 1000) == create_model("resnet50").forward_flop()


@pytest.mark.parametrize(
    "name", [n for n in model_names() if n.startswith(("gpt", "mega")) and "oss" not in n]
)
def test_gpt_flop_equal_korthikantis_formula(name):
    model = create_model(name)
    s, num_blocks = model.tokens_per_sample, model.num_blocks
    h = model.layers[1].output_elements // s
    v = model.layers[0].operators[0].num_embeddings
    # 72 L s h^2 (1 + s / (6 h) + V / (12 h L)), arXiv:2205.05198, equation 7, B = 1
    expected = 72 * num_blocks * s * h**2 + 12 * num_blocks * s**2 * h + 6 * s * h * v
    assert expected == model.forward_flop() + model.backward_flop()


@pytest.mark.parametrize("name", model_names())
def test_backward_flop_are_twice_forward_minus_the_first_input_gradient(name):
    model = create_model(name)
    skipped_flop = sum(
        kernel.flop
        for layer in model.layers
        for operator in layer.operators
        if not getattr(operator, "needs_input_gradient", True)
        for kernel in operator.forward(ShardSpec(samples=1))
    )
    assert 2 * model.forward_flop() - skipped_flop == model.backward_flop()


@pytest.mark.parametrize("name", model_names())
def test_dgrad_and_wgrad_each_have_the_forward_flop(name):
    shard = ShardSpec(samples=3)
    for layer in {id(layer): layer for layer in create_model(name).layers}.values():
        for operator in layer.operators:
            if not isinstance(operator, Linear | Convolution):
                continue
            forward_gemm, *bias_add = operator.forward(shard)
            wgrad_gemm, *bias_reduction = operator.backward_weight(shard)
            dgrad_gemms = operator.backward_input(shard)
            assert forward_gemm.flop == wgrad_gemm.flop
            assert all(kernel.flop == 0 for kernel in (*bias_add, *bias_reduction))
            expected = [forward_gemm.flop] if operator.needs_input_gradient else []
            assert expected == [kernel.flop for kernel in dgrad_gemms]


@pytest.mark.parametrize(
    "name", ["alexnet", "vgg16", "resnet50", "inception-v3", "gpt2", "bert-base"]
)
@given(batch=st.integers(1, 512))
@settings(derandomize=True, deadline=None, max_examples=10)
def test_flop_are_proportional_to_batch_size(name, batch):
    model = create_model(name)
    for direction in ("F", "B"):
        total = sum(
            kernel.flop
            for layer in model.layers
            for kernel in layer_kernels(layer, ShardSpec(samples=batch), direction)
        )
        sample_flop = model.forward_flop() if direction == "F" else model.backward_flop()
        assert batch * sample_flop == total


def test_backward_consists_of_dgrad_and_wgrad_kernels():
    shard = ShardSpec(samples=2)
    for layer in create_model("resnet18").layers:
        backward_kernels = layer_kernels(layer, shard, "B")
        assert len(backward_kernels) == len(layer_kernels(layer, shard, "I")) + len(
            layer_kernels(layer, shard, "W")
        )
