"""A small plan of each layout, schedule and scheme validates on the installed torch.

`make test-cuda` runs all cases on the newest torch, and `make test-all` also on the oldest.
"""

import os
import subprocess
import sys
from importlib.util import find_spec

import pytest

pytest.importorskip("torch")

from rehearsal.calibration.backend.execution_options import ExecutionOptions
from rehearsal.calibration.backend.validating.dry_run import dry_run
from rehearsal.calibration.backend.validating.loss_check import find_inexact_feature
from rehearsal.calibration.backend.validating.validation import validate_training
from rehearsal.simulator.prediction.freeze import freeze_plan
from tests.calibration.backend.layout_plans import (
    ONE_UPDATE,
    PLANS,
    build_named_plan,
    layout_case,
    scheme_case,
)
from tests.calibration.backend.small_plans import GPT, LLAMA, make_plan, with_grpo

DPO = {"training__objective": "dpo"}
CASES = PLANS | {
    "hogwild": scheme_case("hogwild", 1, 1, {"cluster__device": "xeon-8180", "cluster__cores": 2}),
    # FSDP's gradient reduction, and outputs without a gradient, differ between torch's pipelines.
    "fsdp x pipeline": layout_case(GPT, 4, zero=3, pipeline=2),
    "dpo x pipeline": layout_case(LLAMA, 2, DPO, pipeline=2),
    "dpo x zb-v": layout_case(LLAMA, 2, DPO | {"model__layers": 4}, pipeline=2, schedule="zb-v"),
    "lora x pipeline": layout_case(LLAMA, 2, {"model__lora_rank": 4}, pipeline=2),
    "grpo x pipeline": layout_case(with_grpo(LLAMA), 2, ONE_UPDATE, pipeline=2),
    "tensor x pipeline": layout_case(LLAMA, 4, tensor=2, sequence=True, pipeline=2),
}


@pytest.mark.parametrize("name", CASES)
def test_plan_has_the_predicted_ledger_and_the_losses_of_a_single_process(name):
    plan_toml, overrides = CASES[name]
    plan = make_plan(plan_toml, **overrides)

    # DDP rebuilds its buckets in the second step.
    options = ExecutionOptions(warm_up=2, steps=1, is_profiled=True)
    comparison = validate_training(name, plan, options)

    assert comparison.comm_mismatches == []
    is_exact = not find_inexact_feature(freeze_plan(plan))
    assert comparison.losses.is_equal is (True if is_exact else None)


@pytest.mark.parametrize("name", ["schedule 1f1b", "schedule dualpipe", "sequence", "zero-3"])
def test_dry_run_has_the_predicted_ledger(name):
    assert dry_run(name, build_named_plan(name)).is_comm_as_predicted


@pytest.mark.skipif(not find_spec("triton"), reason="needs a CUDA build of torch: make test-cuda")
def test_command_that_loads_triton_exits_without_warnings(tmp_path):
    path = tmp_path / "plan.toml"
    path.write_text(build_named_plan("ddp").dump())

    process = subprocess.run(
        [sys.executable, "-m", "rehearsal", "validate", path, "--dry-run"],
        env=os.environ | {"PYTHONPATH": ""},  # without CI's own settings of the collector
        capture_output=True,
        text=True,
        check=False,
    )

    assert (process.returncode, process.stderr) == (0, "")
