"""Algorithms of a convolution: what they cost, and which is taken when."""

from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal.models.operators import Convolution
from rehearsal.models.work import Share
from rehearsal.simulator.api import simulate
from rehearsal.simulator.cost_models.convolutions.choice import (
    LIBRARIES,
    WAYS,
    fastest,
    fastest_time,
    workspace,
)
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.step.job import prepare
from rehearsal.simulator.pricing.kernels import Achieved
from rehearsal.topologies.catalogue import device
from rehearsal.topologies.profile_file import load_profile

DIRECTIONS = ("forward", "backward_input", "backward_weight")


def rates_of(name, peak="fp32"):
    board, profile = device(name), load_profile("generic")
    rate = board.peak[peak]
    return Achieved(board, profile, rate, rate).convolution_rates


TITAN_X = rates_of("titan-x-maxwell")


def conv(channels_in, channels_out, kernel, side, *, stride=1, padding=None, groups=1):
    """A square convolution; padded to keep its maps' size unless told otherwise."""
    padding = kernel // 2 if padding is None else padding
    output = (side + 2 * padding - kernel) // stride + 1
    return Convolution(
        "conv",
        channels_in,
        channels_out,
        kernel=(kernel, kernel),
        output=(output, output),
        inputs=channels_in * side**2,
        groups=groups,
    )


def works(operator, samples=32, element=4):
    share = Share(samples, element=element)
    return [getattr(operator, name)(share)[0] for name in DIRECTIONS]


def way(operator, algorithm, samples=32, rates=TITAN_X):
    return fastest(works(operator, samples)[0], rates, (algorithm,))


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
def test_the_fastest_is_never_slower_than_the_product(operator, samples, element):
    for work in works(operator, samples, element):
        best = fastest(work, TITAN_X)
        product = fastest(work, TITAN_X, ("implicit-gemm",))
        assert best.time <= product.time
        assert best.time == fastest_time(work, TITAN_X)
        assert best.workspace == workspace(work, TITAN_X)


def profiled(name, peak):
    """Rates of a device under its own profile."""
    board = device(name)
    achieved = Achieved(board, load_profile(board.profile), *2 * (board.peak[peak],))
    return achieved.convolution_rates


DEVICES = [
    TITAN_X,
    profiled("p100-pcie-16gb", "fp32"),
    profiled("p100-pcie-16gb", "fp16"),
    profiled("v100-sxm2-16gb", "fp32"),
    profiled("v100-sxm2-16gb", "fp16"),
]


@given(st.sampled_from(DEVICES), shapes, st.lists(st.integers(1, 128), min_size=1, max_size=4))
@settings(max_examples=60)
def test_many_plans_are_priced_as_each_by_itself(rates, operator, samples):
    alone = [[fastest_time(w, rates) for w in works(operator, n)] for n in samples]
    together = [
        np.broadcast_to(fastest_time(work, rates), len(samples))
        for work in works(operator, np.array(samples, dtype=float))
    ]
    assert pytest.approx(np.array(alone)) == np.array(together).T


def test_winograd_multiplies_less():
    # On maps that tiles cover: 16 points for 36 products, and 36 for 144.
    (work, _, _) = works(conv(64, 64, 3, 64))
    fused, spread = WAYS["winograd"](work, work.filtering, TITAN_X)
    assert (fused.variant, spread.variant) == ("F(2x2, 3x3)", "F(4x4, 3x3)")
    assert work.flop / fused.flop == pytest.approx(36 / 16)
    assert work.flop / spread.flop == pytest.approx(144 / 36)
    assert fused.workspace == 0 < spread.workspace


def test_the_library_of_early_2016_transforms_in_one_kernel_and_no_weights():
    offered = LIBRARIES["cudnn-5.0"]
    found = {
        work.filtering.direction: (
            fastest(work, TITAN_X).variant,
            fastest(work, TITAN_X, offered).variant,
        )
        for work in works(conv(128, 128, 3, 56))
    }
    weights = found.pop("weight")
    assert set(found.values()) == {("F(4x4, 3x3)", "F(2x2, 3x3)")}
    assert weights[0] == "F(4x4, 3x3)"
    assert "F(" not in weights[1]


def test_a_workspace_has_four_gibibytes_at_most():
    """VGG's second convolution, which Winograd's points make four times as large."""
    operator = conv(64, 64, 3, 224)
    few, many = (fastest(works(operator, n)[2], TITAN_X) for n in (32, 384))
    assert (few.variant, many.algorithm) == ("F(4x4, 3x3)", "implicit-gemm")
    assert way(operator, "winograd", 384).variant == "F(2x2, 3x3)"
    assert fastest(works(operator, 384)[2], TITAN_X, ["winograd"]).workspace > 2**32


def test_fourier_multiplies_as_little_whatever_the_filter():
    # Tiles of T x T have T (T / 2 + 1) complex products for (T - k + 1)² outputs.
    (work, _, _) = works(conv(64, 64, 11, 54))
    best = fastest(work, TITAN_X, ("fft",))
    assert best.variant == "64x64"
    assert best.flop / work.flop == pytest.approx(4 * 64 * 33 / (54**2 * 11**2))


def test_the_workspace_by_hand():
    # F(4x4, 3x3) on 8 x 8 maps: 2 x 2 tiles of 36 points for each of 32 samples,
    # with 256 channels in and 512 out, beside as many points of 256 x 512 filters.
    operator = conv(256, 512, 3, 8)
    expected = 4 * 36 * (32 * 4 * (256 + 512) + 256 * 512)
    assert expected == way(operator, "winograd").workspace
    # im2col: 9 copies of one sample's inputs.
    assert way(operator, "gemm").workspace == 4 * 9 * 256 * 8 * 8
    assert way(operator, "implicit-gemm").workspace == 0


@pytest.mark.parametrize("algorithm", ["winograd", "fft"])
@pytest.mark.parametrize("operator", [conv(64, 64, 1, 28), conv(64, 64, 3, 28, stride=2)])
def test_where_a_transform_cannot_be_done_the_product_is(operator, algorithm):
    assert way(operator, algorithm).algorithm == "implicit-gemm"


def test_weights_of_a_fused_kernel_are_not_to_be_had():
    work = works(conv(64, 64, 3, 64))[2]
    assert fastest(work, TITAN_X, ("winograd",)).variant == "F(4x4, 3x3)"


def test_tensor_cores_leave_nothing_to_transforms():
    rates = rates_of("v100-sxm2-16gb", "fp16")
    for work in works(conv(256, 256, 3, 28), element=2):
        assert fastest(work, rates).algorithm == "implicit-gemm"


def test_maps_are_brought_into_the_order_of_tensor_cores_in_tf32_only():
    rates = rates_of("a100-sxm4-80gb", "tf32")
    assert rates.is_reordered
    assert not rates_of("a100-sxm4-80gb", "fp16").is_reordered
    assert not rates_of("a100-sxm4-80gb", "fp32").is_reordered
    for work in works(conv(256, 256, 1, 28)):
        plain = fastest(work, rates._replace(is_reordered=False), ("implicit-gemm",))
        more = fastest(work, rates, ("implicit-gemm",)).time - plain.time
        copies = 2 * work.size / rates.bandwidth + 2 * rates.kernel_time
        assert more == pytest.approx(copies)


def test_tensor_cores_without_kernels_for_images_leave_them_to_others():
    rates = rates_of("a100-sxm4-80gb", "fp16")
    images = works(conv(3, 64, 7, 224, stride=2), samples=16, element=2)[0]
    last, first = (
        fastest(images, rates._replace(has_image_kernels=not is_first), ("implicit-gemm",)).time
        for is_first in (False, True)
    )
    assert first > 2 * last


def products(operator, samples=16, *, name="v100-sxm2-16gb", peak="fp32", element=4):
    """Times of products on a device under its profile, by direction [s]."""
    rates, found = profiled(name, peak), works(operator, samples, element)
    return [fastest(each, rates, ("implicit-gemm",)).time for each in found]


def test_a_unit_of_p100_has_two_tiles_in_fp16_in_the_time_of_one():
    """DeepBench: 86 µs with 104 tiles on 56 units, 138 µs with 200."""
    given = {"name": "p100-pcie-16gb", "peak": "fp16", "element": 2}
    some, many = (products(conv(256, 1024, 1, 14), n, **given)[0] for n in (8, 16))
    assert [some, many] == pytest.approx([86e-6, 138e-6], rel=0.15)


def early(operator, samples=16):
    """The same on a V100 in fp16."""
    return products(operator, samples, peak="fp16", element=2)


def test_cudnn_of_p100_halves_tiles_only_where_few_would_run():
    """DeepBench: 267 and 244 µs with 26 and 50 tiles of 128 x 128, 181 with 16."""
    few, many = (products(conv(1024, 256, 1, 14), n, name="p100-pcie-16gb")[0] for n in (8, 16))
    fewest, *_ = products(conv(1024, 512, 1, 7), 8, name="p100-pcie-16gb")
    assert few == many == pytest.approx(250e-6, rel=0.1)
    assert fewest < 0.75 * few


def test_early_tensor_cores_multiply_32_channels_at_once():
    few, some, more = (early(conv(n, 64, 3, 224))[0] for n in (8, 32, 64))
    assert few == pytest.approx(some, rel=0.05)
    assert more > 1.5 * some


def test_early_tensor_cores_cut_no_gradient_of_inputs():
    """DeepBench: 71, 135 and 47 µs."""
    forward, inputs, weights = early(conv(512, 512, 3, 7))
    assert inputs > 1.5 * max(forward, weights)
    assert [forward, inputs, weights] == pytest.approx([71e-6, 135e-6, 47e-6], rel=0.1)


def test_strides_leave_early_tensor_cores_what_they_skip():
    """Gradients of inputs have as many FLOP as the forward, not four times as many."""
    forward, inputs, _ = early(conv(512, 1024, 1, 28, stride=2))
    assert inputs < 2 * forward


def test_without_single_precision_there_are_products_only():
    rates = TITAN_X._replace(has_vector=False)
    for work in works(conv(256, 256, 3, 28)):
        assert fastest(work, rates).algorithm in {"implicit-gemm", "gemm"}


def test_a_channel_by_itself_is_summed_directly():
    alone = works(conv(256, 256, 3, 28, stride=2, groups=256))[0]
    assert fastest(alone, TITAN_X).algorithm == "direct"
    assert fastest(works(conv(256, 256, 5, 8))[0], TITAN_X).algorithm != "direct"


def advantage(kernel, *, channels=64, samples=64):
    """How many times faster Fourier's is than direct, on maps of 64 x 64."""
    operator = conv(channels, channels, kernel, 64)
    times = [way(operator, name, samples).time for name in ("direct", "fft")]
    return times[0] / times[1]


KERNELS = (3, 5, 7, 9, 11)


def test_fourier_gains_on_direct_as_the_filter_grows():
    # Mathieu et al. 2013 and Vasilache et al. 2014 (figures from memory): a direct
    # convolution takes k² times as long, a transformed one hardly longer.
    gains = [advantage(kernel) for kernel in KERNELS]
    assert gains == sorted(gains)
    assert gains[0] < 1
    assert gains[-1] > 5


def crossover(**sizes):
    """The smallest filter from which on Fourier's is faster."""
    kernels = [k for k in KERNELS if advantage(k, **sizes) > 1]
    return min(kernels, default=max(KERNELS) + 1)


@pytest.mark.parametrize(
    "sizes",
    [
        [{"channels": n} for n in (2, 4, 8, 16, 32, 64, 128)],
        [{"samples": n, "channels": 16} for n in (1, 4, 16, 64, 256)],
    ],
    ids=["channels", "samples"],
)
def test_more_channels_and_samples_let_fourier_win_with_smaller_filters(sizes):
    found = [crossover(**size) for size in sizes]
    assert found == sorted(found, reverse=True)


def test_layers_of_convnet_benchmarks_go_as_measured():
    # soumith/convnet-benchmarks, README, April 2015, Titan X, batch 128, L1 to L5, ms:
    # cuda-convnet2 sums directly, as one product; fbfft transforms.
    layers = [(3, 96, 11, 128), (64, 128, 9, 64), (128, 128, 9, 32), (128, 128, 7, 16)]
    layers.append((384, 384, 3, 13))
    operators = [conv(*layer, padding=0) for layer in layers]
    product = [1e3 * way(layer, "implicit-gemm", 128).time for layer in operators]
    assert product == pytest.approx([36, 113, 40, 4, 8], rel=0.2)
    fourier = [1e3 * way(layer, "fft", 128).time for layer in operators]
    # Measured: 57, 27, 6, 2, 9; the padding and copies of fbfft are not in ours.
    for ours, theirs in zip(fourier, [57, 27, 6, 2, 9], strict=True):
        assert ours <= theirs
    assert all(f < p for f, p in zip(fourier[1:4], product[1:4], strict=True))


def test_a_platform_offers_what_its_profile_says():
    plan = Plan.from_mapping(
        {
            "model": {"name": "vgg11"},
            "batch": {"global": 32, "micro": 32},
            "training": {"precision": "fp32", "optimizer": "sgd"},
            "cluster": {"device": "titan-x-maxwell"},
        }
    )
    pricer = prepare(plan).pricer
    (work,) = conv(256, 256, 3, 28).forward(Share(32, element=4))
    only = replace(pricer.profile, convolutions=("implicit-gemm",))
    product = replace(pricer, profile=only).kernel_time(work)
    assert pricer.kernel_time(work) < product
    rates = pricer.achieved.convolution_rates
    assert product == fastest_time(work, rates, ("implicit-gemm",))
    assert load_profile("k20").convolutions == ("implicit-gemm",)


def test_every_name_can_be_asked_for():
    operator = conv(64, 64, 3, 56)
    for name in WAYS:
        assert way(operator, name).algorithm == name


@pytest.mark.parametrize(
    ("device", "precision", "channels_last", "is_reordered"),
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
def test_a_plan_says_whether_maps_have_channels_last(
    device, precision, channels_last, is_reordered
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
    rates = prepare(plan).pricer.achieved.convolution_rates
    assert rates.is_reordered is is_reordered


@pytest.mark.parametrize(
    ("kernels", "precision", "has_kernels"),
    [("eager", "fp16", True), ("compiled", "fp16", False), ("eager", "tf32", False)],
)
def test_xla_and_channels_first_leave_images_to_vector_units(kernels, precision, has_kernels):
    plan = Plan.from_mapping(
        {
            "model": {"name": "alexnet", "kernels": kernels},
            "batch": {"global": 64},
            "training": {"precision": precision},
            "cluster": {"device": "a100"},
        }
    )
    rates = prepare(plan).pricer.achieved.convolution_rates
    assert rates.has_image_kernels is has_kernels


@pytest.mark.parametrize(
    ("training", "is_held_up"),
    [
        ({"framework": "torch"}, True),
        ({"framework": "torch", "cuda_graph": True}, False),
        ({}, True),
    ],
    ids=str,
)
def test_few_images_wait_for_the_host(training, is_held_up):
    """ResNet-50 with 12 images takes 30 ms on an A100 (pytorch-batch-12)."""
    plan = Plan.from_mapping(
        {
            "model": {"name": "resnet50"},
            "batch": {"global": 12, "micro": 12},
            "training": {"precision": "fp16", **training},
            "cluster": {"device": "a100"},
        }
    )
    step = simulate(plan).step_time_s
    assert (0.018 < step < 0.04) is is_held_up


@pytest.mark.parametrize("device", ["k80", "v100-sxm2-16gb"])
@pytest.mark.parametrize(("model", "added"), [("resnet50", 0.015), ("inception-v3-no-aux", 0.027)])
def test_waiting_for_each_operator_adds_as_much_to_every_step(model, added, device):
    """MXNet's steps have it on top of their kernels (mxnet-batches)."""
    plan = Plan.from_mapping(
        {
            "model": {"name": model},
            "batch": {"global": 32, "micro": 32},
            "training": {"precision": "fp32", "optimizer": "sgd"},
            "cluster": {"device": device},
        }
    )
    waiting = plan.replace({"training.launch_blocking": True})
    more = simulate(waiting).step_time_s - simulate(plan).step_time_s
    assert more == pytest.approx(added, rel=0.1)


@pytest.mark.parametrize("name", ["auto", *WAYS, *LIBRARIES])
def test_a_plan_may_name_the_algorithm(name):
    plan = Plan.from_mapping(
        {
            "model": {"name": "vgg11"},
            "batch": {"global": 32, "micro": 32},
            "training": {"precision": "fp32", "optimizer": "sgd", "convolution": name},
            "cluster": {"device": "titan-x-maxwell"},
        }
    )
    pricer = prepare(plan).pricer
    (work,) = conv(256, 256, 3, 28).forward(Share(32, element=4))
    offered = () if name == "auto" else LIBRARIES.get(name, (name,))
    assert pricer.kernel_time(work) == fastest_time(
        work, pricer.achieved.convolution_rates, offered
    )
