"""The tensors that cross a pipeline boundary in models with skip connections."""

from itertools import pairwise

import pytest

from rehearsal.models.catalogue import create_model
from rehearsal.models.kernel_work import ShardSpec
from rehearsal.simulator.lowering.layers.saved_activations import saved_activation_bytes

# Layers as torchgpipe balances them: benchmarks/*/main.py.
TORCHGPIPE_BALANCES = {
    "unet-5-64": [16, 27, 31, 44, 22, 57, 27, 17],
    "unet-11-128": [505],
    "unet-24-128": [526, 551],
    "unet-24-160": [472, 54, 36, 515],
    "unet-48-160": [800, 140, 62, 36, 36, 36, 36, 987],
    "amoebanet-d-18-256": [2, 2, 2, 2, 2, 3, 4, 7],
    "amoebanet-d-18-544": [16, 8],
    "amoebanet-d-36-544": [16, 12, 7, 7],
    "amoebanet-d-72-512": [23, 16, 11, 6, 6, 5, 5, 6],
}


@pytest.mark.parametrize(("name", "balance"), TORCHGPIPE_BALANCES.items())
def test_layer_count_equals_the_sum_of_torchgpipe_stage_sizes(name, balance):
    assert sum(balance) == len(create_model(name).layers)


def conv_input_elements(layer):
    """Return the input elements of a layer's leading convolution, or None."""
    first_op = layer.operators[0]
    return getattr(first_op, "input_elements", None)


def test_unet_layer_outputs_include_all_live_skip_connections():
    layers = create_model("unet-5-64").layers
    # The skip connection of level i has 64 · 2^i channels of (192 / 2^i)² pixels.
    skip_sizes = [64 * 2**level * (192 // 2**level) ** 2 for level in range(5)]
    live_skip_elements = 0
    for layer, next_layer in pairwise(layers):
        if layer.name == "skip":
            live_skip_elements += skip_sizes.pop(0)
        if next_layer.name.endswith("conv") and layer.name != "concatenation" and skip_sizes:
            assert conv_input_elements(next_layer) + live_skip_elements == layer.output_elements
    assert skip_sizes == []


def test_full_recomputation_does_not_save_passthrough_skip_connections():
    """A skip connection is saved once, by the layer that stashes it."""
    layers = create_model("unet-5-64").layers
    shard = ShardSpec(samples=1)
    byte_pairs = [
        (2 * conv_input_elements(next_layer), saved_activation_bytes(layer, shard, "full"))
        for layer, next_layer in pairwise(layers)
        if next_layer.name.endswith("conv")
    ]
    assert len(byte_pairs) > 50
    for expected, saved_bytes in byte_pairs:
        assert saved_bytes == pytest.approx(expected, rel=1e-12)


def test_unet_decoder_output_size_drops_each_skip_connection_once_it_is_used():
    layers = create_model("unet-5-64").layers
    concatenations = [layer for layer in layers if layer.name == "concatenation"]
    readers = [
        next_layer for layer, next_layer in pairwise(layers) if layer.name == "concatenation"
    ]
    skip_sizes = [64 * 2**level * (192 // 2**level) ** 2 for level in range(5)]
    # The deepest decoder runs first, while all shallower skip connections are live.
    live_skip_elements = [sum(skip_sizes[:level]) for level in reversed(range(5))]
    assert [conv_input_elements(reader) for reader in readers] == [
        layer.output_elements - skips
        for layer, skips in zip(concatenations, live_skip_elements, strict=True)
    ]
    assert layers[-1].output_elements == 192 * 192


def test_amoebanet_cell_output_size_includes_the_previous_cells_output():
    layers = create_model("amoebanet-d-18-256").layers
    stem = layers[0].output_elements
    assert stem == 64 * 112**2
    # Reduction cells concatenate three states and normal cells four. The D / 4 = 64 channels double
    # with every reduction.
    outputs = [stem, 3 * 128 * 56**2, 3 * 256 * 28**2, *[4 * 256 * 28**2] * 6]
    outputs += [3 * 512 * 14**2, *[4 * 512 * 14**2] * 6]
    outputs += [3 * 1024 * 7**2, *[4 * 1024 * 7**2] * 6]
    expected = [stem, *(previous + output for previous, output in pairwise(outputs))]
    assert [*expected, 1000] == [layer.output_elements for layer in layers]
