"""Traces are read by component: kernel classes, steps, ranks and what a trace lacks."""

import json
import random

import pytest

import rehearsal
from rehearsal import Plan, PlanError, compare_trace
from rehearsal.calibration.from_training.measurement_reader import read_measurement
from rehearsal.simulator.analyses.traces.loader import read_trace
from rehearsal.simulator.output.reporting.chrome_trace import write_trace
from rehearsal.simulator.prediction.resolve import resolve_plan
from tests.simulator.analyses.traces.kineto_traces import H100, PRIVATE_TEXT, TraceBuilder

MS = 1e-3
BACKWARD = "autograd::engine::evaluate_function: MmBackward0"
ADAM = "Optimizer.step#AdamW.step"
ALL_REDUCE = "ncclDevKernel_AllReduce_Sum_bf16_RING_LL"
PLAN = Plan.from_mapping(
    {
        "model": {"name": "gpt2", "attention": "flash"},
        "batch": {"global": 32, "micro": 32},
        "cluster": {"device": "h100", "gpus_per_node": 1},
    }
)
PLAN_ON_4 = PLAN.replace({"cluster.gpus_per_node": 4, "batch.global": 128})


def approx(value):
    return pytest.approx(value, rel=1e-3, abs=1e-6)


def run_passes(trace):
    trace.launch("nvjet_tst_256x128", 3000, "aten::mm")
    trace.launch("nvjet_tst_256x128", 6000, BACKWARD, "aten::mm")


def run_step(trace):
    run_passes(trace)
    trace.launch("vectorized_elementwise_kernel", 1000, ADAM, "aten::add_")


def run_in_turn(bodies):
    def body(trace):
        bodies.pop(0)(trace)

    return body


@pytest.fixture
def path(tmp_path):
    return tmp_path / "trace.json"


@pytest.mark.parametrize(
    ("kernel", "callers", "expected"),
    [
        ("Cijk_Alik_Bljk_B_BS_BH", (), "gemm"),
        ("nvjet_tst_128x128", ("_LayerNormLinear",), "gemm"),
        ("ln_fwd_tuned_kernel", ("_LayerNormLinear",), "elementwise"),
        ("nvjet_tst_128x128", ("_GroupedLinear",), "grouped_gemm"),
        ("cutlass::device_kernel<GemmUniversal>", ("aten::_grouped_mm",), "grouped_gemm"),
        ("volta_sgemm_64x64_nn", ("aten::conv2d", "aten::cudnn_convolution"), "convolution"),
        ("elementwise_kernel", ("aten::_convolution", "aten::add_"), "elementwise"),
        ("igemm_wrw_gtcx3_nhwc_bf16", (), "convolution"),
        ("flash::FlashAttnBwdPostprocessConvertdQ", (), "attention"),
        ("cudnn_generated_fort_native_sdpa_sm90_flash_fprop_wgmma", (), "attention"),
        ("_kernel", ("aten::_efficient_attention_forward",), "attention"),
        ("sgemm", ("aten::_scaled_dot_product_attention_math", "aten::bmm"), "gemm"),
        ("triton_per_fused__flash_attn_backward_mul_sigmoid_7", (), "elementwise"),
        ("triton_poi_fused__scaled_mm__to_copy_0", (), "elementwise"),
        ("triton_poi_fused_mul_nll_loss_forward_relu_2", (), "elementwise"),
        ("triton_red_fused__log_softmax_div_3", (), "loss"),
        ("cudnn::bn_bw_1C11_kernel_new", (), "batch_norm"),
        ("reduce_kernel", ("aten::adaptive_avg_pool2d", "aten::mean"), "pooling"),
        ("nvjet_tst_128x128", ("Optimizer.step#Muon.step", "aten::mm"), "optimizer"),
        ("multi_tensor_apply_kernel", ("aten::_foreach_norm",), "optimizer"),
        ("multi_tensor_apply_kernel", ("aten::_foreach_copy_",), "elementwise"),
    ],
)
def test_a_kernel_is_classified_by_name_and_launching_operator(path, kernel, callers, expected):
    trace = TraceBuilder().train(lambda trace: trace.launch(kernel, 1000, *callers))
    assert read_trace(trace.write(path)).kernel_classes_s == approx({expected: MS})


def test_recomputed_attention_is_not_backward_attention(path):
    def body(trace):
        trace.launch("flash_fwd_kernel", 1000, BACKWARD, "aten::_flash_attention_forward")
        trace.launch("flash_bwd_kernel", 2500, BACKWARD, "aten::_flash_attention_backward")

    step = read_trace(TraceBuilder().train(body).write(path))
    assert step.kernel_classes_s == approx({"attention": 3.5 * MS})
    assert step.backward_classes_s == approx({"attention": 2.5 * MS})


@pytest.mark.parametrize(
    ("kernel", "callers", "args", "expected"),
    [
        ("ncclKernel_SendRecv_RING_SIMPLE", ("nccl:all_to_all",), {}, "all-to-all"),
        ("ncclKernel_SendRecv_RING_SIMPLE", ("nccl:all_reduce",), {}, "all-reduce"),
        ("ncclDevKernel_SendRecv", ("nccl:coalesced",), {}, "send"),
        ("ncclDevKernel_Generic", (), {"Collective name": "_allgather_base"}, "all-gather"),
        ("rccl_main_kernel", ("c10d::_reduce_scatter_base_",), {}, "reduce-scatter"),
        ("void dpsk::ep::internode::combine<false, 8>", (), {}, "all-to-all"),
        ("void deep_ep::intranode::dispatch<8, 768>", (), {}, "all-to-all"),
        ("(anonymous namespace)::multimem_all_reduce_kernel", (), {}, "all-reduce"),
    ],
)
def test_communication_kernels_are_not_compute(path, kernel, callers, args, expected):
    def body(trace):
        run_step(trace)
        trace.launch(kernel, 2000, *callers, **args)

    step = read_trace(TraceBuilder(world_size=2).train(body).write(path))
    assert step.compute_s == approx(10 * MS)
    assert step.exposed_s == approx({expected: 2 * MS})


def test_copies_and_loader_stalls_are_reported_apart(path):
    def body(trace):
        trace.wait(5000, "enumerate(DataLoader)#_MultiProcessingDataLoaderIter.__next__")
        trace.launch("Memcpy HtoD (Pageable -> Device)", 2000, category="gpu_memcpy")
        trace.launch("Memcpy DtoD (Device -> Device)", 500, category="gpu_memcpy")
        trace.wait(2400)
        run_step(trace)
        trace.launch("Memcpy DtoD (Device -> Device)", 100, ADAM, category="gpu_memcpy")

    step = read_trace(TraceBuilder().train(body).write(path))
    assert (step.compute_s, step.copies_s, step.idle_s) == approx((10 * MS, 2.6 * MS, 7.4 * MS))
    measurement = read_measurement(path, resolve_plan(PLAN))
    assert measurement.input_wait == approx(5 * MS)
    assert measurement.components == approx(
        {"gemm": 9 * MS, "optimizer": 1.1 * MS, "elementwise": 0.5 * MS, "host": 2.4 * MS}
    )
    loader_note, host_note = measurement.notes
    assert loader_note.endswith("cluster.read_rate = 1600")
    assert "with a free host, a step takes 17.6 ms" in host_note


def test_a_cpu_optimizer_and_its_copies_are_not_host_time(path):
    def body(trace):
        run_passes(trace)
        trace.launch("Memcpy DtoH (Device -> Pinned)", 2000, category="gpu_memcpy")
        trace.wait(8000, "Optimizer.step#DeepSpeedCPUAdam.step")
        trace.launch("Memcpy HtoD (Pinned -> Device)", 1000, category="gpu_memcpy")

    plan = resolve_plan(PLAN.replace({"training.offload": True, "parallelism.zero": 2}))
    measurement = read_measurement(TraceBuilder().train(body).write(path), plan)
    assert measurement.components == approx(
        {"gemm": 9 * MS, "cpu_optimizer": 8 * MS, "host_copy": 3 * MS, "host": 0}
    )
    assert measurement.notes == ()


@pytest.mark.parametrize("starts_late", [False, True])
def test_steps_without_markers_are_counted_by_weight_updates(path, starts_late):
    def body(trace):
        run_passes(trace)
        run_step(trace)
        trace.launch("elementwise_kernel", 1000, ADAM)  # a second optimizer of the same class

    trace = TraceBuilder()
    if starts_late:
        trace.launch("gemm", 6000, BACKWARD)
        trace.launch("elementwise_kernel", 1000, ADAM)
    trace.train(body, 4, has_markers=False)
    run_passes(trace)  # an incomplete last step
    step = read_trace(trace.write(path))
    assert (step.num_steps, step.step_time_s, step.compute_s) == approx((4, 20 * MS, 20 * MS))


def test_markers_around_micro_batches_are_merged(path):
    bodies = [run_passes, run_step] * 2
    step = read_trace(TraceBuilder().train(run_in_turn(bodies), 4).write(path))
    assert (step.num_steps, step.step_time_s) == approx((2, 19 * MS))


def test_a_last_marker_without_work_is_no_step(path):
    bodies = [run_step, run_step, lambda trace: trace.wait(50)]
    step = read_trace(TraceBuilder().train(run_in_turn(bodies)).write(path))
    assert (step.num_steps, step.step_time_s) == approx((2, 10 * MS))


def test_calibration_needs_the_number_of_steps_if_nothing_delimits_them(path):
    TraceBuilder().train(run_passes, has_markers=False).write(path)
    with pytest.raises(PlanError, match="--steps"):
        read_measurement(path, resolve_plan(PLAN))
    assert read_measurement(path, resolve_plan(PLAN), num_steps=3).step_time == approx(9 * MS)
    assert "pass --steps" in compare_trace(PLAN, path).text()


def write_ranks(folder, ranks=range(4), *, is_gpu_slow=False):
    """Write a job in which rank 2 arrives 3 ms late at an all-reduce that takes 2 ms."""
    for rank in ranks:

        def body(trace, is_late=rank == 2):
            run_step(trace)
            if is_late and is_gpu_slow:
                trace.launch("gemm", 3000)
            elif is_late:
                trace.wait(3000)
            trace.launch(ALL_REDUCE, 2000 if is_late else 5000, "nccl:all_reduce")

        # The nodes' clocks differ.
        trace = TraceBuilder(rank, 4, origin=1e12 + 7e4 * rank).train(body)
        trace.write(folder / f"{PRIVATE_TEXT}_{9 - rank}.pt.trace.json")
    (folder / "config.json").write_text('{"lr": 0.1}')
    return folder


def test_a_directory_of_ranks_separates_waiting_from_transfer(tmp_path):
    comparison = compare_trace(PLAN_ON_4, write_ranks(tmp_path / "ranks"))
    step = comparison.trace
    assert step.transfer_s == step.exposed_s == approx({"all-reduce": 2 * MS})
    assert (step.late_rank, step.rank_wait_s) == approx((2, 2.25 * MS))
    assert [rank.communication_s / MS for rank in step.ranks] == approx([5, 5, 2, 5])
    times = {
        row["part"]: row["trace_s"] for row in comparison.rows if "under way" not in row["part"]
    }
    assert times.pop("step") == approx(sum(times.values()))
    assert "per step for rank 2" in comparison.text()
    assert PRIVATE_TEXT not in comparison.text() + json.dumps(comparison.to_json())


@pytest.mark.parametrize("is_gpu_slow", [False, True])
def test_a_late_rank_is_a_straggler_only_if_its_kernels_are_slower(tmp_path, is_gpu_slow):
    folder = write_ranks(tmp_path / "ranks", is_gpu_slow=is_gpu_slow)
    measurement = read_measurement(folder, resolve_plan(PLAN_ON_4))
    assert measurement.components["collectives"] == approx(2 * MS)
    waits = measurement.rank_wait, measurement.components["host"]
    assert waits == approx((2.25 * MS, 0) if is_gpu_slow else (0, 3 * MS))
    assert ("slowdown = 1.30" in measurement.notes[0]) == is_gpu_slow


@pytest.mark.parametrize("ranks", [[0], [0, 1]])
def test_collectives_are_not_calibrated_without_all_ranks(tmp_path, ranks):
    measurement = read_measurement(write_ranks(tmp_path / "ranks", ranks), resolve_plan(PLAN_ON_4))
    assert "collectives" not in measurement.components
    assert "includes waiting" in measurement.notes[0]


def test_collectives_are_matched_within_their_process_group(tmp_path):
    for rank in range(4):
        group = {"Process Group Name": str(rank // 2), "Group size": 2}
        duration = 1000 * (1 + rank)

        def body(trace, group=group, duration=duration):
            run_step(trace)
            trace.launch(ALL_REDUCE, duration, **group)

        TraceBuilder(rank, 4).train(body).write(tmp_path / f"{rank}.json")
    step = read_trace(tmp_path)
    assert step.has_all_ranks
    assert step.transfer_s == approx({"all-reduce": (1 + 3) / 2 * MS})


def test_an_unusable_directory_is_rejected(tmp_path):
    with pytest.raises(PlanError, match="without PyTorch profiler traces"):
        read_trace(tmp_path)
    TraceBuilder(0, 2).train(run_step).write(tmp_path / "a.json")
    damaged = TraceBuilder(1, 8).train(run_step).write(tmp_path / "b.json")
    with pytest.raises(PlanError, match="several jobs, with world sizes 2 and 8"):
        read_trace(tmp_path)
    damaged.write_text(damaged.read_text()[:-50])
    with pytest.raises(PlanError, match=r"b\.json.*not a supported trace"):
        read_trace(tmp_path)


def call_without_kernel(trace):
    trace.wait(4000, "nccl:all_reduce")


def launch_without_kernel(trace):
    trace.launch("gemm", 4000, is_recorded=False)


def wait_behind_unrecorded_kernel(trace):
    trace.gpu_time = trace.time + 3000
    trace.launch("gemm", 1000)
    trace.time, trace.gpu_time = trace.gpu_time, 0


@pytest.mark.parametrize(
    ("lose_kernel", "sign"),
    [
        (call_without_kernel, "3 all-reduce calls have none"),
        (launch_without_kernel, "3 of its launches have none"),
        (wait_behind_unrecorded_kernel, "for 3.00 ms per step it shows nothing"),
    ],
)
def test_missing_kernels_are_not_idle_time(path, lose_kernel, sign):
    trace = TraceBuilder(world_size=4).train(lambda trace: (run_step(trace), lose_kernel(trace)))
    step = read_trace(trace.write(path))
    assert (step.step_time_s, step.idle_s, step.compute_s) == (approx(14 * MS), None, None)
    assert sign in step.notes[0]
    assert read_measurement(path, resolve_plan(PLAN_ON_4)).components == {}


def test_a_collective_of_one_rank_needs_no_kernel(path):
    trace = TraceBuilder().train(lambda trace: (call_without_kernel(trace), run_step(trace)))
    assert read_trace(trace.write(path)).idle_s == approx(4 * MS)


def test_a_cpu_trace_is_classified_by_outermost_operator(path):
    def body(trace):
        trace.add("cpu_op", BACKWARD, trace.time, 5000)
        trace.add("cpu_op", "aten::linear", trace.time, 4000)
        trace.add("cpu_op", "aten::copy_", trace.time + 10, 1000)
        trace.wait(6000)

    TraceBuilder().train(body).write(path)
    cpu_plan = resolve_plan(
        PLAN.replace({"cluster.device": "xeon-8380", "training.precision": "fp32"})
    )
    assert read_measurement(path, cpu_plan).components == approx({"gemm": 4 * MS, "host": 2 * MS})
    with pytest.raises(PlanError, match="has no GPU kernels, but the plan has h100"):
        read_measurement(path, resolve_plan(PLAN))


def test_a_gpu_trace_without_kernels_is_not_a_cpu_trace(path):
    trace = TraceBuilder().train(lambda trace: trace.launch("", 900, "aten::mm", is_recorded=False))
    with pytest.raises(PlanError, match="has no GPU kernels"):
        read_trace(trace.write(path))


@pytest.mark.parametrize(
    ("changes", "world_size", "problem"),
    [
        ({"name": "AMD Instinct MI300X"}, 1, "ran on AMD Instinct MI300X"),
        ({"name": "NVIDIA PG509-210", "numSms": 108}, 1, "ran on NVIDIA PG509-210"),
        ({}, 8, "world size of 8, but the plan has 1"),
    ],
)
def test_a_trace_of_another_job_is_noted_and_not_calibrated_on(path, changes, world_size, problem):
    TraceBuilder(0, world_size, H100 | changes).train(run_step).write(path)
    assert problem in compare_trace(PLAN, path).text()
    with pytest.raises(PlanError, match=problem):
        read_measurement(path, resolve_plan(PLAN))


def test_another_variant_of_the_gpu_is_only_noted(path):
    TraceBuilder(device=H100 | {"name": "NVIDIA H100 PCIe", "numSms": 114}).train(run_step).write(
        path
    )
    assert "H100 PCIe (114 SMs" in read_measurement(path, resolve_plan(PLAN)).notes[0]


def test_damaged_events_give_a_plan_error_or_a_step(tmp_path):
    values = (None, [], {}, "", "x", -5, 0, 1e300, True, {"correlation": "7"}, {"Group size": []})
    folder, rng = write_ranks(tmp_path / "ranks", range(2)), random.Random(0)
    file = min(folder.glob("*.pt.trace.json"))
    text, outcomes = file.read_text(), set()
    for _ in range(150):
        document = json.loads(text)
        for table in rng.sample(
            [document, document["distributedInfo"], *document["traceEvents"]], 3
        ):
            table[rng.choice(sorted(table))] = rng.choice(values)
        file.write_text(json.dumps(document))
        try:
            outcomes.add(read_trace(folder).step_time_s > 0)
        except PlanError:
            outcomes.add("rejected")
    assert outcomes == {True, "rejected"}


def test_a_simulated_trace_agrees_with_its_plan_in_every_row(path):
    plan = PLAN_ON_4.replace({"parallelism.pipeline": 2, "batch.micro": 8})
    write_trace(rehearsal.simulate(plan), path)
    comparison = compare_trace(plan, path)
    rows = [*comparison.rows, *comparison.kernel_classes]
    assert {"gemm", "attention", "optimizer"} < {row.get("class") for row in rows}
    assert [row["trace_s"] for row in rows] == approx([row["predicted_s"] for row in rows])
    compute_time = comparison.trace.compute_s
    assert sum(comparison.trace.kernel_classes_s.values()) == approx(compute_time)
    document = json.loads(path.read_text())
    del document["rehearsalStep"]  # as earlier versions wrote it
    path.write_text(json.dumps(document))
    step = read_trace(path)
    expected = comparison.prediction.step_time_s, compute_time
    assert (step.step_time_s, step.compute_s) == pytest.approx(expected, rel=0.05)


def test_the_measured_process_of_a_validation_is_read(path):
    def name(kind, pid, tid, text):
        return {"ph": "M", "name": kind, "pid": pid, "tid": tid, "args": {"name": text}}

    def span(pid, tid, text, start, duration):
        return {"ph": "X", "name": text, "pid": pid, "tid": tid, "ts": start, "dur": duration}

    events = [
        *(name("process_name", 1, 0, "predicted"), name("process_name", 2, 0, "measured")),
        name("thread_name", 2, 0, "rank 0 compute"),
        name("thread_name", 2, 1, "rank 0 communication"),
        span(1, 0, "0F0", 0, 99000),
        *(span(2, 0, "mm", 0, 6000), span(2, 1, "gloo:all_reduce", 5000, 3000)),
    ]
    path.write_text(json.dumps({"traceEvents": events}))
    step = read_trace(path)
    assert (step.step_time_s, step.compute_s) == approx((8 * MS, 6 * MS))
    assert step.exposed_s == approx({"all-reduce": 2 * MS})


def test_compare_shows_kernel_classes_in_text_json_and_plot(tmp_path, simulate):
    plan_file, plot = tmp_path / "plan.toml", tmp_path / "plot.svg"
    plan_file.write_text(PLAN_ON_4.dump())
    folder = write_ranks(tmp_path / "ranks")
    code, out, _ = simulate("compare", str(plan_file), str(folder), "--plot", str(plot))
    assert code == 0
    assert "per step for rank 2" in out
    assert "GEMM" in out
    assert "GEMM" in plot.read_text()
    content = json.loads(simulate("compare", str(plan_file), str(folder), "--json")[1])
    assert content["kernel_classes"][0]["trace_s"] == approx(9 * MS)
    assert content["trace"]["late_rank"] == 2
    assert content["explanations"]


@pytest.mark.parametrize(
    "line",
    [
        "step: {}  loss: 8.1  memory: 30.0GiB(38.0%)  tps: 327,680  tflops: 280.0  mfu: 28.0%\n",
        " iteration {}/ 9 | elapsed time per iteration (ms): 100.0 | loss: 1.0 |\n",
    ],
    ids=["torchtitan", "megatron"],
)
def test_compare_reads_every_log_that_calibration_reads(tmp_path, simulate, line):
    plan_file, log = tmp_path / "plan.toml", tmp_path / "train.log"
    plan_file.write_text(PLAN.dump())
    log.write_text("".join(map(line.format, range(1, 9))))
    content = json.loads(simulate("compare", str(plan_file), str(log), "--json")[1])
    assert content["parts"][0]["trace_s"] == approx(0.1)
    assert content["explanations"] == []  # the step is as predicted


def test_calibration_fits_each_class_and_ignores_idle_time(tmp_path):
    """Attention takes 1.5 times as long, and the GPU is idle for as long as it works."""
    kernels = {"gemm": "gemm", "attention": "flash", "loss": "nll_loss", "optimizer": "adam"}
    write_trace(before := rehearsal.simulate(PLAN), path := tmp_path / f"{PRIVATE_TEXT}.json")
    class_times = read_trace(path).kernel_classes_s

    def body(trace):
        for name, time in class_times.items():
            trace.launch(kernels.get(name, "add"), 1e6 * time * (1.5 if name == "attention" else 1))
        trace.wait(1e6 * before.step_time_s)

    calibration = rehearsal.calibrate([(PLAN, TraceBuilder().train(body).write(path))])
    calibration.save(profile := tmp_path / "site.toml")
    after = compare_trace(PLAN.replace({"cluster.profile": str(profile)}), path)
    for row in after.kernel_classes:
        assert row["predicted_s"] == pytest.approx(row["trace_s"], rel=0.05), row["class"]
    expected_time = before.step_time_s + 0.5 * class_times["attention"]
    assert after.prediction.step_time_s == pytest.approx(expected_time, rel=0.03)
    assert PRIVATE_TEXT not in profile.read_text() + calibration.text()


def test_compare_says_when_a_megatron_log_mixes_jobs(tmp_path, simulate):
    plan_file, log = tmp_path / "plan.toml", tmp_path / "train.log"
    plan_file.write_text(PLAN.dump())
    line = " iteration {}/ 9 | elapsed time per iteration (ms): {} | loss: 1.0 |\n"
    log.write_text("".join(line.format(k, time) for time in (100, 200) for k in range(1, 9)))
    code, out, _ = simulate("compare", str(plan_file), str(log))
    assert code == 0
    assert "the log has 2 runs that may be the plan's" in out


def test_compare_checks_the_json_of_a_real_run_against_its_plan(tmp_path, simulate):
    plan_file, path = tmp_path / "plan.toml", tmp_path / "run.json"
    plan_file.write_text(PLAN.dump())
    run = {"engine": "torch", "step_time_s": 2, "step_times_s": [2], "samples_per_s": 16}
    path.write_text(json.dumps(run | {"world_size": 8}))
    code, _, err = simulate("compare", str(plan_file), str(path))
    assert code == 2
    assert "the run has world size 8, but the plan has 1" in err
