"""One sweep shows how each kind of parallelism scales, and its screen explains its table."""

import re

import pytest

from rehearsal import Plan, PlanError, compare, load_example, scale, search, simulate
from rehearsal.simulator.analyses.exploring.figures import _describe_job
from rehearsal.simulator.cli import main
from tests.oracles.sweep_claims import check_explanations, read_table
from tests.simulator.output.label_overlap import find_overlaps
from tests.simulator.reports import unwrap

EXAMPLE = load_example("llama3.2-1b-parallelism")
KINDS = ["data", "fsdp", "tensor", "pipeline", "context"]
SMALL = Plan(model="gpt2", vocabulary=50304, global_=32, micro=2, device="a100", gpus_per_node=4)
SLOW_NODES = Plan(
    model="llama3.2-1b", sequence_length=4096, global_=256, device="h100", link="ethernet-25"
)
PORTS = Plan(
    model="pythia-1.4b", sequence_length=2048, global_=128, gpu="a100", nodes=16, link="ethernet-10"
)


@pytest.fixture(scope="module")
def kinds():
    return scale(EXAMPLE, {"gpus": "1..64", "parallelism": KINDS})


def list_efficiencies(sweep):
    return [row["efficiency"] for row in sweep.rows]


def test_variants_with_all_give_a_curve_for_each_kind():
    plan = Plan(model="llama3.2-1b", global_=256, device="h100", gpus_per_node=8)
    variants = {"DDP": {"zero": 0}, "FSDP": {"zero": 3}}
    variants |= {name: {name: "all", "zero": 0} for name in KINDS[2:]}
    sweep = scale(plan, {"gpus": [1, 2, 4, 8, 16]}, variants=variants, show="efficiency")
    named = scale(plan, {"parallelism": KINDS, "gpus": [1, 16]})

    assert {row["status"] for row in sweep.rows} == {"completed"}
    expected = pytest.approx([0.95, 0.93, 0.41, 0.20, 0.36], abs=0.02)
    assert list_efficiencies(sweep)[4::5] == list_efficiencies(named)[1::2] == expected


def test_conclusion_names_the_fastest_kinds_and_what_limits_each(kinds):
    best = [finding for finding in kinds.findings if finding.kind == "best"]
    headings, rows = read_table(kinds)

    assert [finding.text for finding in best] == [
        "data parallelism on 2 to 4 GPUs",
        "data parallelism and FSDP tie on 8 to 16 GPUs",
        "FSDP on 32 to 64 GPUs",
    ]
    assert simulate(best[-1].apply()).step_time_s == kinds.rows[best[-1].rows[-1]]["step_time_s"]
    assert headings[-2:] == ["efficiency", "limited by"]
    assert [row[-2:] for row in rows[2:4]] == [["22%", "TP comm"], ["22%", "slow stage"]]
    assert kinds.to_json()["answer"] == kinds.answer
    assert "the efficiency is relative to 1 GPU" in kinds.text()
    check_explanations(kinds)


def test_plot_has_each_kind_the_ideal_the_node_and_why_curves_end(kinds):
    figure = kinds.plot()
    lines = {line.get_linestyle(): line for line in figure.axes[0].lines}
    legend = [text.get_text() for text in figure.legends[0].texts]
    one_gpu = kinds.rows[0]["tokens_per_s"]

    assert legend[:2] == ["data parallelism", "FSDP"]
    assert legend[5:] == ["cannot go on", "linear scaling", "one node (8 GPUs)"]
    assert [*lines["--"].get_ydata()] == pytest.approx([one_gpu * 2**n for n in range(7)])
    assert [*lines[":"].get_xdata()] == [8, 8]
    assert "Tensor parallelism ends at 32 GPUs: heads = 32" in figure.get_supxlabel()
    assert find_overlaps(figure) == []


@pytest.mark.parametrize(
    ("options", "ideal"),
    [({"show": "efficiency"}, [1, 1, 1]), ({"show": "speedup", "weak": True}, [1, 2, 8])],
)
def test_ideal_line_follows_the_quantity(options, ideal):
    figure = scale(SMALL, {"parallelism": KINDS[:3], "gpus": [1, 2, 8]}, **options).plot()
    (line,) = (line for line in figure.axes[0].lines if line.get_linestyle() == "--")

    assert [*line.get_ydata()] == pytest.approx(ideal if "weak" in options else [100] * 3)


def test_kinds_are_the_curves_of_each_panel_in_any_order_of_keys():
    over = {"parallelism": KINDS[:4], "link": ["roce-100", "ethernet-10"], "gpus": [2, 4, 8]}
    figure = scale(SMALL, over).plot()

    assert [axes.get_title("left") for axes in figure.axes] == ["roce-100", "ethernet-10"]
    assert find_overlaps(figure) == []


def test_memory_is_one_option_away():
    over = {"gpus": [1, 8, 64], "parallelism": KINDS[:3]}
    sweep = scale(EXAMPLE.replace(micro=1), over, show="memory")

    assert sweep.answer.startswith("best: tensor parallelism on 8 GPUs\nbest: FSDP on 64 GPUs")
    assert "peak memory by" in sweep.title


def test_a_baseline_with_a_bubble_is_not_called_lossless():
    plan = load_example("llama3-8b-8gpu").replace(global_=8, micro=1, link="ethernet-10")
    sweep = scale(plan, {"gpus": [1, 8], "parallelism": ["data", "pipeline"]})

    assert [row[-2:] for row in read_table(sweep)[1]] == [["-", "memory"], ["100%", "bubble"]]
    assert "memory limits data parallelism, with OOM at every" in sweep.text(explain=True)


def test_screen_names_the_options_that_the_kinds_replace():
    plan = SMALL.replace(pipeline=2, schedule="gpipe", balance="time")
    over = {"parallelism": ["data", "pipeline"]}

    assert "including its schedule; to keep" in unwrap(scale(plan, over).text())
    assert "replaces" not in scale(plan, over | {"schedule": ["gpipe"]}).text()
    with pytest.raises(PlanError, match="is also set by the kind pipeline"):
        scale(plan, over | {"pipeline": [2]})


def test_a_stated_dp_size_stays_beside_all():
    sweep = scale(SMALL.replace(data=2, tensor="all"), {"gpus": [2, 4, 8]})

    assert [point.plan.parallelism.tensor for point in sweep.points] == [1, 2, 4]


def test_gpus_still_sweeps_the_generators_of_an_rl_plan():
    plan = load_example("grpo-qwen3-32b-128gpu").replace(num_layers=2)
    sweep = scale(plan, {"gpus": [64]}, variants={"few": {"prompts": 256}})

    assert sweep.points[0].plan.rollout.gpus == sweep.rows[0]["rollout.gpus"] == 64


@pytest.mark.parametrize(
    "over",
    [
        {"nodes": [1, 2, 4], "tensor": [1, 2, 4]},
        {("nodes", "tensor"): [(1, 1), (2, 1), (4, 1), (2, 2), (4, 4)]},
    ],
)
def test_a_layout_that_starts_late_is_not_compared_with_itself(over):
    sweep = scale(SLOW_NODES, over, within={"efficiency": "80%"})
    on_four = {r["parallelism.tensor"]: r["efficiency"] for r in sweep.rows if r["devices"] == 4}

    assert (on_four[1], on_four[4]) == pytest.approx((0.67, 0.03), abs=0.01)
    assert sweep.rows[-1]["efficiency_baseline"] == "nodes = 1, tensor = 1"
    assert "the efficiency is relative to 1 GPU (21.7 s per step)" in sweep.text()
    verdicts = (each for each in sweep.findings if each.kind in {"verdict", "threshold"})
    assert not any(re.search("TP 4(; \\w+)? is safe", each.text) for each in verdicts)


def test_single_curves_and_other_networks_keep_their_own_baseline():
    sweep = scale(SMALL, {"link": ["roce-100", "ethernet-1"], "nodes": [2, 4]})

    assert list_efficiencies(sweep)[::2] == [1, 1]
    assert "efficiency_baseline" not in sweep.rows[0]


def test_layouts_of_one_size_share_the_fastest_on_one_node():
    sweep = scale(SMALL, {"tensor": [4, 1]}, show="efficiency")
    slow, fast = sweep.rows

    assert fast["efficiency"] == 1
    assert slow["efficiency"] == pytest.approx(fast["step_time_s"] / slow["step_time_s"])
    assert "relative to TP 1 with the same work per GPU on one node" in sweep.text()


def test_plans_that_are_layouts_of_one_job_share_a_baseline():
    plans = [SMALL.replace(title="DP"), SMALL.replace(title="TP", tensor=4)]
    study = scale(plans, {"gpus": [1, 4]})
    one_sweep = scale(SMALL, {"tensor": [1, 4], "gpus": [1, 4]})

    assert list_efficiencies(study) == list_efficiencies(one_sweep)
    assert list_efficiencies(study.scalings[1]) == list_efficiencies(study)[2:]
    assert "the plans differ in TP" in study.text()


def test_threshold_of_a_late_layout_uses_the_shared_baseline():
    variants = {"DP": {}, "PP": {"pipeline": 2}}
    over = {"gpus": [1, 2, 32]}
    plan = SMALL.replace(global_=480, micro=1, link="ethernet-10")
    sweep = scale(plan, over, variants=variants, within={"efficiency": "40%"})
    one_gpu = sweep.rows[0]["step_time_s"]

    assert [threshold.at["variant"] for threshold in sweep.thresholds] == ["DP", "PP"]
    for threshold in sweep.thresholds:
        step = simulate(plan.replace(variants[threshold.at["variant"]], gpus=threshold.setting))
        assert one_gpu / step.step_time_s / threshold.value >= 0.4


def test_screen_explains_every_invalid_point_and_mark():
    sites = {"count": 3, "bandwidth": "10 Gbit/s", "latency": "30 ms"}
    plan = Plan(model="llama3-8b", global_=48, gpu="h100", nodes=3, gpus_per_node=8, sites=sites)
    over = {"scheme": ["all-reduce", "diloco"], "pipeline": [1, 3], "period": [100]}
    sweep = scale(plan.replace(sequence_length=8192), over)
    text = unwrap(sweep.text())

    check_explanations(sweep)
    assert "not divisible by PP 3 (10.67 layers per stage); try pipeline = 2, or balance =" in text
    assert "cells with *: close to OOM" in text
    assert "a step of diloco may teach the model less" in text
    assumed = [each for each in sweep.findings if each.kind == "assumed" and each.effect]
    assert {each.is_relevant for each in assumed} == {True, False}
    assert all(each.is_relevant for each in assumed if each.effect.changes_verdict)
    assert "all-reduce, PP 1" in {each.where for each in assumed}
    assert all(each.text in unwrap(sweep.text(explain=True)) for each in assumed)


def test_a_relaxed_winner_has_its_warning_if_its_rival_cannot_run():
    variants = {"sync": {"pipeline": 5}, "local": {"scheme": "local-sgd", "period": 8}}

    assert "may teach the model less" in scale(SMALL, variants=variants).text()


def test_sweep_of_gpus_says_if_a_node_has_only_one():
    assert "gpus_per_node is not set" in scale(SLOW_NODES, {"gpus": [1, 2]}).text()
    assert "gpus_per_node" not in scale(SMALL, {"gpus": [1, 8]}).text()


def test_idle_nics_of_part_of_a_node_are_no_difference():
    sweep = scale(SMALL.replace(link="infiniband-hdr"), {"gpus": [1, 2, 4, 16]})

    assert "cluster.network.nics_per_node" not in sweep.rows[0]


def test_search_gives_the_reason_of_every_invalid_row():
    text = unwrap(search(SMALL, over={"gpus": [2, 6, 7]}, keep=["pipeline", "tensor"]).text())

    assert "row 2: cluster.gpus: 6 GPUs do not fill" in text
    assert "row 3: cluster.gpus: 7 GPUs do not fill" in text


def test_topologies_show_their_nics():
    plan = PORTS.replace(algorithm="fastest")  # NCCL would use one cable of each node
    sweep = scale(plan, {"topology": ["switch", "ring", "random-regular"], "degree": [4]})
    nics = "1 NIC with switch, 2 NICs with ring and 4 NICs with random-regular (degree 4)"
    switches = scale(PORTS, {"nics_per_node": [1, 2, 4]})

    assert nics in unwrap(sweep.text())
    assert "own NICs" not in switches.text()
    for graph, switch in zip(sweep.rows, switches.rows, strict=True):
        assert graph["step_time_s"] == pytest.approx(switch["step_time_s"], rel=0.03)


def test_other_comparisons_show_the_nics_too():
    plan = SMALL.replace(nodes=8, gpus_per_node=1, link="ethernet-10")
    wheel = plan.replace(topology="wheel")
    collective = load_example("all-reduce-8-a100").replace(nodes=4, nics_per_node=2)
    over = {"topology": ["switch", "ring"]}
    rows = search(plan, over=over, keep=["tensor", "pipeline", "context", "zero", "micro"])

    assert _describe_job(simulate(wheel))["network"] == "3 to 7 x ethernet-10 per node, wheel"
    assert "3 to 7 NICs with the second plan" in unwrap(compare(plan, wheel).text())
    assert "2 NICs with switch and 4 NICs with ring" in unwrap(scale(collective, over).text())
    assert "1 NIC with switch" in unwrap(rows.text())


def test_data_keeps_the_titles_that_users_wrote():
    titles = ["GPT-2 over Ethernet on 16 A100", "GPT-2 over InfiniBand"]
    plans = [
        SMALL.replace(title=title, link=link, nodes=2)
        for title, link in zip(titles, ["ethernet-100", "infiniband-hdr"], strict=True)
    ]
    study = scale(plans, {"network.bandwidth": ["25 Gbit/s", "100 Gbit/s"]})

    assert [row["plan"] for row in study.rows][::2] == titles
    assert "GPT-2 over InfiniBand is fastest" in unwrap(study.text())
    assert simulate(plans[0]).text().startswith(titles[0])


def test_search_keeps_a_kind_and_part_of_a_node(tmp_path):
    source, target = tmp_path / "plan.toml", tmp_path / "best.toml"
    SMALL.replace(nodes=2, pipeline=2, schedule="gpipe").save(source)
    arguments = ["--set", "gpus=2", "--over", "parallelism=fsdp,tensor", "--write", str(target)]
    with pytest.raises(SystemExit) as stop:
        main(["search", str(source), *arguments])
    rows = search(source, overrides={"gpus": 2}, over={"parallelism": ["fsdp", "tensor"]})
    fsdp, tensor = (each.search.best.parallelism for each in rows.results)
    written = Plan.load(target)

    assert not stop.value.code
    assert (fsdp.zero, fsdp.data, tensor.tensor) == (3, 2, 2)
    assert simulate(written).step_time_s == simulate(rows.best).step_time_s
    assert (written.cluster.gpus, written.cluster.node_size) == (2, 4)


def test_search_over_nodes_lets_a_kept_all_follow():
    plan = SMALL.replace(gpus=2, gpus_per_node=2, pipeline="all")
    result = search(plan, nodes=[1, 2], keep=["pipeline"])

    assert {(p.devices, p.plan.parallelism.pipeline) for p in result.ranked} == {(2, 2), (4, 4)}
