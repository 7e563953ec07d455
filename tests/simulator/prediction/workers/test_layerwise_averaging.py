"""Layer-wise averaging against the bandwidths from the Streaming DiLoCo simulator.

That simulator has one serial link without latency and 3 L - 1 equal kernels per step. An MLP of L
equal matrices on a device with infinite memory bandwidth matches it.

Source: Douillard et al., arXiv:2501.18512, table 4. Each entry is the last of 50 bandwidths, from
0.1 to 1000 Gbit/s, that does not yet reach a given utilization.
"""

from dataclasses import replace
from functools import cache

import pytest

from rehearsal import Plan, simulate

BANDWIDTH_GRID = [10 ** (-1 + 4 * index / 49) for index in range(50)]
UTILIZATIONS = (0.5, 0.8, 0.9, 0.95, 0.99)
MODELS = {  # layers, width of matrices, time of a step
    "1B": (24, 6455, "0.1 s"),
    "100B": (108, 30429, "4.9 s"),
}
SCHEMES = {
    "every step": {"scheme": "local-sgd"},
    "every 100 steps": {"scheme": "diloco", "period": 100},
    "streaming": {"scheme": "diloco", "period": 100, "fragments": True},
}
SCHEMES["overlapped"] = SCHEMES["streaming"] | {"overlap_steps": 1}
SCHEMES["4 bits"] = SCHEMES["overlapped"] | {"payload": "int4"}
PUBLISHED_BANDWIDTHS = {
    "1B": {
        "every step": (86.8, 152.6, 184.2, 222.3, 569.0),
        "every 100 steps": (1.4, 6.2, 13.3, 23.3, 86.8),
        "streaming": (1.4, 5.2, 9.1, 16.0, 28.1),
        "overlapped": (1.4, 4.3, 6.2, 9.1, 11.0),
        "4 bits": (0.4, 0.9, 1.7, 2.0, 3.0),
    },
    "100B": {
        "every step": (184.2, 323.8, 390.7, 390.7, 471.5),
        "every 100 steps": (3.0, 11.0, 23.3, 49.4, 184.2),
        "streaming": (2.4, 6.2, 9.1, 11.0, 19.3),
        "overlapped": (1.7, 3.6, 4.3, 5.2, 5.2),
        "4 bits": (0.5, 0.9, 1.1, 1.1, 1.4),
    },
}
GEMM_ONLY_DEVICE = """
name = "products-only"
title = "A device whose memory takes no time"
memory = "100 TB"
memory_bandwidth = "1e9 GB/s"
num_units = 1
fabric = "nvlink-4"
host = "pcie-5-x16"
peak = { bf16 = "1000 TFLOP/s" }
source = { name = "none", locator = "none", how = "assumed" }
"""
LINK_EFFICIENCY = 0.92  # the authors' link is 100 % efficient


def make_utilization_function(device, model, scheme):
    """Return a function from a bandwidth index to the compute utilization."""
    num_layers, width, time = MODELS[model]
    sync = {"by_layer": True, "latency": "0 s", **SCHEMES[scheme]}
    if "fragments" in sync:
        sync["fragments"] = num_layers // 3
    plan_data = {
        "model": {"family": "mlp", "widths": [width] * (num_layers + 1)},
        "batch": {"global": 2**21, "micro": 2**20},
        "training": {"precision": "bf16", "optimizer": "sgd"},
        "device_step": {"time": time},
        "synchronization": sync,
        "cluster": {"device": device, "nodes": 2, "network": {"link": "ethernet-10"}},
    }

    profile = replace(simulate(Plan.from_mapping(plan_data)).job.profile, network_slowdown=1.0)

    @cache
    def utilization_at(grid_index):
        sync["bandwidth"] = f"{BANDWIDTH_GRID[grid_index] / LINK_EFFICIENCY} Gbit/s"
        return simulate(Plan.from_mapping(plan_data), profile=profile).run.compute_fraction

    return utilization_at


@pytest.mark.parametrize(("model", "min_exact"), [("1B", 20), ("100B", 22)])
def test_required_bandwidths_match_streaming_diloco_paper(tmp_path, model, min_exact):
    device = tmp_path / "products-only.toml"
    device.write_text(GEMM_ONLY_DEVICE)
    num_exact = 0
    for scheme, published in PUBLISHED_BANDWIDTHS[model].items():
        utilization_at = make_utilization_function(str(device), model, scheme)
        for target, bandwidth in zip(UTILIZATIONS, published, strict=True):
            grid_index = min(
                range(50), key=lambda grid_index: abs(BANDWIDTH_GRID[grid_index] - bandwidth)
            )
            is_exact = utilization_at(grid_index) < target <= utilization_at(grid_index + 1)
            num_exact += is_exact
            assert is_exact or utilization_at(grid_index - 1) < target <= utilization_at(
                grid_index + 2
            )
    assert num_exact >= min_exact


def test_layerwise_averaging_overlaps_with_compute(simulate_scheme):
    overrides = {"synchronization__period": 4, "synchronization__bandwidth": "10 Gbit/s"}
    per_model = simulate_scheme("diloco", **overrides).run
    by_layer = simulate_scheme("diloco", **overrides, synchronization__by_layer=True).run
    assert by_layer.compute_fraction > per_model.compute_fraction
    bytes_per_step = [
        record.worker_rates[0].sent_bytes_per_s / record.worker_rates[0].steps_per_s
        for record in (per_model, by_layer)
    ]
    assert bytes_per_step[0] == pytest.approx(bytes_per_step[1])
