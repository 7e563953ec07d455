"""Gradients all-reduced by the plan's algorithm match one process and the prediction.

On a topology graph, the all-reduce consists of the simulated point-to-point sends, in the simulated
ring order. These tests need no emulated network.
"""

import pytest

torch = pytest.importorskip("torch")

from small_plans import MLP, make_plan  # noqa: E402

from rehearsal import simulate  # noqa: E402
from rehearsal.calibration.torch_engine.task import build_comm_table, iter_all_reduce_specs  # noqa: E402
from rehearsal.simulator.prediction.freeze import freeze_plan  # noqa: E402
from rehearsal.simulator.prediction.step.job import build_job  # noqa: E402
from tests.oracles.single_process import max_relative_error  # noqa: E402

TOLERANCE = 5e-6  # fp32 sums in a different order
GRADIENT_BYTES = 4 * (16 * 32 + 32 + 2 * (32 * 32 + 32) + 32 * 10 + 10)


def make_ring_plan(**overrides):
    """Build the plan of an MLP on a ring of four hosts."""
    network_keys = {"topology": "ring", "link": "ethernet-1", "multipath": "one"}
    network_overrides = {f"cluster__network__{key}": value for key, value in network_keys.items()}
    cluster_overrides = {"cluster__nodes": 4, "cluster__devices_per_node": 1, **network_overrides}
    return make_plan(MLP, **cluster_overrides, **overrides)


@pytest.mark.parametrize(
    "overrides",
    [
        {"algorithm": "ring", "ring_order": [0, 2, 1, 3], "overlap": False},
        {"algorithm": "tree", "bucket": "4 kB"},
        {"algorithm": "halving-doubling", "bucket": "4 kB"},
        {"algorithm": "parameter-server", "overlap": False},
    ],
    ids=lambda overrides: overrides["algorithm"],
)
def test_all_reduce_algorithm_matches_one_process(worlds, overrides):
    plan = make_ring_plan(**{f"synchronization__{key}": value for key, value in overrides.items()})
    reports, expected = worlds.train_with_reference(plan)
    for report in reports:
        assert max_relative_error(report.trained_parameters, expected) < TOLERANCE
    (row,) = build_comm_table(reports)
    assert (row.op, row.axis, row.bytes) == ("all-reduce", "data", GRADIENT_BYTES)
    assert simulate(plan).ledger == (row,)


def test_custom_all_reduce_works_with_pipeline_parallelism(worlds):
    overrides = {"synchronization__algorithm": "tree", "parallelism__pipeline": 2}
    plan = make_ring_plan(**overrides)
    reports, expected = worlds.train_with_reference(plan)
    assert all(
        max_relative_error(report.trained_parameters, expected) < TOLERANCE for report in reports
    )
    assert simulate(plan).ledger == build_comm_table(reports)


def test_all_reduce_follows_the_plan_ring_order():
    order = [0, 2, 1, 3]
    plan = make_ring_plan(
        synchronization__algorithm="ring",
        synchronization__ring_order=order,
        synchronization__overlap=False,
    )
    (spec,) = iter_all_reduce_specs(build_job(freeze_plan(plan)))
    assert (spec.algorithm, spec.size) == ("ring", GRADIENT_BYTES)
    assert tuple(order) in spec.groups


def test_single_switch_uses_the_backend_all_reduce():
    assert not list(iter_all_reduce_specs(build_job(freeze_plan(make_plan(MLP)))))
