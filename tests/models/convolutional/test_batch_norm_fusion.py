"""Fusion of batch norms with their neighbouring operators in CNNs."""

import pytest

from rehearsal.models.catalogue import create_model
from rehearsal.models.convolutional.batch_norm_fusion import NORM_KERNELS
from rehearsal.models.kernel_work import ShardSpec
from rehearsal.models.model import Model
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.plan import Plan


def traffic_and_kernel_count(model: Model) -> tuple[float, int]:
    """Return a model's non-convolution memory traffic per sample, and its kernel count."""
    shard, layers = ShardSpec(1), model.layers
    kernels = [
        kernel
        for layer in layers
        for operator in layer.operators
        for direction in ("forward", "backward_input", "backward_weight")
        for kernel in getattr(operator, direction)(shard)
    ]
    return sum(kernel.bytes_accessed for kernel in kernels if not kernel.conv_shape), len(kernels)


def test_resnet_block_memory_passes_match_a_manual_count_for_each_backend():
    """ResNet-18's first stage has two blocks of 64 channels at 56 x 56."""
    feature_map_bytes = 2.0 * 64 * 56 * 56

    def count_tensor_passes(kernels: str) -> float:
        block = create_model("resnet18", {"kernels": kernels}).layers[1]
        operators = [op for op in block.operators if "conv" not in op.name]
        shard = ShardSpec(1)
        return sum(
            kernel.bytes_accessed / feature_map_bytes
            for op in operators
            for kernel in (*op.forward(shard), *op.backward_input(shard))
        )

    # Two norms (8 each), two ReLUs (5 each) and an addition (6).
    assert count_tensor_passes("eager") == 32
    # Norms, the shortcut read and its gradient written, two gradients added.
    assert count_tensor_passes("fused-norm") == 16 + 2 + 3
    assert count_tensor_passes("fused-statistics") == 21 - 2
    assert count_tensor_passes("compiled") == 21 - 1 + 2 * 2


def test_tpu_fuses_norms_into_convolutions():
    """TPU programs are always compiled, and XLA fuses norms into their neighbours."""

    def traffic_bytes(device: str, **model: str) -> float:
        plan = make_plan({}, **model).replace({"cluster.device": device})
        return traffic_and_kernel_count(plan.build_model())[0]

    assert traffic_bytes("tpu-v3") == traffic_bytes("tpu-v4", kernels="compiled")
    assert traffic_bytes("tpu-v3") < 0.6 * traffic_bytes("a100", kernels="compiled")


@pytest.mark.parametrize("name", ["resnet50", "inception-v3", "amoebanet-d-18-256"])
def test_fusion_reduces_kernels_and_traffic_but_not_saved_activations(name):
    sizes, counts = zip(
        *(
            traffic_and_kernel_count(create_model(name, {"kernels": backend}))
            for backend in NORM_KERNELS
        ),
        strict=True,
    )
    assert sizes[0] > sizes[1] > sizes[2]
    assert sizes[3] > sizes[1]
    assert counts[0] > counts[1] == counts[2] == counts[3]
    unfused, fused = (create_model(name, {"kernels": backend}) for backend in NORM_KERNELS[:2])
    assert unfused.parameters == fused.parameters
    for unfused_layer, fused_layer in zip(unfused.layers, fused.layers, strict=True):
        saved_bytes = [
            sum(operator.saved_bytes(ShardSpec(1)) for operator in layer.operators)
            for layer in (unfused_layer, fused_layer)
        ]
        assert saved_bytes[0] == saved_bytes[1]


def test_compiled_backend_fuses_only_conv_biases_in_a_model_without_batch_norms():
    *uncompiled, compiled = (
        traffic_and_kernel_count(create_model("vgg16", {"kernels": backend}))
        for backend in NORM_KERNELS
    )
    assert len(set(uncompiled)) == 1
    (size, count), (fused_size, fused_count) = uncompiled[0], compiled
    pixels = {64: 2 * 224**2, 128: 2 * 112**2, 256: 3 * 56**2, 512: 3 * (28**2 + 14**2)}
    feature_map_bytes = 2 * sum(channels * num_pixels for channels, num_pixels in pixels.items())
    assert size - fused_size == 2 * feature_map_bytes  # read and written
    assert count - fused_count == 13


def test_convolution_bias_has_its_own_forward_and_backward_kernels():
    convolution = create_model("vgg16").layers[0].operators[0]
    output_bytes = 3 * 4.0 * 64 * 224 * 224
    shard = ShardSpec(samples=3, dtype_bytes=4)
    _, addition = convolution.forward(shard)
    _, gradient = convolution.backward_weight(shard)
    assert (addition.bytes_accessed, gradient.bytes_accessed) == (2 * output_bytes, output_bytes)


def make_plan(training: dict[str, str], **model: str) -> Plan:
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
def test_default_batch_norm_fusion_depends_on_framework_and_precision(training, kernels):
    default_model = make_plan(training).build_model()
    explicit_model = make_plan(training, kernels=kernels).build_model()
    assert traffic_and_kernel_count(default_model) == traffic_and_kernel_count(explicit_model)


@pytest.mark.parametrize(
    ("name", "kernels", "message"),
    [
        ("resnet50", "engine", "convolutional models support eager, fused-norm"),
        ("llama3-8b", "fused-statistics", "transformers support library, eager"),
        ("lstm-ptb-medium", "engine", "recurrent models support library, eager"),
        ("dlrm-criteo-kaggle", "eager", "recommendation models support only library"),
    ],
)
def test_kernel_backend_of_another_model_family_is_rejected(name, kernels, message):
    with pytest.raises(PlanError, match=f"model.kernels: {message}"):
        make_plan({}, name=name, kernels=kernels)
