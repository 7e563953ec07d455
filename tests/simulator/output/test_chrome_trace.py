"""The Chrome trace of a predicted timeline."""

import gzip
import json

import pytest

from rehearsal.simulator.api import simulate
from rehearsal.simulator.output.reporting.chrome_trace import build_trace_events, write_trace
from tests.samples.small_plans import make_networked_plan, make_small_plan


@pytest.fixture(scope="module")
def result():
    return simulate(make_small_plan(tensor=2, pipeline=2, data=2, overlap=True))


def test_every_timeline_op_becomes_a_trace_event_with_times_in_microseconds(result):
    events = [event for event in build_trace_events(result) if event["ph"] == "X"]
    for event, span in zip(events, result.timeline.spans, strict=True):
        assert event["name"] == span.op.name
        assert event["pid"] == span.rank
        assert event["ts"] == pytest.approx(span.start * 1e6, abs=2e-3)
        assert event["dur"] == pytest.approx((span.end - span.start) * 1e6, abs=2e-3)
        assert event["args"]["compute_us"] == pytest.approx(span.compute * 1e6)


def test_trace_threads_are_named_after_their_streams(result):
    events = build_trace_events(result)
    thread_names = {
        (event["pid"], event["tid"]): event["args"]["name"]
        for event in events
        if event["name"] == "thread_name"
    }
    spans = [event for event in events if event["ph"] == "X"]
    for event, span in zip(spans, result.timeline.spans, strict=True):
        assert thread_names[event["pid"], event["tid"]] == span.stream


def test_trace_process_names_show_how_many_identical_ranks_they_represent(result):
    def process_names(prediction):
        events = build_trace_events(prediction)
        return [event["args"]["name"] for event in events if event["name"] == "process_name"]

    assert process_names(result) == ["stage 0 (x4)", "stage 1 (x4)"]
    unfolded = simulate(make_small_plan(tensor=2, data=2), is_folded=False)
    assert process_names(unfolded)[-1] == "pipeline 0 data 1 tensor 1"


def test_trace_file_holds_the_events_and_the_prediction_provenance(result, tmp_path):
    path = tmp_path / "trace.json"
    write_trace(result, path)
    document = json.loads(path.read_text(encoding="utf-8"))
    assert document["traceEvents"] == build_trace_events(result)
    assert document["otherData"] == result.provenance


def test_gz_suffix_compresses_the_trace(result, tmp_path):
    write_trace(result, tmp_path / "trace.json")
    write_trace(result, tmp_path / "trace.json.gz")
    uncompressed = (tmp_path / "trace.json").read_bytes()
    assert gzip.decompress((tmp_path / "trace.json.gz").read_bytes()) == uncompressed


def test_contended_messages_exceed_their_uncontended_time():
    # On a ring of four nodes with two per stage, pipeline sends use the same links as the gradient
    # all-reduce. The last send overlaps the last all-reduce.
    contended_plan = make_networked_plan(
        "ring", pipeline=2, data=2, hidden=512, length=512, overlap=True
    ).replace(placement="rank")
    slowed_by_engine = {}
    for engine in ("analytical", "event"):
        events = build_trace_events(simulate(contended_plan, engine=engine))
        slowed_by_engine[engine] = {
            event["name"]
            for event in events
            if "alone_us" in event["args"] and event["dur"] > 1.2 * event["args"]["alone_us"]
        }
    assert slowed_by_engine == {"analytical": set(), "event": {"send 1B1"}}


def test_trace_on_a_non_blocking_network_records_no_uncontended_message_times(result):
    assert not any("alone_us" in event["args"] for event in build_trace_events(result))
