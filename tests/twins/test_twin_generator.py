"""The twin generator plants what it says, and its summary judges what it says."""

import json

import pytest

from rehearsal import simulate
from tests.twins.__main__ import main
from tests.twins.jobs import load
from tests.twins.sites import FAULTS, SLOWDOWN_RANGES
from tests.twins.summary import check_targets
from tests.twins.twin import generate_twin


@pytest.mark.parametrize(("seed", "cause"), list(enumerate(SLOWDOWN_RANGES)))
def test_a_cause_slows_the_first_run_and_a_fault_no_other(seed, cause):
    twin = generate_twin(seed)
    plan = load(twin.runs[0])
    predicted = simulate(plan).step_time_s
    measured, later = (twin.site.run(plan, has_fault=flag).step_time_s for flag in (True, False))
    assert twin.site.cause == cause
    assert measured == predicted if cause == "none" else measured > 1.05 * predicted
    assert later == (predicted if cause in FAULTS else measured)


def test_the_summary_misses_the_targets_that_a_bad_calibration_misses():
    def count_missed(error, first_cause):
        job = {"before": -0.1, "after": error, "interval": [error - 0.05, error + 0.05]}
        result = {"first_cause": first_cause, "jobs": {"job": job}}
        record = {"seed": 0, "cause": "gemm", "own": result, "suggested": result}
        return sum(not is_met for _, is_met in check_targets([record]))

    assert count_missed(0.005, "gemm") == 0
    assert count_missed(0.005, "host") == 1
    assert count_missed(0.3, "gemm") == 4


def test_a_second_command_resumes_from_the_log(tmp_path, capsys):
    log = tmp_path / "twins.jsonl"
    for stop in ("1", "2"):
        main(["0", stop, "--modes", "own", "--log", str(log)])
    assert [json.loads(line)["seed"] for line in log.read_text().splitlines() if line] == [0, 1]
    assert "2 twins in" in capsys.readouterr().out
