"""Cost and selection of convolution algorithms."""

from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal.models.kernel_work import ShardSpec
from rehearsal.models.operators import Convolution
from rehearsal.simulator.algorithms.convolutions.algorithm_selection import (
    CONV_ESTIMATORS,
    LEGACY_CONV_LIBRARIES,
    conv_time,
    conv_workspace_bytes,
    select_conv_algorithm,
)
from rehearsal.simulator.api import simulate
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.step.job import build_job
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.simulator.profiles.profile_file import load_profile
from rehearsal.simulator.timing.kernel_times.device_rates import DeviceRates

DIRECTIONS = ("forward", "backward_input", "backward_weight")


def generic_rates(name, dtype="fp32"):
    gpu, profile = load_device(name), load_profile("generic")
    rate = gpu.peak[dtype]
    return DeviceRates(gpu, profile, rate, rate).convolution_rates


TITAN_X = generic_rates("titan-x-maxwell")


def conv(channels_in, channels_out, filter_size, input_size, *, stride=1, padding=None, groups=1):
    """Build a square convolution, by default with "same" padding."""
    padding = filter_size // 2 if padding is None else padding
    output_size = (input_size + 2 * padding - filter_size) // stride + 1
    return Convolution(
        "conv",
        channels_in,
        channels_out,
        kernel_size=(filter_size, filter_size),
        output_size=(output_size, output_size),
        input_elements=channels_in * input_size**2,
        groups=groups,
    )


def conv_kernels(operator, batch_size=32, dtype_bytes=4):
    shard = ShardSpec(batch_size, dtype_bytes=dtype_bytes)
    return [getattr(operator, name)(shard)[0] for name in DIRECTIONS]


def forward_estimate(operator, algorithm, batch_size=32, rates=TITAN_X):
    return select_conv_algorithm(conv_kernels(operator, batch_size)[0], rates, (algorithm,))


shapes = st.builds(
    conv,
    st.sampled_from([1, 3, 32, 64, 256]),
    st.sampled_from([1, 32, 96, 512]),
    st.sampled_from([1, 3, 5, 7, 11]),
    st.integers(11, 112),
    stride=st.integers(1, 2),
)


@given(shapes, st.integers(1, 128), st.sampled_from([2, 4]))
@settings(max_examples=60)
def test_selected_convolution_algorithm_is_never_slower_than_implicit_gemm(
    operator, batch_size, dtype_bytes
):
    for kernel in conv_kernels(operator, batch_size, dtype_bytes):
        best = select_conv_algorithm(kernel, TITAN_X)
        implicit_gemm = select_conv_algorithm(kernel, TITAN_X, ("implicit-gemm",))
        assert best.time <= implicit_gemm.time
        assert best.time == conv_time(kernel, TITAN_X)
        assert best.workspace == conv_workspace_bytes(kernel, TITAN_X)


def calibrated_rates(name, dtype):
    """Return a device's convolution rates under its own calibration profile."""
    gpu = load_device(name)
    device_rates = DeviceRates(gpu, load_profile(gpu.profile), *2 * (gpu.peak[dtype],))
    return device_rates.convolution_rates


DEVICE_CONV_RATES = [
    TITAN_X,
    calibrated_rates("p100-pcie-16gb", "fp32"),
    calibrated_rates("p100-pcie-16gb", "fp16"),
    calibrated_rates("v100-sxm2-16gb", "fp32"),
    calibrated_rates("v100-sxm2-16gb", "fp16"),
]


@given(
    st.sampled_from(DEVICE_CONV_RATES),
    shapes,
    st.lists(st.integers(1, 128), min_size=1, max_size=4),
)
@settings(max_examples=60)
def test_conv_times_for_an_array_of_batch_sizes_match_scalar_calls(rates, operator, batch_sizes):
    scalar = [
        [conv_time(conv_kernel, rates) for conv_kernel in conv_kernels(operator, batch_size)]
        for batch_size in batch_sizes
    ]
    vectorized = [
        np.broadcast_to(conv_time(kernel, rates), len(batch_sizes))
        for kernel in conv_kernels(operator, np.array(batch_sizes, dtype=float))
    ]
    assert pytest.approx(np.array(scalar)) == np.array(vectorized).T


def test_winograd_reduces_flop_by_2_25x_fused_and_4x_unfused():
    # If tiles cover the feature map exactly: 16 multiplies for 36, and 36 for 144.
    (kernel, _, _) = conv_kernels(conv(64, 64, 3, 64))
    fused, unfused = CONV_ESTIMATORS["winograd"](kernel, kernel.conv_shape, TITAN_X)
    assert (fused.variant, unfused.variant) == ("F(2x2, 3x3)", "F(4x4, 3x3)")
    assert kernel.flop / fused.flop == pytest.approx(36 / 16)
    assert kernel.flop / unfused.flop == pytest.approx(144 / 36)
    assert fused.workspace == 0 < unfused.workspace


def test_cudnn_5_0_has_only_fused_winograd_and_none_for_wgrad():
    algorithms = LEGACY_CONV_LIBRARIES["cudnn-5.0"]
    variants = {
        kernel.conv_shape.direction: (
            select_conv_algorithm(kernel, TITAN_X).variant,
            select_conv_algorithm(kernel, TITAN_X, algorithms).variant,
        )
        for kernel in conv_kernels(conv(128, 128, 3, 56))
    }
    wgrad_variants = variants.pop("weight")
    assert set(variants.values()) == {("F(4x4, 3x3)", "F(2x2, 3x3)")}
    assert wgrad_variants[0] == "F(4x4, 3x3)"
    assert "F(" not in wgrad_variants[1]


def test_algorithm_that_needs_over_4_gib_of_workspace_is_not_selected():
    """In VGG's second convolution, Winograd's transform quadruples the tensors."""
    operator = conv(64, 64, 3, 224)
    small_batch, large_batch = (
        select_conv_algorithm(conv_kernels(operator, batch_size)[2], TITAN_X)
        for batch_size in (32, 384)
    )
    assert (small_batch.variant, large_batch.algorithm) == ("F(4x4, 3x3)", "implicit-gemm")
    assert forward_estimate(operator, "winograd", 384).variant == "F(2x2, 3x3)"
    assert (
        select_conv_algorithm(conv_kernels(operator, 384)[2], TITAN_X, ["winograd"]).workspace
        > 2**32
    )


def test_fft_flop_follow_the_tile_formula():
    # Tiles of T x T have T (T / 2 + 1) complex products for (T - k + 1)² outputs.
    (kernel, _, _) = conv_kernels(conv(64, 64, 11, 54))
    best = select_conv_algorithm(kernel, TITAN_X, ("fft",))
    assert best.variant == "64x64"
    assert best.flop / kernel.flop == pytest.approx(4 * 64 * 33 / (54**2 * 11**2))


def test_workspace_sizes_match_hand_calculation():
    # F(4x4, 3x3) on 8 x 8 feature maps: 2 x 2 tiles of 36 points for each of 32 samples, with 256
    # input and 512 output channels, plus 36 points per filter.
    operator = conv(256, 512, 3, 8)
    expected = 4 * 36 * (32 * 4 * (256 + 512) + 256 * 512)
    assert expected == forward_estimate(operator, "winograd").workspace
    # im2col: 9 copies of one sample's inputs.
    assert forward_estimate(operator, "gemm").workspace == 4 * 9 * 256 * 8 * 8
    assert forward_estimate(operator, "implicit-gemm").workspace == 0


@pytest.mark.parametrize("algorithm", ["winograd", "fft"])
@pytest.mark.parametrize("operator", [conv(64, 64, 1, 28), conv(64, 64, 3, 28, stride=2)])
def test_unsupported_shape_falls_back_to_implicit_gemm(operator, algorithm):
    assert forward_estimate(operator, algorithm).algorithm == "implicit-gemm"


def test_fused_winograd_is_unavailable_for_wgrad():
    kernel = conv_kernels(conv(64, 64, 3, 64))[2]
    assert select_conv_algorithm(kernel, TITAN_X, ("winograd",)).variant == "F(4x4, 3x3)"


def test_tensor_core_convolution_selects_implicit_gemm_over_winograd_and_fft():
    rates = generic_rates("v100-sxm2-16gb", "fp16")
    for kernel in conv_kernels(conv(256, 256, 3, 28), dtype_bytes=2):
        assert select_conv_algorithm(kernel, rates).algorithm == "implicit-gemm"


def test_layout_transposes_are_added_only_in_tf32():
    rates = generic_rates("a100-sxm4-80gb", "tf32")
    assert rates.needs_layout_transpose
    assert not generic_rates("a100-sxm4-80gb", "fp16").needs_layout_transpose
    assert not generic_rates("a100-sxm4-80gb", "fp32").needs_layout_transpose


def transpose_time(kernel, rates):
    channels_first, channels_last = (
        select_conv_algorithm(kernel, variant, ("implicit-gemm",)).time
        for variant in (rates, rates._replace(needs_layout_transpose=False))
    )
    return channels_first - channels_last


def test_cudnn_transposes_every_tensor_but_the_forward_output():
    rates = generic_rates("a100-sxm4-80gb", "tf32")
    kernels = conv_kernels(conv(256, 256, 3, 28))
    for kernel, untouched_bytes in zip(kernels, (4 * 32 * 256 * 28**2, 0, 0), strict=True):
        copy_time = 2 * (kernel.bytes_accessed - untouched_bytes) / rates.bandwidth
        assert transpose_time(kernel, rates) == pytest.approx(copy_time + 2 * rates.kernel_time)


@pytest.mark.parametrize(
    ("device", "size", "stride", "are_transposed"),
    [
        ("a100-sxm4-80gb", 56, 1, [False, False, False]),
        ("a100-sxm4-80gb", 56, 2, [True, True, True]),
        ("a100-sxm4-80gb", 55, 1, [True, True, True]),  # channels are not aligned
        ("mi300x", 56, 1, [False, False, True]),
    ],
)
def test_pointwise_convolution_needs_no_transposes(device, size, stride, are_transposed):
    rates = generic_rates(device, "tf32")
    kernels = conv_kernels(conv(256, 64, 1, size, stride=stride))
    extra_passes = [
        transpose_time(kernel, rates) * rates.bandwidth / kernel.bytes_accessed
        for kernel in kernels
    ]
    assert [passes > 1 for passes in extra_passes] == are_transposed


def test_miopen_depthwise_convolution_is_slow_only_channels_first():
    gpu, kernels = load_device("mi300x"), conv_kernels(conv(64, 64, 3, 56, groups=64), 128, 2)

    def total_time(has_channels_last):
        profile = replace(load_profile("mi300x"), has_channels_last=has_channels_last)
        rates = DeviceRates(gpu, profile, gpu.peak["fp16"], gpu.peak["fp16"]).convolution_rates
        return sum(conv_time(kernel, rates) for kernel in kernels)

    # 0.24, 0.51 and 4.26 ms in MIOpen's find database (ROCm/MIOpen @2f0d7bc0).
    assert total_time(has_channels_last=False) == pytest.approx(5.0e-3, rel=0.35)
    assert total_time(has_channels_last=True) < 0.5e-3


def test_rgb_convolution_is_over_twice_as_slow_without_few_channel_kernels():
    rates = generic_rates("a100-sxm4-80gb", "fp16")
    stem_kernel = conv_kernels(conv(3, 64, 7, 224, stride=2), batch_size=16, dtype_bytes=2)[0]
    channels_last_time, channels_first_time = (
        select_conv_algorithm(
            stem_kernel,
            rates._replace(has_few_channel_kernels=not is_channels_first),
            ("implicit-gemm",),
        ).time
        for is_channels_first in (False, True)
    )
    assert channels_first_time > 2 * channels_last_time


def implicit_gemm_times(
    operator, batch_size=16, *, name="v100-sxm2-16gb", dtype="fp32", dtype_bytes=4
):
    """Return the forward, dgrad and wgrad times on a calibrated device."""
    rates, kernels = calibrated_rates(name, dtype), conv_kernels(operator, batch_size, dtype_bytes)
    return [select_conv_algorithm(kernel, rates, ("implicit-gemm",)).time for kernel in kernels]


def test_p100_fp16_convolution_times_match_deepbench_within_15_percent():
    """DeepBench: 86 µs with 104 tiles on 56 SMs, 138 µs with 200."""
    p100_fp16 = {"name": "p100-pcie-16gb", "dtype": "fp16", "dtype_bytes": 2}
    batch_8_time, batch_16_time = (
        implicit_gemm_times(conv(256, 1024, 1, 14), batch_size, **p100_fp16)[0]
        for batch_size in (8, 16)
    )
    assert [batch_8_time, batch_16_time] == pytest.approx([86e-6, 138e-6], rel=0.15)


def v100_fp16_times(operator, batch_size=16):
    return implicit_gemm_times(operator, batch_size, dtype="fp16", dtype_bytes=2)


def test_p100_convolution_speeds_up_with_smaller_tiles_only_at_low_occupancy():
    """DeepBench: 267 and 244 µs with 26 and 50 tiles of 128 x 128, 181 with 16."""
    time_26_tiles, time_50_tiles = (
        implicit_gemm_times(conv(1024, 256, 1, 14), batch_size, name="p100-pcie-16gb")[0]
        for batch_size in (8, 16)
    )
    time_16_tiles, *_ = implicit_gemm_times(conv(1024, 512, 1, 7), 8, name="p100-pcie-16gb")
    assert time_26_tiles == time_50_tiles == pytest.approx(250e-6, rel=0.1)
    assert time_16_tiles < 0.75 * time_26_tiles


def test_v100_fp16_convolution_takes_as_long_with_8_channels_as_with_32():
    time_8, time_32, time_64 = (
        v100_fp16_times(conv(channels, 64, 3, 224))[0] for channels in (8, 32, 64)
    )
    assert time_8 == pytest.approx(time_32, rel=0.05)
    assert time_64 > 1.5 * time_32


def test_v100_dgrad_of_small_feature_maps_is_slower_than_forward_and_wgrad():
    """DeepBench: 71, 135 and 47 µs."""
    forward, dgrad, wgrad = v100_fp16_times(conv(512, 512, 3, 7))
    assert dgrad > 1.5 * max(forward, wgrad)
    assert [forward, dgrad, wgrad] == pytest.approx([71e-6, 135e-6, 47e-6], rel=0.1)


def test_v100_stride_2_dgrad_takes_less_than_twice_the_forward_time():
    """The dgrad has as many FLOP as the forward pass, not four times as many."""
    forward, dgrad, _ = v100_fp16_times(conv(512, 1024, 1, 28, stride=2))
    assert dgrad < 2 * forward


def test_device_without_fp32_peak_uses_only_gemm_algorithms():
    rates = TITAN_X._replace(has_fp32=False)
    for kernel in conv_kernels(conv(256, 256, 3, 28)):
        assert select_conv_algorithm(kernel, rates).algorithm in {"implicit-gemm", "gemm"}


def test_only_depthwise_convolution_selects_direct():
    depthwise = conv_kernels(conv(256, 256, 3, 28, stride=2, groups=256))[0]
    assert select_conv_algorithm(depthwise, TITAN_X).algorithm == "direct"
    assert (
        select_conv_algorithm(conv_kernels(conv(256, 256, 5, 8))[0], TITAN_X).algorithm != "direct"
    )


def fft_speedup(filter_size, *, channels=64, batch_size=64):
    """Return the speedup of FFT over direct convolution on 64 x 64 feature maps."""
    operator = conv(channels, channels, filter_size, 64)
    times = [forward_estimate(operator, name, batch_size).time for name in ("direct", "fft")]
    return times[0] / times[1]


FILTER_SIZES = (3, 5, 7, 9, 11)


def test_fft_speedup_grows_with_filter_size():
    # Mathieu et al. 2013 and Vasilache et al. 2014 (figures from memory): a direct
    # convolution takes k² times as long, a transformed one hardly longer.
    speedups = [fft_speedup(filter_size) for filter_size in FILTER_SIZES]
    assert speedups == sorted(speedups)
    assert speedups[0] < 1
    assert speedups[-1] > 5


def fft_crossover(**sizes):
    """Return the smallest filter size at which FFT is faster."""
    faster_sizes = [k for k in FILTER_SIZES if fft_speedup(k, **sizes) > 1]
    return min(faster_sizes, default=max(FILTER_SIZES) + 1)


@pytest.mark.parametrize(
    "sizes",
    [
        [{"channels": n} for n in (2, 4, 8, 16, 32, 64, 128)],
        [{"batch_size": n, "channels": 16} for n in (1, 4, 16, 64, 256)],
    ],
    ids=["channels", "batch_size"],
)
def test_fft_wins_at_smaller_filters_with_more_channels_or_larger_batches(sizes):
    crossovers = [fft_crossover(**size) for size in sizes]
    assert crossovers == sorted(crossovers, reverse=True)


def test_gemm_times_match_and_fft_times_bound_the_convnet_benchmarks_results():
    # soumith/convnet-benchmarks, README, April 2015, Titan X, batch 128, L1 to L5, ms:
    # cuda-convnet2 sums directly, as one product; fbfft transforms.
    layers = [(3, 96, 11, 128), (64, 128, 9, 64), (128, 128, 9, 32), (128, 128, 7, 16)]
    layers.append((384, 384, 3, 13))
    operators = [conv(*layer, padding=0) for layer in layers]
    gemm_ms = [1e3 * forward_estimate(layer, "implicit-gemm", 128).time for layer in operators]
    assert gemm_ms == pytest.approx([36, 113, 40, 4, 8], rel=0.2)
    fft_ms = [1e3 * forward_estimate(layer, "fft", 128).time for layer in operators]
    # Measured: 57, 27, 6, 2, 9. The model omits fbfft's padding and copies.
    for predicted, measured in zip(fft_ms, [57, 27, 6, 2, 9], strict=True):
        assert predicted <= measured
    assert all(
        fft_time < gemm_time for fft_time, gemm_time in zip(fft_ms[1:4], gemm_ms[1:4], strict=True)
    )


def test_calibration_profile_can_restrict_convolutions_to_implicit_gemm():
    plan = Plan.from_mapping(
        {
            "model": {"name": "vgg11"},
            "batch": {"global": 32, "micro": 32},
            "training": {"precision": "fp32", "optimizer": "sgd"},
            "cluster": {"device": "titan-x-maxwell"},
        }
    )
    cost_model = build_job(freeze_plan(plan)).cost_model
    (kernel,) = conv(256, 256, 3, 28).forward(ShardSpec(32, dtype_bytes=4))
    gemm_only_profile = replace(cost_model.profile, convolutions=("implicit-gemm",))
    gemm_time = replace(cost_model, profile=gemm_only_profile).kernel_time(kernel)
    assert cost_model.kernel_time(kernel) < gemm_time
    rates = cost_model.device_rates.convolution_rates
    assert gemm_time == conv_time(kernel, rates, ("implicit-gemm",))
    assert load_profile("k20").convolutions == ("implicit-gemm",)


def test_explicitly_requested_convolution_algorithm_is_the_one_selected():
    operator = conv(64, 64, 3, 56)
    for name in CONV_ESTIMATORS:
        assert forward_estimate(operator, name).algorithm == name


@pytest.mark.parametrize(
    ("device", "precision", "channels_last", "needs_transpose"),
    [
        ("v100", "fp16", None, False),
        ("v100", "fp16", False, True),
        ("v100", "fp32", False, False),
        ("a100", "tf32", None, True),
        ("a100", "tf32", True, False),
        ("rtx-3090", "fp16", None, False),
        ("rtx-3090", "fp16", False, True),  # tensor cores, no faster than packed fp16
        ("p100-pcie-16gb", "fp16", False, False),  # without tensor cores
    ],
)
def test_channels_last_setting_determines_layout_transposes(
    device, precision, channels_last, needs_transpose
):
    training = {"precision": precision}
    if channels_last is not None:
        training["channels_last"] = channels_last
    plan = Plan.from_mapping(
        {
            "model": {"name": "resnet18"},
            "batch": {"global": 8},
            "training": training,
            "cluster": {"device": device},
        }
    )
    rates = build_job(freeze_plan(plan)).cost_model.device_rates.convolution_rates
    assert rates.needs_layout_transpose is needs_transpose


@pytest.mark.parametrize(
    ("kernels", "precision", "has_kernels"),
    [("eager", "fp16", True), ("compiled", "fp16", False), ("eager", "tf32", False)],
)
def test_few_channel_conv_kernels_are_unavailable_if_compiled_or_in_tf32(
    kernels, precision, has_kernels
):
    plan = Plan.from_mapping(
        {
            "model": {"name": "alexnet", "kernels": kernels},
            "batch": {"global": 64},
            "training": {"precision": precision},
            "cluster": {"device": "a100"},
        }
    )
    rates = build_job(freeze_plan(plan)).cost_model.device_rates.convolution_rates
    assert rates.has_few_channel_kernels is has_kernels


@pytest.mark.parametrize(
    ("training", "is_launch_bound"),
    [
        ({"framework": "torch"}, True),
        ({"framework": "torch", "cuda_graph": True}, False),
        ({}, True),
    ],
    ids=str,
)
def test_small_batch_is_launch_bound_without_cuda_graphs(training, is_launch_bound):
    """ResNet-50 with 12 images takes 30 ms on an A100 (pytorch-batch-12)."""
    plan = Plan.from_mapping(
        {
            "model": {"name": "resnet50"},
            "batch": {"global": 12, "micro": 12},
            "training": {"precision": "fp16", **training},
            "cluster": {"device": "a100"},
        }
    )
    step_time = simulate(plan).step_time_s
    assert (0.018 < step_time < 0.04) is is_launch_bound


@pytest.mark.parametrize("device", ["k80", "v100-sxm2-16gb"])
@pytest.mark.parametrize(
    ("model", "overhead"), [("resnet50", 0.015), ("inception-v3-no-aux", 0.027)]
)
def test_launch_blocking_adds_a_device_independent_overhead(model, overhead, device):
    """MXNet's steps have this overhead on top of their kernels (mxnet-batches)."""
    plan = Plan.from_mapping(
        {
            "model": {"name": model},
            "batch": {"global": 32, "micro": 32},
            "training": {"precision": "fp32", "optimizer": "sgd"},
            "cluster": {"device": device},
        }
    )
    blocking_plan = plan.replace({"training.launch_blocking": True})
    extra_time = simulate(blocking_plan).step_time_s - simulate(plan).step_time_s
    assert extra_time == pytest.approx(overhead, rel=0.1)


@pytest.mark.parametrize("name", ["auto", *CONV_ESTIMATORS, *LEGACY_CONV_LIBRARIES])
def test_plan_can_set_the_convolution_algorithm(name):
    plan = Plan.from_mapping(
        {
            "model": {"name": "vgg11"},
            "batch": {"global": 32, "micro": 32},
            "training": {"precision": "fp32", "optimizer": "sgd", "convolution": name},
            "cluster": {"device": "titan-x-maxwell"},
        }
    )
    cost_model = build_job(freeze_plan(plan)).cost_model
    (kernel,) = conv(256, 256, 3, 28).forward(ShardSpec(32, dtype_bytes=4))
    algorithms = () if name == "auto" else LEGACY_CONV_LIBRARIES.get(name, (name,))
    assert cost_model.kernel_time(kernel) == conv_time(
        kernel, cost_model.device_rates.convolution_rates, algorithms
    )
