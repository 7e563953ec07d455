"""Measured timelines of synchronous jobs, of a slow worker, and in the output of `validate`.

The launches in `async_training/` hold the timeline of each relaxed scheme to the same law.
"""

import json
from collections import Counter
from contextlib import contextmanager
from itertools import pairwise
from types import SimpleNamespace
from unittest import mock

import pytest

pytest.importorskip("torch")

import rehearsal as rh
from rehearsal.calibration.backend import runner
from rehearsal.calibration.backend.parameter_servers.process_layout import num_processes
from rehearsal.calibration.backend.processes import plan_ranks
from rehearsal.simulator.analyses.traces.loader import read_trace
from tests.calibration.backend.small_plans import GPT, MLP, make_plan, with_grpo
from tests.calibration.backend.test_run_and_validate_commands import run_cli
from tests.calibration.backend.timed.timed_plans import make_plan_mapping, needs_emulation
from tests.calibration.backend.timelines.timeline_law import check_order, check_synchronous_timeline

TWO_NODES = {"cluster__nodes": 2, "cluster__network__link": "ethernet-10"}
SERVERS = {"synchronization__scheme": "parameter-server"}
SYNCHRONOUS_CASES = {
    "DDP": ({}, "worker"),
    "FSDP": ({"parallelism__zero": 3}, "worker"),
    "two nodes": (TWO_NODES | {"synchronization__bucket": "1 kB"}, "node"),
    "pipelines": ({"cluster__gpus_per_node": 4, "parallelism__pipeline": 2}, "worker"),
    "servers on the devices": (SERVERS | {"synchronization__sum_on": "device"}, "worker"),
    "servers on the hosts": (SERVERS | TWO_NODES | {"cluster__gpus_per_node": 1}, "worker"),
}
ONE_SERVER = {"servers": 1, "dedicated_servers": True}
SLOW_WORKER_CASES = {
    "all-reduce": {},
    "parameter-server": ONE_SERVER,
    "downpour": ONE_SERVER,
    "stale-synchronous": ONE_SERVER,
    "local-sgd": {"period": 2},
    "gossip": {"neighbors": "ring"},
}
MAX_WAITING_ERROR = 0.1


@pytest.fixture
def shared_ranks(worlds):
    """Make runs use the module's ranks."""

    @contextmanager
    def start_world(plan, _, **_sharing):
        yield SimpleNamespace(run=lambda task, **_: worlds.run(task, num_processes(plan)))

    with mock.patch.object(plan_ranks, "start_world", start_world):
        yield


@pytest.mark.usefixtures("shared_ranks")
@pytest.mark.parametrize("case", SYNCHRONOUS_CASES)
def test_timeline_of_a_synchronous_job_has_its_steps_and_its_ledger(case):
    overrides, noun = SYNCHRONOUS_CASES[case]
    options = runner.ExecutionOptions(steps=2, warm_up=2, is_profiled=False, keeps_timeline=True)
    measured = runner.run(make_plan(MLP, **overrides), options)
    check_synchronous_timeline(measured)
    timeline = measured.worker_timeline
    assert (timeline.noun, timeline.num_workers) == (noun, 2)
    assert timeline.messages_per_step
    assert bool(timeline.num_servers) == case.startswith("servers")


@pytest.mark.usefixtures("shared_ranks")
def test_timeline_is_kept_only_when_asked_for_and_is_never_stored():
    plan = make_plan(MLP, synchronization__scheme="gossip")
    plain, kept = (rh.validate(plan, steps=1, keep_timeline=keeps) for keeps in (False, True))
    assert plain.worker_timeline is None
    assert kept.worker_timeline.messages_per_step == pytest.approx({"send": 1})
    assert set(kept.to_json()["plans"][0]["measured"]) == set(
        plain.to_json()["plans"][0]["measured"]
    )


@pytest.mark.usefixtures("shared_ranks")
def test_threads_that_share_a_lock_never_step_at_once():
    cpu = {"cluster__device": "xeon-8180", "cluster__gpus_per_node": 1, "cluster__cores": 2}
    plan = make_plan(MLP, synchronization={"scheme": "hogwild", "writes": "locked"}, **cpu)
    options = runner.ExecutionOptions(steps=20, is_profiled=False, keeps_timeline=True)
    timeline = runner.run(plan, options).worker_timeline
    check_order(timeline)
    assert (timeline.noun, timeline.num_workers, timeline.messages) == ("thread", 2, ())
    steps = sorted((span.start, span.end) for span in timeline.spans if span.kind == "step")
    assert all(end <= start for (_, end), (start, _) in pairwise(steps))
    assert any(span.kind == "waiting" for span in timeline.spans)


@needs_emulation
def test_replica_that_is_too_late_for_every_batch_has_no_portion_in_the_first():
    sync = {"scheme": "sandblaster", "servers": 1}
    plan = rh.Plan(make_plan_mapping("star", 2, synchronization=sync))
    # The remote replica's pull takes far longer than a whole batch on the server's node.
    slow_link = {"model.widths": [256, 256], "cluster.network.bandwidth": "1 Mbit/s"}
    plan = plan.replace({"device_step.time": "20 ms", **slow_link})
    result = rh.validate(plan, network="emulated", compute="timed", steps=1, keep_timeline=True)
    portions = [result.worker_timeline.count_steps(worker, {"step"}) for worker in range(2)]
    assert portions == pytest.approx([2, 0])


@needs_emulation
@pytest.mark.parametrize("scheme", SLOW_WORKER_CASES)
def test_workers_wait_for_a_slow_one_as_predicted(scheme):
    sync = {"scheme": scheme, **SLOW_WORKER_CASES[scheme]}
    plan = rh.Plan(make_plan_mapping("star", 4, synchronization=sync))
    slow_worker = {"cluster.stragglers": [{"nodes": [3], "slowdown": 2.0}]}
    plan = plan.replace({"device_step.time": "300 ms", **slow_worker})
    # A fast gossiping worker gains a step at the start, so it needs more of them to settle.
    steps = 12 if scheme == "gossip" else 6
    result = rh.validate(plan, network="emulated", compute="timed", steps=steps, keep_timeline=True)
    (comparison,) = result.details.comparisons
    predicted = comparison.predicted.worker_timeline
    measured = result.worker_timeline
    check_order(measured)
    assert (measured.noun, measured.num_servers) == (predicted.noun, predicted.num_servers)
    # The simulation's timed periods may begin or end between a step and its messages.
    assert measured.messages_per_step == pytest.approx(predicted.messages_per_step, rel=0.02)
    for worker in range(4):
        expected = predicted.time_fraction(worker, "waiting")
        assert measured.time_fraction(worker, "waiting") == pytest.approx(
            expected, abs=MAX_WAITING_ERROR
        )
    if not plan.synchronization.spec.has_independent_workers:
        check_synchronous_timeline(comparison.measured)
    if scheme == "downpour":
        # The slow worker's last pushes, which meet no other worker's, must not count.
        assert Counter(update.worker for update in measured.updates)[3] < steps
        step_time = 4 / sum(steps / (end - start) for start, end in measured.timed)
        assert step_time == pytest.approx(comparison.measured.step_time_s, rel=0.15)


def save_plan(folder, scheme):
    make_plan(MLP, synchronization__scheme=scheme).save(path := folder / "plan.toml")
    return str(path)


def read_processes(path):
    """Return the events of each process of a trace, by its name without the remark on hardware."""
    events = json.loads(path.read_text())["traceEvents"]
    names = {e["pid"]: e["args"]["name"] for e in events if e["name"] == "process_name"}
    return {
        name.partition("; ran on")[0]: [event for event in events if event["pid"] == process]
        for process, name in names.items()
    }


@pytest.mark.usefixtures("shared_ranks")
@pytest.mark.parametrize("scheme", ["downpour", "parameter-server"])
def test_plot_and_trace_have_the_same_rows_for_both_sides(capsys, tmp_path, scheme):
    plot, trace = tmp_path / "workers.svg", tmp_path / "trace.json"
    outputs = ["--plot-timeline", str(plot), "--trace", str(trace)]
    code, _, _ = run_cli(capsys, "validate", save_plan(tmp_path, scheme), "--steps", "2", *outputs)
    assert code == 0
    assert plot.read_text().index("predicted: 1 pull") < plot.read_text().index("measured: 1 pull")

    processes = read_processes(trace)
    for side in ("predicted", "measured"):
        events = processes.pop(f"{side}; workers")
        threads = [event["args"]["name"] for event in events if event["name"] == "thread_name"]
        for row in ("worker 0", "worker 1", "server"):
            assert any(row in thread for thread in threads)
        flows = Counter((event["name"], event["ph"]) for event in events if "id" in event)
        assert flows["push", "s"] == flows["push", "f"] > 0
    if scheme == "downpour":
        with pytest.raises(rh.RehearsalError, match="has no measured step"):
            read_trace(trace)
    else:  # a synchronous job keeps its ops, which `compare` reads
        assert read_trace(trace).world_size == 2


@pytest.mark.usefixtures("shared_ranks")
def test_sweep_has_a_pair_of_panels_for_each_point(tmp_path):
    plot = tmp_path / "workers.svg"
    over = {"scheme": ["gossip", "local-sgd"]}
    result = rh.validate(make_plan(MLP), over=over, steps=2, plot_timeline=plot)
    for point in result.details.points:
        assert f"{point.label}, predicted" in plot.read_text()
        assert f"{point.label}, measured" in plot.read_text()
    assert result.worker_timeline is None


@pytest.mark.parametrize(
    ("file", "options", "message"),
    [
        ("workers.txt", [], ".svg"),
        ("workers.txt", ["--over", "scheme=gossip,local-sgd"], ".svg"),
        ("workers.png", ["--dry-run"], "--plot-timeline has no effect with --dry-run"),
        ("workers.png", ["--library"], "--plot-timeline has no effect with --library"),
        ("workers.png", ["--shrink", "--network", "emulated"], "--plot-timeline has no effect"),
    ],
)
def test_plot_that_cannot_be_drawn_is_refused_before_the_run(
    capsys, tmp_path, file, options, message
):
    arguments = [save_plan(tmp_path, "gossip"), "--plot-timeline", str(tmp_path / file), *options]
    with mock.patch.object(runner, "PlanRanks") as ranks:
        code, _, err = run_cli(capsys, "validate", *arguments)
    assert (code, ranks.called) == (2, False)
    assert message in err


def test_function_refuses_the_plot_of_a_dry_run_and_of_rl(tmp_path):
    plot = tmp_path / "workers.png"
    with pytest.raises(rh.PlanError, match="plot_timeline: excludes dry_run"):
        rh.validate(make_plan(MLP), dry_run=True, plot_timeline=plot)
    with pytest.raises(rh.RehearsalError, match=r"without \[rollout\]"):
        rh.validate(make_plan(with_grpo(GPT), batch__global=16), plot_timeline=plot)
