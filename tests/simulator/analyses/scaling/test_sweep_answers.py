"""A sweep answers with a true conclusion, one table of a quantity that varies, and one plot."""

import shlex
from dataclasses import replace

import pytest

from rehearsal import Plan, PlanError, scale, search, simulate
from rehearsal.simulator.output.findings.collection import Findings
from tests.oracles.sweep_claims import (
    Claims,
    check_effects,
    check_sweep,
    generate_sweep,
    read_number,
    read_table,
)
from tests.simulator.output.label_overlap import find_overlaps

FSDP = Plan(
    model="llama3-8b",
    batch={"global": 32, "micro": 1},
    zero=3,
    library="torchtitan-compiled",
    device="h100",
    nodes=4,
    gpus_per_node=8,
)
SMALL = Plan(model="gpt2", batch={"global": 32, "micro": 2}, library="ddp", device="a100", nodes=4)
VARIANTS = {"plain": {}, "local SGD": {"scheme": "local-sgd", "period": 8}}


@pytest.mark.parametrize("first_seed", range(0, 60, 10))
def test_conclusions_of_generated_sweeps_are_true(first_seed):
    sweeps = [*map(generate_sweep, range(first_seed, first_seed + 10))]
    for sweep in sweeps:
        check_sweep(sweep)
        assert find_overlaps(sweep.plot()) == []


@pytest.mark.parametrize("seed", [129065, 129083, 129098, 129166, 129177])
def test_conclusions_about_tiny_figures_and_grids_with_ranges_are_true(seed):
    check_sweep(generate_sweep(seed))


@pytest.mark.parametrize("first_seed", range(0, 12, 3))
def test_proposed_plans_have_their_promised_effects(first_seed):
    assert sum(check_effects(generate_sweep(first_seed + offset)) for offset in range(3)) > 0


@pytest.fixture(scope="module")
def links():
    over = {"link": ["ethernet-1", "ethernet-10", "infiniband-ndr"], "precision": ["bf16", "fp32"]}
    return scale(SMALL, over)


@pytest.mark.parametrize(
    ("kind", "falsify"),
    [
        ("best", lambda finding: {"rows": (2,)}),
        ("best", lambda finding: {"text": finding.text.replace(" ms", " s")}),
        ("best", lambda finding: {"overrides": {"link": "ethernet-1"}}),
        ("runner-up", lambda finding: {"rows": (finding.rows[0], 0)}),
        ("reason", lambda finding: {"rows": finding.rows[::-1]}),
    ],
)
def test_the_check_rejects_a_false_finding(links, kind, falsify):
    finding = next(each for each in links.findings if each.kind == kind)
    claims = Claims(links)
    claims.check(finding)
    with pytest.raises(AssertionError):
        claims.check(replace(finding, **falsify(finding)))


def test_the_check_rejects_a_false_effect(links, monkeypatch):
    finding = next(each for each in links.findings if each.effect)
    effect = replace(finding.effect, step_time_s=1.01 * finding.effect.step_time_s)
    monkeypatch.setattr(type(links), "findings", Findings([replace(finding, effect=effect)]))
    with pytest.raises(AssertionError):
        check_effects(links)


def test_runner_up_is_the_next_row_and_the_plain_choice_is_a_detail(links):
    closest, shown, *details = (each for each in links.findings if each.kind == "runner-up")
    by_time = sorted(range(len(links.rows)), key=lambda row: links.rows[row]["step_time_s"])
    assert closest.rows == (by_time[0], by_time[1])  # although the other key matters more
    assert [links.rows[row]["cluster.network.link"] for row in shown.rows] == [
        "infiniband-ndr",
        "ethernet-10",
    ]
    assert {links.rows[each.rows[1]]["cluster.network.link"] for each in details} == {"ethernet-1"}
    assert all(each.severity == "detail" for each in details)


def test_rows_with_one_cause_are_one_line_and_explain_has_each():
    sweep = scale(SMALL, {"nodes": [3, 4, 5, 7]})
    shown, *details = (each for each in sweep.findings if each.kind == "invalid")
    assert (shown.key, shown.rows, shown.is_relevant) == ("batch.global", (0, 2, 3), True)
    assert [(each.rows, each.is_relevant) for each in details] == [((2,), False), ((3,), False)]
    assert "likewise 5 and 7 nodes" in sweep.text()


@pytest.mark.parametrize(
    ("gpus", "links", "is_shown"),
    [
        (8, ["ethernet-400", "roce-50"], True),  # RoCE on the faster link would win clearly
        (1, ["ethernet-400", "roce-50"], False),  # the range of their ratio already allows for it
        (1, ["ethernet-50", "ethernet-400"], True),  # only the limit makes them tie
    ],
)
def test_assumption_that_could_change_the_winner_is_on_the_screen(gpus, links, is_shown):
    plan = SMALL.replace(gpus_per_node=gpus, global_=64, nics_per_node=1)
    findings = scale(plan, {"link": links}).findings
    (limit,) = (each for each in findings if each.key == "cluster.network.bus_bandwidth")
    assert limit.effect.changes_winner == limit.is_relevant == is_shown


@pytest.mark.parametrize(
    ("options", "verb"),
    [
        ({"over": {"micro": [4096, 8192]}, "overrides": {"global": 32768}}, "search"),
        ({"over": {"nodes": [1, 2]}, "within": {"step": "1 ms"}}, "search"),
        ({"over": {"parallelism": ["data", "fsdp"]}, "show": "memory"}, "plan.toml"),
    ],
)
def test_next_step_is_a_command_that_runs(simulate, tmp_path, monkeypatch, options, verb):
    monkeypatch.chdir(tmp_path)
    SMALL.replace(nodes=2).save("plan.toml")
    findings = scale("plan.toml", **options).findings
    (step,) = (each for each in findings if each.kind == "next step" and each.is_relevant)
    _, *arguments = shlex.split(step.command)
    assert arguments[0] == verb
    assert simulate(*arguments)[0] == 0


def test_a_grid_over_checkpoint_settings_shows_each_goodput():
    plan = FSDP.replace(tokens=15e12, node_mtbf="50 h", restart="15 min")
    over = {"checkpoint_pause": ["90 s", "5 s"], "checkpoint_interval": ["30 min", "4 h"]}
    sweep = scale(plan, over)
    headings, rows = read_table(sweep)
    assert headings == ["checkpoint pause", "30 min", "4 h"]
    for pause, *cells in rows:
        for interval, cell in zip(headings[1:], cells, strict=True):
            point = plan.replace(checkpoint_pause=pause, checkpoint_interval=interval)
            assert cell == f"{simulate(point).cost.goodput:.1%}"
    check_sweep(sweep)


def test_links_of_equal_bandwidth_tie_without_a_claim_that_the_link_has_no_effect():
    networks = [("infiniband-ndr", 8), ("infiniband-hdr", 1), ("roce-100", 2)]
    sweep = scale(FSDP, {("link", "nics_per_node"): networks})
    assert [row["tie"] for row in sweep.rows] == ["", *["link+nics_per_node"] * 2]
    assert f": {1 / sweep.rows[1]['speedup']:.2f} times" in sweep.answer
    assert "no effect" not in sweep.text(explain=True)


@pytest.mark.parametrize(
    ("changes", "over", "quantity"),
    [
        ({}, {"link": ["ethernet-1", "ethernet-10"]}, "step time"),
        ({}, {"global": [32, 64]}, "tokens/s"),
        ({}, {"model": ["gpt2", "gpt2-medium"]}, "MFU"),
        ({"tokens": 1e9}, {"link": ["ethernet-1", "ethernet-10"]}, "duration"),
        ({"tokens": 1e9}, {"price": [1.0, 2.0]}, "cost"),
        ({}, {"tokens": [1e9, 2e9]}, "duration"),
    ],
)
def test_the_default_quantity_is_one_that_the_keys_change(changes, over, quantity):
    assert f"{quantity} by " in scale(SMALL.replace(changes), over).title


def test_numbers_are_labelled_as_people_write_them_and_stay_distinct():
    sweep = scale(SMALL, {"tokens": [300e9, 1e9, 1.000001e9], "price": [0.5, 2.0]})
    headings, rows = read_table(sweep)
    assert headings[1:] == ["1 B", "1,000,001,000", "300 B"]
    assert [row[0] for row in rows] == ["$0.50", "$2.00"]


def test_sweeps_and_searches_name_the_last_value_that_fits():
    plan, over = SMALL.replace(nodes=1, global_=4096), {"micro": [2, 8, 4096]}
    keep = ["recompute", "zero"]
    for result in (scale(plan, over), search(plan, over=over, keep=keep)):
        (threshold,) = result.thresholds
        assert 8 < threshold.value < 4096
        assert f"up to micro-batch {threshold.value:,}" in result.answer


def test_show_chooses_the_quantity_of_the_table_and_the_plot():
    sweep = scale(SMALL, {"precision": ["bf16", "fp32"], "micro": [1, 2]}, show="memory")
    peaks = [row["memory_peak_bytes"] for row in sweep.rows]
    cells = [read_number(cell) for row in read_table(sweep)[1] for cell in row[1:3]]
    assert cells == pytest.approx(peaks, rel=5e-3)
    (axes,) = sweep.plot().axes
    assert axes.get_ylabel() == "peak memory [GiB]"
    *drawn, capacity, _ = (2**30 * y for line in axes.lines for y in line.get_ydata())
    assert drawn == pytest.approx(peaks)
    assert capacity == pytest.approx(sweep.points[0].measures.memory_capacity_bytes)


def test_named_variants_are_swept_like_their_overrides():
    sweep = scale(SMALL, {"nodes": [2, 4]}, variants=VARIANTS)
    assert [row[0] for row in read_table(sweep)[1]] == [*VARIANTS]
    for row in sweep.rows:
        plan = SMALL.replace(VARIANTS[row["variant"]], nodes=row["cluster.nodes"])
        assert row["step_time_s"] == simulate(plan).step_time_s
    assert sweep.to_csv().splitlines()[-1].startswith("local SGD,4,")
    assert scale(SMALL, variants=VARIANTS).to_json()["points"][0]["set"] == {"variant": "plain"}


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"show": "speed"}, "unknown quantity 'speed'; allowed: step_time, "),
        ({"show": "cost"}, "needs the length of the run"),
        ({"variants": ["a"]}, "must be a dict of overrides by name"),
        ({"variants": {"a": {"nodse": 2}}}, "did you mean cluster.nodes"),
        ({"variants": {"a": {"nodes": 2}}}, "is both swept and set by a variant"),
    ],
)
def test_invalid_quantity_or_variant_is_rejected(options, message):
    with pytest.raises(PlanError, match=message):
        scale(SMALL, {"nodes": [1, 2]}, **options)


def test_a_numeric_key_gives_curves_in_a_panel_for_each_value_of_a_further_key():
    over = {
        "network.topology": ["ring", "star"],
        "scheme": ["all-reduce", "gossip"],
        "nodes": [4, 8],
    }
    sweep = scale(SMALL, over, weak=True)
    figure = sweep.plot()
    assert [axes.get_title("left") for axes in figure.axes] == ["ring", "star"]
    times = [y for axes in figure.axes for line in axes.lines[:2] for y in line.get_ydata()]
    assert times == [1000 * row["step_time_s"] for row in sweep.rows]


def test_search_takes_named_variants_and_keeps_their_layout_keys():
    variants = {"free": {}, "sharded": {"zero": 3}}
    result = search(SMALL.replace(nodes=2, library="fsdp"), variants=variants)
    assert {row["variant"] for row in result.rows} == {*variants}
    assert result.results[1].search.request.pinned == {"zero"}
    assert result.results[0].search.request.pinned == set()


def test_search_accepts_a_tool_without_a_library_and_a_batch_that_needs_a_layout():
    job = {"model": "gpt2", "tool": "axolotl", "global": 4, "device": "a100", "gpus_per_node": 8}
    assert search(job).request.plan.is_written("training.library")


def test_search_passes_over_a_node_count_with_fewer_gpus_than_workers():
    result = search(SMALL.replace(scheme="local-sgd", workers=4), nodes=[2, 4])
    assert {point.devices for point in result.ranked} == {4}


@pytest.mark.parametrize(
    ("overrides", "key", "values"),
    [
        ({"period": 8}, "scheme", ["all-reduce", "local-sgd"]),
        ({"degree": 3}, "network.topology", ["ring", "random-regular"]),
    ],
)
def test_an_override_may_belong_to_a_later_scheme_or_topology(overrides, key, values):
    plan = SMALL.replace(link="ethernet-10")
    rows = scale(plan, {key: values}, overrides=overrides).rows
    expected = [plan.replace({key: values[0]}), plan.replace({key: values[1], **overrides})]
    assert [row["step_time_s"] for row in rows] == [simulate(each).step_time_s for each in expected]


def test_a_sweep_of_compression_can_include_none():
    plan = SMALL.replace(link="ethernet-10")
    rows = scale(plan.replace(compression="top-k"), {"compression": ["none", "fp16"]}).rows
    expected = [plan, plan.replace(compression="fp16")]
    assert [row["step_time_s"] for row in rows] == [simulate(each).step_time_s for each in expected]
