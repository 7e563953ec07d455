"""The blocks of attention scores that a context-parallel rank computes."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rehearsal.models.attention_layers.context_parallel import full_score_block, ring_score_blocks
from rehearsal.models.attention_layers.flash_attention import FlashAttention
from rehearsal.models.kernel_work import ShardSpec


def unmasked_area(block):
    return block.num_queries * block.num_keys * block.unmasked_fraction


def ring_blocks(cp_size, **mask_options):
    """Return the attention-score blocks that one rank computes in all ring-attention steps."""
    first, later = ring_score_blocks(48, cp_size, **mask_options)
    return [first] + [later] * (cp_size - 1)


@given(st.sampled_from([1, 2, 3, 4, 6, 8]), st.booleans(), st.booleans())
def test_ring_attention_steps_together_compute_all_of_a_ranks_scores(
    cp_size, is_causal, is_balanced
):
    mask_options = {"is_causal": is_causal, "is_balanced": is_balanced}
    ring_area = sum(map(unmasked_area, ring_blocks(cp_size, **mask_options)))
    assert ring_area == pytest.approx(unmasked_area(full_score_block(48, cp_size, **mask_options)))
    assert sum(
        block.flop_fraction for block in ring_blocks(cp_size, **mask_options)
    ) == pytest.approx(1)


@pytest.mark.parametrize("cp_size", [2, 4, 8])
def test_load_balancing_gives_each_cp_rank_an_equal_share_of_causal_scores(cp_size):
    balanced_area = unmasked_area(full_score_block(48, cp_size, is_causal=True))
    last_rank_area = unmasked_area(full_score_block(48, cp_size, is_causal=True, is_balanced=False))
    assert cp_size * balanced_area == pytest.approx(48 * 48 / 2)
    assert last_rank_area / balanced_area == pytest.approx((2 * cp_size - 1) / cp_size)


def count_unmasked_chunks(cp_rank, key_chunks, cp_size):
    """Count the unmasked chunk pairs between a CP rank's two query chunks and `key_chunks`."""
    query_chunks = (cp_rank, 2 * cp_size - 1 - cp_rank)
    return sum(
        1.0 if key < query else 0.5 if key == query else 0.0
        for query in query_chunks
        for key in key_chunks
    )


@pytest.mark.parametrize("cp_size", [1, 2, 3, 5])
def test_every_load_balanced_ring_attention_step_computes_equally_many_scores(cp_size):
    """A chunk attends fully to earlier chunks and half to itself, giving two per step."""
    for cp_rank in range(cp_size):
        for source_rank in range(cp_size):
            key_chunks = (source_rank, 2 * cp_size - 1 - source_rank)
            assert count_unmasked_chunks(cp_rank, key_chunks, cp_size) == 2.0
    first, later = ring_score_blocks(2 * cp_size, cp_size, is_causal=True)
    assert (unmasked_area(first), unmasked_area(later)) == (2.0, 2.0)


@given(cp_size=st.sampled_from([1, 2, 4]), tp_size=st.sampled_from([1, 2]), is_causal=st.booleans())
def test_total_attention_flop_do_not_depend_on_cp_or_tp(cp_size, tp_size, is_causal):
    attention = FlashAttention("attention", 8, 64, 16, is_causal, kv_heads=4)
    unsharded, sharded = ShardSpec(3), ShardSpec(3 / cp_size, tp_size, cp_size=cp_size)
    for direction in ("forward", "backward_input"):
        (full_kernel,), (local_kernel,) = (
            getattr(attention, direction)(shard) for shard in (unsharded, sharded)
        )
        assert full_kernel.flop == pytest.approx(cp_size * tp_size * local_kernel.flop)
        executed = [
            kernel.rows * kernel.columns * kernel.inner * kernel.batch
            for kernel in (full_kernel, local_kernel)
        ]
        assert executed[0] == pytest.approx(cp_size * tp_size * executed[1])


def test_eager_ring_attention_merge_kernel_bytes_match_a_manual_count():
    """8 heads of 16 features and 64 tokens are 8192 elements in bf16.

    A forward step upcasts (2 + 4 B per element), subtracts twice and multiplies (12, 12 and 8).
    Half of the steps do so for half of the rows, and concatenate the halves (8). Backward
    accumulates three gradients likewise (4 + 2 + 4), and concatenates two of them (8 each).
    """
    attention = FlashAttention("attention", 8, 64, 16, True, kv_heads=4)
    forward_bytes, backward_bytes = (
        merge_kernel(ShardSpec(1), is_eager=True).bytes_accessed / 8192
        for merge_kernel in (attention.merge_outputs_kernel, attention.merge_gradients_kernel)
    )
    assert forward_bytes == (38 + 19 + 8) / 2
    assert backward_bytes == 3 * (10 + 5 + 8) / 2 + 16
    assert attention.merge_outputs_kernel(ShardSpec(1)).bytes_accessed == 6 * 8192
