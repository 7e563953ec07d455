"""A sweep over a numeric key concludes with a threshold, which single predictions bear out."""

import json
import pickle

import pytest

from rehearsal import Plan, PlanError, load_example, scale, simulate
from rehearsal.simulator.analyses.scaling.thresholds import sweeps
from rehearsal.simulator.prediction.sweeping import point_evaluation
from tests.oracles.sweep_claims import read_table
from tests.oracles.threshold_laws import check_seed
from tests.simulator.output.label_overlap import find_overlaps
from tests.simulator.reports import unwrap

GBIT = 1e9 / 8
NODE = {"device": "h100", "nodes": 8, "gpus_per_node": 8}
FSDP = Plan(
    model={"name": "llama3-8b", "sequence_length": 8192},
    batch={"global": 128},
    library="torchtitan",
    cluster=NODE | {"network": {"link": "roce-400", "nics_per_node": 1}},
)
SMALL = Plan(
    model="gpt2",
    batch={"global": 240, "micro": 1},
    library="ddp",
    cluster={"device": "a100", "nodes": 4, "network": {"link": "roce-100", "nics_per_node": 1}},
)
FULL_FINE_TUNING = {"library": "hf-fsdp", "device": "a100", "gpus_per_node": 8}
RATES = {"network.bandwidth": "25 Gbit/s..800 Gbit/s"}
SLOW_RATES = {"network.bandwidth": "0.5 Gbit/s..64 Gbit/s"}


@pytest.fixture(scope="module")
def bandwidths():
    return scale(FSDP, RATES, within={"efficiency": "90%"})


def test_efficiency_of_one_size_is_that_of_weak_scaling_from_one_node(bandwidths):
    weak = scale(FSDP, {"nodes": [1, 8], **RATES}, weak=True)
    expected = [weak.relative(point)[1] for point in weak.points if point.devices == 64]
    assert [row["efficiency"] for row in bandwidths.rows] == pytest.approx(expected)
    assert expected[::3] == pytest.approx([0.10, 0.68], abs=0.02)
    assert "relative to one node" in bandwidths.title


@pytest.mark.parametrize(
    "changes",
    [
        {"pipeline": 2, "library": "megatron-lm"},
        {"sites": {"count": 2, "bandwidth": "10 Gbit/s", "latency": "1 ms"}},
        {"scheme": "local-sgd", "period": 4},
        {"network.topology": "ring"},
        {"cluster.stragglers": [{"nodes": [3], "slowdown": 1.5}]},
    ],
)
def test_every_kind_of_cluster_has_an_efficiency(changes):
    sweep = scale(SMALL.replace(changes), {"network.bandwidth": ["0.1 Gbit/s", "10 Gbit/s"]})
    slow, fast = (sweep.relative(point)[1] for point in sweep.points)
    assert 0 < slow < fast < 1.02


def test_an_invalid_size_does_not_make_the_slowest_link_the_baseline():
    sweep = scale(SMALL, {"nodes": [4, 7], "network.bandwidth": ["0.1 Gbit/s", "10 Gbit/s"]})
    slow, fast = (row["efficiency"] for row in sweep.rows if row["status"] == "completed")
    assert slow < fast < 1


def test_limit_gives_the_least_bandwidth(bandwidths):
    (found,) = bandwidths.thresholds
    assert (found.kind, found.key, found.at) == ("limit", "cluster.network.bandwidth", {})
    assert 400 * GBIT < found.value < 450 * GBIT
    assert found.low < found.value
    assert found.high is None
    stated = bandwidths.findings[0]
    assert stated.text.startswith(f"90 % efficiency needs at least {found.setting} per NIC;")
    assert (stated.kind, stated.key) == ("threshold", found.key)
    assert (stated.figures["value"], stated.figures["low"]) == (found.value, found.low)
    assert stated.apply().cluster.network.bandwidth == found.value
    assert "none is safe: even 800 Gbit/s may give" in bandwidths.answer


def test_threshold_is_in_json_and_pickles_but_adds_no_point(bandwidths):
    data = json.loads(json.dumps(bandwidths.to_json()))
    (found,) = pickle.loads(pickle.dumps(bandwidths)).thresholds
    assert data["thresholds"] == [found.to_json()]
    assert len(data["points"]) == len(bandwidths.rows) == 6


def test_plot_marks_the_threshold_and_the_limit(bandwidths):
    figure = bandwidths.plot()
    lines = figure.axes[0].lines
    assert [bandwidths.thresholds[0].value] * 2 in ([*line.get_xdata()] for line in lines)
    assert [90, 90] in ([round(y) for y in line.get_ydata()] for line in lines)
    assert find_overlaps(figure) == []


def test_no_threshold_is_an_answer():
    missed = scale(FSDP, RATES, within={"efficiency": 0.99})
    assert missed.thresholds == ()
    best = f"{missed.rows[-1]['efficiency']:.0%}"
    assert f"best: the closest is 800 Gbit/s per NIC: efficiency {best}" in missed.answer
    assert "is met at 25 Gbit/s to 800" in scale(FSDP, RATES, within={"step": "1 min"}).answer


def test_span_that_meets_a_limit_has_only_valid_values():
    sweep = scale(SMALL, {"nodes": "2..64"}, within={"step": "1 h"})
    assert sweep.findings[0].text.endswith("is met at 2 to 16 nodes")


def test_budget_buys_tokens_and_its_range_follows_the_interval(simulate):
    arguments = "--set run.price=2.50 --over run.tokens=1e9..1e12 --within cost=50000 --json"
    _, output, _ = simulate("scale", "plans/llama3-70b-64gpu.toml", *arguments.split())
    data = json.loads(output)
    (found,), last = data["thresholds"], data["points"][-1]
    for end, cost in (("value", "cost_usd"), ("low", "cost_high_usd"), ("high", "cost_low_usd")):
        assert found[end] == pytest.approx(1e12 * 50_000 / last[cost], rel=0.05)


def test_deadline_and_budget_leave_a_span_of_valid_sizes():
    plan = SMALL.replace(tokens=1e10, link="ethernet-10")
    days, cost = (
        simulate(plan.replace(nodes=5)).duration_s,
        simulate(plan.replace(nodes=12)).cost_usd,
    )
    sweep = scale(plan, {"nodes": "2..16"}, within={"days": f"{days + 1} s", "cost": cost})
    assert [(each.value, each.is_minimum) for each in sweep.thresholds] == [(5, True), (12, False)]


def test_longest_context_names_the_flag_that_extends_it():
    plan = Plan(model="llama3-8b", batch={"global": 8}, library="hf-fsdp", device="a100")
    plan = plan.replace(gpus_per_node=8, context=8, recompute="full")
    sweep = scale(plan, {"sequence_length": "8192..2097152"})
    plain, extended = sweep.thresholds
    assert extended.value > max(400_000, plain.value)
    for each in sweep.thresholds:
        lengths = (each.value, 16 * round(1.02 * each.value / 16))
        results = (simulate(plan.replace(each.changes, sequence_length=n)) for n in lengths)
        assert [result.fits for result in results] == ["yes", "close"]
    assert f"up to {plain.value:,} tokens" in sweep.answer
    assert all(key in sweep.answer for key in extended.changes)


def test_longest_context_says_that_it_needs_checkpointing():
    plan = Plan(model="qwen3-14b", batch={"global": 8, "micro": 1}, **FULL_FINE_TUNING)
    sweep = scale(plan, {"sequence_length": "1024..131072"})
    found = sweep.thresholds[0]
    assert found.changes == {"parallelism.recompute": "full"}
    assert found.high > 1.03 * found.value  # not that of the plan without checkpointing
    assert "with full activation checkpointing\n" in sweep.answer
    assert sweep.title.startswith("qwen3-14b on 8 A100: peak memory")


def test_a_gap_of_invalid_values_beyond_a_threshold_is_named():
    plan = SMALL.replace(global_=256)
    limit = simulate(plan.replace(nodes=4)).step_time_s * 0.9
    sweep = scale(plan, {"nodes": "2..16"}, within={"step": limit})
    assert sweep.thresholds[0].value == 8
    assert "7 nodes would be invalid, and only valid values were tried" in sweep.text()
    assert "were tried batch.global" in unwrap(sweep.text())


def test_sweep_rules_out_a_layout_that_the_library_cannot_launch():
    sweep = scale(SMALL.replace(library="hf-ddp"), {"pipeline": [1, 2]})
    assert (
        "PP 2: parallelism.pipeline: hf-ddp does not support pipeline parallelism" in sweep.text()
    )
    verdicts = [(row["status"], row["fits"]) for row in sweep.rows]
    assert verdicts == [("completed", "yes"), ("cannot_launch", "no")]


def test_sweep_remarks_on_a_layout_that_needs_code_of_the_users_own():
    sweep = scale(SMALL, {"pipeline": [1, 2]})
    assert "PP 2: ddp has no option for pipeline parallelism" in sweep.text()
    assert all(point.is_feasible for point in sweep.points)


def test_best_point_is_qualified_if_a_better_one_does_not_fit():
    sweep = scale(FSDP.replace(library=None, micro=1), {"zero": [1, 3]}, show="traffic")
    assert [point.status for point in sweep.points] == ["out_of_memory", "completed"]
    assert sweep.answer.startswith("best: of those that fit")


def test_more_bandwidth_stops_paying():
    plan = Plan(
        model={"name": "llama2-70b", "sequence_length": 2048},
        batch={"global": 256, "micro": 4},
        parallelism={"zero": 3, "recompute": "full"},
        library="deepspeed",
        cluster=NODE | {"device": "a100", "network": {"link": "roce-100", "nics_per_node": 1}},
    )
    (knee,) = scale(plan, {"network.bandwidth": "100 Gbit/s..1600 Gbit/s"}).thresholds

    def gain(rate):
        rates = (plan.replace({"network.bandwidth": f"{each} B/s"}) for each in (rate, 2 * rate))
        before, after = (simulate(each).step_time_s for each in rates)
        return before / after

    assert knee.kind == "knee"
    assert gain(knee.value) < 1.1 < gain(knee.value / 1.02)


def test_crossing_names_where_the_other_layout_wins():
    plan = SMALL.replace(library="megatron-lm", nodes=2, global_=32)
    sweep = scale(plan, {"pipeline": [1, 2], **SLOW_RATES})
    (found,) = sweep.thresholds
    assert (found.kind, found.at) == ("crossing", {"parallelism.pipeline": 1})

    def lead(rate):
        at_rate = plan.replace({found.key: f"{rate} B/s"})
        rival, winner = (simulate(at_rate.replace(each)) for each in (found.rival, found.at))
        return rival.step_time_s - winner.step_time_s

    assert lead(found.value / 1.02) < 0 < lead(found.value)
    assert f"lower with PP 1 than with PP 2 from {found.setting}" in sweep.answer


def test_plans_and_collectives_cross_too():
    plans = [SMALL.replace(library="megatron-lm", nodes=2, global_=32, pipeline=n) for n in (1, 2)]
    study = scale(
        [plan.replace(title=name) for plan, name in zip(plans, "AB", strict=True)], SLOW_RATES
    )
    assert [(each.at, each.rival) for each in study.thresholds] == [({"plan": "A"}, {"plan": "B"})]
    benchmark = load_example("all-reduce-8-a100").replace(nodes=8)
    (found,) = scale(
        benchmark, {"algorithm": ["ring", "double-binary-tree"], "size": "1 KiB..1 GiB"}
    ).thresholds
    assert found.at == {"collective.algorithm": "ring"}


def test_plain_tree_is_not_taken_for_nccls_and_hides_no_other_warning():
    cluster = {"device": "rtx-4090", "gpus_per_node": 4}
    plan = {"collective": {"pattern": "all-reduce", "size": "64 MiB"}, "cluster": cluster}
    sweep = scale(plan, {"algorithm": ["ring", "tree"]})
    ring, tree = sweep.points
    assert "double-binary-tree" in tree.warnings[0]
    assert tree.warnings[1:] == ring.warnings
    assert "PCIe bandwidth (time x" in " ".join(sweep.text().split())


def test_more_than_two_curves_get_a_column():
    over = {"device": ["v100", "a100", "h100"], "nodes": "1..16"}
    sweep = scale(SMALL.replace(precision="fp16"), over, within={"step": 1})
    headings, rows = read_table(sweep)
    assert headings[-1] == "within the limits"
    assert [row[-1] for row in rows] == [f"from {each.value}" for each in sweep.thresholds]
    details = " ".join(sweep.text(explain=True).split())  # whose rows are points
    assert (
        f"V100: within the limits {rows[0][-1]} A100; H100: within the limits {rows[1][-1]}"
        in details
    )


def test_limits_without_a_numeric_key_name_the_rows():
    sweep = scale(SMALL, {"link": ["ethernet-1", "roce-100"]}, within={"efficiency": "80%"})
    verdict, best, *_ = sweep.findings
    assert verdict.text.endswith("is met only with roce-100, but within the prediction's error")
    assert verdict.rows == best.rows == (1,)


def test_ratio_that_varies_is_given_at_both_ends():
    plan = Plan(
        model={"name": "llama3.2-1b", "sequence_length": 2048},
        batch={"global": 2048, "micro": 2},  # which leaves room for NCCL's buffers on long links
        library="ddp",
        cluster=NODE | {"sites": {"count": 8, "bandwidth": "100 Gbit/s", "latency": "1 ms"}},
    )
    over = {"scheme": ["all-reduce", "diloco"], "period": [50], "sites.latency": "0.1 ms,100 ms"}
    sweep = scale(plan, over)
    times = [point.measures.step_time_s for point in sweep.points]
    leads = {
        each.rows: each.figures["ratio"] for each in sweep.findings if each.kind == "runner-up"
    }
    assert leads == pytest.approx({(2, 0): times[0] / times[2], (3, 1): times[1] / times[3]})


@pytest.mark.parametrize(
    ("within", "message"),
    [
        ({"days": 30}, "needs the length of the run"),
        ({"efficiency": 90}, "90%, up to 100%"),
        ({"step": "fast"}, "write a positive value"),
        ({"speed": 1}, "allowed: days, cost, money, energy, step, throughput, efficiency"),
        ("days=30", "must be a dict"),
    ],
)
def test_bad_limit_is_refused(within, message):
    with pytest.raises(PlanError, match=message):
        scale(SMALL, {"nodes": [1, 2]}, within=within)


def test_ctrl_c_while_refining_keeps_the_points(monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    monkeypatch.setattr(sweeps, "find_thresholds", interrupt)
    sweep = scale(SMALL, SLOW_RATES, within={"step": 5})
    assert sweep.is_interrupted
    assert len(sweep.points) == 8
    assert "0.5 Gbit/s" in sweep.text()


@pytest.mark.parametrize("within", [{"step": 3}, {}])
def test_threshold_costs_at_most_twelve_predictions(monkeypatch, within):
    calls, predict = [], point_evaluation.predict_metrics
    monkeypatch.setattr(
        point_evaluation,
        "predict_metrics",
        lambda *args, **options: calls.append(1) or predict(*args, **options),
    )
    sweep = scale(SMALL, SLOW_RATES, within=within, fresh=True)
    assert len(sweep.thresholds) == 1
    assert 0 < len(calls) - len(sweep.points) <= 12


def test_batches_that_allow_only_small_micro_batches_do_not_end_the_search():
    result, violations = check_seed(71057)

    # On 16 GPUs, 2,032 samples allow only micro-batches of 1, and take three times the limit.
    assert result.thresholds[-1].value == 31 * 6 * 16
    assert violations == []


def test_knee_at_a_jump_of_the_curve_is_found_to_two_percent():
    result, violations = check_seed(71126)

    assert [threshold.kind for threshold in result.thresholds] == ["knee"]
    assert violations == []


@pytest.mark.parametrize("first_seed", range(0, 100, 10))
def test_generated_questions_obey_the_laws(first_seed):
    outcomes = [check_seed(seed, layers=4) for seed in range(first_seed, first_seed + 10)]
    assert [violation for _, violations in outcomes for violation in violations] == []
    assert sum(len(result.thresholds) for result, _ in outcomes) >= len(outcomes) / 2
