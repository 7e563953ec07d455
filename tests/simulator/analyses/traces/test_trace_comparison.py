"""Parse profiler traces and compare them with predictions."""

import gzip
import json

import pytest

from rehearsal import Plan, PlanError, compare_trace
from rehearsal.simulator.analyses.traces.interval_union import IntervalUnion, exposed_time_by_kind
from rehearsal.simulator.analyses.traces.loader import read_trace

PLAN = {
    "model": {"family": "mlp", "widths": [512, 1024, 10]},
    "batch": {"global": 512, "micro": 256},
    "parallelism": {"data": 2},
    "cluster": {"device": "a100-sxm4-80gb", "gpus_per_node": 2},
}


def make_event(category, name, start, duration, **extra_fields):
    times = {"ts": start, "dur": duration}
    return {"ph": "X", "cat": category, "name": name, "pid": 0, "tid": 7, **times, **extra_fields}


# Two steps of 100 us on a GPU that lags its host by 30 us.
GPU_EVENTS = [
    make_event("cpu_op", "aten::mm", 0, 190),
    make_event("user_annotation", "ProfilerStep#1", 0, 100),
    make_event("user_annotation", "ProfilerStep#2", 100, 100),
    make_event("gpu_user_annotation", "ProfilerStep#1", 30, 100),
    make_event("gpu_user_annotation", "ProfilerStep#2", 130, 100),
    *(
        part
        for start in (30, 130)
        for part in (
            make_event("kernel", "sgemm", start, 40),
            make_event("kernel", "ncclDevKernel_AllReduce_Sum_f32_RING_LL", start + 20, 40),
            make_event("kernel", "ncclDevKernel_SendRecv", start + 60, 10),
            make_event("gpu_memcpy", "Memcpy DtoD", start + 80, 10),
        )
    ),
]
# One step on a CPU, where gloo records its collectives on a separate thread.
CPU_EVENTS = [
    make_event("user_annotation", "ProfilerStep#1", 0, 100),
    make_event("cpu_op", "aten::linear", 0, 40),
    make_event("cpu_op", "aten::mm", 10, 20),
    make_event("cpu_op", "c10d::allreduce_", 40, 5),
    make_event("user_annotation", "gloo:all_reduce", 30, 50, tid=8),
]


def write_json(path, content):
    text = json.dumps(content).encode()
    path.write_bytes(gzip.compress(text) if path.suffix == ".gz" else text)
    return path


@pytest.mark.parametrize("name", ["trace.json", "trace.json.gz"])
def test_gpu_trace_is_split_into_compute_exposed_communication_and_idle_time(tmp_path, name):
    document = {"distributedInfo": {"rank": 3}, "traceEvents": GPU_EVENTS}
    step = read_trace(write_json(tmp_path / name, document))
    assert step.source == "PyTorch profiler, rank 3"
    assert step.num_steps == 2
    assert step.step_time_s == pytest.approx(100e-6)
    assert (step.compute_s, step.copies_s) == pytest.approx((40e-6, 10e-6))
    assert step.exposed_s == pytest.approx({"all-reduce": 20e-6, "send": 10e-6})
    assert step.under_way_s == pytest.approx({"all-reduce": 40e-6, "send": 10e-6})
    assert step.idle_s == pytest.approx(20e-6)


def test_cpu_gloo_trace_is_split_into_compute_exposed_communication_and_idle_time(tmp_path):
    step = read_trace(write_json(tmp_path / "a.json", {"traceEvents": CPU_EVENTS}))
    assert step.compute_s == pytest.approx(40e-6)
    assert step.exposed_s == pytest.approx({"all-reduce": 40e-6})
    assert step.idle_s == pytest.approx(20e-6)


def test_truncated_horovod_timeline_is_parsed(tmp_path):
    """Horovod closes the JSON array only when it is stopped explicitly."""
    lines = ["["]
    for tensor in (1, 2):
        for step in range(4):
            start = 1000 * step + 100 * tensor
            for phase, time in (("B", start), ("E", start + 150)):
                fields = {"ph": phase, "pid": tensor, "ts": time}
                name = {"name": "ALLREDUCE"} if phase == "B" else {}
                lines.append(json.dumps({**fields, **name}) + ",")
    file = tmp_path / "timeline.json"
    file.write_text("\n".join(lines))
    step = read_trace(file)
    assert step.num_steps == 4
    assert step.step_time_s == pytest.approx(1000e-6)
    assert step.under_way_s == pytest.approx({"all-reduce": 250e-6})
    assert step.compute_s is None


def test_measured_and_predicted_components_sum_to_the_step(tmp_path, simulate):
    trace = write_json(tmp_path / "a.json", {"traceEvents": GPU_EVENTS})
    comparison = compare_trace(Plan.from_mapping(PLAN), trace)
    for column in ("trace_s", "predicted_s"):
        components = {row["part"]: row[column] for row in comparison.rows}
        step_time = components.pop("step")
        times = [time for name, time in components.items() if "under way" not in name]
        assert sum(times) == pytest.approx(step_time)
    file = tmp_path / "plan.toml"
    file.write_text(Plan.from_mapping(PLAN).dump())
    code, out, _ = simulate("compare", str(file), str(trace))
    assert code == 0
    assert "exposed all-reduce" in out
    code, out, _ = simulate("compare", str(file), str(trace), "--json")
    assert json.loads(out)["parts"] == comparison.rows


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        (b"", "is not a supported trace"),
        (b"{}", "no traceEvents"),
        (b'{"traceEvents": [{"ph": "M"}]}', "was the profiler active"),
        (b"\x1f\x8bnot gzip", "is not a supported trace"),
        (b"[" * 100_000, "trace"),
    ],
)
def test_unsupported_files_are_rejected(tmp_path, text, problem):
    file = tmp_path / "a.json"
    file.write_bytes(text)
    with pytest.raises(PlanError, match=problem):
        read_trace(file)


@pytest.mark.parametrize("name", ["a.json", "a.json.gz"])
def test_trace_above_the_uncompressed_size_limit_is_rejected(tmp_path, monkeypatch, name):
    file = write_json(tmp_path / name, {"traceEvents": GPU_EVENTS, "pad": " " * 2_000_000})
    monkeypatch.setenv("REHEARSAL_MAX_TRACE_SIZE", "1 MB")
    with pytest.raises(PlanError, match="larger than 1 MB uncompressed"):
        read_trace(file)
    monkeypatch.setenv("REHEARSAL_MAX_TRACE_SIZE", "3 MB")
    assert read_trace(file).num_steps == 2


def test_decompression_stops_at_the_default_limit(tmp_path):
    """The damaged end of the file is never reached."""
    file = tmp_path / "a.json.gz"
    file.write_bytes(gzip.compress(b" " * 2**20) * 260 + b"damaged")
    with pytest.raises(PlanError, match="larger than 256 MiB uncompressed"):
        read_trace(file)


@pytest.mark.parametrize("key", ["ts", "dur"])
@pytest.mark.parametrize("value", [float("nan"), float("inf"), "NaN", None, 10**400])
def test_non_finite_time_error_names_the_event(tmp_path, key, value):
    events = [CPU_EVENTS[0], {**make_event("cpu_op", "aten::add", 1, 2), key: value}]
    with pytest.raises(PlanError, match=rf"event 2 \('aten::add'\) has {key} = "):
        read_trace(write_json(tmp_path / "a.json", events))


def test_zero_length_step_is_rejected(tmp_path):
    events = [make_event("cpu_op", "aten::mm", 10, 0)]
    with pytest.raises(PlanError, match="not a positive, finite number"):
        read_trace(write_json(tmp_path / "a.json", events))


def test_overlapping_intervals_count_once_in_compute_and_exposed_time():
    compute = IntervalUnion([(0.0, 2.0), (1.0, 3.0), (5.0, 6.0)])
    assert compute.length_within(0.5, 10.0) == 3.5
    messages = [("a", (2.0, 5.0)), ("b", (4.0, 8.0)), ("a", (4.5, 5.0))]
    assert exposed_time_by_kind(messages, compute) == {"a": 2.0, "b": 2.0}


def iter_step_events(markers, kernels, categories=("user_annotation", "cuda_runtime", "kernel")):
    """Yield steps that each launch one kernel; times are (start, duration) in ms."""
    marker_category, launch_category, kernel_category = categories
    for index, (host, gpu) in enumerate(zip(markers, kernels, strict=True)):
        for category, name, (start, duration) in (
            (marker_category, f"ProfilerStep#{index}", host),
            (launch_category, "cudaLaunchKernel", (host[0], 0.005)),
            (kernel_category, "gemm", gpu),
        ):
            times = {"ts": start * 1000, "dur": duration * 1000}
            yield {"ph": "X", "cat": category, "name": name, "args": {"correlation": index}} | times


@pytest.mark.parametrize("backlog", [0, 250])
@pytest.mark.parametrize(
    "categories", [("user_annotation", "cuda_runtime", "kernel"), ("Operator", "Runtime", "Kernel")]
)
def test_traced_step_ends_with_its_last_gpu_kernel_not_its_host_marker(
    tmp_path, categories, backlog
):
    markers = [(0, 30), (30, 70), (100, 100)]
    kernels = [(backlog + 100 * index, 100) for index in range(3)]
    path = tmp_path / "trace.json"
    path.write_text(json.dumps(list(iter_step_events(markers, kernels, categories))))
    step = read_trace(path)
    assert (step.step_time_s, step.compute_s) == pytest.approx((0.1, 0.1))


@pytest.mark.parametrize("world_size", [1, 64])
def test_world_size_mismatch_gets_a_note(tmp_path, world_size):
    events = list(iter_step_events([(0, 100)], [(0, 90)]))
    path = tmp_path / "trace.json"
    info = {"rank": 0, "world_size": world_size}
    path.write_text(json.dumps({"traceEvents": events, "distributedInfo": info}))
    plan = Plan.from_mapping(
        {"model": {"name": "gpt2"}, "batch": {"global": 1}, "cluster": {"device": "h100"}}
    )
    text = compare_trace(plan, path).text()
    assert ("world size of 64, but the plan has 1" in text) == (world_size == 64)


def test_a_megatron_log_gives_the_step_time_after_warm_up(tmp_path):
    line = " iteration {}/ 9 | elapsed time per iteration (ms): {} | loss: 1.0 |\n"
    path = tmp_path / "train.log"
    path.write_text("".join(map(line.format, (1, 2, 3), (9000.0, 2001.0, 1999.0))))
    assert compare_trace(PLAN, path).trace.step_time_s == pytest.approx(2.0)
