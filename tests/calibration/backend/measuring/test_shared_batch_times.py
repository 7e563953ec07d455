"""The measured step time of workers that share one batch, as in Sandblaster."""

import pytest

pytest.importorskip("torch")

from rehearsal.calibration.backend.measuring.measurement import aggregate_reports
from rehearsal.calibration.backend.processes.failures import WorkerExit
from rehearsal.calibration.backend.training.training_task import RankReport
from rehearsal.simulator.prediction.freeze import freeze_plan
from tests.calibration.backend.small_plans import MLP, make_plan


def make_report(*times):
    return RankReport(comm_stats=(), flop=1, parameters=1, memory_peak=1, times=times)


@pytest.mark.parametrize(
    ("other_worker", "expected"),
    [
        pytest.param(make_report(3.0, 1.0, 1.0), (3.0, 1.0, 1.0), id="level"),
        pytest.param(make_report(9.0, 6.0, 6.0), (3.0, 1.0, 1.0), id="ever-further-behind"),
        pytest.param(make_report(3.9, 0.1, 1.0), (3.0, 1.0, 1.0), id="catches-up"),
        pytest.param(make_report(3.5, 0.25, 1.25), (3.0, 0.75, 1.25), id="once-ahead"),
        pytest.param(WorkerExit(1, "was killed by SIGKILL"), (3.0, 1.0, 1.0), id="dead"),
    ],
)
def test_shared_batch_ends_when_the_first_worker_has_its_result(other_worker, expected):
    plan = freeze_plan(make_plan(MLP, scheme="sandblaster"))
    server = make_report()
    measured = aggregate_reports(plan, 1, [make_report(3.0, 1.0, 1.0), other_worker, server])
    assert measured.step_times == pytest.approx(expected)
