"""The picture and the trace of a scheme's workers, through each interface."""

import json
import re
from collections import Counter
from itertools import pairwise

import pytest
from matplotlib.quiver import Quiver

from rehearsal import Plan, PlanError, compare, load_example, plot_timeline, scale, simulate
from rehearsal.simulator.cli import main
from rehearsal.simulator.output.html_page.timeline_sections import render_timelines
from rehearsal.simulator.output.plot.worker_panels import plot_measured_workers
from rehearsal.simulator.output.reporting.chrome_trace import build_trace_events
from rehearsal.simulator.output.reporting.worker_rows import choose_rows
from rehearsal.simulator.prediction.workers import record_workers, worker_simulation
from tests.samples.scheme_plans import make_scheme_plan
from tests.simulator.output.label_overlap import find_overlaps
from tests.simulator.output.test_trace_slices import count_overlaps


@pytest.fixture(scope="module")
def downpour():
    return simulate(make_scheme_plan("downpour", 8, slowdown=3, n_push=1, n_fetch=1))


def list_rows(axes):
    return [label.get_text() for label in axes.get_yticklabels()]


def list_headings(figure):
    return [" ".join(axes.get_title(loc="left").split()) for axes in figure.axes]


def count_arrows(axes):
    return [each.N for each in axes.collections if isinstance(each, Quiver)]


def test_downpour_shows_every_worker_the_straggler_the_servers_and_their_messages(downpour):
    figure = plot_timeline(downpour)
    (axes,) = figure.axes
    workers = [f"worker {index}" for index in range(7)]
    assert list_rows(axes) == [*workers, "worker 7 (3.0x slower)", "8 servers"]
    # The others go on without the slow worker: each pushes about three times for its once.
    assert axes.get_xlim()[1] > 3 * 3 * downpour.run.step_time_s
    assert len(count_arrows(axes)) == 2
    assert min(count_arrows(axes)) > 7 * 7
    assert Counter(text.get_text() for text in axes.texts)["waits 0%"] == 8
    assert find_overlaps(figure) == []


@pytest.mark.parametrize(
    ("name", "legend"),
    [
        ("all-reduce", {"collective"}),
        ("parameter-server", {"push", "pull", "server update"}),
        ("local-sgd", {"collective"}),
        ("function-gossip", {"send"}),
        ("backup-workers", {"lost step", "push", "pull", "server update"}),
    ],
)
def test_each_scheme_shows_its_own_kinds_of_message(name, legend):
    (drawn,) = plot_timeline(simulate(make_scheme_plan(name, slowdown=2))).legends
    labels = {text.get_text() for text in drawn.get_texts()}
    assert labels - {"step", "waiting for others", "own exchange"} == legend


@pytest.mark.parametrize(("name", "peers"), [("local-sgd", set()), ("gossip", {0, 98})])
def test_of_many_workers_the_slowest_and_its_peers_are_shown(name, peers):
    names, note = choose_rows(simulate(make_scheme_plan(name, 100, slowdown=2)).worker_timeline)
    assert names[99] == "worker 99 (2.0x slower)"
    assert peers <= names.keys()
    assert note.startswith(f"{len(names)} of 100 workers, among them ")
    assert "the slowest" in note
    assert len(names) < 10


def test_a_worker_with_a_pipeline_opens_into_its_own_stages():
    plan = Plan(
        model="gpt2", global_=16, micro=2, pipeline=2, gpu="a100", nodes=2, gpus_per_node=2,
        link="ethernet-100", scheme="local-sgd", stragglers=[{"nodes": [1], "slowdown": 2}],
    )  # fmt: skip
    result = simulate(plan)
    assert list_rows(plot_timeline(result).axes[0]) == ["worker 0", "worker 1 (2.0x slower)"]
    fast, slow = (plot_timeline(result, worker=index).axes[0] for index in range(2))
    assert [row[:7] for row in list_rows(slow)] == ["stage 0", "stage 1"]
    assert slow.get_xlim()[1] == pytest.approx(2 * fast.get_xlim()[1], rel=0.05)
    with pytest.raises(PlanError, match="no worker 2; use 0 to 1"):
        plot_timeline(result, worker=2)


def test_a_sweep_has_a_panel_for_each_scheme_on_one_time_axis():
    plan = make_scheme_plan("all-reduce", slowdown=2)
    sweep = scale(plan, {"scheme": ["all-reduce", "local-sgd"], "period": [8]})
    figure = plot_timeline(sweep)
    first, second = figure.axes
    assert first.get_xlim() == second.get_xlim()
    names = [heading.partition(":")[0] for heading in list_headings(figure)]
    assert names == ["all-reduce", "local-sgd (period 8)"]
    # The all-reduce is periodic after a few steps, but runs on to the end of the axis.
    assert "16" in {text.get_text() for text in first.texts}
    assert find_overlaps(figure) == []


def test_plans_are_named_by_what_sets_them_apart():
    plan = make_scheme_plan("local-sgd")
    slow_link = plan.replace({"synchronization.bandwidth": "125 MB/s"})
    figure = plot_timeline(compare(plan, slow_link))
    assert [heading.partition(":")[0] for heading in list_headings(figure)] == [
        "local-sgd, period 4",
        "local-sgd, period 4, 125 MB/s between workers",
    ]
    (heading,) = list_headings(plot_timeline({"$mine$": plan}))
    assert heading.startswith("$mine$: step time ")
    assert len(plot_timeline([plan, plan]).axes) == 2


@pytest.mark.parametrize(
    ("source", "message"),
    [([], "0 panels"), ([{}] * 17, "17 panels; plot 1 to 16"), (3, "cannot plot a value of type")],
)
def test_what_cannot_be_drawn_is_refused_before_any_prediction(source, message):
    with pytest.raises(PlanError, match=message):
        plot_timeline(source)


def test_an_rl_job_has_no_workers():
    result = simulate(load_example("grpo-qwen3-32b-128gpu"), engine="analytical")
    with pytest.raises(PlanError, match="a trainer and generators"):
        plot_timeline([result])


def test_a_prediction_keeps_no_log_and_its_timeline_is_recorded_once(monkeypatch):
    plan = make_scheme_plan("downpour")
    with monkeypatch.context() as patch:
        patch.delattr(worker_simulation, "LoggedWorker")
        patch.delattr(worker_simulation, "WorkerLog")
        result = simulate(plan)
        assert result.text()
    assert result.worker_timeline is result.worker_timeline


def test_a_dense_panel_ends_early_and_says_so(monkeypatch):
    monkeypatch.setattr(record_workers, "_MAX_EXTRA_STEPS", 10)
    plans = [make_scheme_plan("all-reduce"), make_scheme_plan("local-sgd", period=100)]
    dense, sparse = ({text.get_text() for text in axes.texts} for axes in plot_timeline(plans).axes)
    assert "  and so on" in dense - sparse


def test_a_predicted_and_a_measured_timeline_are_followed_by_their_staleness(downpour):
    timeline = downpour.worker_timeline
    figure = plot_measured_workers(
        [("", timeline, timeline.map_times(lambda t: 1.1 * t))], "A title"
    )
    predicted, measured, staleness = figure.axes
    assert predicted.get_position().y0 > measured.get_position().y1
    assert predicted.get_xlim() == pytest.approx(measured.get_xlim())
    assert sum(bar.get_height() for bar in staleness.patches) == pytest.approx(2)
    assert find_overlaps(figure) == []


def test_the_page_has_the_workers_above_the_step_of_one(downpour):
    workers, step = render_timelines(downpour).split("<figure ")[1:]
    assert "worker 7 (3.0x slower)" in workers
    assert "stage 0" in step
    ids = re.findall(' id="([^"]*)"', workers + step)
    assert len(ids) == len(set(ids))
    assert set(re.findall(r'(?:href="|url\()#([\w-]*)', workers + step)) <= set(ids)


def test_the_trace_has_the_same_rows_and_a_flow_for_each_message(downpour):
    events = json.loads(json.dumps(build_trace_events(downpour)))
    threads = {
        (event["pid"], event["tid"]): event["args"]["name"]
        for event in events
        if event["name"] == "thread_name"
    }
    assert set(choose_rows(downpour.worker_timeline).names.values()) < set(threads.values())
    assert count_overlaps(events) == 0

    # Perfetto binds a flow event to the slice that is open on its thread, and needs a number as id.
    ends = {}
    for marker, flow in pairwise(events):
        if flow["ph"] in {"s", "f"}:
            assert marker["ph"] == "X"
            assert all(marker[key] == flow[key] for key in ("pid", "tid", "ts", "name"))
            assert isinstance(flow["id"], int)
            assert (flow["id"], flow["ph"]) not in ends
            ends[flow["id"], flow["ph"]] = marker
    flows = [(ends[key, "s"], ends[key, "f"]) for key, phase in ends if phase == "s"]
    assert all(start["ts"] < finish["ts"] for start, finish in flows)
    slow_pushes = [
        finish
        for start, finish in flows
        if threads[start["pid"], start["tid"]].startswith("worker 7")
    ]
    assert {threads[each["pid"], each["tid"]] for each in slow_pushes} == {"8 servers: messages"}
    assert max(each["args"]["staleness"] for each in slow_pushes) > 2 * 7


@pytest.mark.parametrize(
    ("command", "texts"),
    [
        ([], ["worker 3", "4 servers"]),
        (["scale", "--over", "n_push=2,4"], ["2 steps per push", "4 steps per push"]),
        (["compare", "--set", "n_push=4"], ["2 steps per push", "4 steps per push"]),
    ],
)
def test_commands_save_the_picture(command, texts, tmp_path):
    make_scheme_plan("downpour").save(plan := tmp_path / "plan.toml")
    picture = tmp_path / "workers.svg"
    with pytest.raises(SystemExit) as exit_info:
        main([*command[:1], str(plan), *command[1:], "--plot-timeline", str(picture)])
    assert not exit_info.value.code
    assert all(text in picture.read_text("utf-8") for text in texts)


def test_communication_within_a_step_is_not_shown_as_compute():
    plan = Plan(
        model="llama3.2-1b", seq_len=512, global_=8, micro=4, tensor=2, gpu="a100", nodes=4,
        gpus_per_node=1, link="ethernet-10",
    )  # fmt: skip
    result = simulate(plan)
    exposed_fraction = result.breakdown.exposed_communication_s / result.step_time_s
    assert exposed_fraction > 0.5
    drawn_fraction = result.worker_timeline.time_fraction(0, "communication")
    assert drawn_fraction == pytest.approx(exposed_fraction, abs=0.02)
    (heading,) = list_headings(plot_timeline([plan.replace(scheme="local-sgd", period=4)]))
    assert re.search(
        r", 2 GPUs per worker, [5-9]\d% of a step is communication within its worker", heading
    )


def test_sandblaster_shows_a_few_batches_however_slow_a_worker_is():
    result = simulate(make_scheme_plan("sandblaster", slowdown=10))
    assert 2 < result.worker_timeline.few_periods / result.step_time_s < 3.5


def test_an_overlapped_all_reduce_is_drawn_only_while_a_bucket_is_in_flight():
    result = simulate(make_scheme_plan("all-reduce", slowdown=2, model="resnet50", micro=32))
    collective = result.worker_timeline.collectives[0]
    fraction = sum(end - start for start, end in collective.busy)
    alone_time = sum(row.alone_s for row in result.messages[0])
    assert fraction < 0.5
    assert fraction * (collective.end - collective.start) == pytest.approx(alone_time, rel=0.01)


def test_a_plan_is_drawn_like_its_result_and_steps_too_narrow_to_divide_are_counted():
    (axes,) = plot_timeline(make_scheme_plan("local-sgd", period=500)).axes
    assert {"1 to 500", "501 to 1000"} < {text.get_text() for text in axes.texts}
