"""Machine calibration and the GPU benchmark suite, run at toy size on a CPU.

Measured times are never compared. The tests check what was measured, that a plan can use it, and
that an interruption leaves a usable file.
"""

import os
import tomllib
from types import SimpleNamespace

import pytest

torch = pytest.importorskip("torch")

from click.testing import CliRunner  # noqa: E402

from rehearsal import simulate  # noqa: E402
from rehearsal.calibration import gpu_suite  # noqa: E402
from rehearsal.calibration.backend.errors import ExecutionError, UnrunnableError  # noqa: E402
from rehearsal.calibration.backend.processes import gpus  # noqa: E402
from rehearsal.calibration.devices import Device  # noqa: E402
from rehearsal.calibration.machine import link_benchmark, plan_validation, timer  # noqa: E402
from rehearsal.calibration.machine.benchmark_grids import GRIDS  # noqa: E402
from rehearsal.calibration.machine.calibrate import calibrate  # noqa: E402
from rehearsal.calibration.machine.kernel_sweep import KernelSweep  # noqa: E402
from rehearsal.calibration.machine.link_benchmark import CollectiveTiming, RankGroup  # noqa: E402
from rehearsal.calibration.machine.link_fitting import (  # noqa: E402
    assumed_cluster,
    device_links,
    refit_for_device,
)
from rehearsal.calibration.machine.operator_timing import TimedKernel  # noqa: E402
from rehearsal.calibration.machine.plan_validation import built_in_plans  # noqa: E402
from rehearsal.calibration.machine.single_device_plans import build_single_device_plan  # noqa: E402
from rehearsal.calibration.machine.timer import BenchmarkTimer  # noqa: E402
from rehearsal.calibration.score_files.parser import read_score_files  # noqa: E402
from rehearsal.models.kernel_work import ShardSpec  # noqa: E402
from rehearsal.simulator.cli.commands import cli  # noqa: E402
from rehearsal.simulator.planning.plan import Plan  # noqa: E402
from rehearsal.simulator.planning.text.toml_writer import to_toml  # noqa: E402
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan  # noqa: E402
from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective  # noqa: E402
from rehearsal.simulator.profiles.measured_kernels import KernelMeasurement  # noqa: E402
from rehearsal.simulator.profiles.profile_file import load_profile  # noqa: E402
from rehearsal.simulator.timing.kernel_interpolation import interpolate_kernel_time  # noqa: E402

TIME_BUDGET = 3000.0  # seconds; the suite takes 30 on an idle machine
pytestmark = pytest.mark.timeout(TIME_BUDGET)
FAST_CLOCK = BenchmarkTimer(repetitions=3, time_limit=0.001)
GPT = {
    "family": "gpt",
    "layers": 1,
    "hidden": 16,
    "heads": 2,
    "sequence_length": 8,
    "vocabulary": 40,
}


@pytest.fixture(scope="module")
def suite(tmp_path_factory):
    folder = tmp_path_factory.mktemp("suite")
    return folder, gpu_suite.run_suite(folder, "cpu", "toy", TIME_BUDGET)


def test_gpu_suite_writes_a_calibration_profile_and_step_time_results(suite):
    folder, results = suite
    assert tomllib.loads((folder / "results.toml").read_text())["took"]
    assert {row["of"] for row in results["summary"]} == {"eager steps"}
    assert results["copies"]
    layout_rows = results["splits"]
    actual = [(row["split"], row["is_ledger_predicted"]) for row in layout_rows]
    expected = [("one rank", True), ("data", True)]
    assert expected == actual
    profile = load_profile(str(folder / "gpu.toml"))
    assert "product forward" in profile.kernels["fp32"].points
    assert 0 < profile.links["loopback"].efficiency <= 1


def test_simulating_the_written_score_file_reproduces_the_gpu_suite_step_time_errors(suite):
    folder, results = suite
    assert results["failed"] == []
    cli_result = CliRunner().invoke(cli, ["score", str(folder / "scores.toml"), "--rows"])
    assert cli_result.exit_code == 0, cli_result.output
    for row in results["splits"]:
        assert row["split"] in cli_result.output
    (file,) = read_score_files([folder / "scores.toml"])
    for row, result in zip(file.rows, results["splits"], strict=True):
        sections = {**file.plan}
        for key, value in row.overrides.items():
            section, name = key.split(".")
            sections[section] = {**sections.get(section, {}), name: value}
        predicted = simulate(Plan.from_mapping(sections)).step_time_s
        error = predicted / row.measured["step_time_s"] - 1
        assert error == pytest.approx(result["error"], abs=1e-4)


def test_gpu_suite_keeps_finished_results_when_calibration_and_other_runs_fail(
    suite, tmp_path, monkeypatch
):
    """Calibration and one plan fail; the other plan and the first steps are kept."""

    def failing_calibrate(*_, **__):
        raise RuntimeError("CUDA error")

    def failing_steps_table(*_):
        yield suite[1]["steps"][0]
        raise MemoryError

    monkeypatch.setattr(gpu_suite, "calibrate", failing_calibrate)
    monkeypatch.setattr(gpu_suite, "iter_step_comparisons", failing_steps_table)
    _, plan = next(built_in_plans("cpu", is_toy=True))
    (tmp_path / "good.toml").write_text(plan.dump())
    (tmp_path / "large.toml").write_text(plan.replace({"model.hidden": 2**17}).dump())
    plans = [str(tmp_path / name) for name in ("large.toml", "good.toml")]
    args = [str(tmp_path), *plans, "--device", "cpu", "--grid", "toy"]
    assert gpu_suite.main(args) == 1
    results = tomllib.loads((tmp_path / "results.toml").read_text())
    failed = [line.partition(":")[0] for line in results["failed"]]
    assert failed == ["profile", plans[0], "steps"]
    assert [row["split"] for row in results["splits"]] == plans[1:]
    assert len(results["steps"]) == 1


@pytest.mark.parametrize("name", ["GRPO, colocated", "GRPO, separate"])
def test_gpu_suite_runs_and_scores_its_rl_plans(suite, name):
    plan = dict(built_in_plans("cpu", is_toy=True))[name].replace({"model.layers": 1})
    result, score = plan_validation.validate_plan(name, plan, "cpu", suite[0] / "gpu.toml")
    assert result["ranks"] == 2
    assert result["is_ledger_predicted"]
    assert result["is_loss_finite"]
    assert Plan.from_mapping(score["set"], {"cluster.device": "h100"}).world_size == plan.world_size


def test_gpu_suite_skips_its_own_plans_whose_ranks_do_not_fit_on_one_gpu(tmp_path, monkeypatch):
    monkeypatch.setattr(gpus, "local_gpus", lambda: [gpus.GpuInfo("GPU-0", 1e9)])
    for module in (gpu_suite, plan_validation):
        monkeypatch.setattr(module, "get_device", lambda _: Device())
    for name in ("calibrate", "benchmark_copies", "benchmark_fp8_gemms", "iter_step_comparisons"):
        monkeypatch.setattr(gpu_suite, name, lambda *_, **__: [])
    monkeypatch.setattr(gpu_suite, "describe_environment", lambda _: {})
    plan = dict(built_in_plans("cuda", is_toy=False))["pipeline"]
    monkeypatch.setattr(gpu_suite, "built_in_plans", lambda *_, **__: [("pipeline", plan)])
    results = gpu_suite.run_suite(tmp_path, "cuda", "gpu", TIME_BUDGET)
    assert results["failed"] == []
    assert "pipeline: too little memory: 2 ranks" in results["skipped"][0]


def exit_abruptly(*_, **__):
    os._exit(9)


def test_rank_crash_during_link_calibration_keeps_kernel_results(tmp_path, monkeypatch):
    monkeypatch.setattr(link_benchmark, "benchmark_on_rank", exit_abruptly)
    profile_path = tmp_path / "machine.toml"
    with pytest.raises(ExecutionError, match=r"has kernels but no links: rank \d"):
        calibrate(profile_path, grid="toy", log=lambda _: None)
    assert load_profile(str(profile_path)).kernels


def test_calibrated_memory_bandwidth_ignores_view_ops_that_move_no_data():
    view = TimedKernel("view forward", KernelMeasurement((1e12,), 0.0, 1e12, 1e-6), 0.0, 0.0, ())
    assert KernelSweep(timer=FAST_CLOCK, measurements=[view]).build_kernel_table().bandwidth < 1e12


def test_gpu_kernel_is_timed_with_a_cold_cache(monkeypatch):
    """On the fake GPU, eviction takes 40 us, a cold kernel 7 us and a warm one 2 us."""
    launched = []

    class FakeGpu(Device):
        is_asynchronous = True

        def measure_time(self, fn, **_):
            launched.clear()
            fn()
            costs = {"e": 40e-6, "ek": 7e-6}
            pairs = zip(["", *launched], launched, strict=False)
            return sum(
                costs.get(current) or costs.get(previous + current, 2e-6)
                for previous, current in pairs
            )

    filler = SimpleNamespace(zero_=lambda: launched.append("e"))
    monkeypatch.setattr(timer, "get_device", lambda _: FakeGpu())
    monkeypatch.setattr(timer, "_cache_flush_buffer", lambda _: filler)
    (timing,) = FAST_CLOCK.measure([lambda: launched.append("k")])
    assert timing.device_time == pytest.approx(7e-6)


def test_calibration_profile_fitted_to_nccl_timings_predicts_an_unmeasured_message_size(
    suite, tmp_path
):
    """The synthetic timings are those of two nodes with four H100s each."""
    groups = [RankGroup(range(4), 1), RankGroup(range(8), 2)]
    cluster = assumed_cluster("NVIDIA H100 80GB HBM3", groups)
    profile = tomllib.loads((suite[0] / "gpu.toml").read_text())
    profile["device"] |= device_links(cluster)
    assert (profile["device"]["fabric"], profile["device"]["network"]) == (
        "nvlink-4",
        "infiniband-ndr",
    )
    time_fn_by_nodes = {1: lambda size: 15e-6 + size / 150e9, 2: lambda size: 60e-6 + size / 30e9}
    timings = []
    for ranks, nodes in groups:
        timings += [
            CollectiveTiming(
                "nccl", pattern, size, time_fn_by_nodes[nodes](size), len(ranks), nodes
            )
            for pattern in ("send", "all-reduce")
            for size in link_benchmark.GPU_MESSAGE_SIZES[::2]
        ]
    fitted = refit_for_device(timings, cluster, (), to_toml(profile))
    profile |= {key: fitted[key] for key in ("format", "links", "networks")}
    (tmp_path / "h100.toml").write_text(to_toml(profile))
    for nodes, time in time_fn_by_nodes.items():
        cluster_section = {"device": str(tmp_path / "h100.toml"), "gpus_per_node": 4}
        collective = {"pattern": "all-reduce", "size": "256 MiB"}  # not among the rows
        plan = {"collective": collective, "cluster": cluster_section | {"nodes": nodes}}
        predicted = predict_collective(CollectivePlan.from_mapping(plan))
        assert predicted.time_s == pytest.approx(time(2**28), rel=0.1)


def test_plan_finds_a_calibration_profile_in_the_directory_of_the_plan_file(suite):
    folder, _ = suite
    plan_toml = """
    [model]
    family = "mlp"
    widths = [16, 32, 10]
    [batch]
    global = 8
    micro = 8
    [training]
    precision = "fp32"
    [cluster]
    device = "gpu.toml"
    """
    (folder / "plan.toml").write_text(plan_toml)
    result = simulate(Plan.load(folder / "plan.toml"))
    assert result.job.profile.name == "gpu"
    assert result.step_time_s > 0


def test_calibration_with_no_time_budget_writes_no_profile(tmp_path):
    profile_path = tmp_path / "machine.toml"
    messages = []
    with pytest.raises(UnrunnableError, match="raise --budget"):
        calibrate(profile_path, grid="toy", budget=0.0, with_links=False, log=messages.append)
    assert not profile_path.exists()


def test_interrupted_calibration_saves_its_finished_measurements(tmp_path):
    profile_path = tmp_path / "machine.toml"

    def interrupt_at_mlp(line):
        if "operators of mlp" in line:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        calibrate(profile_path, grid="toy", with_links=False, log=interrupt_at_mlp)
    profile = tomllib.loads(profile_path.read_text())
    assert profile["is_complete"] is False
    assert "relu activation forward" in profile["kernels"]["fp32"]["points"]


def test_failed_calibration_saves_a_partial_profile_and_keeps_the_old_file(tmp_path):
    profile_path = tmp_path / "machine.toml"
    profile_path.write_text("old")

    def fail_at_mlp(line):
        if "operators of mlp" in line:
            raise MemoryError

    with pytest.raises(MemoryError):
        calibrate(profile_path, grid="toy", with_links=False, log=fail_at_mlp)
    assert profile_path.read_text() == "old"
    profile = tomllib.loads((tmp_path / "machine.partial.toml").read_text())
    assert "relu activation forward" in profile["kernels"]["fp32"]["points"]


def test_kernel_sweep_measures_a_time_for_every_kernel_of_a_model(tmp_path):
    """A kernel without a measured curve would fall back to the roofline estimate."""
    sweep = KernelSweep(timer=FAST_CLOCK, log=lambda _: None)
    sweep.benchmark_model(GPT, 2)
    kernel_table, shard = sweep.build_kernel_table(), ShardSpec(2, dtype_bytes=4.0)
    profile_path = tmp_path / "any.toml"
    profile_path.write_text("old")
    calibrate(profile_path, grid="toy", budget=60, with_links=False, log=lambda _: None)
    assert (tmp_path / "any.toml.1.bak").read_text() == "old"
    model = build_single_device_plan(GPT, 2, profile_path).build_model()
    for layer in model.layers:
        for operator in layer.operators:
            for kernel in (*operator.forward(shard), *operator.backward_input(shard)):
                assert interpolate_kernel_time(kernel, kernel_table) is not None, kernel.name


def test_calibrate_reports_a_missing_gpu():
    if torch.cuda.is_available():
        pytest.skip("there is one")
    cli_result = CliRunner().invoke(cli, ["calibrate", "--device", "cuda"])
    assert "torch finds no NVIDIA GPU" in str(cli_result.exception)


def test_calibration_does_not_benchmark_the_models_used_to_validate_it():
    from rehearsal.calibration.machine.validation_models import STUDIES  # noqa: PLC0415 - data

    for name in ("cpu", "gpu"):
        measured = [model for model, _ in GRIDS[name].models]
        assert not [model for model, _ in STUDIES[name] if model in measured]


@pytest.mark.gpu
def test_gpu_suite_times_eager_and_cuda_graph_steps(tmp_path):
    results = gpu_suite.run_suite(tmp_path, "cuda", "toy", 120.0)
    assert {"eager", "graph"} <= {row["mode"] for row in results["steps"]}
