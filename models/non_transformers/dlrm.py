"""Deep learning recommendation models (DLRM).

Dense features go through a bottom MLP, and each sparse feature has an embedding table. A top MLP
reads the pairwise dot products of the resulting vectors.

The tables and the bottom MLP are parallel branches. `output_elements` therefore counts the
embeddings and the dense activations together. Lowering shards the tables, whose gradients are
sparse, over the data-parallel ranks.

Source: Naumov et al., arXiv:1906.00091; facebookresearch/dlrm dlrm_s_pytorch.py. Criteo Terabyte
with a frequency threshold of 15: NVIDIA/DeepLearningExamples @729963d, PyTorch/Recommendation/DLRM,
tests/feature_specs/criteo_f15.yaml.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise
from typing import NamedTuple

from rehearsal.models.dataflow import LAYER_INPUT, PREVIOUS_OUTPUT, skip_input_name
from rehearsal.models.elementwise.elementwise_functions import Activation, Loss, Pairs, Stack
from rehearsal.models.model import Layer, Model
from rehearsal.models.operators import (
    BatchedMatmul,
    Elementwise,
    EmbeddingBag,
    Linear,
    Operator,
    Split,
)


class DlrmShape(NamedTuple):
    """The dimensions of a DLRM.

    Fields:
        bottom_mlp: Layer widths, from the dense features to the embedding dimension.
        top_mlp: Layer widths after the pairwise dot products, ending in 1.
        lookups_per_table: Per sample.
    """

    table_sizes: tuple[int, ...]
    bottom_mlp: tuple[int, ...]
    top_mlp: tuple[int, ...]
    lookups_per_table: int = 1


CRITEO_KAGGLE = DlrmShape(
    table_sizes=(
        *(1460, 583, 10131227, 2202608, 305, 24, 12517, 633, 3, 93145, 5683, 8351593),
        *(3194, 27, 14992, 5461306, 10, 5652, 2173, 4, 7046547, 18, 15, 286181, 105),
        142572,
    ),
    bottom_mlp=(13, 512, 256, 64, 16),
    top_mlp=(512, 256, 1),
)
CRITEO_TERABYTE = DlrmShape(
    table_sizes=(
        *(40_000_000, 39060, 17295, 7424, 20265, 3, 7122, 1543, 63, 40_000_000),
        *(3067956, 405282, 10, 2209, 11938, 155, 4, 976, 14, 40_000_000),
        *(40_000_000, 40_000_000, 590152, 12973, 108, 36),
    ),
    bottom_mlp=(13, 512, 256, 128),
    top_mlp=(1024, 1024, 512, 256, 1),
)

CRITEO_FREQUENT = CRITEO_TERABYTE._replace(
    table_sizes=(
        *(7912889, 33823, 17139, 7339, 20046, 4, 7105, 1382, 63, 5554114, 582469),
        *(245828, 11, 2209, 10667, 104, 4, 968, 15, 8165896, 2675940, 7156453),
        *(302516, 12022, 97, 35),
    )
)


def build_dlrm(name: str, shape: DlrmShape) -> Model:
    """Build the embedding tables, bottom MLP, interaction and top MLP."""
    embedding_dim = shape.bottom_mlp[-1]
    embedding_elements = len(shape.table_sizes) * embedding_dim
    tables = tuple(
        EmbeddingBag(f"table {number}", num_embeddings, embedding_dim, shape.lookups_per_table)
        for number, num_embeddings in enumerate(shape.table_sizes, start=1)
    )
    elements = embedding_elements + shape.bottom_mlp[0]
    layers = [
        Layer(
            "tables",
            tables,
            elements,
            role="embedding",
            operator_inputs={
                table.name: (skip_input_name(n),) for n, table in enumerate(tables, start=1)
            },
            num_skip_inputs=len(tables),
            skip_outputs=tuple(table.name for table in tables),
            output_name=LAYER_INPUT,
        ),
        *_build_mlp("bottom", shape.bottom_mlp, embedding_elements, needs_input_gradient=False),
    ]
    num_vectors = len(shape.table_sizes) + 1
    interaction = _build_interaction(num_vectors, embedding_dim)
    layers.append(interaction)
    top_widths = (interaction.output_elements, *shape.top_mlp)
    layers += _build_mlp("top", top_widths, 0, needs_input_gradient=True)
    return Model(name, tuple(layers), 1, family="recommendation")


def _build_mlp(
    name: str, widths: Sequence[int], passthrough_elements: int, *, needs_input_gradient: bool
) -> list[Layer]:
    """Build linear layers, each followed by a ReLU or, for one output, the loss."""
    layers: list[Layer] = []
    for layer_number, (in_features, out_features) in enumerate(pairwise(widths), start=1):
        needs_gradient = needs_input_gradient or layer_number > 1
        linear = Linear("linear", 1, in_features, out_features, needs_input_gradient=needs_gradient)
        activation_or_loss = _build_bce_loss() if out_features == 1 else _build_relu(out_features)
        operators: tuple[Operator, ...] = (linear, activation_or_loss)
        layers.append(
            Layer(f"{name} {layer_number}", operators, out_features + passthrough_elements)
        )
    return layers


def _build_relu(elements: int) -> Elementwise:
    """Build a ReLU, whose output the next layer saves."""
    relu = Activation("relu")
    return Elementwise("relu", 4.0 * elements, 6.0 * elements, function=relu)


def _build_bce_loss() -> Elementwise:
    """Build a sigmoid and a binary cross-entropy, one kernel each per pass."""
    loss = Loss("binary cross entropy")
    return Elementwise("click", 8.0, 12.0, activation_bytes=4.0, launches=(2, 2), function=loss)


def _build_interaction(num_vectors: int, embedding_dim: int) -> Layer:
    """Build DLRM's interaction layer: pairwise dot products of dense and embedding vectors.

    The vectors are stacked and multiplied by their transpose, and the lower triangle is appended to
    the dense vector. Backward scatters into zeros, runs two matmuls, and adds their results and the
    dense vector's gradient.
    """
    elements = num_vectors * embedding_dim
    num_pairs = num_vectors * (num_vectors - 1) // 2
    num_scores = num_vectors * num_vectors
    output_elements = num_pairs + embedding_dim
    matmul = BatchedMatmul(
        "pairs",
        num_vectors,
        num_vectors,
        embedding_dim,
        batch=1,
        saved_elements=elements,
        split=Split.NONE,
    )
    stack = Elementwise(
        "vectors", 4.0 * elements, 6.0 * (elements + embedding_dim), function=Stack()
    )
    lower_triangle = Elementwise(
        "picked",
        forward_bytes=2.0 * (2 * num_pairs + 2 * output_elements),
        backward_bytes=2.0 * (num_scores + 2 * num_pairs),
        launches=(2, 2),
        function=Pairs(),
    )
    embedding_inputs = tuple(skip_input_name(i) for i in range(1, num_vectors))
    return Layer(
        "interaction",
        (stack, matmul, lower_triangle),
        output_elements,
        operator_inputs={
            "vectors": (LAYER_INPUT, *embedding_inputs),
            "picked": (PREVIOUS_OUTPUT, LAYER_INPUT),
        },
        num_skip_inputs=len(embedding_inputs),
    )


def fuse_interaction(model: Model) -> Model:
    """Return the DLRM with its pairwise dot-product layer fused into one kernel per pass.

    Forward reads the vectors and writes the top MLP's input. Backward reads both, and writes the
    vectors' gradients and a separate gradient for the dense vector.

    Source: NVIDIA/DeepLearningExamples @729963d, PyTorch/Recommendation/DLRM,
        dlrm/cuda_ext/dot_based_interact.py.
    """
    interaction = next(layer for layer in model.layers if layer.name == "interaction")
    stack, matmul, lower_triangle = interaction.operators
    assert isinstance(matmul, BatchedMatmul)
    assert isinstance(lower_triangle, Elementwise)
    input_elements = matmul.rows * matmul.inner
    output_elements = interaction.output_elements
    elements_accessed = (
        input_elements + output_elements,
        2 * input_elements + output_elements + matmul.inner,
    )
    operators = (
        stack,
        replace(matmul, fused_kernel_elements=elements_accessed),
        replace(lower_triangle, forward_bytes=0.0, backward_bytes=0.0, launches=(0, 0)),
    )
    fused_layer = replace(interaction, operators=operators)
    return model.map_layers(lambda layer: fused_layer if layer is interaction else layer)


def num_dense_features(model: Model) -> int:
    """Return the number of dense features per sample of a DLRM."""
    operators = (operator for layer in model.layers for operator in layer.operators)
    return next(operator.in_features for operator in operators if isinstance(operator, Linear))
