"""Layers that are replicated across TP ranks in a tensor-parallel model."""

import pytest

from rehearsal.simulator.api import simulate
from rehearsal.simulator.planning.plan import Plan

WIDTHS = [64, 128, 256, 32, 10]


def make_mlp_plan(*rules, tensor=2):
    """Build an MLP with the column/row-parallel pairs fc1, fc2 and fc3, fc4."""
    return Plan.from_mapping(
        {
            "model": {"family": "mlp", "widths": WIDTHS},
            "batch": {"global": 8, "micro": 8},
            "parallelism": {"tensor": tensor, "layers": list(rules)},
            "training": {"precision": "fp32", "optimizer": "sgd"},
            "cluster": {
                "device": "a100-sxm4-80gb",  # no straggler factor
                "gpus_per_node": tensor,
                "fabric": "nvlink-3",
            },
        }
    )


def comm_bytes(plan):
    return {(row.op, row.axis): row.bytes for row in simulate(plan).ledger}


def test_replicating_a_column_row_parallel_pair_removes_its_all_reduces():
    """A pair all-reduces its output forward and its input gradient backward.

    The first pair sends 8 x 256 x 4 bytes and needs no input gradient. The second sends 8 x 10 x 4
    forward and 8 x 256 x 4 backward.
    """
    first_pair_bytes, second_pair_bytes = 8 * 256 * 4, 8 * 10 * 4 + 8 * 256 * 4
    all_sharded = comm_bytes(make_mlp_plan())["all-reduce", "tensor"]
    assert first_pair_bytes + second_pair_bytes == all_sharded
    first_replicated = comm_bytes(make_mlp_plan({"match": "fc[12]", "tensor": 1}))[
        "all-reduce", "tensor"
    ]
    assert second_pair_bytes == first_replicated
    all_replicated = comm_bytes(make_mlp_plan({"match": "fc*", "tensor": 1}))
    assert ("all-reduce", "tensor") not in all_replicated


def test_replicated_layer_has_all_its_weights_on_every_rank():
    def params_per_gpu(plan):
        return simulate(plan).memory.weights / 4

    pair_params = 64 * 128 + 128 + 128 * 256 + 256
    sharded_params = (64 * 128 + 128 + 128 * 256) / 2 + 256
    with_replication = params_per_gpu(make_mlp_plan({"match": "fc[12]", "tensor": 1}))
    assert pair_params - sharded_params == with_replication - params_per_gpu(make_mlp_plan())


def test_replication_does_not_change_model_flops():
    plans = make_mlp_plan(), make_mlp_plan({"match": "fc*", "tensor": 1})
    sharded_flop, replicated_flop = (plan.build_model().forward_flop() for plan in plans)
    assert sharded_flop == replicated_flop


def test_replicated_layers_are_computed_by_every_tp_rank():
    sharded, replicated = (
        simulate(make_mlp_plan()),
        simulate(make_mlp_plan({"match": "fc*", "tensor": 1})),
    )
    single_gpu = simulate(make_mlp_plan(tensor=1))
    assert replicated.breakdown.compute_s == single_gpu.breakdown.compute_s
    assert replicated.breakdown.exposed_communication_s < (
        sharded.breakdown.exposed_communication_s
    )


@pytest.mark.parametrize("engine", ["analytical", "event"])
def test_replicated_layers_keep_time_and_bytes_when_every_rank_is_simulated(engine):
    plan = make_mlp_plan({"match": "fc[12]", "tensor": 1})
    folded = simulate(plan, engine=engine)
    unfolded = simulate(plan, engine="event", is_folded=False)
    assert unfolded.step_time_s == pytest.approx(folded.step_time_s, rel=1e-9)
    assert unfolded.ledger == folded.ledger
