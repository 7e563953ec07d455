"""Tables of which a step reads a few rows, by hand.

B samples a step look up one row of w features in each table, over n devices.
"""

import pytest

from rehearsal.models.recommendation import CRITEO_KAGGLE
from rehearsal.simulator.api import simulate
from rehearsal.simulator.lowering.replicas.tables import table_updates
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.memory.peak import memory
from rehearsal.simulator.prediction.step.job import prepare
from tests.laws.spread_plans import sent

B, W = 1024, CRITEO_KAGGLE.bottom[-1]
TABLES = sorted(CRITEO_KAGGLE.tables, reverse=True)
DENSE = 540_677_217 - W * sum(TABLES)


def plan(devices=1, model="dlrm-criteo-kaggle", **training):
    return Plan.model_validate(
        {
            "model": {"name": model},
            "batch": {"global": B, "micro": B // devices},
            "training": {"precision": "fp32", "optimizer": "sgd", **training},
            "cluster": {"device": "a100-sxm4-80gb", "devices_per_node": devices},
        }
    )


@pytest.mark.parametrize("devices", [1, 2, 8])
def test_a_device_keeps_its_tables_and_a_gradient_for_each_look_up(devices):
    held, own = memory(prepare(plan(devices)))[0], TABLES[::devices]
    assert held.weights == 4 * (DENSE + W * sum(own))
    # A vector in fp32 and the number of its row, of the samples of all devices.
    assert held.gradients == 4 * DENSE + len(own) * B * (4 * W + 8)
    assert held.optimizer == 0


@pytest.mark.parametrize(("optimizer", "numbers"), [("adam", 2 * W), ("adagrad", 1)])
def test_states_of_a_table_are_those_of_its_rows(optimizer, numbers):
    held = memory(prepare(plan(optimizer=optimizer)))[0]
    dense = {"adam": 8, "adagrad": 4}[optimizer] * DENSE
    assert held.optimizer == dense + 4 * numbers * sum(TABLES)


def test_an_update_reads_gradients_and_changes_the_rows_looked_up():
    job = prepare(plan())
    updates = list(table_updates(job.plan, [low.stage for low in job.stages]))
    row = 4 * W
    moved = sum(B * row + 2 * min(B, entries) * row for entries in TABLES)
    assert sum(work.size for work in updates) == moved


def test_vectors_go_to_their_samples_and_gradients_back():
    # Forward and backward, the four tables of the fullest of 8 devices.
    assert sent(plan(8)) == {
        ("all-to-all", "data"): (2 * 4 * 4 * B * W, 2),
        ("all-reduce", "data"): (4 * DENSE, 1),
    }


def test_larger_tables_take_no_longer():
    times = [
        simulate(plan(model=name)).step_time_s
        for name in ("dlrm-criteo-frequent", "dlrm-criteo-terabyte")
    ]
    assert times[0] == pytest.approx(times[1], rel=0.01)
