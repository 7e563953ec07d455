"""How long attention takes in one kernel: what fills a device, and what does not."""

import pytest

from rehearsal.models.flash_attention import FlashAttention
from rehearsal.models.work import Share
from rehearsal.simulator.cost_models.formulas.attention import attention_time
from rehearsal.simulator.pricing.kernels import Achieved, formula_time
from rehearsal.topologies.catalogue import device
from rehearsal.topologies.profile_file import load_profile

A100 = device("a100")
ACHIEVED = Achieved(A100, load_profile("a100"), A100.peak["bf16"], 0.0)


def rate(heads, tokens, width, *, samples=1, causal=False, backward=False):
    """FLOP/s that a pass reaches, by the FLOP of the mathematics."""
    kernel = FlashAttention("attention", heads, tokens, width, causal)
    share = Share(samples)
    (work,) = kernel.backward_input(share) if backward else kernel.forward(share)
    return work.flop * (0.5 if causal else 1) / formula_time(work, ACHIEVED)


def test_narrow_heads_wait_for_exponentials():
    # 64 and 128 features: two products of 2 · 64 FLOP at 250 TFLOP/s take 1.0 ps a pair
    # of tokens, an exponential 0.41 ps.
    assert 0.8 < rate(32, 16384, 64) / rate(16, 16384, 128) < 0.9


def test_tiles_on_the_diagonal_are_computed_whole():
    full, causal = (
        attention_time(
            512,
            512,
            1024,
            filled,
            flop=256,
            functions=1,
            size=0,
            num_units=108,
            rate=250e12,
            function_rate=2.4e12,
            bandwidth=1e12,
        )
        for filled in (1, 0.5)
    )
    assert causal / full == pytest.approx(10 / 16, 0.01)


def test_few_heads_wait_for_the_longest_block():
    # 128 thread blocks on 108 multiprocessors, the longest of 32 tiles of keys.
    assert rate(4, 4096, 128, causal=True) < 0.6 * rate(64, 4096, 128, causal=True)


def test_the_backward_of_wide_heads_has_smaller_tiles():
    ratio = {
        width: rate(32, 8192, width, backward=True) / rate(32, 8192, width) for width in (128, 192)
    }
    assert ratio[192] < 0.85 * ratio[128]


def test_devices_without_fp32_hide_exponentials():
    tpu = device("tpu-v4")
    assert Achieved(tpu, load_profile("tpu"), 275e12, 0.0).function_rate == float("inf")
