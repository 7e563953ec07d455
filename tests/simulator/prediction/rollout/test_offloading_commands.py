"""RL plans that offload their states work with `calibrate` and `compare`."""

import pytest

from rehearsal import Plan, calibrate, compare_trace, simulate

PLAN = Plan(
    model={"name": "qwen2.5-7b"},
    batch={"global": 16},
    training={"library": "hf-fsdp", "objective": "grpo"},
    rollout={
        "prompts": 4,
        "samples_per_prompt": 4,
        "prompt_length": 100,
        "response_length": 40,
        "max_response_length": 128,
    },
    cluster={"device": "h100", "gpus_per_node": 2},
)


def test_plan_that_offloads_in_order_to_fit_is_calibrated(tmp_path):
    assert simulate(PLAN).rollout.memory.offloaded
    calibrate([(PLAN, "8 s")]).save(tmp_path / "site.toml")
    result = simulate(PLAN, overrides={"cluster.profile": str(tmp_path / "site.toml")})
    assert result.step_time_s == pytest.approx(8, rel=0.01)


def test_slower_log_is_diagnosed_if_the_tool_decides_what_is_offloaded(tmp_path):
    plan = PLAN.replace({"model.name": "qwen2.5-0.5b", "training.tool": "nemo-rl"})
    assert "rollout.offload" in {assumption.key for assumption in simulate(plan).assumptions}
    timers = "timing_s/gen:5 - timing_s/update_actor:2 - timing_s/step:8"
    log = tmp_path / "verl.log"
    log.write_text("".join(f"step:{step} - {timers}\n" for step in (1, 2, 3)))
    assert compare_trace(plan, log).to_json()["explanations"]
