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
from rehearsal.calibration.backend.emulated_network import capabilities
from rehearsal.calibration.backend.emulated_network.emulated_cluster import build_emulated_topology
from rehearsal.calibration.backend.errors import ExecutionError
from rehearsal.calibration.backend.plan_support.plan_as_run import plan_for_backend
from rehearsal.calibration.backend.plan_support.plan_checks import check_runnable
from rehearsal.calibration.backend.plan_support.uneven_split import find_uneven_split
from rehearsal.calibration.backend.processes.cpu_load import CoreSupply
from rehearsal.calibration.backend.shrinking import emulated_comparison
from rehearsal.calibration.backend.shrinking.emulated_comparison import reduce_comparison
from rehearsal.calibration.backend.shrinking.emulated_plan import TIMED_EXECUTION, PlanReducer
from rehearsal.calibration.backend.timed.rank_programs import build_rank_programs
from rehearsal.simulator.cli import main
from rehearsal.simulator.planning.hardware.node_devices import (
    HOMOGENEOUS_OVERRIDES,
    list_node_kinds,
)
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.step.job import build_job
from tests.calibration.backend.shrinking.comparison_pairs import generate_pair, score_pair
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
GPT_ON_8_NODES = {
    "model.family": "gpt",
    "model.layers": 24,
    "model.hidden": 2048,
    "model.heads": 16,
    "model.sequence_length": 2048,
    "model.vocabulary": 51200,
    "precision": "fp16",
    "batch.global": 8,
    "batch.micro": 1,
    "recompute": "selective",
    "device": "a100",
    "nodes": 8,
    "gpus_per_node": 1,
    "network.link": "roce-10",
}
MOE_ON_16_NODES = {
    "model.name": "qwen3-30b-a3b",
    "model.sequence_length": 2048,
    "recompute": "full",
    "batch.global": 32,
    "batch.micro": 1,
    "expert": 8,
    "zero": 1,
    "device": "h100",
    "nodes": 16,
    "network.link": "roce-25",
}
FLAGS = ["--shrink", "--network", "emulated"]
SWEEP = ["--over", "network.bandwidth=5 Gbit/s,10 Gbit/s,10.5 Gbit/s"]


def reduce(keys, over=None, job=JOB):
    return reduce_comparison([("job", Plan.from_mapping({}, job | keys))], over)


def with_runs(result, *factors):
    """Return a comparison whose runs took their predicted times, multiplied by `factors`."""
    pairs = zip(result.points, factors or [1] * len(result.points), strict=True)
    points = [replace(point, measured_s=factor * point.predicted_s) for point, factor in pairs]
    return replace(result, points=points)


def flatten(result):
    return " ".join(result.text().split())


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


def reduce_mixed(keys, over=None):
    groups = [{"device": "h100", "nodes": 2}, {"device": "v100", "nodes": 2}]
    job = {"model.name": "gpt2-xl", "batch.global": 128, "batch.micro": 1, "precision": "fp16"}
    return reduce(keys, over, job | {"cluster.groups": groups, "network.link": "infiniband-hdr"})


@pytest.mark.parametrize(
    ("keys", "over"),
    [
        ({"pipeline": 4}, {"parallelism.balance": ["layers", "time"]}),
        ({"device_step.time": "0.1 s"}, {"batch.balance": ["even", "time"]}),
    ],
    ids=["stages", "micro-batches of a measured step"],
)
def test_scale_models_keep_an_uneven_split_and_what_it_gains(keys, over):
    result = reduce_mixed(keys, over)
    even, balanced = result.points
    assert not any(find_uneven_split(resolve_plan(even.reduced)))
    (shares,) = filter(None, find_uneven_split(resolve_plan(balanced.reduced)))
    assert min(shares[:2]) > max(shares[2:])
    gain = even.full_size_s / balanced.full_size_s
    assert gain > 1.5
    assert even.predicted_s / balanced.predicted_s == pytest.approx(gain, rel=0.05)
    assert with_runs(result).verdict == "confirmed"
    assert '{device = "v100", nodes = 2}' in flatten(result)


def test_slow_node_keeps_its_stage_and_its_slack():
    """With half the speed and a third of the layers, the second stage has time to spare."""
    keys = {"nodes": 4, "pipeline": 4, "stages": [15, 5, 14, 14]}
    (point,) = reduce(keys | {"stragglers": [{"nodes": [1], "slowdown": 2}]}).points
    kinds = list_node_kinds(point.reduced.cluster)
    stages = zip(kinds, point.reduced.parallelism.stages, strict=True)
    loads = [kind.slowdown * num_layers for kind, num_layers in stages]
    assert [15 * load / loads[0] for load in loads] == pytest.approx([15, 10, 14, 14], rel=0.02)


@pytest.mark.parametrize(
    ("job", "topologies", "least", "most"),
    [
        (GPT_ON_8_NODES | {"zero": 3, "algorithm": "fastest"}, ["full", "ring"], 3, 4),
        (GPT_ON_8_NODES | {"tensor": 8, "algorithm": "fastest"}, ["ring", "switch"], 1.7, 2),
        (MOE_ON_16_NODES, ["switch", "fat-tree"], 0.95, 1.05),
    ],
)
def test_topologies_keep_their_ratio_with_the_same_fitted_factors(job, topologies, least, most):
    result = reduce({}, {"network.topology": topologies}, job)
    first, second = result.points
    full = second.full_size_s / first.full_size_s
    assert least < full < most
    assert second.predicted_s / first.predicted_s == pytest.approx(full, rel=0.15)
    assert first.factors == second.factors
    assert with_runs(result).verdict == "confirmed"
    assert "algorithm" not in result.text()


def test_scale_models_get_slower_with_the_latency_between_sites():
    job = {"model.name": "llama3-8b", "model.sequence_length": 4096, "pipeline": 4}
    job |= {"batch.global": 128, "batch.micro": 1, "device": "h100", "nodes": 4, "gpus_per_node": 8}
    sites = SITES | {"sites.bandwidth": "400 Gbit/s"}
    result = reduce(sites, {"sites.latency": ["1 ms", "50 ms", "100 ms"]}, job)
    near, middle, far = result.points
    for point in result.points:
        assert point.predicted_s == pytest.approx(result.factors.time * point.full_size_s, rel=0.1)
    assert far.predicted_s > 1.15 * middle.predicted_s > 1.3 * near.predicted_s
    near_latency, far_latency = (p.reduced.cluster.sites.latency / p.stretch for p in (near, far))
    assert far_latency == pytest.approx(100 * near_latency, rel=0.01)
    assert "for the same share of the step" in flatten(result)


def test_latency_that_tcp_windows_amplify_is_kept_below_300_ms():
    keys = SITES | {"nodes": 16, "algorithm": "halving-doubling"}
    result = reduce(keys, {"sites.latency": ["1 ms", "100 ms"]})
    assert with_runs(result).verdict == "confirmed"
    assert result.points[1].full_size_s > 1.5 * result.points[0].full_size_s
    assert result.points[1].reduced.cluster.sites.latency < 0.32


def test_only_the_algorithm_of_the_gradients_is_fixed():
    ring = {"network.topology": "ring"}
    (point,) = reduce(ring, job=GPT_ON_8_NODES).points
    assert point.reduced.synchronization.algorithm == "ring"
    ring["algorithm"] = "fastest"
    (point,) = reduce(ring, job=GPT_ON_8_NODES).points
    assert point.reduced.synchronization.algorithm == "bidirectional-ring"
    (point,) = reduce(ring | {"zero": 3}, job=GPT_ON_8_NODES).points
    messages = rehearsal.simulate(point.reduced).messages[0]
    algorithms = {row.kind.algorithm for row in messages if row.kind.op != "all-reduce"}
    assert algorithms == {"bidirectional-ring"}


@pytest.mark.parametrize("seed", [2, 6, 14, 15, 24, 28, 34, 41])
def test_generated_pairs_keep_their_ratio(seed):
    outcome, description = score_pair(generate_pair(seed))
    assert outcome == "kept", description


def test_own_graph_that_a_star_replaces_is_not_checked():
    edges = [[node, (node + 1) % 12] for node in range(12)]
    over = {"network.topology": [{"name": "loop", "edges": edges}, "switch"]}
    result = with_runs(reduce({"nodes": 12, "batch.global": 24}, over))
    assert result.verdict == "not checked"
    assert "differ in cluster.network.topology, which is not emulated" in flatten(result)
    assert "network.topology loop → star: not emulated" in flatten(result)


def test_tie_in_a_key_that_the_scale_models_lack_is_not_checked():
    job = {
        "nodes": 2,
        "gpus_per_node": 2,
        "tensor": 2,
        "batch.global": 4,
        "model.name": "pythia-1b",
    }
    result = with_runs(reduce(job, {"sequence": [False, True]}))
    assert "differ in parallelism.sequence, which is not emulated" in flatten(result)


def test_points_keep_their_ratios_and_changes_are_listed_once():
    over = {"scheme": ["all-reduce", "local-sgd", "gossip"], "period": [16]}
    result = reduce({"nodes": 8, "batch.global": 64}, over)
    for point in result.points:
        assert point.predicted_s == pytest.approx(result.factors.time * point.full_size_s, rel=0.1)
    text = " ".join(result.text().split())
    assert text.count("period 16 → 4: in proportion to") == text.count("changed ") == 1


def test_point_that_is_far_faster_than_the_slowest_is_stretched():
    result = reduce({}, {"network.bandwidth": ["0.1 Gbit/s", "25 Gbit/s"]})
    slow, fast = result.points
    assert slow.stretch == 1
    assert 0.5 < fast.stretch * fast.predicted_s < 2.2
    assert fast.predicted_s == pytest.approx(result.factors.time * fast.full_size_s, rel=0.15)
    assert "changed the step" not in result.text()
    distorted = replace(fast, predicted_s=3 * fast.predicted_s)
    assert (
        "row 2: the reduction changed the step by over 2 times"
        in replace(result, points=(slow, distorted)).text()
    )


@pytest.fixture(scope="module")
def two_links():
    return reduce({}, {"network.link": ["ethernet-100", "ethernet-10"]})


@pytest.mark.parametrize(
    ("factors", "verdict"), [((1.3, 1.2), "confirmed"), ((1, 1.3), "contradicted")]
)
def test_verdict_compares_the_measured_ratio(two_links, factors, verdict):
    result = with_runs(two_links, *factors)
    first, *_, reason = (each for each in result.list_findings() if each.severity == "answer")
    fast, slow = result.points
    assert (first.kind, first.text) == ("verdict", f"the full-size comparison was {verdict}")
    assert (reason.kind, reason.rows) == ("reason", (0, 1))
    assert reason.figures == {
        "ratio": slow.full_size_s / fast.full_size_s,
        "measured_ratio": slow.measured_s / fast.measured_s,
    }
    assert result.to_json()["verdict"] == verdict
    assert result.to_json()["conclusion"] == f"{first.text}; {reason.text}"


@pytest.mark.parametrize(
    ("name", "share", "reason"),
    [
        ("predicted_s", 2, "the scale models do not keep the ratio"),
        ("predicted_s", 0.99, "the scale models do not keep the ratio"),
        ("predicted_s", 0.1, "the scale models do not keep the ratio"),
        ("unfitted_s", 1, "the scale models differ only by their fitted factors"),
        ("measured_s", 0, "a run did not finish"),
    ],
)
def test_verdict_says_why_a_pair_was_not_checked(two_links, name, share, reason):
    fast, slow = with_runs(two_links).points
    result = replace(two_links, points=(replace(fast, **{name: share * getattr(slow, name)}), slow))
    assert result.verdict == "not checked"
    assert f"reason {reason} (rows 1 < 2)" in flatten(result)
    assert result.reordered_pairs == [(0, 1)] * (name == "predicted_s" and share > 0.5)


def test_tie_is_a_comparison_and_a_single_point_is_none():
    result = reduce({"nodes": 2, "batch.global": 4}, {"network.latency": ["5 us", "6 us"]})
    tie = with_runs(result)
    assert tie.verdict == "confirmed"
    assert "row 2 takes 1.00 times as long as row 1 at full size, a tie" in flatten(tie)
    assert with_runs(result, 1, 1.3).verdict == "contradicted"
    single = with_runs(replace(result, points=result.points[:1]), 1.25)
    assert "error of the run: 20.0 %; ledgers equal reason a single point has none" in flatten(
        single
    )


def test_plans_are_named_by_their_titles():
    plan = Plan.from_mapping({}, JOB | {"nodes": 2, "batch.global": 4})
    result = reduce_comparison([("plan 1", plan.replace({"title": "Baseline"})), ("plan 2", plan)])
    assert [row["plan"] for row in result.rows] == ["Baseline", "plan 2"]


@pytest.mark.parametrize("seed", [9, 25, 41, 76, 85, 99, 280])
def test_generated_plans_reduce_to_plans_that_the_backend_accepts(seed):
    (point,) = reduce_comparison([("job", load(generate_plan(seed)[0]))]).points
    plan = plan_for_backend(point.reduced, TIMED_EXECUTION)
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

    def set_outcomes(*outcomes, is_ledger_equal=True, shortages=()):
        remaining = iter(outcomes)
        remaining_shortages = iter(shortages)

        def predict_and_run(*_):
            if isinstance(outcome := next(remaining), BaseException):
                raise outcome
            measured = SimpleNamespace(
                step_time_s=outcome, core_shortage=next(remaining_shortages, None)
            )
            return SimpleNamespace(measured=measured, is_comm_as_predicted=is_ledger_equal)

        monkeypatch.setattr(emulated_comparison, "predict_and_run", predict_and_run)

    monkeypatch.setattr(emulated_comparison, "_MAX_STRETCHED_SHARE", 0.0)  # keeps the outcomes
    monkeypatch.setattr(emulated_comparison, "require_torch", lambda: None)
    return set_outcomes


@pytest.mark.parametrize(
    ("outcomes", "code"),
    [
        ((2.0, 1.2, 1.1), 0),
        ((2.0, 1.1, 1.2), 0),  # the last two are predicted 5 % apart
        ((1.15, 1.2, 1.1), 4),
        ((2.0, ExecutionError("rank 1 died"), 1.1), 1),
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


@pytest.mark.parametrize("keys", [{}, {"portions": 2}])
def test_sandblaster_is_timed_by_its_batches_and_not_by_its_workers(plan_file, substitute, keys):
    substitute(2.0)  # a run without the rates of its workers
    plan = Plan.load(plan_file).replace({"scheme": "sandblaster", **keys})
    (row,) = rehearsal.validate(plan, shrink=True, network="emulated").details.rows
    assert row["measured_s"] == 2.0


def test_a_reversed_pair_on_a_busy_machine_is_not_checked(capsys, plan_file, substitute):
    substitute(1.15, 1.2, 1.1, shortages=[None, CoreSupply(needed=1.5, usable=2, load=1.2)])
    assert run_validate([plan_file, *FLAGS, *SWEEP, "--json"]) == 0
    document = json.loads(capsys.readouterr().out)
    assert [point["got_cores"] for point in document["points"]] == [True, False, True]
    assert sorted(map(sorted, document["unchecked_pairs"])) == [[0, 1], [1, 2]]
    (warning,) = (each for each in document["findings"] if "busy" in each["text"])
    assert (warning["rows"], warning["figures"]["load"]) == ([1], 1.2)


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
    axes = result.plot().axes[0]
    assert [bar.get_width() for bar in axes.containers[0]] == [1.0, 2.0]
    labels = [label.get_text() for label in axes.get_yticklabels()]
    assert labels == ["link = ethernet-25", "link = ethernet-10"]


def test_plot_over_nodes_has_curves_and_says_that_the_network_is_emulated(plan_file, substitute):
    substitute(1.0, 2.0)
    over = {("nodes", "global"): [(2, 4), (4, 8)]}
    result = rehearsal.validate(plan_file, shrink=True, network="emulated", over=over)
    figure = result.plot()
    predicted, measured = figure.axes[0].lines
    assert list(predicted.get_ydata()) == [row["predicted_s"] for row in result.rows]
    assert list(measured.get_ydata()) == [1.0, 2.0]
    assert "emulated network" in " ".join(figure.get_suptitle().split())


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--shrink", *SWEEP], "requires --network emulated"),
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
    with pytest.raises(PlanError, match="with shrink requires an emulated network"):
        rehearsal.validate(plan_file, shrink=True, over={"nodes": [2]})


@pytest.mark.usefixtures("substitute")
def test_machine_without_namespaces_is_told_what_it_needs(capsys, monkeypatch, plan_file):
    support = capabilities.EmulationSupport("command 'tc' not found; install iproute2")
    monkeypatch.setattr(capabilities, "probe_support", lambda: support)
    assert run_validate([plan_file, *FLAGS]) == 5
    assert "install iproute2" in capsys.readouterr().err
