"""Dry runs on fake tensors agree with real runs and with the prediction."""

import json

import pytest

torch = pytest.importorskip("torch")

from rehearsal.calibration.backend.execution_options import ExecutionOptions  # noqa: E402
from rehearsal.calibration.backend.runner import run  # noqa: E402
from rehearsal.calibration.backend.validating.dry_run import dry_run  # noqa: E402
from rehearsal.simulator.errors import PlanError  # noqa: E402
from tests.calibration.backend.small_plans import GPT, LLAMA, MLA, MLP, MOE, make_plan  # noqa: E402
from tests.calibration.backend.test_run_and_validate_commands import run_cli  # noqa: E402

# A block has 0.8 billion parameters, so real tensors would not fit.
LARGE_MODEL = {
    "model__hidden": 8192,
    "model__heads": 64,
    "model__sequence_length": 1024,
    "model__vocabulary": 32768,
    "batch__global": 256,
    "cluster__device": "h100-sxm",
    "cluster__gpus_per_node": 8,
    "training__precision": "bf16",
    "training__gradient_precision": "fp32",
    "training__optimizer": "adam",
}
CASES = {
    "TP x PP x DP": (GPT, {"parallelism__tensor": 2, "parallelism__pipeline": 2}),
    "EP x PP": (MOE, {"parallelism__expert": 2, "parallelism__pipeline": 2}),
    "FSDP, Muon": (LLAMA, {"parallelism__zero": 3, "training__optimizer": "muon"}),
    "torchtitan": (LLAMA, {"training__library": "torchtitan"}),
}


@pytest.mark.parametrize("case", CASES)
def test_dry_run_matches_predicted_communication_and_model_states(case):
    plan_toml, overrides = CASES[case]
    result = dry_run(case, make_plan(plan_toml, **LARGE_MODEL | overrides))
    assert result.is_comm_as_predicted
    assert all(abs(states.error) < 0.01 for states in result.model_state_memory)
    assert "batch.global" in {change.key for change in result.changes}


def test_dry_run_matches_real_communication_and_peak_memory():
    plan = make_plan(LLAMA, parallelism__zero=3, model__hidden=128, batch__global=8)
    dry = dry_run("FSDP", plan)
    real = run(plan, ExecutionOptions(steps=1, warm_up=1, is_profiled=False))
    assert dry.measured == real.comm_table
    assert dry.peak_memory[0].measured == pytest.approx(real.memory_peak_bytes, rel=0.05)


def test_dry_run_of_latent_attention_with_ulysses_and_muon_in_a_zero2_pipeline():
    parallelism = {"tensor": 2, "pipeline": 2, "context": 2, "context_method": "ulysses", "zero": 2}
    plan = make_plan(
        MLA, cluster__gpus_per_node=8, training__optimizer="muon", parallelism=parallelism
    )
    result = dry_run("MLA", plan)
    assert result.is_comm_as_predicted
    assert {row.axis for row in result.measured if row.op == "all-to-all"} == {"context", "shard"}


def test_dry_run_command_lists_overridden_keys_and_rejects_the_steps_option(capsys, tmp_path):
    path = tmp_path / "plan.toml"
    path.write_text(make_plan(MLP, training__offload=True).dump())
    code, out, _ = run_cli(capsys, "validate", str(path), "--dry-run")
    assert code == 0
    assert "training.offload: true → false" in out
    assert "communication: equal" in out
    _, out, _ = run_cli(capsys, "validate", str(path), "--dry-run", "--json")
    assert json.loads(out)["ledger_equal"]
    code, _, err = run_cli(capsys, "validate", str(path), "--dry-run", "--steps", "3")
    assert code == 2
    assert "--steps has no effect with --dry-run" in err


def test_dry_run_requires_the_all_reduce_scheme():
    with pytest.raises(PlanError, match="--dry-run needs all-reduce"):
        dry_run("x", make_plan(MLP, synchronization__scheme="local-sgd"))
