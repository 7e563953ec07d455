"""`validate --shrink --network emulated`: the reduction, and the report of substituted runs."""

import csv
import json
from dataclasses import replace
from operator import attrgetter
from pathlib import Path
from types import SimpleNamespace

import pytest

import rehearsal
from rehearsal import Plan, PlanError
from rehearsal.calibration.emulation import capabilities
from rehearsal.calibration.torch_engine.emulated_cluster import build_emulated_topology
from rehearsal.calibration.torch_engine.errors import RunError
from rehearsal.calibration.torch_engine.plan_checks import check_runnable
from rehearsal.calibration.torch_engine.runner import plan_for_backend
from rehearsal.calibration.torch_engine.shrinking import emulated_comparison
from rehearsal.calibration.torch_engine.shrinking.emulated_comparison import reduce_comparison
from rehearsal.calibration.torch_engine.shrinking.emulated_plan import TIMED_RUN, PlanReducer
from rehearsal.calibration.torch_engine.timed.rank_programs import build_rank_programs
from rehearsal.simulator.cli import main
from rehearsal.simulator.planning.node_devices import HOMOGENEOUS_OVERRIDES
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.step.job import build_job
from tests.oracles.plan_generator import generate_plan
from tests.oracles.simulator_access import load

JOB = {
    "model.name": "gpt2-xl",
    "batch.global": 256,
    "batch.micro": 2,
    "device": "a100",
    "nodes": 32,
    "network.link": "ethernet-25",
}
SITES = {"sites.count": 2, "sites.bandwidth": "5 Gbit/s", "sites.latency": "20 ms"}
FLAGS = ["--shrink", "--network", "emulated"]
SWEEP = ["--over", "network.bandwidth=5 Gbit/s,10 Gbit/s,10.5 Gbit/s"]


def reduce(keys, over=None):
    return reduce_comparison([("job", Plan.from_mapping({}, JOB | keys))], over)


def run_validate(arguments):
    """Run the command, and return its exit code."""
    with pytest.raises(SystemExit) as exit_info:
        main(["validate", *arguments])
    return exit_info.value.code


@pytest.fixture(autouse=True)
def _machine_that_can_emulate(monkeypatch):
    support = capabilities.EmulationSupport("", has_fair_queueing=True, has_delay=True)
    monkeypatch.setattr(capabilities, "probe_support", lambda: support)


@pytest.mark.parametrize(
    ("keys", "kept"),
    [
        ({"gpus_per_node": 8, "batch.global": 512}, {"cluster.nodes": 8}),
        ({"network.topology": "torus", "shape": [4, 8]}, {"cluster.network.topology": "torus"}),
        ({"pipeline": 4, **SITES}, {"parallelism.pipeline": 4, "cluster.sites.count": 2}),
        ({"zero": 3}, {"parallelism.zero": 3}),
        (
            {"scheme": "parameter-server", "servers": 1, "dedicated_servers": True},
            {"synchronization.servers": 1, "synchronization.dedicated_servers": True},
        ),
        (
            {
                "scheme": "diloco",
                "period": 100,
                "workers": 4,
                "synchronization.bandwidth": "1 Gbit/s",
            },
            {"synchronization.period": 4, "cluster.nodes": 4},
        ),
        (
            {"device_step.time": "0.5 s", "compression": "top-k"},
            {"synchronization.compression": "top-k"},
        ),
    ],
)
def test_reduced_plan_keeps_its_question_and_its_ratio_of_step_to_compute(keys, kept):
    result = reduce(keys)
    (point,) = result.points
    assert {key: attrgetter(key)(point.reduced) for key in kept} == kept
    assert point.reduced.synchronization.scheme == keys.get("scheme", "all-reduce")
    assert point.predicted_s == pytest.approx(result.factors.time * point.full_size_s, rel=0.05)
    full, small = (
        min(PlanReducer(resolve_plan(p)).compute_times) for p in (point.plan, point.reduced)
    )
    assert small == pytest.approx(result.factors.time * full, rel=0.01)


def test_one_slow_node_of_32_stays_one_slow_host():
    (point,) = reduce({"stragglers": [{"share": 1 / 32, "slowdown": 1.5}]}).points
    (straggler,) = point.reduced.cluster.stragglers
    assert len(straggler.nodes) == 1
    assert straggler.slowdown == pytest.approx(1.5, rel=0.02)


def test_latency_between_sites_shrinks_with_the_transfers():
    result = reduce(SITES)
    latency = result.points[0].reduced.cluster.sites.latency
    assert latency == pytest.approx(0.02 * result.factors.time * result.factors.transfer, rel=0.01)


def test_points_keep_their_ratios_and_changes_are_listed_once():
    over = {"scheme": ["all-reduce", "local-sgd", "gossip"], "period": [16]}
    result = reduce({"nodes": 8, "batch.global": 64}, over)
    for point in result.points:
        assert point.predicted_s == pytest.approx(result.factors.time * point.full_size_s, rel=0.1)
    text = " ".join(result.text().split())
    assert text.count("period 16 → 4") == text.count("network.topology switch → star") == 1


def test_point_that_is_far_faster_than_the_slowest_is_stretched():
    result = reduce({}, {"network.bandwidth": ["0.1 Gbit/s", "25 Gbit/s"]})
    slow, fast = result.points
    assert slow.stretch == 1
    assert 0.5 < fast.stretch * fast.predicted_s < 2.2
    assert fast.predicted_s == pytest.approx(result.factors.time * fast.full_size_s, rel=0.15)
    assert "changed the step" not in result.text()
    distorted = replace(fast, predicted_s=3 * fast.predicted_s)
    assert "by over 2 times: row 2" in replace(result, points=(slow, distorted)).text()


def test_report_names_the_pairs_that_the_reduction_reordered():
    result = reduce({}, {"network.link": ["ethernet-100", "ethernet-10"]})
    fast, slow = result.points
    assert not result.reordered_pairs
    for ratio in (2, 0.99):
        changed = replace(fast, predicted_s=ratio * slow.predicted_s)
        assert "does not check: rows 1 < 2" in replace(result, points=(changed, slow)).text()


@pytest.mark.parametrize("seed", [9, 25, 41, 76, 85, 99])
def test_generated_plans_reduce_to_plans_that_the_backend_accepts(seed):
    (point,) = reduce_comparison([("job", load(generate_plan(seed)[0]))]).points
    plan = plan_for_backend(point.reduced, TIMED_RUN)
    assert build_emulated_topology(resolve_plan(plan)).num_endpoints >= plan.cluster.nodes > 1
    if plan.synchronization.spec.has_independent_workers:
        check_runnable(resolve_plan(plan), is_timed=True)
    else:
        job = build_job(resolve_plan(plan.replace(HOMOGENEOUS_OVERRIDES)), is_folded=False)
        assert all(program.ops for program in build_rank_programs(job))


@pytest.fixture
def plan_file(tmp_path):
    Plan.from_mapping({}, JOB | {"nodes": 2, "batch.global": 4}).save(tmp_path / "plan.toml")
    return str(tmp_path / "plan.toml")


@pytest.fixture
def substitute(monkeypatch):
    """Return a function that sets the outcome of each run: its step time, or an exception."""

    def set_outcomes(*outcomes, is_ledger_equal=True):
        remaining = iter(outcomes)

        def predict_and_run(*_):
            if isinstance(outcome := next(remaining), BaseException):
                raise outcome
            measured = SimpleNamespace(step_time_s=outcome)
            return SimpleNamespace(measured=measured, is_comm_as_predicted=is_ledger_equal)

        monkeypatch.setattr(emulated_comparison, "predict_and_run", predict_and_run)

    monkeypatch.setattr(emulated_comparison, "require_torch", lambda: None)
    monkeypatch.setattr(emulated_comparison, "check_cpu_load", str)
    return set_outcomes


@pytest.mark.parametrize(
    ("outcomes", "code"),
    [
        ((2.0, 1.2, 1.1), 0),
        ((2.0, 1.1, 1.2), 0),  # the last two are predicted 5 % apart
        ((1.15, 1.2, 1.1), 4),
        ((2.0, RunError("rank 1 died"), 1.1), 1),
        ((2.0, KeyboardInterrupt()), 130),
    ],
)
def test_exit_code_and_finished_points(capsys, plan_file, substitute, outcomes, code):
    substitute(*outcomes)
    table = Path(plan_file).with_suffix(".csv")
    assert run_validate([plan_file, *FLAGS, *SWEEP, "--json", "--csv", str(table)]) == code
    document = json.loads(capsys.readouterr().out)
    times = [time for time in outcomes if isinstance(time, float)]
    assert [p["measured_s"] for p in document["points"] if p["measured_s"]] == times
    assert document["reversed_pairs"] == ([[1, 0]] if code == 4 else [])
    rows = csv.DictReader(table.read_text("utf-8").splitlines())
    assert [float(row["measured_s"]) for row in rows if row["measured_s"]] == times


def test_unequal_ledger_exits_with_code_4(capsys, plan_file, substitute):
    substitute(2.0, is_ledger_equal=False)
    assert run_validate([plan_file, *FLAGS]) == 4
    assert "UNEQUAL" in capsys.readouterr().out


def test_python_result_has_rows_html_and_a_plot(plan_file, substitute):
    substitute(2.0, 1.0)
    over = {"nodes": [1, 2], "network.link": ["ethernet-10", "ethernet-25"]}
    result = rehearsal.validate(plan_file, shrink=True, network="emulated", over=over)
    assert [row["measured_s"] for row in result.rows] == [None, None, 2.0, 1.0]
    assert result.rows[2]["error"] == result.rows[2]["predicted_s"] / 2.0 - 1
    assert "only one host" in result._repr_html_()
    assert [bar.get_width() for bar in result.plot().axes[0].containers[0]] == [1.0, 2.0]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (SWEEP, "require --shrink --network emulated"),
        ([*FLAGS, "--compute", "real"], "--compute has no effect"),
        ([*FLAGS, "--over", "nodez=2"], "nodez"),
        ([*FLAGS, "--over", "tensor=7,9"], "no point can run"),
        ([*FLAGS, "--set", "nodes=1"], "only one host"),
    ],
)
@pytest.mark.usefixtures("substitute")
def test_bad_input_exits_with_code_2(capsys, plan_file, arguments, message):
    assert run_validate([plan_file, *arguments]) == 2
    assert message in capsys.readouterr().err


def test_sweep_without_an_emulated_network_is_rejected(plan_file):
    with pytest.raises(PlanError, match="requires shrink and an emulated network"):
        rehearsal.validate(plan_file, shrink=True, over={"nodes": [2]})


@pytest.mark.usefixtures("substitute")
def test_machine_without_namespaces_is_told_what_it_needs(capsys, monkeypatch, plan_file):
    support = capabilities.EmulationSupport("command 'tc' not found; install iproute2")
    monkeypatch.setattr(capabilities, "probe_support", lambda: support)
    assert run_validate([plan_file, *FLAGS]) == 5
    assert "install iproute2" in capsys.readouterr().err
