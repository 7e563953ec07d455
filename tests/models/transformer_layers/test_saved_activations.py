"""Saved activations against the formulas of Korthikanti et al., arXiv:2205.05198.

Activations take two bytes per element, and dropout masks one.
"""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal.models.catalogue import create_model
from rehearsal.models.kernel_work import ShardSpec

RELATIVE_TOLERANCE = 1e-12  # for sums of a dozen floats


@st.composite
def block_dimensions(draw):
    """Draw sequence length, batch, hidden size, heads and TP size that divide evenly."""
    t = draw(st.sampled_from([1, 2, 4, 8, 3]))
    a = t * draw(st.integers(1, 12))
    h = a * draw(st.integers(1, 16)) * 8
    s = draw(st.integers(1, 4096))
    return s, draw(st.integers(1, 16)), h, a, t


def _block_operators(family, s, h, a):
    shape = {"layers": 1, "hidden": h, "heads": a, "sequence_length": s}
    model = create_model(family, {**shape, "vocabulary": 64})
    return model.layers[1].operators


def _saved_bytes(operators, shard, *, is_selective=False):
    return sum(
        operator.saved_bytes(shard)
        for operator in operators
        if not (is_selective and operator.is_core_attention)
    )


@pytest.mark.parametrize("family", ["gpt", "bert"])
@given(dims=block_dimensions())
@settings(derandomize=True, deadline=None, max_examples=40)
def test_block_activation_bytes_match_the_formulas_of_korthikanti_et_al(family, dims):
    s, b, h, a, t = dims
    operators = _block_operators(family, s, h, a)
    sbh = s * b * h
    # s b h (34 + 5 a s / h), table 2, no parallelism
    unsharded_bytes = sbh * (34 + 5 * a * s / h)
    assert unsharded_bytes == pytest.approx(
        _saved_bytes(operators, ShardSpec(b)), rel=RELATIVE_TOLERANCE
    )
    # s b h (10 + 24 / t + 5 a s / (h t)), tensor parallel
    tp_bytes = sbh * (10 + 24 / t + 5 * a * s / (h * t))
    assert tp_bytes == pytest.approx(
        _saved_bytes(operators, ShardSpec(b, t)), rel=RELATIVE_TOLERANCE
    )
    # s b h / t (34 + 5 a s / h), with sequence parallelism
    assert unsharded_bytes / t == pytest.approx(
        _saved_bytes(operators, ShardSpec(b, t, t)), rel=RELATIVE_TOLERANCE
    )


@pytest.mark.parametrize("family", ["gpt", "bert"])
@given(dims=block_dimensions())
@settings(derandomize=True, deadline=None, max_examples=40)
def test_selective_recomputation_saves_34_bytes_per_token_and_hidden_unit(family, dims):
    s, b, h, a, t = dims
    operators = _block_operators(family, s, h, a)
    saved_bytes = _saved_bytes(operators, ShardSpec(b, t), is_selective=True)
    assert s * b * h * (10 + 24 / t) == pytest.approx(saved_bytes, rel=RELATIVE_TOLERANCE)
    saved_bytes = _saved_bytes(operators, ShardSpec(b, t, t), is_selective=True)
    assert 34 * s * b * h / t == pytest.approx(saved_bytes, rel=RELATIVE_TOLERANCE)


@given(
    dims=block_dimensions(),
    heads_per_group=st.sampled_from([1, 2]),
    ffn_hidden=st.integers(1, 4096),
)
@settings(derandomize=True, deadline=None, max_examples=40)
def test_llama_block_saves_no_dropout_masks(dims, heads_per_group, ffn_hidden):
    s, b, h, a, t = dims
    shape = {"layers": 1, "hidden": h, "heads": a, "sequence_length": s}
    shape |= {"vocabulary": 64, "feed_forward": ffn_hidden, "kv_heads": a}
    shape["attention"] = "materialized"
    if a % heads_per_group == 0:
        shape["kv_heads"] = a // heads_per_group
    operators = create_model("llama", shape).layers[1].operators
    # Replicated: inputs of two norms (4), of qkv and of gate and up (4). Sharded: q, k, v (6),
    # probabilities (2 a s / h), input of the projection (2), gate and up (4 f / h) and input of
    # down (2 f / h).
    sharded_factor = 8 + 2 * a * s / h + 6 * ffn_hidden / h
    expected = s * b * h * (8 + sharded_factor / t)
    assert expected == pytest.approx(
        _saved_bytes(operators, ShardSpec(b, t)), rel=RELATIVE_TOLERANCE
    )


def test_flash_attention_saves_a_logsumexp_instead_of_the_scores():
    dims = {"layers": 1, "hidden": 1024, "heads": 8, "sequence_length": 2048}
    dims |= {"vocabulary": 64}
    shard = ShardSpec(samples=2, tp_size=4)
    materialized = create_model("gpt", dims).layers[1].operators
    fused = create_model("gpt", {**dims, "attention": "flash"}).layers[1].operators
    # 4 bytes per row replace the probabilities, mask and dropout output (5 a s²).
    heads, tokens = 8 * 2 / 4, 2048
    assert _saved_bytes(materialized, shard) - _saved_bytes(fused, shard) == pytest.approx(
        heads * tokens * (5 * tokens - 4), rel=RELATIVE_TOLERANCE
    )


def test_flash_and_materialized_attention_have_the_same_model_flop():
    dims = {"layers": 2, "hidden": 256, "heads": 4, "sequence_length": 512}
    dims |= {"vocabulary": 128}
    materialized = create_model("gpt", dims)
    fused = create_model("gpt", {**dims, "attention": "flash"})
    assert materialized.forward_flop() == fused.forward_flop()
    assert materialized.backward_flop() == fused.backward_flop()


@pytest.mark.parametrize("name", ["gpt3-175b", "megatron-22b"])
def test_head_saves_norm_input_gemm_input_and_fp32_logits(name):
    model = create_model(name)
    s, t = model.tokens_per_sample, 8
    h = model.layers[1].output_elements // s
    v = model.layers[0].operators[0].num_embeddings
    # 4 s b h / t (1 + v / h), section 4.3, sequence parallel
    expected = 4 * s * h / t * (1 + v / h)
    saved_bytes = _saved_bytes(model.layers[-1].operators, ShardSpec(1, t, t))
    assert expected == pytest.approx(saved_bytes, rel=RELATIVE_TOLERANCE)
    # The embedding's dropout mask, s b h / t, and the int64 indices of two lookups.
    embedding_bytes = _saved_bytes(model.layers[0].operators, ShardSpec(1, t, t))
    assert s * h / t + 2 * 8 * s == pytest.approx(embedding_bytes, rel=RELATIVE_TOLERANCE)


def test_dropout_mask_bytes_do_not_grow_with_the_activation_dtype():
    s, h, a = 128, 64, 4
    operators = _block_operators("gpt", s, h, a)
    # In 16 bits, 2 of the 34 s h bytes are masks, and 1 of the 5 a s^2.
    expected = s * h * (2 * 32 + 2) + a * s**2 * (2 * 4 + 1)
    assert expected == _saved_bytes(operators, ShardSpec(1, dtype_bytes=4))


@pytest.mark.parametrize(
    ("name", "num_elements", "fixed_bytes"),
    [
        # The inputs of five convolutions and three linear layers, and the ReLU outputs before three
        # poolings and two dropouts. Fixed bytes: two dropout masks, the int64 indices of three
        # poolings, and the loss's fp32 log-softmax.
        (
            "alexnet",
            (3 * 224**2 + 64 * 27**2 + (192 + 384 + 256) * 13**2)
            + (9216 + 4096 + 4096)
            + (64 * 55**2 + 192 * 27**2 + 256 * 13**2 + 4096),
            (9216 + 4096) + 8 * (64 * 27**2 + 192 * 13**2 + 256 * 6**2) + 4 * 1000,
        )
    ],
)
def test_alexnet_activation_bytes_count_each_saved_tensor_once(name, num_elements, fixed_bytes):
    operators = [op for layer in create_model(name).layers for op in layer.operators]
    assert 2 * num_elements + fixed_bytes == _saved_bytes(operators, ShardSpec(1))
    assert 4 * num_elements + fixed_bytes == _saved_bytes(operators, ShardSpec(1, dtype_bytes=4))


def test_inception_branches_save_their_common_input_once():
    model = create_model("inception-v3-no-aux")
    layer = next(layer for layer in model.layers if layer.name == "mixed 5b")
    readers = [op for op in layer.operators if getattr(op, "input_elements", 0) == 192 * 35**2]
    # Three 1x1 convolutions read the module's input. A fourth reads and saves the output of the
    # average pooling, which has the same size.
    assert [op.saves_input for op in readers] == [True, False, False, True]
