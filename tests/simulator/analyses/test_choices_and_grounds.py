"""A conclusion says what to choose, and what that rests on."""

import pickle
import re

import pytest

from rehearsal import Plan, PlanError, calibrate, compare, scale, search, simulate
from rehearsal.simulator.analyses import table_assumptions
from rehearsal.simulator.prediction.sweeping import point_ranges
from tests.calibration.from_training.calibration_helpers import exit_code
from tests.findings import select

GBIT = 1e9 / 8
FSDP = {"zero": 3, "recompute": "full", "micro": 1, "gpus_per_node": 8}
LLAMA = Plan(
    model="llama3.1-70b", global_=128, library="torchtitan", device="h100", nodes=8, **FSDP
)
RATES = {"network.bandwidth": "25..400 Gbit/s"}
SMALL = Plan(
    model="gpt2",
    global_=32,
    micro=4,
    zero=0,
    device="a100",
    nodes=8,
    gpus_per_node=1,
    link="roce-100",
)
ONE_SERVER = SMALL.replace(scheme="asynchronous", servers=1, link="ethernet-1")
LAYOUT = ["tensor", "pipeline", "context", "zero", "recompute"]
ALL_REDUCE = {
    "collective": {"pattern": "all-reduce", "size": "1 GiB"},
    "cluster": {
        "device": "h100",
        "nodes": 2,
        "gpus_per_node": 8,
        "network": {"link": "ethernet-200"},
    },
}


def flatten(result):
    return " ".join(result.text().split())


def test_share_of_the_best_has_a_safe_end_and_the_same_value_has_none():
    plan = LLAMA.replace(nics_per_node=8)
    sweep = scale(plan, RATES, within={"throughput": "90%"})
    assert re.search(r"needs at least 84 Gbit/s per NIC; 2\d0 Gbit/s is safe\n", sweep.answer)
    (share,) = sweep.thresholds
    assert (share.low, share.high) == pytest.approx((47 * GBIT, 250 * GBIT), rel=0.05)
    absolute = scale(plan, RATES, within={"throughput": 0.9 * sweep.rows[-1]["tokens_per_s"]})
    assert absolute.thresholds[0].value == share.value
    assert "none is safe: even 400 Gbit/s may give" in absolute.answer
    assert "is too little" in absolute.answer


def test_each_curve_has_its_own_best():
    over = {"device": ["a100", "h100"], "network.bandwidth": "25..1600 Gbit/s"}
    sweep = scale(SMALL, over, within={"throughput": "80 %"})
    assert len(sweep.thresholds) == 2
    limits = {line.get_ydata()[0] for line in sweep.plot().axes[0].lines if len(line.get_ydata())}
    for each in sweep.thresholds:
        plan = SMALL.replace(each.at)
        best, least = (
            simulate(plan.replace({each.key: rate})).tokens_per_s
            for rate in ("1600 Gbit/s", each.setting)
        )
        assert 0.8 <= least / best < 0.82
        assert pytest.approx(0.8 * best) in [*limits]


def test_share_of_a_curve_that_still_rises_says_so():
    sweep = scale(SMALL, {"network.bandwidth": "1..4 Gbit/s"}, within={"throughput": "90%"})
    assert "warning the throughput still rises at 4 Gbit/s per NIC" in flatten(sweep)


def test_share_selects_among_names():
    sweep = scale(SMALL, {"link": ["roce-10", "roce-400"]}, within={"throughput": "90%"})
    assert sweep.findings[0].text == "90 % of the best throughput is met only with roce-400"


def test_search_takes_a_share_of_its_fastest_row():
    options = {"over": RATES, "within": {"throughput": "60%"}}
    found = search(SMALL, keep=[*LAYOUT, "micro"], **options)
    assert found.answer.splitlines()[0] == scale(SMALL, **options).answer.splitlines()[0]
    assert pickle.loads(pickle.dumps(found)).answer == found.answer


@pytest.mark.parametrize("ask", [scale, search])
@pytest.mark.parametrize(
    ("name", "value"),
    [*((name, "90%") for name in ("cost", "days", "step", "energy")), ("throughput", "101%")],
)
def test_percentage_without_a_meaning_is_refused(ask, name, value):
    with pytest.raises(PlanError, match=f"within.{name}: cannot be"):
        ask(SMALL.replace({"run.tokens": 1e9}), over=RATES, within={name: value})


def test_lead_with_equal_gpus_and_scheme_is_probable():
    plan = SMALL.replace({"model.layers": 6}, nodes=1, micro=16)
    over = {"recompute": ["full", "none"]}
    sweep = scale(plan, over)
    assert sweep.rows[1]["speedup_low"] < 1 < sweep.rows[1]["speedup"]
    assert "runner-up: no activation checkpointing is probably faster" in sweep.answer
    assert "probably slower" in flatten(compare(plan, overrides={"recompute": "full"}))
    assert "no activation checkpointing is probably faster" in search(plan, over=over).answer
    assert "the winner is probably faster" in search(plan.replace(recompute="full")).answer
    assert "probably" not in scale(plan, {"micro": [16, 32]}).answer  # a lead of under 5 %


def test_comparison_with_servers_asks_for_runs_on_two_nodes_until_it_has_them(tmp_path):
    over = {"scheme": ["all-reduce", "parameter-server"]}
    plan = SMALL.replace(global_=8 * SMALL.batch.global_)
    other = plan.replace(scheme="parameter-server")
    for result in scale(plan, over), search(plan, over=over, keep=LAYOUT), compare(plan, other):
        assert "time each on two nodes" in flatten(result)
        assert "probably" not in flatten(result)

    two_nodes = {"nodes": 2, "global": 2 * plan.batch.global_ // plan.cluster.nodes}
    runs = [each.replace(two_nodes) for each in (plan, other)]
    path = calibrate([(run, simulate(run).step_time_s) for run in runs]).save(tmp_path / "a.toml")
    text = flatten(scale(plan.replace(profile=str(path)), over))
    assert "time each on two nodes" not in text
    assert "all-reduce is probably faster" in text


def test_small_lead_between_other_schemes_is_a_coin_toss():
    plan = SMALL.replace(global_=64 * SMALL.batch.global_)
    result = compare(plan, plan.replace(scheme="local-sgd", period=2))
    assert "coin toss, so time both on your nodes: simulate validate" in flatten(result)


def test_curves_that_do_not_cross_are_compared_at_both_ends():
    plan = Plan(
        model={"name": "llama3.2-1b", "sequence_length": 2048},
        batch={"global": 64},
        library="ddp",
        cluster={"device": "l40s", "nodes": 16, "network": {"link": "ethernet-100"}},
    )
    sweep = scale(plan, {"compression": "fp16,power-sgd", "network.bandwidth": "1..100 Gbit/s"})
    assert sweep.answer.startswith("best: power-sgd compression is fastest at every bandwidth")
    leads = [each.figures["ratio"] for each in select(sweep, "runner-up")]
    assert leads == pytest.approx([33.1, 1.95], rel=1e-2)
    assert not select(sweep, "threshold")


def test_curves_that_tie_share_one_knee():
    over = {"network.topology": "switch,star", "network.bandwidth": "25..1600 Gbit/s"}
    answer = scale(SMALL.replace(algorithm="ring"), over).answer
    assert answer.startswith(
        "verdict: the curves are within 5 % of each other\nthreshold: doubling stops"
    )


def test_open_crossing_names_the_leader_at_both_ends():
    plan = LLAMA.replace(model="llama3-8b", sequence_length=4096, micro=2, nics_per_node=1)
    over = {"shard": [8, 64], "network.bandwidth": "25..800 Gbit/s"}
    answer = scale(plan.replace(recompute=None), over).answer
    assert "runner-up: at 25 Gbit/s, a shard group of 8 is probably faster" in answer
    assert "runner-up: at 800 Gbit/s, either will do, within 5 %" in answer


def test_sweep_fits_up_to_the_last_length_whose_report_says_fits():
    plan = Plan(model="qwen2.5-32b", global_=16, library="hf-fsdp", device="h200", nodes=2, **FSDP)
    thresholds = scale(plan, {"sequence_length": "8192..262144"}).thresholds
    assert thresholds[0].value == pytest.approx(30_000, rel=0.02)
    for each in thresholds:
        lengths = each.value, round(1.02 * each.value)
        verdicts = [simulate(plan.replace(each.changes, sequence_length=n)).fits for n in lengths]
        assert verdicts == ["yes", "close"]


def test_sweep_of_bandwidth_keeps_the_nics_and_says_so():
    sweep = scale(LLAMA, RATES, within={"efficiency": "70%"})
    assert "needs at least 45 Gbit/s per NIC at 8 NICs per node" in sweep.answer
    assert sweep.thresholds[0].changes == {"cluster.network.nics_per_node": 8}
    assert all("nics_per_node = 8" in str(point.plan) for point in sweep.points)
    assert {row["cluster.network.nics_per_node"] for row in sweep.rows} == {8}


def test_kept_nics_are_those_of_each_curve_in_every_kind_of_sweep():
    over = {"link": "ethernet-100,infiniband-hdr", "network.bandwidth": "50 Gbit/s,100 Gbit/s"}
    plan = SMALL.replace(nodes=2, gpus_per_node=8, global_=64)
    sweeps = scale(plan, over), scale(ALL_REDUCE, over)
    clusters = search(plan, over=over, keep=LAYOUT)
    for result in (*sweeps, clusters):
        assert [row["cluster.network.nics_per_node"] for row in result.rows] == [1, 1, 8, 8]
    for sweep in sweeps:
        assert "keep 1 NIC per node with ethernet-100; 8 NICs per node with infini" in flatten(
            sweep
        )
    assert "keep 1 or 8 NICs per node" in flatten(clusters)


def test_every_answer_that_the_tcp_limit_decides_names_it():
    over = {"link": ["ethernet-10", "ethernet-50", "ethernet-400"]}
    # The interval of a single step already reaches the time without the limit.
    assert "a TCP limit of" in simulate(SMALL.replace(link="ethernet-200")).text(explain=True)
    results = [simulate(ALL_REDUCE)]
    results += [scale(ALL_REDUCE, over), scale(SMALL, over), search(SMALL, over=over, keep=LAYOUT)]
    for result in results:
        assert "a TCP limit of 3.20 GB/s per node" in flatten(result)
    assert results[0].to_json()["interval_s"][0] < 0.0704  # as measured on such nodes
    assert "TCP limit" not in scale(SMALL, {"link": ["ethernet-1", "ethernet-10"]}).text()
    assert "TCP" not in scale(SMALL.replace(bus_bandwidth="1 GB/s"), over).text()


def test_default_of_a_library_with_a_large_effect_is_on_the_first_screen():
    plan = Plan(
        model={"name": "llama3.2-3b", "sequence_length": 1024},
        batch={"global": 8, "micro": 1},
        training={"library": "ddp", "precision": "fp16"},
        cluster={"device": "a40", "nodes": 2, "gpus_per_node": 4, "network": {"link": "roce-50"}},
    )
    assert 'with training.gradient_precision = "bf16": time -43%' in simulate(plan).text(
        explain=True
    )
    plan = SMALL.replace(library="ddp", link="roce-10")
    for result in scale(plan, {"nodes": [4, 8]}), search(plan):
        assert 'gradient_precision = "fp32"' in flatten(result)
        assert "with training.gradient_precision = &quot;bf16&quot;: time" in result._repr_html_()
        assert result.to_json()["assumptions"][0]["key"] == "training.gradient_precision"


def test_alternatives_are_predicted_once_on_one_row(monkeypatch):
    rank, nodes = table_assumptions.rank_assumptions, []

    def record(result, assumptions):
        nodes.append(result.plan.cluster.nodes)
        return rank(result, assumptions)

    monkeypatch.setattr(table_assumptions, "rank_assumptions", record)
    sweep = scale(SMALL, {"nodes": [2, 4, 8]})
    assert sweep.text() == sweep.text()
    assert nodes == [2]


def test_worker_that_takes_most_steps_is_no_win():
    over = {"scheme": ["parameter-server", "asynchronous"]}
    sweep = scale(ONE_SERVER, over)
    found = search(ONE_SERVER.replace(workers=8), over=over, keep=[*LAYOUT, "micro"])
    comparison = compare(ONE_SERVER, overrides={"scheme": "parameter-server"})
    for result in simulate(ONE_SERVER), sweep, found, comparison:
        assert "1 of 8 workers takes 96 % of the steps" in flatten(result)
        assert "no win" in flatten(result)
    assert "best: of those with balanced workers, parameter-server" in sweep.answer
    assert found.best.synchronization.scheme == "parameter-server"
    assert sweep.rows[1]["fast_workers_step_share"] == pytest.approx(0.96, abs=0.01)
    assert "no win" not in simulate(ONE_SERVER.replace(dedicated_servers=True)).text()


def test_start_that_decides_the_time_gives_both():
    plan = Plan(
        model="resnet50",
        batch={"global": 28, "micro": 1},
        zero=0,
        precision="fp16",
        synchronization={"scheme": "asynchronous", "workers": 7},
        cluster={"device": "a100", "nodes": 7, "gpus_per_node": 4},
        network={"link": "roce-10", "bandwidth": "1 Gbit/s", "topology": "star"},
    )
    sweep = scale(plan, {"scheme": ["all-reduce", "asynchronous"]})
    time = sweep.rows[1]["random_start_step_time_s"]
    assert time == pytest.approx(1.07, rel=0.07)
    assert f"790 ms in lockstep, but {time:.2f} s from random starts" in flatten(sweep)
    assert f"{time:.2f} s from random starts" in simulate(plan).text()


@pytest.mark.parametrize("command", ["scale", "search"])
def test_ctrl_c_during_the_ranges_prints_the_table(command, tmp_path, monkeypatch, capsys):
    def interrupt(_):
        raise KeyboardInterrupt

    # A sweep has its points' uncertainties by then, but not the other draws of a random graph.
    changes = {"topology": "random", "degree": 3, "nodes": 8} if command == "scale" else {}
    SMALL.replace(changes, link="ethernet-100", library="ddp").save(path := tmp_path / "plan.toml")
    monkeypatch.setattr(point_ranges, "_run_task", interrupt)
    assert exit_code([command, str(path), "--over", "nodes=8,16", "--fresh"]) == 130
    _, table, findings, *_ = capsys.readouterr().out.split("\n\n")
    assert "ranges were interrupted" in findings
    assert len(table.splitlines()) == 3
    assert "…" not in table


def test_results_can_be_read_from_another_folder(tmp_path, monkeypatch):
    (tmp_path / "site.toml").write_text('format = 6\nbase = "a100"\nbasis = "a test"\n')
    monkeypatch.chdir(tmp_path)
    plan, over = SMALL.replace(profile="site.toml", library="ddp"), {"nodes": [1, 2]}

    def ask():
        sweeps = scale(plan, over), scale(SMALL, {"profile": ["site.toml"], **over})
        return [*sweeps, simulate(plan), search(plan), compare(plan, overrides={"nodes": 4})]

    expected = [result.text() for result in ask()]
    results = ask()
    monkeypatch.chdir(tmp_path.parent)
    assert [result.text() for result in results] == expected
    assert len(results[0].rows) == len(results[1].rows) == 2
