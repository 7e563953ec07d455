"""`calibrate --links` keeps to its budget, writes what it has, and its rate holds in any plan."""

import subprocess
import tomllib
from pathlib import Path
from types import SimpleNamespace

import pytest

pytest.importorskip("torch")

from benchmarks.executions.emulated_torchrun import start_torchrun
from rehearsal import Plan
from rehearsal.calibration.backend.emulated_network.traffic_shaping import TrafficShaping
from rehearsal.calibration.backend.errors import ExecutionError
from rehearsal.calibration.backend.processes.rank_loop import RankContext
from rehearsal.calibration.backend.timed.runner import create_network
from rehearsal.calibration.machine import link_benchmark, link_calibration
from rehearsal.calibration.machine.calibrate import calibrate
from rehearsal.calibration.machine.link_benchmark import (
    CPU_MESSAGE_SIZES,
    GPU_MESSAGE_SIZES,
    CollectiveTiming,
    LinkBenchmarkOptions,
    LinkBenchmarkResults,
    RankGroup,
)
from rehearsal.calibration.machine.link_calibration import calibrate_only_links
from rehearsal.calibration.machine.link_fitting import assumed_cluster, fit_link_profile
from rehearsal.simulator.planning.text.toml_writer import to_toml
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.units import parse_quantity
from tests.calibration.backend.test_run_and_validate_commands import CPU_PROFILE, run_cli
from tests.calibration.backend.timed.timed_plans import make_plan_mapping, needs_emulation
from tests.calibration.backend.worlds import build_child_environment


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def read(name="links.toml"):
    return tomllib.loads(Path(name).read_text())


def predict(pattern, size, **cluster):
    cluster = {
        "nodes": 2,
        "gpus_per_node": 1,
        "profile": str(Path("links.toml").absolute()),
    } | cluster
    plan = {"collective": {"pattern": pattern, "size": size}, "cluster": cluster}
    return predict_collective(CollectivePlan.from_mapping(plan)).time_s


@needs_emulation
def test_time_between_two_emulated_nodes_holds_whatever_link_is_stated_later():
    nodes = resolve_plan(Plan.from_mapping(make_plan_mapping("star", hosts=2, rate="10 Mbit/s")))
    environment = build_child_environment()
    del environment["GLOO_SOCKET_IFNAME"]
    command = ["-m", "rehearsal", "calibrate", "--links", "--budget", "12"]
    with create_network(nodes, TrafficShaping(mtu=1500, burst=3000)) as network:
        agents = start_torchrun(
            network, command, env=environment, stderr=subprocess.PIPE, text=True
        )
        first, second = (agent.communicate(timeout=280)[1] for agent in agents)
    assert [agent.returncode for agent in agents] == [0, 0], first + second
    for text in ("links: 2 ranks on 2 nodes", "latency", "(all-gather)", "wrote links.toml"):
        assert text in first
        assert text not in second
    largest = [row for row in read()["exchanges"] if row["pattern"] == "all-reduce"][-1]
    measured = parse_quantity(largest["time"], "s")
    for stated in ({}, {"bandwidth": "10 Mbit/s"}, {"link": "ethernet-25"}):
        network = {"link": "ethernet-1"} | stated
        time = predict("all-reduce", largest["size"], device=str(CPU_PROFILE), network=network)
        assert time == pytest.approx(measured, rel=0.05), stated


@pytest.mark.parametrize(
    ("rate", "latency"), [(1e5, 0.05), (12.5e6, 1e-4), (12.5e6, 0.1), (1e9, 1e-4)]
)
def test_sizes_and_repeats_fit_the_budget_and_the_network_comes_first(monkeypatch, rate, latency):
    clock = 0.0

    def time_collective(size, _group, num_calls, **_):
        nonlocal clock
        clock += num_calls * (latency + size / rate)
        return latency + size / rate

    monkeypatch.setattr(link_benchmark, "time", SimpleNamespace(monotonic=lambda: clock))
    monkeypatch.setattr(link_benchmark, "new_group", list)
    monkeypatch.setattr(link_benchmark, "_make_collective_fn", lambda *args: args[2].nbytes)
    monkeypatch.setattr(link_benchmark, "_time_collective", time_collective)
    monkeypatch.setattr(link_benchmark.dist, "all_reduce", lambda *_: None)
    updates = []
    groups = [RankGroup(range(2), 1), RankGroup(range(4), 2)]
    options = LinkBenchmarkOptions(CPU_MESSAGE_SIZES, group_budget=20.0, is_quick=False)

    link_benchmark.benchmark_on_rank(
        "cpu", groups, options, RankContext(0, 4, str, publish=updates.append)
    )

    assert 20 < clock <= 41  # the first calls of a group are not counted
    latest = {update.num_nodes: update.timings for update in updates}
    assert list(latest) == [2, 1]
    assert all(timings[-1].time > 4 * latency for timings in latest.values())
    assert not updates[0].timings, "one small message shows no rate"


@pytest.mark.parametrize("error", [KeyboardInterrupt, ExecutionError])
def test_early_end_writes_the_links_next_to_an_older_profile(monkeypatch, error):
    def stop_in_second_round(line):
        if "round 2" in line:
            raise error

    monkeypatch.setattr(link_benchmark, "_PROGRESS_INTERVAL", 0.0)
    monkeypatch.setattr(link_benchmark, "CPU_MESSAGE_SIZES", CPU_MESSAGE_SIZES[:3])
    Path("links.toml").write_text("old")
    with pytest.raises(error):
        calibrate_only_links(Path("links.toml"), budget=600, log=stop_in_second_round)
    assert Path("links.toml").read_text() == "old"
    profile = read("links.partial.toml")
    assert profile["is_complete"] is False
    assert "loopback" in profile["links"]


@pytest.fixture
def slow_cable(monkeypatch):
    """Replace the benchmark by Gloo's times between two nodes at 20 MB/s."""
    costs = {"send": 1, "all-reduce": 1, "all-gather": 0.75, "reduce-scatter": 1}
    timings = [
        CollectiveTiming("gloo", pattern, size, 400e-6 + cost * size / 20e6, 2, 2)
        for size in CPU_MESSAGE_SIZES
        for pattern, cost in costs.items()
    ]
    monkeypatch.setattr(link_calibration, "build_rank_groups", lambda *_: [RankGroup(range(2), 2)])
    monkeypatch.setattr(
        link_calibration, "benchmark_links", lambda *_: LinkBenchmarkResults(timings)
    )


def test_links_are_written_if_no_kernel_fits_in_the_budget(capsys, slow_cable):
    code, _, log = run_cli(capsys, "calibrate", "--budget", "0", "--quick")
    assert code == 0
    assert "20.0 MB/s per node" in log
    assert log.endswith("wrote links.toml\n")
    assert read()["networks"][0]["is_absolute"]
    assert not Path("machine.toml").exists()


@pytest.mark.parametrize(
    ("device", "gpus"), [("gtx-580", 1), ("v100", 4), ("h100", 1), ("h100", 8)]
)
def test_rate_between_cpus_holds_for_rings_of_any_gpus(slow_cable, device, gpus):
    calibrate_only_links(Path("links.toml"), log=str)
    cluster = {
        "device": device,
        "nodes": 6,
        "gpus_per_node": gpus,
        "network": {"link": "ethernet-10"},
    }
    wire_time = (1 - 1 / (6 * gpus)) * 1e9 / 20e6
    for pattern in ("all-gather", "reduce-scatter"):
        assert predict(pattern, "1 GB", **cluster) == pytest.approx(wire_time, rel=0.05)


def test_profile_of_nccl_reproduces_each_collective_between_nodes():
    costs = {"send": 1, "all-reduce": 2, "all-gather": 1}
    timings = [
        CollectiveTiming("nccl", pattern, size, 60e-6 + cost * size / 10e9, 16, 2)
        for size in GPU_MESSAGE_SIZES[::3]
        for pattern, cost in costs.items()
    ]
    cluster = assumed_cluster("NVIDIA H100 80GB HBM3", [RankGroup(range(16), 2)])
    Path("links.toml").write_text(to_toml(fit_link_profile(timings, cluster, (), str)))
    for timing in timings[-2:]:
        time = predict(timing.pattern, f"{timing.size} B", device="h100", gpus_per_node=8)
        assert time == pytest.approx(timing.time, rel=0.05)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--from-nccl-tests log", "--links excludes"),
        ("--format fp32", "benchmarks no kernels"),
        ("--budget nan", "at least 0 seconds"),
        ("--set cluster.nodes=2", "is 1 in this benchmark"),
        ("--set cluster.profile=site.toml", "benchmark first"),
    ],
)
def test_contradictory_request_is_refused_before_any_benchmark(capsys, arguments, message):
    code, _, log = run_cli(capsys, "calibrate", "--links", *arguments.split())
    assert code == 2
    assert message in log


@pytest.mark.parametrize("options", ["--links", "--budget 0 --quick"])
def test_the_links_of_another_cluster_are_kept(capsys, slow_cable, options):
    Path("links.toml").write_text("old")
    code, _, log = run_cli(capsys, "calibrate", *options.split())
    assert (code, Path("links.toml").read_text()) == (0, "old")
    assert log.endswith("wrote links-2.toml\n")
    assert read("links-2.toml")["networks"]


def test_a_machine_replaces_only_its_own_benchmarks():
    def measure():
        return calibrate(None, grid="toy", with_links=False, log=str).name

    assert [measure(), measure()] == ["machine.toml"] * 2
    own = Path("machine.toml").read_text()
    others = (
        own.replace('processor = "', 'processor = "another '),
        own.replace("[kernels.fp32", "[kernels.bf16"),
        f'{own}\n[[networks]]\nlink = "ethernet-10"\n',
    )
    for other in others:
        Path("machine.toml").write_text(other)
        assert measure() == "machine-2.toml"
        assert Path("machine.toml").read_text() == other
