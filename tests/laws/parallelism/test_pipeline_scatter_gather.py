"""Pipeline sends under TP, with and without Megatron's scatter/gather."""

import pytest

from rehearsal.simulator.api import simulate
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.step.job import build_job
from tests.samples.small_plans import make_small_plan, step_time

TP_SIZE, MICROBATCHES = 4, 3
ACTIVATION_BYTES = 32 * 64 * 2  # tokens, width, bytes of fp16
BOTH_ENGINES = pytest.mark.parametrize("engine", ["analytical", "event"])


def make_pipeline_plan(scatter_sends=None, **changes):
    setting = {} if scatter_sends is None else {"scatter_sends": scatter_sends}
    plan = make_small_plan(tensor=TP_SIZE, pipeline=2, microbatches=MICROBATCHES, per_node=TP_SIZE)
    overrides = {f"parallelism.{key}": value for key, value in setting.items()}
    return plan.replace(overrides | changes)


def comm_totals(plan, engine="analytical"):
    """Return the bytes and call count of each collective, by `(pattern, parallel axis)`."""
    comm_rows = simulate(plan, engine=engine).ledger
    return {(row.op, row.axis): (row.bytes, row.count) for row in comm_rows}


@BOTH_ENGINES
def test_unscattered_sends_are_tp_times_larger_and_need_no_all_gather(engine):
    """Unscattered, t ranks send S bytes each way in m micro-batches: 2 m t S.

    Scattered, they send 2 m S, and the receivers all-gather S each time.
    """
    scattered, unscattered = (
        comm_totals(make_pipeline_plan(True), engine),
        comm_totals(make_pipeline_plan(False), engine),
    )
    assert scattered.pop(("send", "pipeline")) == (
        2 * MICROBATCHES * ACTIVATION_BYTES,
        2 * MICROBATCHES * TP_SIZE,
    )
    assert unscattered.pop(("send", "pipeline")) == (
        2 * MICROBATCHES * TP_SIZE * ACTIVATION_BYTES,
        2 * MICROBATCHES * TP_SIZE,
    )
    assert scattered.pop(("all-gather", "tensor")) == (
        2 * MICROBATCHES * ACTIVATION_BYTES,
        2 * MICROBATCHES,
    )
    assert scattered == unscattered


def test_megatron_scatters_pipeline_sends_and_torch_does_not():
    assert comm_totals(make_pipeline_plan()) == comm_totals(make_pipeline_plan(True))
    torch_keys = {"training.framework": "torch"}
    assert comm_totals(make_pipeline_plan(**torch_keys)) == comm_totals(
        make_pipeline_plan(False, **torch_keys)
    )


def test_scattered_sends_are_faster_through_a_shared_nic():
    """Unscattered, every TP rank sends 2 MB through the node's single NIC."""
    large_model = {"model.hidden": 2048, "model.sequence_length": 512}
    scattered, unscattered = (
        build_job(freeze_plan(make_pipeline_plan(scatter_sends, **large_model)))
        for scatter_sends in (True, False)
    )
    assert step_time(scattered) < step_time(unscattered)
