"""Normalisations of convolutional networks that do what stands around them."""

import pytest

from rehearsal.models.catalogue import build
from rehearsal.models.kernel_names import NORM_KERNELS
from rehearsal.models.model import Model
from rehearsal.models.work import Share
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.plan import Plan


def moved(model: Model) -> tuple[float, int]:
    """Bytes beside convolutions of a sample's pass and back, and all kernels."""
    share, layers = Share(1), model.layers
    works = [
        work
        for layer in layers
        for operator in layer.operators
        for direction in ("forward", "backward_input", "backward_weight")
        for work in getattr(operator, direction)(share)
    ]
    return sum(work.size for work in works if not work.filtering), len(works)


def test_a_residual_block_moves_what_cudnns_kernels_read_and_write():
    """ResNet-18's first stage: two blocks of 64 channels, 56 x 56 places."""
    maps = 2.0 * 64 * 56 * 56

    def passes(kernels: str) -> float:
        block = build("resnet18", {"kernels": kernels}).layers[1]
        operators = [op for op in block.operators if "conv" not in op.name]
        share = Share(1)
        return sum(
            work.size / maps
            for op in operators
            for work in (*op.forward(share), *op.backward_input(share))
        )

    # Two norms (8 each), two ReLUs (5 each) and an addition (6).
    assert passes("eager") == 32
    # Norms, the shortcut read and its gradient written, two gradients added.
    assert passes("fused-norm") == 16 + 2 + 3
    assert passes("fused-statistics") == 21 - 2
    assert passes("compiled") == 21 - 1 + 2 * 2


def test_a_tpu_has_no_kernels_between_convolutions():
    """Whoever trains on it compiles, and XLA joins norms to what is around them."""

    def size(device: str, **model: str) -> float:
        plan = plan_of({}, **model).replace({"cluster.device": device})
        return moved(plan.build_model())[0]

    assert size("tpu-v3") == size("tpu-v4", kernels="compiled")
    assert size("tpu-v3") < 0.6 * size("a100", kernels="compiled")


@pytest.mark.parametrize("name", ["resnet50", "inception-v3", "amoebanet-d-18-256"])
def test_joined_kernels_are_fewer_and_move_less_but_keep_as_much(name):
    sizes, counts = zip(
        *(moved(build(name, {"kernels": each})) for each in NORM_KERNELS), strict=True
    )
    assert sizes[0] > sizes[1] > sizes[2]
    assert sizes[3] > sizes[1]
    assert counts[0] > counts[1] == counts[2] == counts[3]
    plain, joined = (build(name, {"kernels": each}) for each in NORM_KERNELS[:2])
    assert plain.parameters == joined.parameters
    for one, other in zip(plain.layers, joined.layers, strict=True):
        kept = [
            sum(operator.saved_bytes(Share(1)) for operator in layer.operators)
            for layer in (one, other)
        ]
        assert kept[0] == kept[1]


def test_in_networks_without_norms_compilers_join_biases_alone():
    *others, compiled = (moved(build("vgg16", {"kernels": each})) for each in NORM_KERNELS)
    assert len(set(others)) == 1
    (size, count), (joined_size, joined_count) = others[0], compiled
    pixels = {64: 2 * 224**2, 128: 2 * 112**2, 256: 3 * 56**2, 512: 3 * (28**2 + 14**2)}
    maps = 2 * sum(channels * places for channels, places in pixels.items())
    assert size - joined_size == 2 * maps  # read and written
    assert count - joined_count == 13


def test_a_bias_of_a_convolution_is_added_and_summed_by_kernels_of_its_own():
    convolution = build("vgg16").layers[0].operators[0]
    outputs = 3 * 4.0 * 64 * 224 * 224
    share = Share(samples=3, element=4)
    _, addition = convolution.forward(share)
    _, gradient = convolution.backward_weight(share)
    assert (addition.size, gradient.size) == (2 * outputs, outputs)


def plan_of(training: dict[str, str], **model: str) -> Plan:
    return Plan.from_mapping(
        {
            "model": {"name": "resnet50", **model},
            "batch": {"global": 8},
            "training": training,
            "cluster": {"device": "a100"},
        }
    )


@pytest.mark.parametrize(
    ("training", "kernels"),
    [
        ({}, "fused-norm"),
        ({"precision": "fp32"}, "eager"),
        ({"framework": "torch"}, "eager"),
        ({"library": "ddp"}, "eager"),
        ({"library": "tensorflow", "precision": "fp16"}, "fused-norm"),
    ],
    ids=str,
)
def test_kernels_left_out_are_those_of_the_framework(training, kernels):
    usual = plan_of(training).build_model()
    same = plan_of(training, kernels=kernels).build_model()
    assert moved(usual) == moved(same)


@pytest.mark.parametrize(
    ("name", "kernels", "said"),
    [
        ("resnet50", "engine", "convolutional models support eager, fused-norm"),
        ("llama3-8b", "fused-statistics", "transformers support library, eager"),
        ("lstm-ptb-medium", "engine", "recurrent models support library, eager"),
        ("dlrm-criteo-kaggle", "eager", "recommendation models support only library"),
    ],
)
def test_kernels_of_other_networks_are_refused(name, kernels, said):
    with pytest.raises(PlanError, match=f"model.kernels: {said}"):
        plan_of({}, name=name, kernels=kernels)
