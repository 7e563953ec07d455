"""The time of the scans of linear attention and Mamba, against published kernels."""

from functools import cache

import pytest

from rehearsal import Plan
from rehearsal.models.attention_layers.state_space_scan import ChunkedScan, ChunkedScanShape
from rehearsal.models.kernel_work import ShardSpec
from rehearsal.simulator.lowering.layers.context_parallel import (
    ContextParallelOptions,
    cp_scan_forward,
)
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.step.cost_model_builder import build_cost_model
from tests.paths import TESTS_DIR
from tests.tools.fitting.scan_scores import GPU, SHAPE, compute_held_out_errors

MAMBA_1 = TESTS_DIR / "golden" / "configs" / "mamba.json"


@cache
def resolve(device, **model):
    model = model or {"name": "llama3-8b", "layers": 1}
    tables = {"model": model, "batch": {"global": 1, "micro": 1}, "cluster": {"device": device}}
    return resolve_plan(Plan.from_mapping(tables))


def time_ms(device, kernels, phase="forward"):
    cost_model = build_cost_model(resolve(device))
    return 1e3 * sum(cost_model.kernel_time(kernel, phase) for kernel in kernels)


def delta_rule(key_heads, heads, length=32768, **fields):
    shape = ChunkedScanShape("delta", heads, 128, key_heads, 128, **fields)
    return ChunkedScan("scan", length, shape)


@pytest.mark.parametrize(
    ("device", "key_heads", "heads", "forward_ms", "backward_ms"),
    [
        ("h200", 4, 8, 0.902, 2.743),
        ("h200", 16, 32, 1.890, 5.697),
        ("gb200", 4, 8, 1.085, 3.191),
        ("gb200", 16, 32, 1.839, 6.171),
    ],
)
def test_the_delta_rule_takes_as_long_as_flash_linear_attention(
    device, key_heads, heads, forward_ms, backward_ms
):
    """Source: QwenLM/FlashQLA @c18a486. Its forward pass of 8 heads has 2 key heads."""
    scan, shard = delta_rule(key_heads, heads), ShardSpec(1)
    assert time_ms(device, scan.forward(shard)) == pytest.approx(forward_ms, rel=0.25)
    backward = time_ms(device, scan.backward_input(shard), "backward")
    assert backward == pytest.approx(backward_ms, rel=0.25)


def test_a_decay_per_feature_is_slower():
    """Source: NVIDIA/cudnn-frontend, `results/kda/gb200/kda_20261125.csv`."""
    scan = delta_rule(16, 16, 8192, decay_rank=128)
    assert time_ms("gb200", scan.forward(ShardSpec(1))) == pytest.approx(0.662, rel=0.25)
    assert time_ms("gb200", scan.backward_input(ShardSpec(1))) == pytest.approx(1.592, rel=0.25)


def test_tp_shortens_a_long_sequence_less_than_packed_short_ones():
    def tp_speedup(attended_fraction):
        shards = (ShardSpec(1, tp, attended_fraction=attended_fraction) for tp in (1, 8))
        whole, sharded = (time_ms("h200", delta_rule(16, 64).forward(shard)) for shard in shards)
        return whole / sharded

    assert tp_speedup(1) == pytest.approx(3.331 / 0.902, rel=0.15)
    assert tp_speedup(1 / 8) == pytest.approx(3.390 / 0.471, rel=0.15)


def test_cp_shortens_the_chain_only_if_it_exchanges_states():
    def count_chunks(exchanges_states):
        options = ContextParallelOptions("ring", exchanges_states=exchanges_states)
        items = cp_scan_forward(delta_rule(16, 32), ShardSpec(1 / 8, cp_size=8), options)
        return sum(getattr(item, "serial_chunks", 0) for item in items)

    assert count_chunks(exchanges_states=False) == 512
    assert count_chunks(exchanges_states=True) == 64


def test_mamba_1_is_bound_by_the_elements_of_its_state():
    """Source: Eppie/mamba_melee, 1.1 ms for 32 x 1,024 tokens of 384 features with 16 states."""
    model = resolve("rtx-4090", file=str(MAMBA_1), sequence_length=1024).built_model
    scan = next(operator for operator in model.first_block.operators if operator.name == "state")
    shard = ShardSpec(32 * 384 / 1536)
    kernels = (*scan.forward(shard), *scan.backward_input(shard))
    assert time_ms("rtx-4090", kernels) == pytest.approx(1.1, rel=0.25)


def test_the_fit_scores_each_shape_and_gpu_without_its_rows():
    sizes = {"head_dim": "128", "num_groups": "16", "state_dim": "128", "chunk_size": "64"}
    common = sizes | {"rule": "delta", "decay_rank": "0", "direction": "forward"}
    shapes = [
        ("16", "32768"),
        ("32", "32768"),
        ("64", "32768"),
        ("16", "16384"),
        ("16", "4096 " * 8),
    ]
    times = {"h200": (1275, 1890, 3331, 648, 978), "gb200": (1318, 1839, 2997, 679, 789)}
    rows = [
        common | {"device": device, "heads": heads, "lengths": lengths, "time_us": str(time)}
        for device in times
        for (heads, lengths), time in zip(shapes, times[device], strict=True)
    ]
    assert max(compute_held_out_errors(rows, SHAPE)) < 0.25
    for row in rows[:5]:
        row["time_us"] = str(2 * int(row["time_us"]))
    assert min(compute_held_out_errors(rows, GPU)) > 0.25  # a fit to both would match one of them
