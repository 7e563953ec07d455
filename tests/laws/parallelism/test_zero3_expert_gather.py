"""ZeRO-3 with per-weight all-gathers and expert parallelism."""

import pytest

from rehearsal import Plan, simulate


@pytest.mark.parametrize("expert", [2, 4])
def test_per_weight_and_per_layer_all_gathers_send_the_same_bytes_with_experts(expert):
    def comm_bytes(gather):
        sections = {
            "model": {"name": "mixtral-8x7b", "layers": 2},
            "batch": {"global": 4, "micro": 1},
            "parallelism": {"expert": expert, "zero": 3, "gather": gather, "reshard": False},
            "cluster": {"device": "h100-sxm5-80gb", "gpus_per_node": 4},
        }
        result = simulate(Plan.from_mapping(sections))
        assert all(row["bytes"] > 0 for row in result.to_json()["messages"])
        return {(row.op, row.axis): row.bytes for row in result.ledger}

    # Resharding is off because DeepSpeed would keep more units gathered.
    # Norms are too small to be sharded by weight.
    assert comm_bytes("weight") == pytest.approx(comm_bytes("layer"), rel=1e-3)
