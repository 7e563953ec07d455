"""verl's metric lines are read in the forms in which people post them, without its config."""

import textwrap

import pytest

from rehearsal import PlanError, import_plan
from rehearsal.calibration.from_training.measurement import UnusableMeasurementError
from rehearsal.calibration.from_training.verl_measurement import measure_verl_log
from rehearsal.simulator.interop.logs.lines import iter_lines
from rehearsal.simulator.interop.logs.verl import find_step_time, read_verl_log
from rehearsal.simulator.prediction.resolve import resolve_plan

SCRIPT = """python3 -m verl.trainer.main_ppo algorithm.adv_estimator=grpo \\
  actor_rollout_ref.model.path=Qwen/Qwen3-0.6B trainer.nnodes=1 trainer.n_gpus_per_node=2 \\
  data.train_batch_size=8 data.max_prompt_length=1024 data.max_response_length=4096 \\
  actor_rollout_ref.actor.ppo_mini_batch_size=4 actor_rollout_ref.rollout.n=2 \\
  actor_rollout_ref.actor.ppo_micro_batch_size_per_gpu=1
"""
METRICS = {
    "actor/pg_loss": -1.5e-05,
    "response_length/mean": 900.5,
    "response_length/max": 3000.0,
    "prompt_length/mean": 155.0,
    "timing_s/gen": 699.25,
    "timing_s/ref": 98.0,
    "timing_s/update_actor": 328.0,
    "timing_s/step": 1200.0,
}
PHASE_SUM = 699.25 + 98 + 328


def format_step(number, value_format="{}", factor=1):
    values = (f"{key}:{value_format.format(factor * value)}" for key, value in METRICS.items())
    return " - ".join([f"step:{number}", *values])


def read(text):
    return read_verl_log([*iter_lines(text)])


LINE = format_step(3)
FORMS = {
    "plain": LINE,
    "ray": f"\x1b[36m(TaskRunner pid=71, ip=10.0.0.2)\x1b[0m {LINE}\x1b[32m [repeated 2x]\x1b[0m",
    "numpy": format_step(3, "np.float64({})"),
    "after a progress bar": f"Training Progress:  1%| | 2/200 [40:00<66:00:00]\r{LINE}",
    "wrapped at spaces": textwrap.fill(LINE, 50, break_on_hyphens=False, subsequent_indent="  "),
    "as a list": LINE.replace(" - ", "\n- "),
    "in a code block": f"```\n{LINE}\n```\nIs that normal on 2",
    "without its start": LINE[12:],
    "before the first step": f"{LINE}\n{format_step(1, factor=2)}",
    "v0.1": LINE.replace("timing_s/", "timing/"),
}


@pytest.mark.parametrize("text", FORMS.values(), ids=FORMS)
def test_posted_forms_give_the_same_step(text):
    log = read(text)
    (step,) = log.steps
    expected = {key: value for key, value in METRICS.items() if value > 0}
    assert {key: step[key] for key in expected} == expected
    assert not log.has_warm_up


@pytest.mark.parametrize("value_format", ["{}", "np.float64({})"])
def test_terminal_may_wrap_a_line_anywhere(value_format):
    line = format_step(3, value_format)
    for width in range(40, len(line)):
        text = "\n".join(line[start : start + width] for start in range(0, len(line), width))
        assert read(text).steps == read(line).steps, width


def test_line_that_is_cut_off_gives_no_shortened_value():
    for end in range(len(LINE)):
        for step in read(LINE[:end]).steps:
            known = [key for key in step if METRICS.get(key, 0) > 0 and key != "timing_s/step"]
            assert all(step[key] == pytest.approx(METRICS[key], abs=0.5) for key in known)
            assert "timing_s/update_actor" not in step or find_step_time(step) >= PHASE_SUM


@pytest.fixture
def script(tmp_path):
    (tmp_path / "train.sh").write_text(SCRIPT)
    return tmp_path / "train.sh"


def import_with(script, text):
    log = script.with_name("metrics.log")
    log.write_text(text)
    return import_plan(script, others=[log], overrides={"device": "a100"})


@pytest.mark.parametrize("text", [LINE, LINE.partition(" - timing_s")[0]])
def test_import_takes_the_lengths_from_one_line(script, text):
    rollout = import_with(script, text).plan.rollout
    assert (rollout.prompt_length, rollout.response_length) == (155, 900)
    assert 0.3 < rollout.length_spread < 1.5


def test_metrics_alone_ask_for_the_script(tmp_path):
    (tmp_path / "metrics.log").write_text(LINE)
    with pytest.raises(PlanError, match=r"no printed configuration.*--with"):
        import_plan(tmp_path / "metrics.log")


def test_one_line_is_a_measurement_and_the_first_step_gets_a_note(script):
    plan = resolve_plan(import_with(script, LINE).plan)
    later, first = (measure_verl_log(format_step(number), plan) for number in (3, 1))
    assert later.step_time == first.step_time == 1200
    assert ["warm-up" in " ".join(run.notes) for run in (later, first)] == [False, True]
    summed = measure_verl_log(LINE.partition(" - timing_s/step")[0], plan)
    assert summed.step_time == PHASE_SUM
    assert "summed" in " ".join(summed.notes)
    with pytest.raises(UnusableMeasurementError, match="no step of verl"):
        measure_verl_log(LINE.partition(" - timing_s/ref")[0], plan)
