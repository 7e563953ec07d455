"""Calibration keeps several explanations, and learns no fault of a run."""

import json
import re
import shlex
from dataclasses import replace

import pytest

from rehearsal import Plan, calibrate
from rehearsal.calibration.from_training import entry_point
from rehearsal.calibration.from_training.diagnosis import diagnose
from rehearsal.calibration.from_training.measurement import TrainingMeasurement
from rehearsal.calibration.from_training.measurement_reader import read_measurement
from rehearsal.simulator.output.reporting.report import text_report
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.results.component_times import predict_component_times
from tests.calibration.from_training.calibration_helpers import (
    MEGATRON_PLAN,
    ONE_NODE_PLAN,
    exit_code,
    plan_on_nodes,
    predict,
    step_time,
    with_profile,
)

OFFLOAD_PLAN = Plan.from_mapping(
    {
        "model": {"name": "llama3-8b", "sequence_length": 2048},
        "batch": {"global": 8, "micro": 1},
        "parallelism": {"zero": 3, "recompute": "full"},
        "training": {"library": "deepspeed", "offload": True},
        "cluster": {"device": "h100", "gpus_per_node": 8},
    }
)
RESNET_PLAN = Plan.from_mapping(
    {
        "model": {"name": "resnet50"},
        "batch": {"global": 32},
        "training": {"precision": "fp32"},
        "cluster": {"device": "v100"},
    }
)


@pytest.fixture
def site(tmp_path):
    return tmp_path / "site.toml"


@pytest.fixture
def slowed(tmp_path):
    """Return a function that puts a plan on a site with one other parameter value."""

    def on_site(plan, parameter, value):
        path, base = tmp_path / "truth.toml", plan.build_cluster().device.profile
        path.write_text(f'basis = "b"\nbase = "{base}"\n[parameters]\n"{parameter}" = {value}\n')
        return with_profile(plan, path)

    return on_site


@pytest.fixture
def as_traces(monkeypatch):
    """Let `calibrate` take a `TrainingMeasurement` in place of the path of a trace."""
    monkeypatch.setattr(entry_point, "read_measurement", lambda source, *_, **__: source)


def trace_of(plan, idle_time=0.0):
    result = predict(plan)
    components = predict_component_times(result.rounds)
    components["host"] += idle_time
    return TrainingMeasurement(
        step_time=result.step_time_s + idle_time, components=components, is_profiled=True
    )


def causes(calibration):
    return [explanation.cause for explanation in calibration.explanations]


def test_tcp_fallback_is_named_with_its_plan_keys_and_not_learnt(site):
    plan = MEGATRON_PLAN.replace(
        {"cluster.nodes": 8, "batch.global": 256, "model.sequence_length": 8192}
        | {"parallelism.overlap_gather": True, "parallelism.sequence": True}
        | {"synchronization.overlap": True}
    )
    calibration = calibrate([(plan, "18 s")])
    calibration.save(site)
    first = calibration.explanations[0]
    assert (first.cause, first.runs) == ("network", (1,))
    assert step_time(plan.replace(first.plan_changes)) == pytest.approx(18, rel=0.03)
    assert "fewer NICs or TCP" in calibration.runs[0].causes[0]
    one_node = plan.replace({"cluster.nodes": 1})
    result = predict(with_profile(one_node, site))
    assert result.step_time_s == pytest.approx(step_time(one_node), rel=0.01)
    assert result.interval_s[1] > 1.15 * result.step_time_s
    assert "suspected fault (network)" in text_report(result)


def test_a_slow_run_with_offloading_does_not_condemn_the_gpu(site):
    calibration = calibrate([(OFFLOAD_PLAN, 1.35 * step_time(OFFLOAD_PLAN))])
    calibration.save(site)
    assert {"none", "cpu_optimizer", "host", "input_stalls"} <= set(causes(calibration))
    weights = [explanation.weight for explanation in calibration.explanations]
    assert weights == sorted(weights, reverse=True)
    assert sum(weights) == pytest.approx(1, abs=0.05)
    on_gpu = OFFLOAD_PLAN.replace({"training.offload": False})
    low, high = predict(with_profile(on_gpu, site)).interval_s
    assert low < step_time(on_gpu) < 1.3 * step_time(on_gpu) < high


def test_one_slow_run_is_followed_in_full_only_for_its_own_workload(site):
    plan = plan_on_nodes(1, 4)
    calibration = calibrate([(plan, 1.25 * step_time(plan))])
    calibration.save(site)

    def slowdown(changes):
        variant = plan.replace(changes)
        return step_time(with_profile(variant, site)) / step_time(variant)

    assert slowdown({}) == pytest.approx(1.25, rel=0.01)
    assert slowdown({"cluster.nodes": 2, "batch.global": 128}) > 1.12  # no run shows the network
    assert slowdown({"batch.micro": 2}) > 1.2
    assert 1.12 < slowdown({"model.sequence_length": 8192}) < 1.22
    assert "other workloads" in calibration.text()
    assert calibration.runs[0].after_s == pytest.approx(1.25 * step_time(plan), rel=0.01)


@pytest.mark.parametrize(
    ("plan", "cause"), [(ONE_NODE_PLAN, "gemm"), (OFFLOAD_PLAN, "cpu_optimizer")]
)
def test_suggested_runs_find_the_slow_component(slowed, plan, cause):
    plans = [plan.replace({"model.layers": 4})]
    for _ in range(3):
        calibration = calibrate([(p, step_time(slowed(p, f"site.{cause}", 1.6))) for p in plans])
        plans.append(calibration.next_run.plan)
    first = calibration.explanations[0]
    assert first.cause == cause
    assert first.parameters[f"site.{cause}"] == pytest.approx(1.6, rel=0.1)


@pytest.mark.parametrize(
    ("cause", "fault"),
    [
        ("input_stalls", {"cluster.read_rate": 40.0}),
        ("slow_node", {"cluster.stragglers": [{"nodes": [1], "slowdown": 1.7}]}),
    ],
)
def test_the_fault_of_one_run_among_healthy_ones_is_not_learnt(site, cause, fault):
    faulty, healthy = plan_on_nodes(2, 4), [plan_on_nodes(2, 2), plan_on_nodes(1, 4)]
    if cause == "input_stalls":
        faulty = plan_on_nodes(1, 2)
    measured = step_time(faulty.replace(fault))
    calibration = calibrate([(faulty, measured), *((plan, step_time(plan)) for plan in healthy)])
    calibration.save(site)
    explanation = next(e for e in calibration.explanations[:2] if e.cause == cause)
    assert explanation.runs == (1,)
    assert step_time(faulty.replace(explanation.plan_changes)) == pytest.approx(measured, rel=0.06)
    assert step_time(with_profile(faulty, site)) == pytest.approx(step_time(faulty), rel=0.01)


@pytest.mark.parametrize("ratio", [0.5, 4.0])
def test_a_run_that_is_trusted_is_followed_however_far_off(site, ratio):
    plan = plan_on_nodes(1, 4)
    calibration = calibrate([(plan, ratio * step_time(plan))], trust_runs=True)
    calibration.save(site)
    assert step_time(with_profile(plan, site)) == pytest.approx(ratio * step_time(plan), rel=0.02)
    assert "Warning: run 1" in calibration.text()
    assert not any(explanation.runs for explanation in calibration.explanations)


@pytest.mark.usefixtures("as_traces")
@pytest.mark.parametrize(
    ("plan", "cause"),
    [(ONE_NODE_PLAN, "attention"), (RESNET_PLAN, "convolution"), (OFFLOAD_PLAN, "cpu_optimizer")],
)
def test_a_trace_moves_only_its_slow_component(slowed, plan, cause):
    calibration = calibrate([(plan, trace_of(slowed(plan, f"site.{cause}", 1.8)))])
    assert causes(calibration)[0] == cause
    for name, times in calibration.runs[0].components.items():
        assert times.after_s == pytest.approx(times.measured_s, rel=0.03, abs=1e-4), name
    assert calibration.parameters[f"site.{cause}"] == pytest.approx(1.8, rel=0.05)


@pytest.mark.usefixtures("as_traces")
def test_idle_time_in_a_trace_is_learnt_only_with_an_unprofiled_run(site, slowed):
    predicted = step_time(RESNET_PLAN)
    slow_host = step_time(slowed(RESNET_PLAN, "site.host", 5.0))
    trace = trace_of(RESNET_PLAN, slow_host - predicted)
    calibration = calibrate([(RESNET_PLAN, trace)])
    calibration.save(site)
    assert slow_host > 1.2 * predicted
    assert causes(calibration)[0] == "profiler"
    assert calibration.runs[0].after_s == pytest.approx(predicted, rel=0.01)
    log = TrainingMeasurement(step_time=slow_host)
    both = calibrate([(with_profile(RESNET_PLAN, site), log)], trust_runs=True)
    assert [run.after_s for run in both.runs] == pytest.approx([slow_host] * 2, rel=0.03)
    assert both.runs[0].components["convolution"].after_s == pytest.approx(
        trace.components["convolution"], rel=0.03
    )


@pytest.mark.usefixtures("as_traces")
def test_a_wait_for_the_loader_that_a_trace_shows_is_certain():
    trace, wait = trace_of(RESNET_PLAN), 0.4 * step_time(RESNET_PLAN)
    stalled = replace(trace, step_time=trace.step_time + wait, input_wait=wait)
    calibration = calibrate([(RESNET_PLAN, stalled)])
    assert set(causes(calibration)) == {"input_stalls"}
    changes = calibration.explanations[0].plan_changes
    assert step_time(RESNET_PLAN.replace(changes)) == pytest.approx(stalled.step_time, rel=0.01)
    assert calibration.runs[0].after_s == pytest.approx(trace.step_time, rel=0.01)


def test_report_json_and_diagnosis_agree_and_their_flags_work(tmp_path, site, capsys):
    path, plan = tmp_path / "plan.toml", plan_on_nodes(2, 4)
    path.write_text(plan.dump())
    measured = f"{1.5 * step_time(plan):.3f} s"
    arguments = ["calibrate", "--from-run", path, measured, "--out", site]
    assert exit_code([*arguments, "--json"]) == 0
    document, resolved = json.loads(capsys.readouterr().out), resolve_plan(Plan.load(path))
    diagnosis = diagnose(resolved, read_measurement(measured, resolved))
    assert diagnosis.to_json() == {key: document[key] for key in ("explanations", "next_run")}
    flags = re.findall(r"--set .*", diagnosis.text())
    assert len(flags) >= 3  # a stalled loader, a slow node and the next run
    for line in flags:
        assert exit_code([path, *shlex.split(line), "--engine", "analytical"]) == 0


def test_options_of_measured_runs_need_one(capsys):
    assert exit_code(["calibrate", "--trust-runs"]) == 2
    assert "--trust-runs requires --from-run" in capsys.readouterr().err
