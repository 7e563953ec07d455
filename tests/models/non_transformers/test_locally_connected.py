"""Locally connected layers: counts by hand, and the halos of spatial sharding."""

from collections import Counter
from itertools import product

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal.models.catalogue import create_model
from rehearsal.models.kernel_work import ShardSpec
from rehearsal.models.non_transformers.autoencoder import COATES_MODELS, IMAGE_SHAPE
from rehearsal.models.operators import LocallyConnected, SlidingWindow, Window, build_rank_grid
from rehearsal.models.operators.spatial_sharding import RankGrid, shard_ranges

MODEL_NAMES = ["le2012", *COATES_MODELS]


def locally_connected_operators(model):
    operators = [op for layer in model.layers for op in layer.operators]
    return [op for op in operators if isinstance(op, LocallyConnected)]


@pytest.mark.parametrize("name", MODEL_NAMES)
def test_forward_costs_one_multiply_add_per_weight(name):
    model = create_model(name)
    assert 2 * model.parameters == model.forward_flop()
    first_operator, *_ = locally_connected_operators(model)
    # Both gradients cost as much, but the image needs none.
    assert 4 * model.parameters - 2 * first_operator.parameters == model.backward_flop()


def test_le_2012_autoencoder_parameter_count_matches_a_manual_count():
    # 200 pixels give 183 positions of 18 x 18 x 3, pooled to 179; then 162 of 18 x 18 x 8, pooled
    # to 158; then 141.
    receptive_field = 18**2
    weights = 8 * (183**2 * 3 + 162**2 * 8 + 141**2 * 8) * receptive_field
    assert weights == create_model("le2012").parameters
    # "1 billion connections"
    assert round(weights / 1e9) == 1


@pytest.mark.parametrize(("name", "published"), COATES_MODELS.items())
def test_coates_autoencoder_parameter_counts_are_near_the_published_ones(name, published):
    model = create_model(name)
    # Integer channel counts come within 1.5 %; the smallest model is the farthest.
    assert published.published_parameters == pytest.approx(model.parameters, rel=0.015)
    # 46² positions with 20 x 20 x 3 inputs, then 35² and 24² with 10 x 10 windows.
    channels = published.channels
    expected = channels * (46**2 * 3 * 400 + (35**2 + 24**2) * channels * 100)
    assert expected == model.parameters


def test_autoencoder_repeats_filter_pool_and_contrast_layers_three_times():
    layers = create_model("coates-185m").layers
    assert [layer.name.split()[0] for layer in layers] == ["filters", "pool", "contrast"] * 3
    for layer, next_layer in zip(layers[2::3], layers[3::3], strict=False):
        assert layer.output_elements == next_layer.operators[0].input_elements


def test_locally_connected_layer_reads_its_weights_once_for_any_batch_size():
    operator = LocallyConnected("x", 3, 4, Window(5, 2), (6, 7), input_elements=3 * 15 * 17)
    (single_sample,) = operator.forward(ShardSpec(samples=1, dtype_bytes=4))
    (two_samples,) = operator.forward(ShardSpec(samples=2, dtype_bytes=4))
    assert two_samples.flop == 2 * single_sample.flop
    bytes_per_sample = 4 * (3 * 15 * 17 + 6 * 7 * 4)
    assert two_samples.bytes_accessed - single_sample.bytes_accessed == bytes_per_sample
    assert (
        single_sample.bytes_accessed - bytes_per_sample
        == 4 * operator.parameters
        == 4 * 42 * 4 * 75
    )


def test_each_output_position_is_one_matmul_of_the_batch():
    operator = LocallyConnected("x", 3, 4, Window(5, 2), (6, 7), input_elements=3 * 15 * 17)
    (kernel,) = operator.forward(ShardSpec(samples=96))
    assert (kernel.rows, kernel.columns, kernel.inner, kernel.batch) == (96, 4, 75, 42)


@given(
    size=st.integers(1, 20),
    stride=st.integers(1, 8),
    patches=st.lists(st.integers(1, 30), min_size=1, max_size=8),
)
@settings(derandomize=True, deadline=None, max_examples=50)
def test_spatial_shards_read_inputs_overlapping_by_window_size_minus_stride(size, stride, patches):
    window = Window(size, stride)
    unsharded_extent = window.input_extent(sum(patches))
    total_patch_extent = sum(window.input_extent(patch_size) for patch_size in patches)
    # If the stride exceeds the window, no patch reads the input between patches.
    assert total_patch_extent - unsharded_extent == (len(patches) - 1) * (size - stride)


def test_each_autoencoder_layers_sliding_window_matches_its_input_and_output_size():
    input_elements = IMAGE_SHAPE.elements
    for layer in create_model("coates-11.2b").layers:
        (operator,) = layer.operators
        sliding_window = operator.sliding_window
        num_positions = sliding_window.input_size[0] * sliding_window.input_size[1]
        # Contrast normalisation reads two values per position; the others read all channels.
        channels = 2 if operator.name == "contrast" else input_elements // num_positions
        assert channels == sliding_window.channels
        assert (
            layer.output_elements % (sliding_window.output_size[0] * sliding_window.output_size[1])
            == 0
        )
        input_elements = layer.output_elements


@st.composite
def sliding_windows(draw):
    """Draw a sliding window whose stride leaves no gaps, and its padding."""
    stride = draw(st.integers(1, 3))
    size = draw(st.integers(stride, 6))
    padding = draw(st.integers(0, size // 2))
    input_size = draw(st.tuples(st.integers(6, 14), st.integers(6, 14)))
    output_size = tuple((side + 2 * padding - size) // stride + 1 for side in input_size)
    channels = draw(st.integers(1, 3))
    return SlidingWindow(Window(size, stride), channels, input_size, output_size), padding


@given(sliding_windows(), st.sampled_from([1, 2, 3, 4, 6, 8, 9]))
@settings(derandomize=True, deadline=None, max_examples=60)
def test_halo_transfers_match_a_brute_force_count(window_and_padding, num_ranks):
    sliding_window, padding = window_and_padding
    (size, stride), (height, width) = sliding_window.window, sliding_window.input_size
    overhangs = [
        (num_outputs - 1) * stride + size - side
        for num_outputs, side in zip(
            sliding_window.output_size, sliding_window.input_size, strict=True
        )
    ]
    grid = build_rank_grid(num_ranks)
    rank_by_cell = grid.rank_by_cell()

    def owner_rank(position, map_size):
        rows, columns = (
            shard_ranges(length, grid_side)
            for length, grid_side in zip(map_size, grid, strict=True)
        )
        row = next(i for i, owned in enumerate(rows) if position[0] in owned)
        column = next(i for i, owned in enumerate(columns) if position[1] in owned)
        return rank_by_cell[row, column]

    paddings = [max(0, overhang) // 2 for overhang in overhangs]
    assert all(inferred_padding <= padding for inferred_padding in paddings)
    halo_reads = set()
    for row, column in product(*map(range, sliding_window.output_size)):
        reader = owner_rank((row, column), sliding_window.output_size)
        for row_offset, column_offset in product(range(size), repeat=2):
            input_position = (
                row * stride - paddings[0] + row_offset,
                column * stride - paddings[1],
            )
            input_position = (input_position[0], input_position[1] + column_offset)
            if 0 <= input_position[0] < height and 0 <= input_position[1] < width:
                sender = owner_rank(input_position, sliding_window.input_size)
                halo_reads |= {(sender, reader, input_position)} if sender != reader else set()
    counts = Counter((sender, reader) for sender, reader, _ in halo_reads)
    expected = {pair: sliding_window.channels * count for pair, count in counts.items()}
    transfers = sliding_window.halo_transfers(num_ranks)
    assert {(sender, receiver): elements for sender, receiver, elements in transfers} == expected
    assert len(transfers) == len(expected)


def test_four_consecutive_ranks_form_a_2x2_square_in_the_spatial_grid():
    cell_by_rank = {rank: cell for cell, rank in RankGrid(8, 8).rank_by_cell().items()}
    assert sorted(cell_by_rank) == list(range(64))
    for first_rank in range(0, 64, 4):
        rows, columns = zip(*(cell_by_rank[first_rank + i] for i in range(4)), strict=True)
        assert max(rows) - min(rows) == max(columns) - min(columns) == 1


@pytest.mark.parametrize("num_ranks", [4, 9, 64])
def test_spatially_sharded_weights_flop_and_memory_are_those_of_the_largest_shard(num_ranks):
    for operator in locally_connected_operators(create_model("coates-680m")):
        side = int(num_ranks**0.5)
        patch = [-(-length // side) for length in operator.output_size]
        patch_fraction = patch[0] * patch[1] / operator.num_positions
        assert operator.local_parameters(num_ranks) == pytest.approx(
            patch_fraction * operator.parameters
        )
        local_flop, total_flop = (
            operator.forward(ShardSpec(samples=2, tp_size=tp_size, dtype_bytes=4))[0].flop
            for tp_size in (num_ranks, 1)
        )
        assert local_flop == pytest.approx(patch_fraction * total_flop)
        input_extent = [operator.window.input_extent(length) for length in patch]
        saved_bytes = 4 * 2 * operator.channels_in * input_extent[0] * input_extent[1]
        assert (
            operator.saved_bytes(ShardSpec(samples=2, tp_size=num_ranks, dtype_bytes=4))
            == saved_bytes
        )
