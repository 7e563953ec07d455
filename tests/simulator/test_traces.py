"""Traces of real steps, laid beside a prediction."""

import gzip
import json

import pytest

from rehearsal import Plan, PlanError, compare_trace
from rehearsal.simulator.analyses.traces.intervals import Covered, exposed
from rehearsal.simulator.analyses.traces.reading import read_trace

PLAN = {
    "model": {"family": "mlp", "widths": [512, 1024, 10]},
    "batch": {"global": 512, "micro": 256},
    "parallelism": {"data": 2},
    "cluster": {"device": "a100-sxm4-80gb", "devices_per_node": 2},
}


def event(category, name, begin, length, **more):
    times = {"ts": begin, "dur": length}
    return {"ph": "X", "cat": category, "name": name, "pid": 0, "tid": 7, **times, **more}


# Two steps of 100 us on a GPU, which begins 30 us after its host.
ON_GPU = [
    event("cpu_op", "aten::mm", 0, 190),
    event("user_annotation", "ProfilerStep#1", 0, 100),
    event("user_annotation", "ProfilerStep#2", 100, 100),
    event("gpu_user_annotation", "ProfilerStep#1", 30, 100),
    event("gpu_user_annotation", "ProfilerStep#2", 130, 100),
    *(
        part
        for begin in (30, 130)
        for part in (
            event("kernel", "sgemm", begin, 40),
            event("kernel", "ncclDevKernel_AllReduce_Sum_f32_RING_LL", begin + 20, 40),
            event("kernel", "ncclDevKernel_SendRecv", begin + 60, 10),
            event("gpu_memcpy", "Memcpy DtoD", begin + 80, 10),
        )
    ),
]
# The same on a CPU, whose backend says what it does on a thread of its own.
ON_CPU = [
    event("user_annotation", "ProfilerStep#1", 0, 100),
    event("cpu_op", "aten::linear", 0, 40),
    event("cpu_op", "aten::mm", 10, 20),
    event("cpu_op", "c10d::allreduce_", 40, 5),
    event("user_annotation", "gloo:all_reduce", 30, 50, tid=8),
]


def written(path, content):
    text = json.dumps(content).encode()
    path.write_bytes(gzip.compress(text) if path.suffix == ".gz" else text)
    return path


@pytest.mark.parametrize("name", ["trace.json", "trace.json.gz"])
def test_a_step_on_a_gpu(tmp_path, name):
    document = {"distributedInfo": {"rank": 3}, "traceEvents": ON_GPU}
    step = read_trace(written(tmp_path / name, document))
    assert step.source == "PyTorch profiler, rank 3"
    assert step.num_steps == 2
    assert step.step_time_s == pytest.approx(100e-6)
    assert step.compute_s == pytest.approx(50e-6)
    assert step.exposed_s == pytest.approx({"all-reduce": 20e-6, "send": 10e-6})
    assert step.under_way_s == pytest.approx({"all-reduce": 40e-6, "send": 10e-6})
    assert step.idle_s == pytest.approx(20e-6)


def test_a_step_on_a_cpu(tmp_path):
    step = read_trace(written(tmp_path / "a.json", {"traceEvents": ON_CPU}))
    assert step.compute_s == pytest.approx(40e-6)
    assert step.exposed_s == pytest.approx({"all-reduce": 40e-6})
    assert step.idle_s == pytest.approx(20e-6)


def test_a_timeline_of_horovod_without_its_end(tmp_path):
    """Horovod writes the array's end only if it is told to stop."""
    lines = ["["]
    for tensor in (1, 2):
        for step in range(4):
            begin = 1000 * step + 100 * tensor
            for phase, time in (("B", begin), ("E", begin + 150)):
                kind = {"ph": phase, "pid": tensor, "ts": time}
                name = {"name": "ALLREDUCE"} if phase == "B" else {}
                lines.append(json.dumps({**kind, **name}) + ",")
    file = tmp_path / "timeline.json"
    file.write_text("\n".join(lines))
    step = read_trace(file)
    assert step.num_steps == 4
    assert step.step_time_s == pytest.approx(1000e-6)
    assert step.under_way_s == pytest.approx({"all-reduce": 250e-6})
    assert step.compute_s is None


def test_parts_of_both_add_up(tmp_path, simulate):
    trace = written(tmp_path / "a.json", {"traceEvents": ON_GPU})
    found = compare_trace(Plan.from_mapping(PLAN), trace)
    for column in ("trace_s", "predicted_s"):
        parts = {row["part"]: row[column] for row in found.rows}
        whole = parts.pop("step")
        shares = [time for name, time in parts.items() if "under way" not in name]
        assert sum(shares) == pytest.approx(whole)
    file = tmp_path / "plan.toml"
    file.write_text(Plan.from_mapping(PLAN).dump())
    code, out, _ = simulate("compare", str(file), str(trace))
    assert code == 0
    assert "exposed all-reduce" in out
    code, out, _ = simulate("compare", str(file), str(trace), "--json")
    assert json.loads(out)["parts"] == found.rows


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
def test_other_files_are_refused(tmp_path, text, problem):
    file = tmp_path / "a.json"
    file.write_bytes(text)
    with pytest.raises(PlanError, match=problem):
        read_trace(file)


@pytest.mark.parametrize("name", ["a.json", "a.json.gz"])
def test_the_unpacked_size_is_limited(tmp_path, monkeypatch, name):
    file = written(tmp_path / name, {"traceEvents": ON_GPU, "pad": " " * 2_000_000})
    monkeypatch.setenv("REHEARSAL_MAX_TRACE_SIZE", "1 MB")
    with pytest.raises(PlanError, match="larger than 1 MB uncompressed"):
        read_trace(file)
    monkeypatch.setenv("REHEARSAL_MAX_TRACE_SIZE", "3 MB")
    assert read_trace(file).num_steps == 2


def test_unpacking_stops_at_the_default_limit(tmp_path):
    """The damaged end of the file is never reached."""
    file = tmp_path / "a.json.gz"
    file.write_bytes(gzip.compress(b" " * 2**20) * 260 + b"damaged")
    with pytest.raises(PlanError, match="larger than 256 MiB uncompressed"):
        read_trace(file)


@pytest.mark.parametrize("key", ["ts", "dur"])
@pytest.mark.parametrize("value", [float("nan"), float("inf"), "NaN", None, 10**400])
def test_a_time_that_is_not_finite_is_named(tmp_path, key, value):
    events = [ON_CPU[0], {**event("cpu_op", "aten::add", 1, 2), key: value}]
    with pytest.raises(PlanError, match=rf"event 2 \('aten::add'\) has {key} = "):
        read_trace(written(tmp_path / "a.json", events))


def test_a_step_without_duration_is_refused(tmp_path):
    events = [event("cpu_op", "aten::mm", 10, 0)]
    with pytest.raises(PlanError, match="not a positive, finite number"):
        read_trace(written(tmp_path / "a.json", events))


def test_instants_count_once():
    covered = Covered([(0.0, 2.0), (1.0, 3.0), (5.0, 6.0)])
    assert covered.within(0.5, 10.0) == 3.5
    messages = [("a", (2.0, 5.0)), ("b", (4.0, 8.0)), ("a", (4.5, 5.0))]
    assert exposed(messages, covered) == {"a": 2.0, "b": 2.0}


def launched_steps(marks, kernels, categories=("user_annotation", "cuda_runtime", "kernel")):
    """Steps that each launch one kernel; times are (start, duration) in ms."""
    mark, launch, kernel = categories
    for index, (host, gpu) in enumerate(zip(marks, kernels, strict=True)):
        for category, name, (start, length) in (
            (mark, f"ProfilerStep#{index}", host),
            (launch, "cudaLaunchKernel", (host[0], 0.005)),
            (kernel, "gemm", gpu),
        ):
            times = {"ts": start * 1000, "dur": length * 1000}
            yield {"ph": "X", "cat": category, "name": name, "args": {"correlation": index}} | times


@pytest.mark.parametrize("backlog", [0, 250])
@pytest.mark.parametrize(
    "categories", [("user_annotation", "cuda_runtime", "kernel"), ("Operator", "Runtime", "Kernel")]
)
def test_a_step_ends_with_its_last_kernel(tmp_path, categories, backlog):
    marks = [(0, 30), (30, 70), (100, 100)]
    kernels = [(backlog + 100 * index, 100) for index in range(3)]
    path = tmp_path / "trace.json"
    path.write_text(json.dumps(list(launched_steps(marks, kernels, categories))))
    step = read_trace(path)
    assert (step.step_time_s, step.compute_s) == pytest.approx((0.1, 0.1))


@pytest.mark.parametrize("world_size", [1, 64])
def test_another_world_size_gets_a_note(tmp_path, world_size):
    events = list(launched_steps([(0, 100)], [(0, 90)]))
    path = tmp_path / "trace.json"
    info = {"rank": 0, "world_size": world_size}
    path.write_text(json.dumps({"traceEvents": events, "distributedInfo": info}))
    plan = Plan.from_mapping(
        {"model": {"name": "gpt2"}, "batch": {"global": 1}, "cluster": {"device": "h100"}}
    )
    text = compare_trace(plan, path).text()
    assert ("world size of 64, but the plan has 1" in text) == (world_size == 64)


def test_a_megatron_log_gives_the_step_time_after_warm_up(tmp_path):
    line = " iteration 1/ 9 | elapsed time per iteration (ms): {} | loss: 1.0 |\n"
    path = tmp_path / "train.log"
    path.write_text("".join(map(line.format, (9000.0, 2001.0, 1999.0))))
    assert read_trace(path).step_time_s == pytest.approx(2.0)
