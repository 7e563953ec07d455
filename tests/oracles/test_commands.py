"""Generated plans go through the report, `calibrate`, `compare` and `export` without a failure."""

import pytest

from rehearsal.calibration.from_training import entry_point
from tests.oracles.__main__ import check_commands, format_failure, format_summary
from tests.oracles.command_checks import find_command_failures

SEEDS = range(4)
COMMANDS = ("report", "json", "calibrate", "compare plans", "compare trace", "export")
SMALL_PLAN = {
    "model.family": "mlp",
    "model.widths": [256, 10],
    "batch.global": 8,
    "batch.micro": 8,
    "cluster.device": "a100-sxm4-80gb",
    "cluster.gpus_per_node": 1,
}


@pytest.mark.parametrize("seed", SEEDS)
def test_generated_plan_passes_every_command(seed):
    record = check_commands(seed)
    assert not record["violations"], format_failure(record)
    summary = format_summary([record])
    assert [name for name in COMMANDS if f"{name} ran" not in summary] == []


def test_planted_internal_error_is_reported_with_its_command(monkeypatch):
    monkeypatch.setattr(entry_point, "fit_profile", lambda *_: 1 / 0)
    failures, outcomes = find_command_failures(SMALL_PLAN, seed=0)
    assert "internal error: ZeroDivisionError" in dict(failures)["calibrate"]
    assert (outcomes["calibrate failed"], outcomes["report ran"]) == (1, 1)


@pytest.mark.parametrize(
    "seed",
    [
        129075,  # on a long link, an export sets smaller buffers
        129113,  # the kernels imply a fused loss for DPO
    ],
)
def test_rare_export_imports_as_the_same_job(seed):
    record = check_commands(seed)
    assert not record["violations"], format_failure(record)
