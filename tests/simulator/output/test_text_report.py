"""The text report of a prediction."""

from dataclasses import replace

import pytest

from rehearsal.simulator.api import simulate
from rehearsal.simulator.memory.breakdown import MemoryBreakdown
from rehearsal.simulator.output.reporting.plan_notes import engine_notes
from rehearsal.simulator.output.reporting.report import text_report
from rehearsal.simulator.planning.plan import Plan
from tests.findings import describe
from tests.paths import ROOT
from tests.samples.small_plans import make_small_plan
from tests.simulator.reports import explained_report


def report_text(test_plan):
    return text_report(simulate(test_plan), explain=True)


def test_heading_shows_title_hardware_and_layout():
    text = report_text(
        make_small_plan(
            tensor=2, pipeline=2, data=2, schedule="interleaved", chunks=2, sequence=True
        ).replace({"title": "A title"})
    )
    assert text.startswith("A title (")
    assert "on 8 GPUs: 1 node x 8 a100-sxm4-80gb" in text
    assert "TP 2 (SP) x PP 2 (VPP 2) x DP 2" in text


def test_step_time_is_reported_with_its_interval():
    result = simulate(make_small_plan())
    text = text_report(result)
    assert "step time" in text
    assert "(90% interval: " in text
    assert "MFU" in text
    assert result.interval_s[0] < result.step_time_s < result.interval_s[1]


def test_large_throughputs_avoid_scientific_notation():
    text = report_text(Plan.load("plans/mlp-1gpu-small.toml"))
    (line,) = [line for line in text.splitlines() if "throughput" in line]
    throughput = line.split()[1]
    assert "e+" not in throughput
    assert float(throughput.replace(",", "")) > 10000


def test_memory_bar_is_clipped_at_the_capacity():
    too_large = make_small_plan(layers=64, hidden=8192)
    assert max(word.count("█") for word in report_text(too_large).split()) == 7


def test_report_omits_the_pipeline_bubble_line_without_a_pipeline():
    assert "pipeline bubble" not in report_text(make_small_plan())
    assert "pipeline bubble" in report_text(make_small_plan(pipeline=2))


def test_report_shows_oom():
    result = simulate(make_small_plan(layers=2, hidden=32768, heads=256, length=2048))
    assert result.status == "out_of_memory"
    assert "OOM: peak " in text_report(result)


@pytest.mark.parametrize(
    ("capacity_fraction", "fits", "status", "verdict"),
    [
        (0.8, "yes", "completed", "fits"),
        (0.9, "close", "completed", "OOM RISK"),
        (1.03, "close", "out_of_memory", "LIKELY OOM"),
        (1.1, "no", "out_of_memory", "OOM"),
    ],
)
def test_peak_memory_near_capacity_is_labelled_oom_risk_or_likely_oom(
    capacity_fraction, fits, status, verdict
):
    """Measured peaks are 0.91 to 1.16 of predicted ones, but the status is binary."""
    result = simulate(make_small_plan())
    peak = capacity_fraction * result.cluster.device.memory
    zeros = dict.fromkeys(result.memory.parts(), 0.0)
    memory = MemoryBreakdown(**{**zeros, "overhead": peak})
    near_capacity = replace(result, memory_peak_bytes=peak, memory=memory, status=status)
    document = near_capacity.to_json()
    assert (document["fits"], document["status"]) == (fits, status)
    assert document["memory_interval_bytes"] == pytest.approx([0.91 * peak, 1.16 * peak])
    text = text_report(near_capacity)
    assert f"memory       {verdict}: peak " in text


def test_report_names_the_pipeline_rank_with_peak_memory():
    assert "on pipeline rank " in report_text(make_small_plan(pipeline=2))
    assert "on pipeline rank " not in report_text(make_small_plan())


@pytest.mark.parametrize("engine", ["analytical", "event"])
def test_report_names_the_engine_and_calibration_profile(engine):
    result = simulate(make_small_plan(), engine=engine)
    text = explained_report(result)
    assert f"{engine} engine, plan hash " in text
    assert f"profile {result.job.profile.name}" in text


def test_analytical_engine_notes_that_it_ignores_background_traffic():
    file = ROOT / "plans" / "gpt-1.3b-leaf-spine.toml"
    contended_plan = Plan.load(file)
    assert describe(engine_notes(contended_plan, "event")) == []
    (note,) = describe(engine_notes(contended_plan, "analytical"))
    assert "ignores background traffic" in note
