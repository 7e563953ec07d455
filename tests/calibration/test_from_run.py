"""`simulate calibrate --from-run`: the update, its intervals and its profile."""

from __future__ import annotations

from pathlib import Path

import pytest

from rehearsal import Plan, PlanError, calibrate, simulate
from rehearsal.simulator.cli import main
from rehearsal.topologies.profile_file import load_profile

PLANS = Path(__file__).parents[2] / "plans"
NODE = Plan.from_mapping(
    {
        "model": {"name": "llama3-8b", "layers": 4, "sequence_length": 2048},
        "batch": {"global": 8, "micro": 1},
        "parallelism": {"zero": 3},
        "cluster": {"device": "h100-sxm5-80gb", "devices_per_node": 8},
    }
)


def on(nodes: int, batch: int = 1) -> Plan:
    return NODE.replace({"cluster.nodes": nodes, "batch.global": 8 * nodes * batch})


def using(plan: Plan, profile: Path) -> Plan:
    return plan.replace({"cluster.profile": str(profile)})


def time(plan: Plan) -> float:
    return simulate(plan, engine="analytical").step_time_s


def width(plan: Plan) -> float:
    low, high = simulate(plan, engine="analytical").interval_s
    return high / low - 1


def exit_code(arguments: list[str]) -> object:
    with pytest.raises(SystemExit) as ended:
        main(arguments)
    return ended.value.code


@pytest.fixture
def site(tmp_path: Path) -> Path:
    return tmp_path / "site.toml"


def test_small_runs_recover_a_site(tmp_path: Path, site: Path) -> None:
    truth = tmp_path / "truth.toml"
    truth.write_text(
        'basis = "b"\nbase = "h100"\n[parameters]\n"site.compute" = 1.15\n"site.network" = 2.4\n'
    )
    runs = [(plan, time(using(plan, truth))) for plan in (on(1, 8), on(4), on(1))]
    calibrate(runs).save(site)
    large = on(32)
    real = time(using(large, truth))
    assert time(large) < 0.8 * real
    assert time(using(large, site)) == pytest.approx(real, rel=0.05)


def test_one_node_says_nothing_about_the_network(site: Path) -> None:
    found = calibrate([(NODE, 1.1 * time(NODE))])
    found.save(site)
    assert "site.network" not in found.parameters
    assert found.unknown[0] == "site.network"
    assert found.next_run
    assert found.next_run.changes["cluster.nodes"] > 1
    large = on(32)
    assert width(using(NODE, site)) < 0.5 * width(NODE)
    assert 0.75 * width(large) < width(using(large, site)) <= width(large)
    unmeasured = width(using(large, site))
    small = using(on(4), site)
    again = calibrate([(small, time(small))])
    again.save(site)
    assert [run.gpus for run in again.runs] == [8, 32]
    assert width(using(large, site)) < 0.8 * unmeasured


def test_another_device_keeps_its_interval_and_kernels(site: Path) -> None:
    calibrate([(NODE, time(NODE))]).save(site)
    other = NODE.replace({"cluster.device": "a100-sxm4-80gb"})
    assert time(using(other, site)) == pytest.approx(time(other))
    assert width(using(other, site)) == pytest.approx(width(other))


@pytest.mark.parametrize("name", ["resnet50-16gpu-ethernet", "mlp-1gpu-small"])
@pytest.mark.parametrize("ratio", [0.85, 1.4])
def test_models_without_layers(site: Path, name: str, ratio: float) -> None:
    plan = Plan.load(PLANS / f"{name}.toml")
    measured = ratio * time(plan)
    calibrate([(plan, measured)]).save(site)
    assert time(using(plan, site)) == pytest.approx(measured, rel=0.03)


@pytest.mark.parametrize("ratio", [0.5, 4.0])
def test_an_unusual_site_is_followed_with_a_warning(ratio: float) -> None:
    (run,) = calibrate([(on(1, 4), ratio * time(on(1, 4)))]).runs
    assert run.after_s == pytest.approx(run.measured_s, rel=0.08)
    assert run.causes


def test_contention_on_a_graph_is_not_counted_twice(site: Path) -> None:
    plan = Plan.load(PLANS / "gpt-1.3b-leaf-spine.toml").replace({"model.layers": 2})
    measured = 1.2 * simulate(plan).step_time_s
    calibrate([(plan, measured)], target=plan).save(site)
    assert simulate(using(plan, site)).step_time_s == pytest.approx(measured, rel=0.03)


def test_own_profile_is_kept(site: Path) -> None:
    site.write_text('# mine\nbasis = "b"\nbase = "h100"\n[constants]\nmatrix_efficiency = 0.4\n')
    plan = using(on(1, 4), site)
    measured = 1.2 * time(plan)
    for _ in range(2):  # the same run again changes nothing
        found = calibrate([(using(plan, site), measured)])
        found.save(site)
        assert len(found.runs) == 1
        assert found.runs[0].before_s == pytest.approx(measured / 1.2)
        assert time(using(plan, site)) == pytest.approx(measured, rel=0.02)
    assert site.read_text().startswith("# mine")
    assert load_profile(str(site)).matrix_efficiency == 0.4


def test_peak_memory(site: Path) -> None:
    peak = 1.05 * simulate(NODE).memory_peak_bytes
    calibrate([(NODE, f"{time(NODE)} s, {peak:.0f} B")]).save(site)
    assert simulate(using(NODE, site)).memory_peak_bytes == pytest.approx(peak, rel=1e-3)


def test_tcp_fallback_is_named() -> None:
    tcp = {"cluster.network.link": "ethernet-100", "cluster.network.adapters_per_node": 1}
    found = calibrate([(on(2), time(on(2).replace(tcp)))])
    assert "fell back to TCP" in found.runs[0].causes[0]
    assert "Warning: run 1" in found.text()


def test_plans_of_two_devices_are_refused() -> None:
    other = NODE.replace({"cluster.device": "a100-sxm4-80gb"})
    with pytest.raises(PlanError, match="one profile for each device"):
        calibrate([(NODE, 1.0), (other, 2.0)])


def test_nccl_tests_combine_in_both_orders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("plan.toml").write_text(on(2).dump())
    rows = []
    for size in (4**power for power in range(10, 16)):
        us = 80 + size / 6e4
        cells = f"{us:.1f} {size / us / 1e3:.2f} {1.875 * size / us / 1e3:.2f} 0"
        rows.append(f"{size} {size // 4} float sum -1 {cells} {cells}\n")
    Path("nccl.log").write_text("".join(rows))
    links = ["calibrate", "--from-nccl-tests", "nccl.log"]
    for change in ("device=h100-sxm5-80gb", "nodes=2", "devices_per_node=8"):
        links += ["--set", f"cluster.{change}"]
    assert exit_code([*links, "--out", "a.toml"]) == 0
    measured = 1.1 * time(using(on(2), tmp_path / "a.toml"))
    assert measured > 1.3 * time(on(2))
    run = ["calibrate", "--from-run", "plan.toml", f"{measured} s"]
    assert exit_code([*run, "--set", "cluster.profile=a.toml", "--out", "a.toml"]) == 0
    assert exit_code([*run, "--out", "b.toml"]) == 0
    assert exit_code([*links, "--set", "cluster.profile=b.toml", "--out", "b.toml"]) == 0
    one, other = (tmp_path / name for name in ("a.toml", "b.toml"))
    assert time(using(on(2), other)) == pytest.approx(measured, rel=0.02)
    assert time(using(on(32), one)) == pytest.approx(time(using(on(32), other)))
