"""What a machine is measured to do, at toy size on a CPU, and the suite for a GPU.

Times are measured here and never compared: the tests ask what was measured, whether a
plan can use it, and whether an end at any moment leaves a file.
"""

import os
import tomllib
from types import SimpleNamespace

import pytest

torch = pytest.importorskip("torch")

from click.testing import CliRunner  # noqa: E402

from rehearsal import simulate  # noqa: E402
from rehearsal.calibration import gpu_suite  # noqa: E402
from rehearsal.calibration.devices import Device  # noqa: E402
from rehearsal.calibration.machine import clock, links, split_runs  # noqa: E402
from rehearsal.calibration.machine.calibrate import calibrate  # noqa: E402
from rehearsal.calibration.machine.clock import Clock  # noqa: E402
from rehearsal.calibration.machine.link_fitting import (  # noqa: E402
    assumed_cluster,
    device_links,
    fitted,
    fitted_tables,
)
from rehearsal.calibration.machine.links import Group, Row  # noqa: E402
from rehearsal.calibration.machine.operator_timing import Measured  # noqa: E402
from rehearsal.calibration.machine.shapes import GRIDS  # noqa: E402
from rehearsal.calibration.machine.split_runs import built_in_plans  # noqa: E402
from rehearsal.calibration.machine.study import plan_of  # noqa: E402
from rehearsal.calibration.machine.sweep import Sweep  # noqa: E402
from rehearsal.calibration.score_files.files import read_score_files  # noqa: E402
from rehearsal.calibration.torch_engine.errors import RunError  # noqa: E402
from rehearsal.models.work import Share  # noqa: E402
from rehearsal.simulator.cli.commands import cli  # noqa: E402
from rehearsal.simulator.planning.plan import Plan  # noqa: E402
from rehearsal.simulator.planning.text.dumping import to_toml  # noqa: E402
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan  # noqa: E402
from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective  # noqa: E402
from rehearsal.simulator.pricing.measured_kernels import measured_time  # noqa: E402
from rehearsal.topologies.kernels import Point  # noqa: E402
from rehearsal.topologies.profile_file import load_profile  # noqa: E402

BUDGET = 3000.0  # seconds that a busy machine may need for what takes 30
pytestmark = [
    pytest.mark.xdist_group("gpu suite"),  # one worker prepares for all
    pytest.mark.timeout(BUDGET),
]
needs_gpu = pytest.mark.skipif(not torch.cuda.is_available(), reason="torch sees no NVIDIA GPU")
QUICK = Clock(repetitions=3, most=0.001)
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
    return folder, gpu_suite.run(folder, "cpu", "toy", BUDGET)


def test_the_suite_leaves_a_profile_and_results(suite):
    folder, found = suite
    assert tomllib.loads((folder / "results.toml").read_text())["took"]
    assert {row["of"] for row in found["summary"]} == {"eager steps"}
    assert found["copies"]
    splits = found["splits"]
    ran = [(row["split"], row["is_ledger_predicted"]) for row in splits]
    wanted = [("one rank", True), ("data", True)]
    assert wanted == ran
    profile = load_profile(str(folder / "gpu.toml"))
    assert "product forward" in profile.kernels["fp32"].points
    assert 0 < profile.links["loopback"].efficiency <= 1


def test_the_score_file_reproduces_the_suites_errors(suite):
    folder, found = suite
    assert found["failed"] == []
    answer = CliRunner().invoke(cli, ["score", str(folder / "scores.toml"), "--rows"])
    assert answer.exit_code == 0, answer.output
    for row in found["splits"]:
        assert row["split"] in answer.output
    (file,) = read_score_files([folder / "scores.toml"])
    for row, result in zip(file.rows, found["splits"], strict=True):
        tables = {**file.plan}
        for key, value in row.overrides.items():
            section, name = key.split(".")
            tables[section] = {**tables.get(section, {}), name: value}
        predicted = simulate(Plan.from_mapping(tables)).step_time_s
        error = predicted / row.measured["step_time_s"] - 1
        assert error == pytest.approx(result["error"], abs=1e-4)


def test_failed_parts_lose_nothing_that_has_finished(suite, tmp_path, monkeypatch):
    """Calibration and one plan fail; the other plan and the first steps are kept."""

    def failing(*_, **__):
        raise RuntimeError("CUDA error")

    def failing_later(*_):
        yield suite[1]["steps"][0]
        raise MemoryError

    monkeypatch.setattr(gpu_suite, "calibrate", failing)
    monkeypatch.setattr(gpu_suite, "steps_table", failing_later)
    _, plan = next(built_in_plans("cpu", is_toy=True))
    (tmp_path / "good.toml").write_text(plan.dump())
    (tmp_path / "large.toml").write_text(plan.replace({"model.hidden": 2**17}).dump())
    plans = [str(tmp_path / name) for name in ("large.toml", "good.toml")]
    words = [str(tmp_path), *plans, "--device", "cpu", "--grid", "toy"]
    assert gpu_suite.main(words) == 1
    found = tomllib.loads((tmp_path / "results.toml").read_text())
    failed = [line.partition(":")[0] for line in found["failed"]]
    assert failed == ["profile", plans[0], "steps"]
    assert [row["split"] for row in found["splits"]] == plans[1:]
    assert len(found["steps"]) == 1


def test_a_pipeline_on_one_gpu_is_skipped_and_no_failure(tmp_path, monkeypatch):
    for module in (gpu_suite, split_runs):
        monkeypatch.setattr(module, "device_of", lambda _: Device())
    for name in ("calibrate", "copies", "narrow_products", "steps_table"):
        monkeypatch.setattr(gpu_suite, name, lambda *_, **__: [])
    monkeypatch.setattr(gpu_suite, "conditions", lambda _: {})
    plan = dict(built_in_plans("cuda", is_toy=False))["pipeline"]
    found = gpu_suite.run(tmp_path, "cuda", "gpu", BUDGET, [("pipeline", plan)])
    assert found["failed"] == []
    assert "too few GPUs: Gloo cannot send" in found["skipped"][0]


def die(*_):
    os._exit(9)


def test_a_rank_that_dies_costs_only_the_links(tmp_path, monkeypatch):
    monkeypatch.setattr(links, "measure", die)
    out = tmp_path / "machine.toml"
    with pytest.raises(RunError, match=r"has kernels but no links: rank \d"):
        calibrate(out, grid="toy", say=lambda _: None)
    assert load_profile(str(out)).kernels


def test_memory_bandwidth_ignores_kernels_that_move_nothing():
    view = Measured("view forward", Point((1e12,), 0.0, 1e12, 1e-6), 0.0, 0.0)
    assert Sweep(clock=QUICK, measured=[view]).table().bandwidth < 1e12


def test_a_gpu_kernel_is_timed_with_a_cold_cache(monkeypatch):
    """A simulated GPU: evicting takes 40 us, a kernel 7 us if cold and 2 us if not."""
    launched = []

    class Gpu(Device):
        is_asynchronous = True

        def timed(self, work, **_):
            launched.clear()
            work()
            costs = {"e": 40e-6, "ek": 7e-6}
            pairs = zip(["", *launched], launched, strict=False)
            return sum(costs.get(b) or costs.get(a + b, 2e-6) for a, b in pairs)

    filler = SimpleNamespace(zero_=lambda: launched.append("e"))
    monkeypatch.setattr(clock, "device_of", lambda _: Gpu())
    monkeypatch.setattr(clock, "_cache_filler", lambda _: filler)
    (timing,) = QUICK.time([lambda: launched.append("k")])
    assert timing.time == pytest.approx(7e-6)


@pytest.mark.slow
def test_nccl_timings_become_the_links_of_the_gpus_profile(suite, tmp_path):
    """Made-up timings of two nodes of 4 H100, fitted and then used by a plan."""
    groups = [Group(range(4), 1), Group(range(8), 2)]
    cluster = assumed_cluster("NVIDIA H100 80GB HBM3", groups)
    tables = tomllib.loads((suite[0] / "gpu.toml").read_text())
    tables["device"] |= device_links(cluster)
    assert (tables["device"]["fabric"], tables["device"]["network"]) == (
        "nvlink-4",
        "infiniband-ndr",
    )
    times = {1: lambda size: 15e-6 + size / 150e9, 2: lambda size: 60e-6 + size / 30e9}
    for ranks, nodes in groups:
        rows = [
            Row("nccl", pattern, size, times[nodes](size), len(ranks), nodes)
            for pattern in ("send", "all-reduce")
            for size in links.GPU_SIZES[::2]
        ]
        tables["links"] |= fitted_tables(rows, cluster, to_toml(tables), print)
    (tmp_path / "h100.toml").write_text(to_toml(tables))
    for nodes, time in times.items():
        place = {"device": str(tmp_path / "h100.toml"), "devices_per_node": 4}
        collective = {"pattern": "all-reduce", "size": "256 MiB"}  # not among the rows
        plan = {"collective": collective, "cluster": place | {"nodes": nodes}}
        predicted = predict_collective(CollectivePlan.from_mapping(plan))
        assert predicted.time_s == pytest.approx(time(2**28), rel=0.1)


def test_a_plan_names_the_measured_device_beside_it(suite):
    folder, _ = suite
    text = """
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
    (folder / "plan.toml").write_text(text)
    result = simulate(Plan.load(folder / "plan.toml"))
    assert result.job.profile.name == "gpu"
    assert result.step_time_s > 0


def test_a_budget_that_is_over_leaves_what_is_finished(tmp_path):
    out = tmp_path / "machine.toml"
    said = []
    with pytest.raises(KeyboardInterrupt):  # nothing at all was measured
        calibrate(out, grid="toy", budget=0.0, with_links=False, say=said.append)
    assert not out.exists()


def test_an_interruption_keeps_what_is_finished(tmp_path):
    out = tmp_path / "machine.toml"

    def interrupting(line):
        if "operators of mlp" in line:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        calibrate(out, grid="toy", with_links=False, say=interrupting)
    table = tomllib.loads(out.read_text())
    assert table["is_complete"] is False
    assert "relu activation forward" in table["kernels"]["fp32"]["points"]


def test_an_error_keeps_what_is_finished_beside_the_old_profile(tmp_path):
    out = tmp_path / "machine.toml"
    out.write_text("old")

    def failing(line):
        if "operators of mlp" in line:
            raise MemoryError

    with pytest.raises(MemoryError):
        calibrate(out, grid="toy", with_links=False, say=failing)
    assert out.read_text() == "old"
    table = tomllib.loads((tmp_path / "machine.partial.toml").read_text())
    assert "relu activation forward" in table["kernels"]["fp32"]["points"]


def test_every_operator_of_a_network_is_measured(tmp_path):
    """A kernel without a curve would be priced by the roofline alone."""
    sweep = Sweep(clock=QUICK, say=lambda _: None)
    sweep.network(GPT, 2)
    table, share = sweep.table(), Share(2, element=4.0)
    out = tmp_path / "any.toml"
    out.write_text("old")
    calibrate(out, grid="toy", budget=60, with_links=False, say=lambda _: None)
    assert (tmp_path / "any.toml.1.bak").read_text() == "old"
    model = plan_of(GPT, 2, out).build_model()
    for layer in model.layers:
        for operator in layer.operators:
            for work in (*operator.forward(share), *operator.backward_input(share)):
                assert measured_time(work, table) is not None, work.name


def test_links_fit_what_a_made_up_link_gives():
    """All-reduce of two ranks: 10 us, two steps of 20 us, S bytes at 1 GB/s."""
    rows = [
        Row("gloo", pattern, size, 50e-6 + size / 1e9)
        for pattern in ("send", "all-reduce")
        for size in (1_000, 100_000, 10_000_000)
    ]
    found = fitted(rows)
    assert float(found["efficiency"]) == pytest.approx(0.25, rel=0.01)  # of 4 GB/s


def test_the_command_says_that_there_is_no_gpu():
    if torch.cuda.is_available():
        pytest.skip("there is one")
    answer = CliRunner().invoke(cli, ["calibrate", "--device", "cuda"])
    assert "torch finds no NVIDIA GPU" in str(answer.exception)


def test_grids_never_measure_what_a_study_predicts():
    from rehearsal.calibration.machine.studied_networks import STUDIES  # noqa: PLC0415 - data

    for name in ("cpu", "gpu"):
        measured = [model for model, _ in GRIDS[name].networks]
        assert not [model for model, _ in STUDIES[name] if model in measured]


@pytest.mark.gpu
@needs_gpu
def test_kernels_and_steps_on_a_gpu(tmp_path):
    found = gpu_suite.run(tmp_path, "cuda", "toy", 120.0)
    assert {"eager", "graph"} <= {row["mode"] for row in found["steps"]}
