"""The causes that could give the measured times, the run that tells them apart, and the screen."""

import json
import re
import shlex
from dataclasses import replace

import pytest

from rehearsal import Plan, calibrate, load_example
from rehearsal.calibration.from_training import entry_point, explanations
from rehearsal.calibration.from_training.causes import CAUSES, Cause, SizedCause
from rehearsal.calibration.from_training.diagnosis import diagnose
from rehearsal.calibration.from_training.explanations import explain_runs
from rehearsal.calibration.from_training.measured_times import MeasuredTimes
from rehearsal.calibration.from_training.measurement import TrainingMeasurement, make_measured_plan
from rehearsal.calibration.from_training.measurement_reader import read_measurement
from rehearsal.simulator.output.findings.answer import Answer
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


def to_run(plan, seconds):
    measurement = TrainingMeasurement(step_time=seconds)
    return MeasuredTimes(make_measured_plan(resolve_plan(plan), measurement))


def diagnose_time(plan, seconds):
    return diagnose(resolve_plan(plan), TrainingMeasurement(step_time=seconds))


JOBS = {
    "fsdp": plan_on_nodes(2, 4),
    "offload": OFFLOAD_PLAN.replace({"model.layers": 4}),
    "resnet": RESNET_PLAN,
    "automatic": plan_on_nodes(2, 4).replace({"batch.micro": None}),
    "local-sgd": plan_on_nodes(2, 4).replace(
        {"parallelism.zero": None, "scheme": "local-sgd", "synchronization.period": 4}
    ),
    "mixed": plan_on_nodes(2, 4).replace(
        {"cluster.stragglers": [{"nodes": [1], "device": "a100"}]}
    ),
}


@pytest.mark.parametrize("name", JOBS)
@pytest.mark.parametrize("ratio", [0.75, 1.6])
def test_every_cause_reproduces_the_measured_time_as_a_plan(name, ratio):
    plan = JOBS[name]
    measured = ratio * step_time(plan)
    found = diagnose_time(plan, measured).explanations
    assert found
    for each in filter(lambda each: each.fits, found):
        time = step_time(plan.replace(each.plan_changes))
        assert time == pytest.approx(measured, rel=0.05), each.cause
        assert time == pytest.approx(each.step_times_s[0], rel=0.01), each.cause


@pytest.mark.parametrize("name", ["tutorial", "fsdp", "offload", "resnet"])
def test_a_run_that_takes_a_promised_time_ranks_its_cause_first(name):
    plan = JOBS.get(name) or load_example("llama3-70b-64gpu")
    first = plan, 1.7 * step_time(plan)
    suggested = calibrate([first]).to_json()["next_run"]
    assert len(suggested["leading_causes"]) >= 2
    runs = [to_run(*first)]
    for cause, time in suggested["expected_s"].items():
        found, _ = explain_runs([*runs, to_run(plan.replace(suggested["changes"]), time)])
        remaining = [each.cause for each in found if each.fits]
        assert cause in remaining
        assert remaining[0] == cause or cause not in suggested["leading_causes"]


def test_a_new_cause_is_one_row(monkeypatch):
    def at_size(_run, size):
        return SizedCause("late packets", {"cluster.network.latency": f"{5 * size:.3g} us"})

    monkeypatch.setattr(explanations, "CAUSES", [*CAUSES, Cause("latency", at_size, (1, 1000))])
    plan = JOBS["fsdp"]
    measured = step_time(plan.replace({"cluster.network.latency": "2 ms"}))
    diagnosis = diagnose_time(plan, measured)
    (found,) = (each for each in diagnosis.explanations if each.cause == "latency")
    assert step_time(plan.replace(found.plan_changes)) == pytest.approx(measured, rel=0.01)
    assert "latency" in diagnosis.next_run.expected_s
    assert "late packets" in "".join(diagnosis.build_table().wrap(100))


def test_the_screen_of_a_slow_run_is_short_and_plain():
    plan = JOBS["fsdp"]
    calibration = calibrate([(plan, 1.7 * step_time(plan))])
    text = calibration.text()
    assert len(text.splitlines()) <= 32
    assert max(map(len, text.splitlines())) <= 100
    assert not re.search(r"site\.(?!toml)|software\.|\d% +\w+ at|\d+ GPUs", text)
    assert "jobs like this one" in text
    for each in calibration.explanations:
        assert each.description in " ".join(text.split())
        assert each.check not in " ".join(text.split())
        assert each.check in " ".join(calibration.text(explain=True).split())
    assert "causes would give the measured times" in calibration._repr_html_()


def test_a_run_as_predicted_has_no_cause_and_is_followed_by_one_that_shows_the_network():
    plan = plan_on_nodes(1, 16)
    calibration = calibrate([(plan, 1.02 * step_time(plan))])
    assert calibration.explanations == ()
    assert "as a plan" not in calibration.text()
    probe = calibration.next_run.plan
    assert probe.cluster.nodes == 2
    assert step_time(probe.replace({"cluster.slowdowns.network": 2})) > 1.1 * step_time(probe)
    assert calibrate([(plan, step_time(plan))], target=plan).next_run is None


def test_one_rank_is_suggested_for_a_target_with_other_kernels():
    plan = plan_on_nodes(1, 4)
    calibration = calibrate([(plan, step_time(plan))], target=MEGATRON_PLAN)
    assert calibration.next_run.is_one_rank
    assert "--one-rank" in calibration.text()


def test_the_nearest_causes_are_shown_if_none_gives_all_times():
    slow, fast = plan_on_nodes(1, 4), plan_on_nodes(1, 8)
    calibration = calibrate([(slow, 2 * step_time(slow)), (fast, 0.6 * step_time(fast))])
    assert calibration.explanations
    assert not any(each.fits for each in calibration.explanations)
    assert "no single cause gives all measured times" in calibration.text()


def test_a_cause_is_found_beside_a_site_that_is_a_little_slow():
    site = {"cluster.slowdowns.compute": 1.2}
    plans = [plan_on_nodes(1, 4), plan_on_nodes(2, 4)]
    times = [step_time(plans[0].replace(site))]
    times.append(step_time(plans[1].replace(site | {"bus_bandwidth": "30 GB/s"})))
    found, _ = explain_runs([*map(to_run, plans, times)])
    network = next(each for each in found if each.cause == "network")
    assert network.fits
    assert "slower" in network.beside
    for plan, time in zip(plans, times, strict=True):
        assert step_time(plan.replace(network.plan_changes)) == pytest.approx(time, rel=0.04)


def test_a_trace_of_a_rank_that_waits_in_its_collectives_keeps_a_slow_node():
    plan = JOBS["fsdp"]
    trace = trace_of(plan)
    kernels = {name: time for name, time in trace.components.items() if name != "collectives"}
    waiting = replace(trace, step_time=1.8 * trace.step_time, components=kernels)
    found = {each.cause for each in diagnose(resolve_plan(plan), waiting).explanations}
    assert {"network", "slow_node"} <= found
    assert found.isdisjoint({"input_stalls", "compute", "gemm"})


def test_a_slow_node_is_kept_if_a_smaller_run_avoids_it():
    large, small = plan_on_nodes(2, 4), plan_on_nodes(1, 4)
    measured = step_time(large.replace({"cluster.stragglers": [{"nodes": [1], "slowdown": 1.7}]}))
    found, _ = explain_runs([to_run(large, measured), to_run(small, step_time(small))])
    assert [(each.cause, each.runs) for each in found] == [
        ("network", (1,)),
        ("slow_node", (1,)),
    ]


def test_tcp_fallback_is_named_with_its_plan_keys():
    plan = MEGATRON_PLAN.replace(
        {"cluster.nodes": 8, "batch.global": 256, "model.sequence_length": 8192}
        | {"parallelism.overlap_gather": True, "parallelism.sequence": True}
        | {"synchronization.overlap": True}
    )
    calibration = calibrate([(plan, "18 s")])
    first = calibration.explanations[0]
    assert (first.cause, first.runs) == ("network", (1,))
    assert step_time(plan.replace(first.plan_changes)) == pytest.approx(18, rel=0.03)
    assert "fewer NICs or TCP" in first.check


def test_a_slow_run_with_offloading_does_not_condemn_the_gpu(site):
    calibration = calibrate([(OFFLOAD_PLAN, 1.35 * step_time(OFFLOAD_PLAN))])
    calibration.save(site)
    assert {"cpu_optimizer", "host", "input_stalls"} <= set(causes(calibration))
    on_gpu = OFFLOAD_PLAN.replace({"training.offload": False})
    low, high = predict(with_profile(on_gpu, site)).interval_s
    assert low < step_time(on_gpu) < 1.3 * step_time(on_gpu) < high


@pytest.mark.parametrize(("name", "cause"), [("fsdp", "gemm"), ("offload", "cpu_optimizer")])
def test_suggested_runs_find_the_slow_component(slowed, name, cause):
    plans = [JOBS[name]]
    while len(plans) <= 3:
        calibration = calibrate([(p, step_time(slowed(p, f"site.{cause}", 2.0))) for p in plans])
        if len(calibration.explanations) == 1 or calibration.next_run is None:
            break
        plans.append(calibration.next_run.plan)
    first = calibration.explanations[0]
    assert first.plan_changes == {f"cluster.slowdowns.{cause}": pytest.approx(2.0, rel=0.02)}


@pytest.mark.parametrize("ratio", [0.5, 4.0])
def test_a_run_that_is_far_off_is_followed_and_doubted(site, ratio):
    plan = plan_on_nodes(1, 4)
    calibration = calibrate([(plan, ratio * step_time(plan))])
    calibration.save(site)
    assert step_time(with_profile(plan, site)) == pytest.approx(ratio * step_time(plan), rel=0.02)
    assert "check that the plan describes the job" in calibration.text()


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
    assert calibration.explanations[0].plan_changes == {
        f"cluster.slowdowns.{cause}": pytest.approx(1.8, rel=0.02)
    }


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
    assert calibration.parameters == pytest.approx(calibration.usual, rel=0.01)
    assert "the trace shows" in calibration.text()


def test_report_json_and_diagnosis_agree_and_their_flags_work(tmp_path, site, capsys):
    path, plan = tmp_path / "plan.toml", plan_on_nodes(2, 4)
    path.write_text(plan.dump())
    measured = f"{1.5 * step_time(plan):.3f} s"
    arguments = ["calibrate", "--from-run", path, measured, "--out", site]
    assert exit_code([*arguments, "--json"]) == 0
    document, resolved = json.loads(capsys.readouterr().out), resolve_plan(Plan.load(path))
    diagnosis = diagnose(resolved, read_measurement(measured, resolved))
    assert diagnosis.to_json() == {key: document[key] for key in ("explanations", "next_run")}
    text = Answer("", [diagnosis.build_table()], diagnosis.list_findings()).text()
    flags = re.findall(r"--set .*", text.replace("\\\n", ""))
    assert len(flags) >= 3  # a stalled loader, a slow node and the next run
    for line in flags:
        assert exit_code([path, *shlex.split(line), "--engine", "analytical"]) == 0


@pytest.mark.parametrize("option", ["--trust-runs", "--explain"])
def test_options_of_measured_runs_need_one(option, capsys):
    assert exit_code(["calibrate", option]) == 2
    assert f"{option} requires --from-run" in capsys.readouterr().err
