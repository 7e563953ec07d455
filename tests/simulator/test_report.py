"""The report that a person reads."""

from dataclasses import replace
from pathlib import Path

import pytest

from rehearsal.simulator.api import simulate
from rehearsal.simulator.output.reporting.notes import engine_notes
from rehearsal.simulator.output.reporting.report import text_report
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.memory.parts import Memory
from tests.laws.small_plans import plan


def report(given_plan):
    return text_report(simulate(given_plan))


def test_the_heading_says_what_runs_where():
    text = report(
        plan(tensor=2, pipeline=2, data=2, schedule="interleaved", chunks=2, sequence=True).replace(
            {"title": "A title"}
        )
    )
    assert text.startswith("A title\n")
    assert "on 8 GPUs: 1 node x 8 a100-sxm4-80gb" in text
    assert "TP 2 (SP) x PP 2 (VPP 2) x DP 2" in text


def test_the_answer_comes_with_its_interval():
    result = simulate(plan())
    text = text_report(result)
    assert "step time" in text
    assert "(90% interval: " in text
    assert "MFU" in text
    assert result.interval_s[0] < result.step_time_s < result.interval_s[1]


def test_large_throughputs_are_written_out():
    text = report(Plan.load("plans/mlp-1gpu-small.toml"))
    (line,) = [line for line in text.splitlines() if "throughput" in line]
    figure = line.split()[1]
    assert "e+" not in figure
    assert float(figure.replace(",", "")) > 10000


def test_a_part_beyond_the_memory_has_a_whole_bar():
    too_large = plan(layers=64, hidden=8192)
    assert max(line.count("█") for line in report(too_large).splitlines()) == 24


def test_parts_that_are_nothing_are_left_out():
    assert "pipeline bubble" not in report(plan())
    assert "pipeline bubble" in report(plan(pipeline=2))


def test_a_plan_that_does_not_fit_says_so():
    result = simulate(plan(layers=2, hidden=32768, heads=256, length=2048))
    assert result.status == "out_of_memory"
    assert "OOM: peak " in text_report(result)


@pytest.mark.parametrize(
    ("share", "answer", "status", "verdict"),
    [
        (0.8, "yes", "completed", "fits"),
        (0.9, "close", "completed", "OOM RISK"),
        (1.03, "close", "out_of_memory", "LIKELY OOM"),
        (1.1, "no", "out_of_memory", "OOM"),
    ],
)
def test_a_peak_near_the_memory_is_close(share, answer, status, verdict):
    """Measured peaks are 0.91 to 1.16 of predicted ones; a status has two answers."""
    result = simulate(plan())
    peak = share * result.cluster.device.memory
    nothing = dict.fromkeys(result.memory.parts(), 0.0)
    memory = Memory(**{**nothing, "overhead": peak})
    near = replace(result, memory_peak_bytes=peak, memory=memory, status=status)
    written = near.to_json()
    assert (written["fits"], written["status"]) == (answer, status)
    assert written["memory_interval_bytes"] == pytest.approx([0.91 * peak, 1.16 * peak])
    text = text_report(near)
    assert f"memory       {verdict}: peak " in text


def test_the_fullest_rank_of_a_pipeline_is_named():
    assert "(pipeline rank " in report(plan(pipeline=2))
    assert "(pipeline rank " not in report(plan())


@pytest.mark.parametrize("engine", ["analytical", "event"])
def test_the_report_says_which_engine_and_profile(engine):
    result = simulate(plan(), engine=engine)
    text = text_report(result)
    assert f"{engine} engine, plan hash " in text
    assert f"profile {result.job.profile.name}" in text


def test_the_analytical_engine_says_that_it_leaves_out_cross_traffic():
    file = Path(__file__).parents[2] / "plans" / "gpt-1.3b-leaf-spine.toml"
    shared = Plan.load(file)
    assert engine_notes(shared, "event") == []
    (note,) = engine_notes(shared, "analytical")
    assert "ignores background traffic" in note
