"""GPU weight memory under ZeRO-3 with the optimizer offloaded to the CPU."""

import pytest

from rehearsal import Plan, simulate


def test_the_gpus_keep_16_bit_shards_when_the_host_has_the_master_weights():
    def weight_bytes(zero):
        sections = {
            "model": {"name": "llama2-7b", "layers": 2},
            "batch": {"global": 2, "micro": 1},
            "parallelism": {"zero": zero},
            "training": {"offload": True},
            "cluster": {"device": "a100-sxm4-80gb", "gpus_per_node": 2},
        }
        return simulate(Plan.from_mapping(sections)).memory.weights

    assert weight_bytes(3) == pytest.approx(weight_bytes(2) / 2)
