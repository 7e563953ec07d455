"""The statistics of a router, against sampling and against measured routers."""

import numpy as np
import pytest

from rehearsal.models.experts.moe_routing import (
    estimate_load_spread,
    expected_imbalance,
    groups_reached,
    node_imbalance,
    pooled_imbalance,
)


def sample_imbalance(num_experts, num_groups, spread, num_layers=1):
    size = (400, num_layers, num_groups, num_experts // num_groups)
    loads = np.random.default_rng(0).gamma(1 / spread**2, size=size).sum(axis=(1, 3))
    return np.mean(loads.max(axis=1) / loads.mean(axis=1))


@pytest.mark.parametrize("spread", [0.2, 0.7, 1.0])
@pytest.mark.parametrize(("num_experts", "ep_size"), [(8, 2), (8, 8), (128, 8), (128, 128)])
def test_imbalance_matches_sampled_loads(num_experts, ep_size, spread):
    sampled = sample_imbalance(num_experts, ep_size, spread)
    assert expected_imbalance(num_experts, ep_size, spread) == pytest.approx(sampled, rel=0.04)


def test_imbalance_of_nodes_and_of_many_layers_matches_sampled_loads():
    per_gpu = expected_imbalance(128, 64, 0.5)
    per_node, over_layers = sample_imbalance(128, 8, 0.5), sample_imbalance(128, 64, 0.5, 12)
    assert node_imbalance(per_gpu, 128, 64, 8) == pytest.approx(per_node, rel=0.04)
    assert pooled_imbalance(per_gpu, 12) == pytest.approx(over_layers, rel=0.04)


@pytest.mark.parametrize(
    ("num_experts", "ep_size", "measured"),
    [
        # Granite 3.1 1B-A400M, from which the spread is taken.
        *((32, 2, 1.08), (32, 4, 1.25), (32, 8, 1.52), (32, 16, 1.91), (32, 32, 2.77)),
        # GLM-4.5-106B and Qwen3-235B (Dots-Infra/UltraEP @94cab09).
        *((128, 64, 2.23), (128, 64, 2.86)),
    ],
)
def test_imbalance_is_near_that_of_trained_routers(num_experts, ep_size, measured):
    imbalance = expected_imbalance(num_experts, ep_size, estimate_load_spread(num_experts))
    assert imbalance == pytest.approx(measured, rel=0.15)


@pytest.mark.parametrize(
    ("num_experts", "top_k", "num_groups"), [(8, 2, 8), (8, 8, 2), (64, 6, 4), (128, 8, 16)]
)
def test_groups_reached_matches_sampled_tokens(num_experts, top_k, num_groups):
    chosen = np.random.default_rng(0).random((2000, num_experts)).argsort()[:, :top_k]
    sampled = np.mean([len(set(row)) for row in (chosen * num_groups // num_experts).tolist()])
    assert groups_reached(num_experts, top_k, num_groups) == pytest.approx(sampled, rel=0.02)
