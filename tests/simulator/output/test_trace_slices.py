"""No two slices of a thread overlap once Perfetto has rounded their times."""

import json
import random
from collections import defaultdict
from types import SimpleNamespace

import pytest

from rehearsal import load_example, simulate
from rehearsal.calibration.backend.measuring.trace_overlay import write_overlay
from rehearsal.simulator.analyses.traces.loader import read_trace
from rehearsal.simulator.output.reporting.chrome_trace import build_trace_events
from rehearsal.simulator.output.reporting.trace_slices import Slice, Track, build_slice_events
from tests.samples.small_plans import make_small_plan


def count_overlaps(events):
    """Count the slices that start before the previous one of their thread has ended."""
    slices_by_thread = defaultdict(list)
    for event in events:
        if event["ph"] == "X":
            start, duration = (int(1000 * event[key] + 0.5) for key in ("ts", "dur"))
            slices_by_thread[event["pid"], event["tid"]].append((start, start + duration))
    assert slices_by_thread
    count = 0
    for slices in map(sorted, slices_by_thread.values()):
        count += sum(later[0] < slices[n][1] for n, later in enumerate(slices[1:]))
    return count


@pytest.mark.parametrize(
    "name",
    [
        "llama3-70b-64gpu",
        "llama3-8b-128gpu-fsdp",
        "gpt-1.3b-leaf-spine",
        "diloco-intellect-1",
        "grpo-qwen3-32b-128gpu",
    ],
)
def test_the_trace_of_an_example_has_no_overlap(name):
    assert count_overlaps(build_trace_events(simulate(load_example(name)))) == 0


@pytest.mark.parametrize("seed", range(5))
def test_random_spans_keep_their_times_on_as_few_threads_as_possible(seed):
    rng = random.Random(seed)
    edges = [rng.uniform(0, 10.0**seed) for _ in range(30)]
    spans = [sorted(rng.sample(edges, 2)) for _ in range(60)]
    events = build_slice_events([Slice(Track(0, 0, "data"), *span, {}) for span in spans])
    slices = [event for event in events if event["ph"] == "X"]
    assert count_overlaps(events) == 0
    for event, (start, end) in zip(slices, spans, strict=True):
        assert event["ts"] == pytest.approx(1e6 * start, abs=1e-3, rel=0)
        assert event["ts"] + event["dur"] == pytest.approx(1e6 * end, abs=1e-3, rel=0)
    most_at_once = max(sum(start <= time < end for start, end in spans) for time in edges)
    assert [event["args"]["name"] for event in events if event["ph"] == "M"] == [
        "data"
    ] * most_at_once


def test_a_rounding_error_opens_no_thread():
    track = Track(0, 0, "compute")
    events = build_slice_events([Slice(track, 0, 2.501e-9, {}), Slice(track, 2.499e-9, 1, {})])
    assert {event["tid"] for event in events} == {0}
    assert count_overlaps(events) == 0


@pytest.mark.parametrize("other_hardware", [[], ["ran on cpu, but the plan has h100"]])
def test_concurrent_collectives_of_a_run_are_written_and_read_back(tmp_path, other_hardware):
    spans = [
        SimpleNamespace(name="mm", stream="compute", start=0.0, end=2.0),
        SimpleNamespace(name="gloo:all_reduce", stream="communication", start=1.0, end=3.0),
        SimpleNamespace(name="gloo:all_reduce", stream="communication", start=1.5, end=4.0),
    ]
    comparison = SimpleNamespace(
        predicted=simulate(make_small_plan(data=2, pipeline=2)),
        measured=SimpleNamespace(spans=[spans, spans], worker_timeline=None),
        other_hardware=other_hardware,
    )
    path = tmp_path / "both.json"
    write_overlay(comparison, path)
    assert count_overlaps(json.loads(path.read_text())["traceEvents"]) == 0
    step = read_trace(path)
    assert (step.world_size, step.step_time_s, step.compute_s) == pytest.approx((2, 4.0, 2.0))
    assert step.exposed_s == pytest.approx({"all-reduce": 2.0})
