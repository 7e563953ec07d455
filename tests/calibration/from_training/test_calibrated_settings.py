"""Diagnosis tries a plan's assumptions, and a profile carries over what explains its runs."""

import pytest

from rehearsal import Plan, PlanError, calibrate, compare_trace, scale, search
from rehearsal.simulator.planning.text.toml_writer import to_toml
from rehearsal.simulator.prediction.assumptions.candidates import iter_candidates
from tests.calibration.from_training.calibration_helpers import (
    ONE_NODE_PLAN,
    exit_code,
    predict,
    step_time,
    with_profile,
)

KEY = "training.grouped_gemm"
# A public run of this job took 166 s per step with transformers 4.57, which loops over the experts.
SCRIPT = """cat > stage3.json <<EOF
{"bf16": {"enabled": true}, "zero_optimization": {"stage": 3}}
EOF
NPROC_PER_NODE=8 llamafactory-cli train --stage sft --finetuning_type full \\
  --model_name_or_path Qwen/Qwen3-30B-A3B --deepspeed stage3.json --cutoff_len 2048 \\
  --per_device_train_batch_size 1 --gradient_accumulation_steps 4 --bf16
"""
MOE_PLAN = Plan.from_mapping(
    {
        "model": {"name": "qwen3-30b-a3b", "layers": 2, "sequence_length": 1024},
        "batch": {"global": 16, "micro": 1},
        "parallelism": {"zero": 3},
        "training": {"library": "deepspeed"},
        "cluster": {"device": "h100", "gpus_per_node": 8},
    }
)


def with_setting(plan, folder, key, value, library="deepspeed"):
    run = {"origin": "given", "step_time_s": 1.0, "plan": ""}
    run |= {"sizes": {"gpus": 1.0}, "settings": {"zero": "0"}}
    calibration = {"device": "other", "misfit": 0.0, "names": ["site.host"], "covariance": [[1.0]]}
    calibration |= {"runs": [run], "settings": [{"library": library, "key": key, "value": value}]}
    path = folder / f"{key}-{value}.toml"
    path.write_text(
        to_toml({"format": 5, "basis": "b", "base": "h100", "calibration": calibration})
    )
    return with_profile(plan, path)


@pytest.mark.parametrize("pin", ["", "pip install transformers==4.57.1\n"])
def test_a_posted_run_is_explained_by_its_loop_over_experts(tmp_path, capsys, pin):
    script, path, site = (tmp_path / name for name in ("job.sh", "plan.toml", "site.toml"))
    script.write_text(pin + SCRIPT)
    assert exit_code(["import", script, "--set", "cluster.device=h100"]) == 0
    path.write_text(capsys.readouterr().out)
    calibration = calibrate([(path, "166 s")])
    calibration.save(site)
    result = predict(with_profile(Plan.load(path), site))
    assert result.plan.training.stacked_experts is False
    assert result.step_time_s == pytest.approx(166, rel=0.02)
    assert calibration.explanations[0].cause not in {"pcie", "no_nvlink"}
    if not pin:
        assert calibration.explanations[0].plan_changes["training.stacked_experts"] is False
        assert 'other jobs with library = "deepspeed"' in calibration.text()
        assert with_profile(MOE_PLAN, site).training.stacked_experts is False


def test_a_setting_is_found_by_compare_and_survives_a_later_calibration(tmp_path):
    measured, site, log = (
        step_time(MOE_PLAN.replace({KEY: "loop"})),
        tmp_path / "s.toml",
        tmp_path / "a.log",
    )
    bars = (
        f" {n}%|#  | {n}/100 [00:{round(measured * n):02}<06:00,  {measured:.2f}s/it]"
        for n in range(3, 15)
    )
    log.write_text("\n".join(bars))
    assert compare_trace(MOE_PLAN, log).to_json()["explanations"][0]["cause"] == KEY
    calibrate([(MOE_PLAN, measured)]).save(site)
    later = calibrate([(with_profile(ONE_NODE_PLAN, site), step_time(ONE_NODE_PLAN))])
    assert later.to_json()["settings"] == [{"library": "deepspeed", "key": KEY, "value": "loop"}]
    assert later.parameters == pytest.approx(later.usual, rel=0.01)


def test_a_setting_is_only_a_default_of_its_library(tmp_path):
    plan = with_setting(MOE_PLAN, tmp_path, KEY, "loop")
    result = predict(plan)
    assert result.to_json()["calibrated_settings"] == {KEY: "loop"}
    assert "which explained the profile's runs" in " ".join(result.text().split())
    assert (result.assumptions[0].key, result.assumptions[0].origin) == (KEY, "calibration")
    assert '"loop"' not in plan.dump() + str(plan)
    for changes in ({KEY: "torch"}, {"training.library": "hf-fsdp"}, {"cluster.profile": None}):
        assert step_time(plan.replace(changes)) == step_time(MOE_PLAN.replace(changes))


@pytest.mark.parametrize("library", ["deepspeed", "megatron-lm", "torchtitan"])
def test_a_carried_setting_predicts_what_the_written_key_does(tmp_path, library):
    layout = {} if library == "deepspeed" else {"parallelism": {"expert": 8}}
    plan = MOE_PLAN.replace({"training.library": library, **layout})
    candidates = [each for each in iter_candidates(predict(plan)) if each.kind == "software"]
    assert len(candidates) > 3
    for candidate in candidates:
        ((key, value),) = candidate.variant.changes.items()
        carried = with_setting(plan, tmp_path, key, value, library)
        assert step_time(carried) == step_time(plan.replace({key: value})), key


def test_a_stored_setting_applies_under_its_old_name(tmp_path):
    plan = Plan(model="gpt2", global_=8, device="h100", library="megatron-lm", precision="fp8")
    calibrated = with_setting(plan, tmp_path, "training.scale_group", "tensor", "megatron-lm")
    assert calibrated.training.amax_reduction_group == "tensor"
    assert plan.training.amax_reduction_group != "tensor"


def test_a_setting_that_a_plan_does_not_allow_is_skipped(tmp_path):
    assert with_setting(MOE_PLAN, tmp_path, "parallelism.tensor", 7).parallelism.tensor == 1


@pytest.mark.parametrize(("key", "value"), [(KEY, "lop"), (KEY, 3), ("x", 1), ("cluster.nodes", 2)])
def test_a_damaged_setting_is_an_error(tmp_path, key, value):
    with pytest.raises(PlanError, match=r"calibration\.settings"):
        with_setting(MOE_PLAN, tmp_path, key, value)


def test_a_large_unexplained_miss_reaches_every_answer_on_a_similar_job(tmp_path):
    plan = ONE_NODE_PLAN.replace({"cluster.gpus_per_node": 1, "parallelism.zero": None})
    measured, site = 4 * step_time(plan), tmp_path / "site.toml"
    calibrate([(plan, measured)]).save(site)
    assert step_time(with_profile(plan, site)) == pytest.approx(measured, rel=0.01)
    other = plan.replace({"model.layers": 2})
    calibrated = with_profile(other, site)
    sweep = scale(calibrated, {"batch.global": [8, 16]})
    for row in (predict(calibrated).to_json(), sweep.rows[0]):
        assert row["step_time_s"] == pytest.approx(4 * step_time(other), rel=0.01)
    best = search(calibrated).rows[0]["step_time_s"]
    assert best == pytest.approx(4 * search(other).rows[0]["step_time_s"], rel=0.1)
