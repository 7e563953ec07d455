"""Reading the attention benchmarks that the kernel rates are fitted to."""

import pytest

from tools.fitting.microbenchmarks.attention_timings import (
    read_attention_timings,
)

HEADER = "source,device,software,direction,batch,heads,tokens,key_width,value_width,causal,time_us"


def read(tmp_path, *rows):
    (tmp_path / "components").mkdir()
    (tmp_path / "components/attention.csv").write_text("\n".join((HEADER, *rows)))
    return read_attention_timings(tmp_path)


def test_each_amd_gpu_keeps_the_backward_kernel_that_primus_runs(tmp_path):
    timings = read(
        tmp_path,
        *(
            f"mine@1,{device},aiter-asm-atomic{bits},backward,1,8,4096,128,128,true,{bits}000"
            for device in ("mi300x", "mi355x")
            for bits in (16, 32)
        ),
    )
    times = {timing.device: timing.time for timing in timings if timing.project == "mine"}
    assert times == pytest.approx({"mi300x": 0.032, "mi355x": 0.016})


def test_rates_count_five_backward_matmuls_over_unmasked_scores(tmp_path):
    (timing,) = (
        timing
        for timing in read(tmp_path)
        if (timing.source, timing.direction, timing.operator.seq_len) == ("aiter", "backward", 4096)
    )
    flop = 4 * 64 * 4096**2 / 2 * 2 * (3 * 192 + 2 * 128)
    assert timing.time == pytest.approx(flop / 905.95e12)
