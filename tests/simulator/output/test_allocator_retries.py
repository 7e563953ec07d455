"""Reports and sweeps warn of allocator retries, which slow a job that nearly fills its GPUs."""

import pytest

from rehearsal import Plan, scale, simulate
from tests.simulator.memory.test_loss_memory import PLAN

WARNING = "allocator retries"


def test_a_job_near_capacity_has_the_warning_in_text_and_html():
    result = simulate(PLAN)
    assert WARNING in result.text()
    assert WARNING in result._repr_html_()


@pytest.mark.parametrize(
    ("changes", "fits"),
    [
        ({"batch.micro": 1}, "yes"),
        ({"batch.micro": 8}, "no"),
        ({"training.cuda_graph": True}, "close"),
    ],
)
def test_no_warning_far_from_capacity_or_without_allocations(changes, fits):
    result = simulate(Plan.from_mapping(PLAN, changes))
    assert result.fits == fits
    assert WARNING not in " ".join(result.notes)


def test_a_sweep_marks_the_rows_near_capacity():
    sweep = scale(PLAN, over={"batch.micro": [1, 4]})
    risks = {row["batch.micro"]: row["allocator_retry_risk"] for row in sweep.rows}
    assert risks == {1: False, 4: True}
    assert WARNING in sweep.text()
