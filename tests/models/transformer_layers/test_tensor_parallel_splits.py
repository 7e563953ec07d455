"""Which operators tensor and sequence parallelism shard, and which they replicate."""

import itertools

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal.models.catalogue import create_model
from rehearsal.models.kernel_work import ShardSpec
from rehearsal.models.non_transformers.mlp import build_mlp
from rehearsal.models.operators import Linear, Split

TRANSFORMERS = ["gpt2", "bert-large", "llama3-8b"]
SHARDED_SPLITS = {Split.COLUMN, Split.ROW, Split.INNER}


def _all_kernels(operator, shard):
    return (
        *operator.forward(shard),
        *operator.backward_input(shard),
        *operator.backward_weight(shard),
    )


# Powers of two divide a binary float without rounding; the other degrees round.
@pytest.mark.parametrize("name", TRANSFORMERS)
@given(tp_size=st.integers(1, 64))
@settings(derandomize=True, deadline=None, max_examples=25)
def test_flop_of_all_tp_ranks_add_up_to_the_unsharded_flop(name, tp_size):
    model = create_model(name)
    for layer in (model.layers[1], model.layers[-1]):
        for operator in layer.operators:
            if operator.split not in SHARDED_SPLITS:
                continue
            unsharded = _all_kernels(operator, ShardSpec(samples=2))
            sharded = _all_kernels(operator, ShardSpec(samples=2, tp_size=tp_size))
            for full_kernel, local_kernel in zip(unsharded, sharded, strict=True):
                if tp_size & (tp_size - 1) == 0:
                    assert full_kernel.flop == tp_size * local_kernel.flop
                assert full_kernel.flop == pytest.approx(tp_size * local_kernel.flop, rel=1e-12)


@pytest.mark.parametrize("name", TRANSFORMERS)
def test_only_sequence_parallelism_shards_replicated_operators(name):
    model = create_model(name)
    for layer in (model.layers[1], model.layers[-1]):
        for operator in layer.operators:
            if operator.split is not Split.NONE:
                continue
            unsharded = operator.forward(ShardSpec(samples=2))
            with_tp = operator.forward(ShardSpec(samples=2, tp_size=4))
            with_sp = operator.forward(ShardSpec(samples=2, tp_size=4, sp_size=4))
            assert [kernel.flop for kernel in unsharded] == [kernel.flop for kernel in with_tp]
            assert [kernel.bytes_accessed for kernel in unsharded] == [
                kernel.bytes_accessed for kernel in with_tp
            ]
            assert [kernel.flop for kernel in unsharded] == [4 * kernel.flop for kernel in with_sp]


@pytest.mark.parametrize(
    ("num_matrices", "splits"),
    [
        (1, [Split.NONE]),
        (2, [Split.COLUMN, Split.ROW]),
        (3, [Split.COLUMN, Split.ROW, Split.NONE]),
        (4, [Split.COLUMN, Split.ROW, Split.COLUMN, Split.ROW]),
    ],
)
def test_mlp_pairs_column_and_row_parallel_layers(num_matrices, splits):
    model = build_mlp((8,) * (num_matrices + 1))
    linears = [layer.operators[0] for layer in model.layers]
    assert splits == [linear.split for linear in linears]
    activation_split = {Split.COLUMN: Split.INNER, Split.ROW: Split.NONE}
    for layer in model.layers[:-1]:
        linear, activation = layer.operators
        assert activation_split[linear.split] == activation.split


@given(widths=st.lists(st.integers(1, 300), min_size=2, max_size=8))
@settings(derandomize=True, deadline=None, max_examples=50)
def test_mlp_parameter_and_flop_counts_follow_from_its_layer_widths(widths):
    model = build_mlp(widths)
    pairs = list(itertools.pairwise(widths))
    num_weights = sum(fan_in * fan_out for fan_in, fan_out in pairs)
    assert num_weights + sum(widths[1:]) == model.parameters
    assert 2 * num_weights == model.forward_flop()
    # The first matrix needs no gradient of its input.
    assert 4 * num_weights - 2 * widths[0] * widths[1] == model.backward_flop()
    assert widths[1:] == [layer.output_elements for layer in model.layers]


def test_convolutional_models_do_not_support_tensor_parallelism():
    assert not create_model("resnet50").supports_tensor_parallel
    assert create_model("gpt2").supports_tensor_parallel


def test_linear_flop_broadcast_over_arrays_of_batch_and_tp_sizes():
    samples = np.array([1.0, 2.0, 4.0])
    tp_size = np.array([1.0, 2.0, 4.0])
    linear = Linear("x", 16, 32, 64, split=Split.COLUMN)
    (kernel,) = linear.forward(ShardSpec(samples=samples, tp_size=tp_size, sp_size=tp_size))
    assert list(kernel.flop) == [2.0 * 16 * 32 * 64] * 3
