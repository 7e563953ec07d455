"""Gradients all-reduced by the plan's algorithm match one process and the prediction.

On a topology graph, the all-reduce consists of the simulated point-to-point sends, in the simulated
ring order. These tests need no emulated network.
"""

import pytest

torch = pytest.importorskip("torch")

from rehearsal import simulate  # noqa: E402
from rehearsal.calibration.backend.plan_support.all_reduce_choice import iter_all_reduce_specs  # noqa: E402
from rehearsal.calibration.backend.training.training_task import build_comm_table  # noqa: E402
from rehearsal.simulator.prediction.freeze import freeze_plan  # noqa: E402
from rehearsal.simulator.prediction.step.job import build_job  # noqa: E402
from tests.calibration.backend.small_plans import MLP, make_plan  # noqa: E402
from tests.oracles.reference_training import max_relative_error  # noqa: E402

TOLERANCE = 5e-6  # fp32 sums in a different order
GRADIENT_BYTES = 4 * (16 * 32 + 32 + 2 * (32 * 32 + 32) + 32 * 10 + 10)


def make_ring_plan(**overrides):
    """Build the plan of an MLP on a ring of four hosts."""
    network_keys = {"topology": "ring", "link": "ethernet-1", "multipath": "one"}
    network_overrides = {f"cluster__network__{key}": value for key, value in network_keys.items()}
    cluster_overrides = {"cluster__nodes": 4, "cluster__gpus_per_node": 1, **network_overrides}
    return make_plan(MLP, **cluster_overrides, **overrides)


@pytest.mark.parametrize(
    "overrides",
    [
        {"algorithm": "ring", "ring_order": [0, 2, 1, 3], "overlap": False},
        {"algorithm": "tree", "bucket": "4 kB"},
        {"algorithm": "multi-ring", "bucket": "4 kB"},
        {"algorithm": "halving-doubling", "bucket": "4 kB"},
        {"algorithm": "parameter-server", "overlap": False},
    ],
    ids=lambda overrides: overrides["algorithm"],
)
def test_each_all_reduce_algorithm_learns_the_same_weights_as_one_process(worlds, overrides):
    plan = make_ring_plan(**{f"synchronization__{key}": value for key, value in overrides.items()})
    reports, expected = worlds.train_with_reference(plan)
    for report in reports:
        assert max_relative_error(report.trained_parameters, expected) < TOLERANCE
    (all_reduce_row,) = build_comm_table(reports)
    assert (all_reduce_row.op, all_reduce_row.axis, all_reduce_row.bytes) == (
        "all-reduce",
        "data",
        GRADIENT_BYTES,
    )
    assert simulate(plan).ledger == (all_reduce_row,)


def test_tree_all_reduce_in_a_pipeline_learns_the_same_weights_as_one_process(worlds):
    overrides = {"synchronization__algorithm": "tree", "parallelism__pipeline": 2}
    plan = make_ring_plan(**overrides)
    reports, expected = worlds.train_with_reference(plan)
    assert all(
        max_relative_error(report.trained_parameters, expected) < TOLERANCE for report in reports
    )
    assert simulate(plan).ledger == build_comm_table(reports)


@pytest.mark.parametrize(("zero", "all_reduce_each"), [(2, True), (3, False)])
def test_all_reduce_between_hsdp_replicas_consists_of_the_algorithms_sends(
    worlds, zero, all_reduce_each
):
    plan = make_ring_plan(
        synchronization__algorithm="tree", parallelism__zero=zero, parallelism__shard=2
    ).replace(all_reduce_each=all_reduce_each, micro=1)
    assert plan.num_microbatches > 1
    reports, expected = worlds.train_with_reference(plan)
    for report in reports:
        assert max_relative_error(report.trained_parameters, expected) < TOLERANCE
    assert simulate(plan).ledger == build_comm_table(reports)
    assert {spec.algorithm for spec in iter_all_reduce_specs(build_job(freeze_plan(plan)))} == {
        "tree"
    }


def test_all_reduce_follows_the_plan_ring_order():
    ring_order = [0, 2, 1, 3]
    plan = make_ring_plan(
        synchronization__algorithm="ring",
        synchronization__ring_order=ring_order,
        synchronization__overlap=False,
    )
    (message_layout,) = iter_all_reduce_specs(build_job(freeze_plan(plan)))
    assert (message_layout.algorithm, message_layout.size) == ("ring", GRADIENT_BYTES)
    assert tuple(ring_order) in message_layout.groups


def test_plan_without_a_network_topology_leaves_the_all_reduce_to_the_backend():
    assert not list(iter_all_reduce_specs(build_job(freeze_plan(make_plan(MLP)))))
