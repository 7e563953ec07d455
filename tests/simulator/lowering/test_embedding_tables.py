"""The memory, updates and all-to-alls of DLRM's sparse embedding tables.

Each sample looks up one row in each table.
"""

import pytest

from rehearsal.models.non_transformers.dlrm import CRITEO_KAGGLE
from rehearsal.simulator.api import simulate
from rehearsal.simulator.lowering.data_parallel.embedding_tables import (
    iter_embedding_update_kernels,
)
from rehearsal.simulator.memory.peak import peak_breakdown_and_rank
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.step.job import build_job
from tests.samples.cp_ep_plans import comm_totals

BATCH_SIZE, EMBEDDING_DIM = 1024, CRITEO_KAGGLE.bottom_mlp[-1]
TABLE_SIZES = sorted(CRITEO_KAGGLE.table_sizes, reverse=True)
DENSE_PARAMETERS = 540_677_217 - EMBEDDING_DIM * sum(TABLE_SIZES)


def make_plan(num_gpus=1, model="dlrm-criteo-kaggle", **training):
    return Plan.model_validate(
        {
            "model": {"name": model},
            "batch": {"global": BATCH_SIZE, "micro": BATCH_SIZE // num_gpus},
            "training": {"precision": "fp32", "optimizer": "sgd", **training},
            "cluster": {"device": "a100-sxm4-80gb", "gpus_per_node": num_gpus},
        }
    )


@pytest.mark.parametrize("num_gpus", [1, 2, 8])
def test_gpu_memory_holds_local_embedding_tables_and_one_gradient_row_per_lookup(num_gpus):
    memory_usage, local_tables = (
        peak_breakdown_and_rank(build_job(freeze_plan(make_plan(num_gpus))))[0],
        TABLE_SIZES[::num_gpus],
    )
    assert memory_usage.weights == 4 * (DENSE_PARAMETERS + EMBEDDING_DIM * sum(local_tables))
    # One fp32 vector and one int64 row index for each sample of the global batch.
    assert memory_usage.gradients == 4 * DENSE_PARAMETERS + len(local_tables) * BATCH_SIZE * (
        4 * EMBEDDING_DIM + 8
    )
    assert memory_usage.optimizer == 0


@pytest.mark.parametrize(
    ("optimizer", "states_per_row"), [("adam", 2 * EMBEDDING_DIM), ("adagrad", 1)]
)
def test_embedding_optimizer_state_is_per_element_for_adam_and_per_row_for_adagrad(
    optimizer, states_per_row
):
    memory_usage = peak_breakdown_and_rank(build_job(freeze_plan(make_plan(optimizer=optimizer))))[
        0
    ]
    dense_state_bytes = {"adam": 8, "adagrad": 4}[optimizer] * DENSE_PARAMETERS
    assert memory_usage.optimizer == dense_state_bytes + 4 * states_per_row * sum(TABLE_SIZES)


def test_sparse_update_accesses_only_the_looked_up_rows():
    job = build_job(freeze_plan(make_plan()))
    updates = list(
        iter_embedding_update_kernels(job.resolved, [lowered.stage for lowered in job.stages])
    )
    row_bytes = 4 * EMBEDDING_DIM
    expected_bytes = sum(
        BATCH_SIZE * row_bytes + 2 * min(BATCH_SIZE, table_size) * row_bytes
        for table_size in TABLE_SIZES
    )
    assert sum(kernel.bytes_accessed for kernel in updates) == expected_bytes


def test_embeddings_and_their_gradients_are_sent_by_all_to_all():
    # Forward and backward, for the GPU with the most tables: four.
    assert comm_totals(make_plan(8)) == {
        ("all-to-all", "data"): (2 * 4 * 4 * BATCH_SIZE * EMBEDDING_DIM, 2),
        ("all-reduce", "data"): (4 * DENSE_PARAMETERS, 1),
    }


def test_dlrm_step_time_does_not_depend_on_embedding_table_size():
    times = [
        simulate(make_plan(model=name)).step_time_s
        for name in ("dlrm-criteo-frequent", "dlrm-criteo-terabyte")
    ]
    assert times[0] == pytest.approx(times[1], rel=0.01)
