"""Time of fused attention kernels: occupancy, masking and softmax cost."""

import pytest

from rehearsal.models.attention_layers.flash_attention import FlashAttention
from rehearsal.models.kernel_work import ShardSpec
from rehearsal.simulator.formulas.attention import attention_time
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.simulator.profiles.profile_file import load_profile
from rehearsal.simulator.timing.kernel_times.analytical import analytical_kernel_time
from rehearsal.simulator.timing.kernel_times.device_rates import DeviceRates

A100 = load_device("a100")
DEVICE_RATES = DeviceRates(A100, load_profile("a100"), A100.peak["bf16"], 0.0)


def achieved_flops(num_heads, seq_len, head_dim, *, batch_size=1, causal=False, backward=False):
    """Return the model FLOP/s that a FlashAttention forward or backward achieves on A100."""
    attention = FlashAttention("attention", num_heads, seq_len, head_dim, causal)
    shard = ShardSpec(batch_size)
    (kernel,) = attention.backward_input(shard) if backward else attention.forward(shard)
    return kernel.flop * (0.5 if causal else 1) / analytical_kernel_time(kernel, DEVICE_RATES)


def test_softmax_cost_lowers_attention_throughput_at_head_dim_64_versus_128():
    # With a head dim of 64, two matmuls of 2 · 64 FLOP at 250 TFLOP/s take 1.0 ps per score, and an
    # exponential takes 0.41 ps.
    assert 0.8 < achieved_flops(32, 16384, 64) / achieved_flops(16, 16384, 128) < 0.9


def test_causal_attention_time_includes_whole_diagonal_tiles():
    full, causal = (
        attention_time(
            512,
            512,
            1024,
            mask_density,
            flop_per_score=256,
            exps_per_score=1,
            size=0,
            num_units=108,
            rate=250e12,
            exp_rate=2.4e12,
            bandwidth=1e12,
        )
        for mask_density in (1, 0.5)
    )
    assert causal / full == pytest.approx(10 / 16, 0.01)


def test_causal_attention_with_few_heads_achieves_much_lower_throughput():
    # 128 thread blocks on 108 SMs; the longest has 32 key tiles.
    assert achieved_flops(4, 4096, 128, causal=True) < 0.6 * achieved_flops(
        64, 4096, 128, causal=True
    )


def test_attention_backward_is_less_efficient_at_head_dim_192_than_128():
    ratio = {
        head_dim: achieved_flops(32, 8192, head_dim, backward=True)
        / achieved_flops(32, 8192, head_dim)
        for head_dim in (128, 192)
    }
    assert ratio[192] < 0.85 * ratio[128]


def test_device_without_an_fp32_peak_has_an_infinite_softmax_exp_rate():
    tpu = load_device("tpu-v4")
    assert DeviceRates(tpu, load_profile("tpu"), 275e12, 0.0).exp_rate == float("inf")
