"""Real DDP and FSDP2 runs match the communication and memory predicted from a trace."""

import pytest

pytest.importorskip("torch")

from rehearsal import PlanError, capture
from rehearsal.calibration.backend.execution_options import ExecutionOptions
from rehearsal.calibration.backend.runner import run
from rehearsal.calibration.backend.validating.validation import predict_and_run
from rehearsal.simulator.cli import main
from tests.calibration.backend.timelines.timeline_law import check_synchronous_timeline
from tests.calibration.capture import modules
from tests.calibration.capture.real_step import make_capture_plan

DDP = {"synchronization": {"bucket": "20 kB"}}
FSDP = {"parallelism": {"zero": 3}}
ROOT_ONLY = {"parallelism": {"zero": 3, "gather": "model"}}


def validate_module(name, folder, sections, num_microbatches=1):
    target = f"{modules.__file__}:{name}"
    file = capture(target, device="cpu", precisions=["fp32", "bf16"]).save(folder / "net.json")
    plan = make_capture_plan(
        file, micro_batch=3, num_microbatches=num_microbatches, gpus=2, **sections
    )
    options = ExecutionOptions(
        steps=1, warm_up=2, is_profiled=False, module=target, keeps_timeline=True
    )
    comparison = predict_and_run(name, plan, options)
    check_synchronous_timeline(comparison.measured)
    return comparison


@pytest.mark.parametrize(
    ("name", "sections", "num_microbatches"),
    [
        ("gpt", DDP, 2),
        ("resnet", {"training": {"library": "fsdp"}}, 2),
        ("preference", FSDP, 1),
        ("shared_block", {"parallelism": {"zero": 3, "recompute": "full"}}, 1),
        ("dit", FSDP, 2),
        ("gpt", ROOT_ONLY, 1),
        ("resnet", ROOT_ONLY, 2),
    ],
)
def test_collectives_and_peak_memory_match_real_ddp_and_fsdp_at_an_untraced_batch_size(
    name, sections, num_microbatches, tmp_path
):
    # On a busy machine, Gloo's thread may release a finished collective's buffer late. That can
    # only raise the peak, so a peak above the prediction is measured once more.
    for _ in range(2):
        comparison = validate_module(name, tmp_path, sections, num_microbatches)
        assert comparison.measured.comm_table
        assert comparison.comm_mismatches == []
        predicted = comparison.predicted.memory.allocated
        peak = comparison.measured.memory_peak_bytes
        if predicted >= 0.98 * peak:
            break
    assert predicted == pytest.approx(peak, rel=0.02)


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("linear", "it has 2,080 trained parameters, the capture has 49,536"),
        ("absent", "has no function absent"),
        ("tokens", "TypeError"),
    ],
)
def test_validate_rejects_a_module_that_differs_from_the_traced_one(
    name, message, tmp_path, capsys
):
    file = capture(modules.mlp, precisions=["fp32"]).save(tmp_path / "net.json")
    plan = tmp_path / "plan.toml"
    plan.write_text(make_capture_plan(file, gpus=2).dump())
    with pytest.raises(SystemExit) as exit_info:
        main(["validate", str(plan), "--module", f"{modules.__file__}:{name}"])
    assert exit_info.value.code == 2
    *log, line = capsys.readouterr().err.splitlines()
    assert all(each.startswith(("expected duration", "warning", "[")) for each in log)
    assert message in line
    assert "rank" not in line


def test_real_run_requires_both_the_traced_model_file_and_its_module(tmp_path):
    target = f"{modules.__file__}:mlp"
    file = capture(target, precisions=["fp32"]).save(tmp_path / "net.json")
    with pytest.raises(PlanError, match="pass --module"):
        run(make_capture_plan(file))
    with pytest.raises(PlanError, match="DDP and FSDP only"):
        run(
            make_capture_plan(file, 2, 2, 2, parallelism={"pipeline": 2}),
            ExecutionOptions(module=target),
        )
    builtin_plan = make_capture_plan(None, model={"family": "mlp", "widths": [4, 4]})
    with pytest.raises(PlanError, match="needs the module's capture"):
        run(builtin_plan, ExecutionOptions(module=target))
