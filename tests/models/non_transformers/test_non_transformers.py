"""Exact parameters, FLOP and saved bytes of the non-transformer models."""

from itertools import pairwise

import pytest

from rehearsal.models.built_in.non_transformer_catalogue import NON_TRANSFORMERS
from rehearsal.models.catalogue import create_model, model_names
from rehearsal.models.kernel_work import ShardSpec
from rehearsal.models.non_transformers.autoencoder import COATES_MODELS
from rehearsal.models.non_transformers.lstm import LstmShape, apply_lstm_kernels, build_lstm
from rehearsal.models.operators import Convolution, Lstm

# Parameters, multiply-adds of the forward pass and FLOP of the backward pass of one
# sample by torch.utils.flop_counter, torch 2.13: torchvision 0.28, the code of
# kakaobrain/torchgpipe 0.0.7, torch.nn.LSTM with a state that wants a gradient, and
# for the others a torch.nn.Sequential of the same dimensions.
TORCH_COUNTS = {
    "overfeat-fast": (145_920_872, 2_801_403_904, 10_987_048_960),
    "googlenet": (13_004_888, 1_506_748_416, 5_790_965_760),
    "googlenet-no-aux": (6_624_904, 1_498_376_192, 5_757_476_864),
    "unet-5-64": (232_687_328, 48_987_242_496, 195_821_568_000),
    "unet-6-72": (362_157_516, 74_459_824_128, 297_695_969_280),
    "unet-11-128": (2_213_834_176, 432_277_291_008, 1_728_854_360_064),
    "unet-24-128": (4_993_859_008, 944_603_136_000, 3_778_157_740_032),
    "unet-24-160": (7_802_903_600, 1_475_901_849_600, 5_903_288_893_440),
    "unet-48-160": (15_822_206_000, 2_953_764_864_000, 11_814_740_951_040),
    "amoebanet-d-18-128": (31_694_440, 3_798_966_272, 15_174_189_056),
    "amoebanet-d-18-208": (81_505_540, 10_018_557_952, 40_039_008_256),
    "amoebanet-d-18-256": (122_470_120, 15_170_093_056, 60_637_020_160),
    "amoebanet-d-18-416": (319_024_120, 40_032_352_256, 160_058_961_920),
    "amoebanet-d-18-544": (542_734_840, 68_440_840_192, 273_671_237_632),
    "amoebanet-d-36-544": (1_055_832_376, 125_864_261_632, 503_364_923_392),
    "amoebanet-d-72-512": (1_844_858_344, 213_228_093_440, 852_825_669_632),
    "lstm-ptb-medium": (19_780_400, 464_100_000, 1_856_400_000),
    "lstm-ptb-large": (66_034_000, 1_785_000_000, 7_140_000_000),
    "lstm-imdb-256": (4_762_114, 91_750_912, 367_003_648),
    "lstm-imdb-512": (7_257_090, 340_788_224, 1_363_152_896),
    "lstm-imdb-1280": (24_179_202, 2_031_618_560, 8_126_474_240),
    "dlrm-criteo-frequent": (4_189_138_561, 2_458_496, 9_820_672),
    "dlrm-criteo-kaggle": (540_677_217, 486_032, 1_930_816),
    "dlrm-criteo-terabyte": (26_137_996_161, 2_458_496, 9_820_672),
}

# As above, from torchvision; the backward FLOP are those of torch's counter.
RESNEXT_COUNTS = {
    "resnext50-32x4d": (25_028_904, 4_230_479_872, 31_020_974_080),
    "resnext101-32x4d": (44_177_704, 7_969_996_800, 61_210_066_944),
    "resnext101-32x8d": (88_791_336, 16_414_015_488, 183_684_464_640),
    "resnext101-64x4d": (83_455_272, 15_460_270_080, 181_776_973_824),
}

# Parameters that torchgpipe's docs/benchmarks.rst prints.
TORCHGPIPE_PARAMETERS = {
    "unet-6-72": "362.2M",
    "unet-11-128": "2.21B",
    "unet-24-128": "4.99B",
    "unet-24-160": "7.80B",
    "unet-48-160": "15.82B",
    "amoebanet-d-18-208": "81.5M",
    "amoebanet-d-18-416": "319.0M",
    "amoebanet-d-18-544": "542.7M",
    "amoebanet-d-36-544": "1.06B",
    "amoebanet-d-72-512": "1.84B",
}

# Bytes of the distinct tensors that torch 2.13 saved for backward on a CPU, without weights, for
# two fp32 images. They include the norms' statistics, which are not modelled.
TORCH_SAVED_BYTES = {
    "unet-5-64": 923_947_776,
    "amoebanet-d-18-208": 579_858_676,
    "googlenet": 96_734_204,
    "googlenet-no-aux": 96_466_260,
    "inception-v3-no-aux": 196_644_780,
    "resnet50": 172_251_988,
    "resnext50-32x4d": 224_957_268,
}
MAX_NORM_STATISTICS_FRACTION = 0.0026  # of the saved bytes, in the worst model

COUNTED_ELSEWHERE = {"lenet-5", "le2012", "bn-inception", *COATES_MODELS}


@pytest.mark.parametrize(("name", "counts"), TORCH_COUNTS.items())
def test_parameter_and_flop_counts_match_pytorch(name, counts):
    parameters, multiply_adds, backward_flop = counts
    model = create_model(name)
    assert parameters == model.parameters
    assert 2 * multiply_adds == model.forward_flop()
    assert backward_flop == model.backward_flop()


@pytest.mark.parametrize(("name", "counts"), RESNEXT_COUNTS.items())
def test_resnext_flop_match_torchvision_except_for_grouped_weight_gradients(name, counts):
    parameters, multiply_adds, backward_flop = counts
    model = create_model(name)
    assert parameters == model.parameters
    assert 2 * multiply_adds == model.forward_flop()
    # torch's counter ignores `groups` in the weight gradient, and overcounts it.
    excess = sum(
        (operator.groups - 1) * kernel.flop
        for layer in model.layers
        for operator in layer.operators
        if isinstance(operator, Convolution)
        for kernel in operator.backward_weight(ShardSpec(1))
    )
    assert backward_flop == model.backward_flop() + excess


@pytest.mark.parametrize(("name", "printed"), TORCHGPIPE_PARAMETERS.items())
def test_parameter_counts_round_to_those_in_torchgpipe_docs(name, printed):
    count = create_model(name).parameters
    millions, billions = count / 1e6, count / 1e9
    rounded = f"{millions:.1f}M" if printed.endswith("M") else f"{billions:.2f}B"
    assert printed == rounded


@pytest.mark.parametrize(("name", "torch_bytes"), TORCH_SAVED_BYTES.items())
def test_saved_bytes_equal_torchs_except_for_norm_statistics(name, torch_bytes):
    shard = ShardSpec(samples=2, dtype_bytes=4)
    operators = [op for layer in create_model(name).layers for op in layer.operators]
    saved_bytes = sum(operator.saved_bytes(shard) for operator in operators)
    assert torch_bytes * (1 - MAX_NORM_STATISTICS_FRACTION) <= saved_bytes <= torch_bytes


def test_lenet_parameter_and_connection_counts_match_lecun_1998():
    model = create_model("lenet-5")
    # C1 156, S2 12, C3 1,516, S4 32, C5 48,120, F6 10,164: "only 60,000".
    assert [layer.parameters for layer in model.layers] == [156 + 12, 1516 + 32, 48_120, 10_164]
    # Connections of C1, C3, C5 and F6, without those of the biases. With the biases,
    # 5,880 and 2,000 of the poolings and 840 of the output they are 340,908.
    biases = 28**2 * 6 + 10**2 * 16 + 120 + 84
    multiply_adds = 122_304 + 151_600 + 48_120 + 10_164 - biases
    assert 2 * multiply_adds == model.forward_flop()
    assert multiply_adds + biases + 5880 + 2000 + 840 == 340_908


def test_large_ptb_lstm_parameter_count_matches_a_manual_count():
    vocabulary, hidden = 10_000, 1500
    # Both tables; two layers of four gates; two biases a layer and one at the end.
    tables = 2 * vocabulary * hidden + vocabulary
    layers = 2 * (4 * hidden * 2 * hidden + 2 * 4 * hidden)
    assert tables + layers == create_model("lstm-ptb-large").parameters


def test_lstm_runs_one_gemm_and_one_gate_kernel_per_step():
    lstm = Lstm("lstm", num_steps=35, input_size=96, hidden_size=64)
    input_gemm, *step_kernels = lstm.forward(ShardSpec(samples=20))
    # One GEMM for all inputs, then a GEMM of 20 rows and a gate kernel per step.
    assert input_gemm.rows == 35 * 20
    assert [kernel.rows for kernel in step_kernels] == [20, 0] * 35
    *step_kernels, input_gemm = lstm.backward_input(ShardSpec(samples=20))
    assert input_gemm.rows == 35 * 20
    assert [kernel.rows for kernel in step_kernels] == [0, 20] * 35


def test_cudnn_runs_stacked_lstm_layers_concurrently():
    # Three layers of 35 steps: 11 groups of three steps in each, and two steps alone.
    stack = apply_lstm_kernels(build_lstm("stack", LstmShape(3, 64, 35, 100)), None)
    lstm_operator = stack.layers[1].operators[0]
    _, *step_kernels = lstm_operator.forward(ShardSpec(samples=20))
    assert [kernel.batch for kernel in step_kernels] == [3, 0] * 11 + [1, 0] * 2
    # With three pipeline stages, each GPU has only one layer.
    assert apply_lstm_kernels(stack, None, 3).layers[1].operators[0].num_concurrent_layers == 1
    assert stack.forward_flop() == apply_lstm_kernels(stack, "library").forward_flop()


def test_unfused_lstm_cell_multiplies_input_and_state_together():
    fused, unfused = (
        apply_lstm_kernels(build_lstm("stack", LstmShape(2, 64, 35, 100)), backend)
        for backend in ("library", "eager")
    )
    kernels = unfused.layers[1].operators[0].forward(ShardSpec(samples=20))
    # One GEMM and thirteen pointwise kernels per step.
    assert sum(kernel.launches for kernel in kernels) == 35 * 14
    assert {kernel.inner for kernel in kernels} == {0, 2 * 64}
    assert fused.forward_flop() == unfused.forward_flop()
    assert fused.backward_flop() == unfused.backward_flop()


def test_dlrm_interaction_outputs_all_pairs_and_the_dense_vector():
    model = create_model("dlrm-criteo-kaggle")
    interaction = next(layer for layer in model.layers if layer.name == "interaction")
    assert interaction.output_elements == 27 * 26 // 2 + 16


def test_fused_dlrm_interaction_reads_the_vectors_once():
    unfused, fused = (
        create_model("dlrm-criteo-terabyte", overrides)
        for overrides in ({}, {"kernels": "library"})
    )
    assert unfused.forward_flop() == fused.forward_flop()
    assert unfused.backward_flop() == fused.backward_flop()
    shard, input_elements, output_elements = (
        ShardSpec(samples=3, dtype_bytes=2),
        27 * 128,
        351 + 128,
    )
    _, matmul, _ = next(layer.operators for layer in fused.layers if layer.name == "interaction")
    (forward,), (backward,) = matmul.forward(shard), matmul.backward_input(shard)
    assert forward.bytes_accessed == 3 * 2 * (input_elements + output_elements)
    assert backward.bytes_accessed == 3 * 2 * (2 * input_elements + output_elements + 128)


def test_bn_inception_parameter_count_matches_mxnet_apart_from_conv_biases():
    model = create_model("bn-inception")
    biases = sum(
        operator.channels_out
        for layer in model.layers
        for operator in layer.operators
        if isinstance(operator, Convolution)
    )
    assert model.parameters + biases == 11_295_240
    assert model.layers[-2].output_elements == 1024 * 7 * 7


def test_every_non_transformer_model_has_reference_parameter_and_flop_counts():
    convolutional = {"alexnet", "inception-v3", "inception-v3-no-aux"}
    convolutional |= {name for name in NON_TRANSFORMERS if name.startswith(("vgg", "resnet"))}
    assert set(NON_TRANSFORMERS) == {
        *TORCH_COUNTS,
        *RESNEXT_COUNTS,
        *COUNTED_ELSEWHERE,
        *convolutional,
    }
    assert set(NON_TRANSFORMERS) < set(model_names())


@pytest.mark.parametrize("name", ["alexnet", "vgg16", "resnet18", "resnet50"])
def test_default_image_size_and_channel_divisor_give_the_published_model(name):
    published = create_model(name)
    explicit = create_model(name, {"image": 224, "thinning": 1})
    assert published.parameters == explicit.parameters
    assert published.forward_flop() == explicit.forward_flop()


def test_alexnet_with_fewer_channels_has_the_manually_counted_parameters():
    # A 64 x 64 image is 15 x 15 after conv1, and 7, 3 and 1 after the poolings. Thinning by 16
    # gives 4, 12, 24, 16 and 16 channels, and 256 features.
    channels = (3, 4, 12, 24, 16, 16)
    kernel_sizes = (11, 5, 3, 3, 3)
    weights = sum(
        (fan_in * kernel**2 + 1) * fan_out
        for fan_in, fan_out, kernel in zip(channels, channels[1:], kernel_sizes, strict=False)
    )
    features = (16, 256, 256, 1000)
    weights += sum((fan_in + 1) * fan_out for fan_in, fan_out in pairwise(features))
    assert weights == create_model("alexnet", {"image": 64, "thinning": 16}).parameters
