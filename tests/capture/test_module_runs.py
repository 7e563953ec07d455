"""`validate --module`: real DDP and FSDP2 send and hold what a capture predicts."""

import pytest

pytest.importorskip("torch")

from rehearsal import PlanError, capture
from rehearsal.calibration.torch_engine.running import Options, run
from rehearsal.calibration.torch_engine.validation import compare
from rehearsal.simulator.cli import main
from tests.capture import modules
from tests.capture.real import plan_of

DDP = {"synchronization": {"bucket": "20 kB"}}
FSDP = {"parallelism": {"zero": 3}}


def validated(name, folder, tables, passes=1):
    target = f"{modules.__file__}:{name}"
    file = capture(target, device="cpu", precisions=["fp32", "bf16"]).save(folder / "net.json")
    plan = plan_of(file, micro=3, passes=passes, gpus=2, **tables)
    options = Options(steps=1, warm_up=2, is_profiled=False, module=target)
    return compare(name, plan, options)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "tables", "passes"),
    [
        ("gpt", DDP, 2),
        ("resnet", {"training": {"library": "fsdp"}}, 2),
        ("preference", FSDP, 1),
        ("shared_block", {"parallelism": {"zero": 3, "recompute": "full"}}, 1),
        ("dit", FSDP, 2),
    ],
)
def test_ledger_and_peak_memory_at_a_micro_batch_that_was_not_captured(
    name, tables, passes, tmp_path
):
    comparison = validated(name, tmp_path, tables, passes)
    assert comparison.measured.ledger
    assert comparison.unequal == []
    peak = comparison.measured.memory_peak_bytes
    assert comparison.predicted.memory.allocated == pytest.approx(peak, rel=0.02)


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("linear", "it has 2,080 trained parameters, the capture has 49,536"),
        ("absent", "has no function absent"),
        ("tokens", "TypeError"),
    ],
)
def test_another_module_than_the_captured_one_is_bad_input(name, message, tmp_path, capsys):
    file = capture(modules.mlp, precisions=["fp32"]).save(tmp_path / "net.json")
    plan = tmp_path / "plan.toml"
    plan.write_text(plan_of(file, gpus=2).dump())
    with pytest.raises(SystemExit) as end:
        main(["validate", str(plan), "--module", f"{modules.__file__}:{name}"])
    assert end.value.code == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line
    assert "rank" not in line


def test_a_capture_and_its_module_are_run_together_or_not_at_all(tmp_path):
    target = f"{modules.__file__}:mlp"
    file = capture(target, precisions=["fp32"]).save(tmp_path / "net.json")
    with pytest.raises(PlanError, match="pass --module"):
        run(plan_of(file))
    with pytest.raises(PlanError, match="DDP and FSDP only"):
        run(plan_of(file, 2, 2, 2, parallelism={"pipeline": 2}), Options(module=target))
    other = plan_of(None, model={"family": "mlp", "widths": [4, 4]})
    with pytest.raises(PlanError, match="needs the module's capture"):
        run(other, Options(module=target))
