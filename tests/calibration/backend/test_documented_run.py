"""The example in docs/real-runs.md is reproducible, except for its times."""

import pytest

from tests.paths import ROOT

pytest.importorskip("torch.distributed")

from rehearsal import simulate
from rehearsal.calibration.backend.training.training_task import build_comm_table
from rehearsal.simulator.planning.plan import Plan
from tests.calibration.backend.parallelism.test_parallel_layouts import TOLERANCE
from tests.calibration.backend.small_plans import WorldPool
from tests.calibration.backend.test_run_and_validate_commands import run_cli
from tests.oracles.reference_training import max_relative_error

PLAN = ROOT / "plans" / "gpt-small-2cpu.toml"


def test_documented_communication_table_matches_a_run(capsys, monkeypatch):
    monkeypatch.chdir(ROOT)
    name = PLAN.relative_to(ROOT).as_posix()
    code, out, _ = run_cli(capsys, "validate", name, "--steps", "1")
    assert code == 0
    comm_section = out[out.index("communication: equal") :].partition("\n\n")[0]
    page = (ROOT / "docs" / "real-runs.md").read_text("utf-8")
    assert f"simulate validate {PLAN.name}" in page
    assert comm_section in page


def test_documented_example_plan_learns_the_same_weights_as_one_process():
    """The test uses momentum, as Adam amplifies gradients that are pure rounding error.

    The key biases have such gradients, since they shift all scores of a query equally.
    """
    documented_plan = Plan.load(PLAN)
    plan = documented_plan.replace({"training.optimizer": "momentum"})
    worlds = WorldPool()
    try:
        reports, expected = worlds.train_with_reference(plan)
    finally:
        worlds.close()
    assert (
        max(max_relative_error(report.trained_parameters, expected) for report in reports)
        < TOLERANCE
    )
    assert simulate(plan).ledger == build_comm_table(reports)
