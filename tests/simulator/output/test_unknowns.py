"""Every output ranks the unknowns, and its next step is a measurement that the plan allows."""

import re
from html import escape
from pathlib import Path

import pytest

from rehearsal import Plan, calibrate, compare, scale, search, simulate
from rehearsal.simulator.analyses.exploring.figures import predict_figures
from rehearsal.simulator.output.html_page.report_sections import render_unknowns
from rehearsal.simulator.output.reporting.text_layout import wrap_line
from rehearsal.simulator.output.reporting.unknowns import Ranking, list_next_steps
from rehearsal.simulator.prediction.intervals.table import load_table
from rehearsal.simulator.prediction.intervals.uncertainty import UnknownEffect
from tests.findings import describe

JOB = Plan(
    model={"name": "llama3-8b", "layers": 2, "sequence_length": 2048},
    batch={"global": 64, "micro": 1},
    cluster={"device": "h100", "gpus_per_node": 4},
)
CNN = Plan(model="resnet50", batch={"global": 64, "micro": 32}, cluster={"device": "h100"})
CAPTURE = Path(__file__).parents[2] / "oracles" / "captures" / "llama.json"
PCIE = {"device": "l40s"}
TCP = {"nodes": 2, "link": "ethernet-25"}
SITES = {"nodes": 2, "sites.count": 2, "sites.bandwidth": "10 Gbit/s", "sites.latency": "5 ms"}
ROLLOUT = {"prompts": 4, "samples_per_prompt": 16, "prompt_length": 64, "response_length": 32}
ROLLOUT |= {"max_response_length": 64}
RL = {"objective": "grpo", "rollout": ROLLOUT, "batch.micro": None}
COLLECTIVE = {
    "collective": {"pattern": "all-reduce", "size": "64 MiB"},
    "cluster": {"device": "l40s", "gpus_per_node": 4},
}


def flatten(text):
    return " ".join(text.split())


def get_title(name):
    return load_table().unknowns[name].title


def list_advice(plan):
    return [f"{each.measure}: {each.command}" for each in simulate(plan).unknowns if each.command]


def calibrate_on(folder, *plans):
    path = folder / "site.toml"
    calibrate([(plan, 1.05 * simulate(plan).step_time_s) for plan in plans]).save(path)
    return {"cluster.profile": str(path)}


@pytest.mark.parametrize(
    "changes", [{}, {"scheme": "local-sgd"}, RL], ids=["sync", "relaxed", "rl"]
)
def test_explanation_lists_the_unknowns_in_the_order_of_the_json(changes):
    result = simulate(JOB.replace(changes))
    content = result.to_json()
    spreads = [each["slow_s"] / each["fast_s"] for each in content["unknowns"]]
    assert spreads == sorted(spreads, reverse=True)

    section = result.text(explain=True).partition("what the interval is made of")[2]
    positions = [section.index(each["title"]) for each in content["unknowns"][:3]]
    assert positions == sorted(positions)
    first = next(each for each in content["unknowns"] if each["command"])
    assert content["next_step"] == f"measure {first['measure']}: {first['command']}"
    assert f"next step for {first['title']}" in flatten(result.text())
    assert content["next_step"] in flatten(result.text())


def test_tornado_has_a_bar_per_unknown_that_spans_the_prediction():
    result = simulate(JOB.replace(PCIE))
    html = render_unknowns(result)
    axis = float(re.search(r"--axis:([\d.]+)%", html)[1])
    bars = [tuple(map(float, bar)) for bar in re.findall(r"left:([\d.]+)%;width:([\d.]+)%", html)]
    widths = [width for _, width in bars]

    assert len(bars) > 2
    assert widths == sorted(widths, reverse=True)
    assert all(start - 0.02 <= axis <= start + width + 0.02 <= 100.04 for start, width in bars)
    assert escape(result.unknowns[0].title) in html
    assert html.partition("</h2>")[2].removesuffix("</section>") in result._repr_html_()


def test_explore_names_the_largest_unknown_and_the_next_step():
    result = simulate(JOB)
    facts = predict_figures(JOB).facts
    assert facts["largest unknown"].startswith(result.unknowns[0].title)
    assert result.to_json()["next_step"] in facts["next step"]


def test_report_gives_the_size_of_every_large_unknown():
    cluster = {"model": "vgg16", "device": "t4", "gpus_per_node": 4, "global": 256}
    cluster |= {"precision": "fp32"}
    text = flatten(simulate(CNN.replace(TCP | cluster)).text())
    assert f"{get_title('pcie')} (time x" in text
    assert f"{get_title('tcp')} (time x" in text


def test_next_step_skips_what_cannot_be_measured_and_what_hardly_matters():
    unmeasurable = UnknownEffect("repeat", "repeats", 0.5, 2.0, "", "")
    measurable = UnknownEffect("site", "the site", 0.9, 1.3, "a rank", "simulate export")
    assert describe(list_next_steps(Ranking(1.0, [unmeasurable, measurable]))) == [
        "for the site, measure a rank: simulate export"
    ]
    assert not describe(
        list_next_steps(Ranking(1.0, [measurable._replace(fast_s=1.0, slow_s=1.01)]))
    )


def test_command_is_not_broken_over_lines():
    command = "simulate calibrate --from-run PLAN TIME --trust-runs"
    assert command in wrap_line(f"{'measure ' * 9}it: {command}")


@pytest.mark.parametrize(
    "plan",
    [CNN, JOB.replace(RL), JOB.replace(scheme="local-sgd"), JOB.replace(device="tpu-v5p")],
    ids=["cnn", "rl", "relaxed", "tpu"],
)
def test_job_without_a_one_rank_export_is_told_to_measure_a_run(plan):
    advice = list_advice(plan)
    assert any("--from-run" in text for text in advice)
    assert not any("--one-rank" in text for text in advice)


def test_one_gpu_needs_no_further_nodes_and_no_links():
    advice = list_advice(JOB.replace(gpus_per_node=1))
    assert any("--one-rank" in text for text in advice)
    assert not any("nodes" in text or "--links" in text for text in advice)


@pytest.mark.parametrize(
    "changes",
    [
        {"compression": "top-k"},
        {"scheme": "local-sgd"},
        {"cluster.stragglers": [{"nodes": [1], "device": "a100"}]},
    ],
    ids=["compression", "relaxed", "mixed GPUs"],
)
def test_any_scheme_and_mixed_gpus_are_calibrated_from_their_own_run(tmp_path, changes):
    plan = JOB.replace(TCP | {"nodes": 2} | changes)
    runs = [text for text in list_advice(plan) if "--from-run" in text]
    assert runs
    assert all(text.startswith("the job") for text in runs)
    assert not simulate(plan.replace(calibrate_on(tmp_path, plan))).to_json()["next_step"]


def test_captured_model_needs_its_module():
    plan = Plan(model={"file": str(CAPTURE)}, batch={"global": 2}, cluster={"device": "h100"})
    assert any(text.endswith("--one-rank --module FILE.py:FUNCTION") for text in list_advice(plan))


def test_sites_need_a_node_at_each():
    advice = list_advice(JOB.replace(SITES | TCP))
    assert any("one at each site" in text for text in advice)
    assert not any("torchrun" in text for text in advice)


def test_calibrated_job_is_not_measured_again(tmp_path):
    one_node = JOB.replace(gpus_per_node=8)
    profile = calibrate_on(tmp_path, one_node)
    assert not simulate(one_node.replace(profile)).to_json()["next_step"]
    advice = list_advice(one_node.replace(profile | {"nodes": 16, "global": 1024}))
    runs = {text.partition(":")[0] for text in advice if "--links" not in text}
    assert runs <= {"the job on 4 nodes", load_table().unknowns["unexplained"].measure}
    assert "the job on 4 nodes" in runs


def test_collective_explains_its_interval_and_names_its_pcie_hosts():
    result = simulate(COLLECTIVE)
    assert f"{get_title('pcie')} (time x" in flatten(result.text())
    assert result.to_json()["next_step"] in flatten(result.text())
    assert "what the interval is made of" not in result.text()
    assert "what the interval is made of" in result.text(explain=True)


@pytest.mark.parametrize(
    ("plan", "over"),
    [(JOB.replace(TCP), {"nodes": [1, 2, 3]}), (COLLECTIVE, {"gpus_per_node": [2, 4]})],
    ids=["training", "collective"],
)
def test_row_of_a_sweep_has_the_unknowns_of_its_own_prediction(plan, over):
    sweep = scale(plan, over)
    for point, row, content in zip(
        sweep.points, sweep.rows, sweep.to_json()["points"], strict=True
    ):
        if point.plan is None:
            assert row["largest_unknown"] is row["next_step"] is content["unknowns"] is None
            continue
        expected = simulate(point.plan).to_json()
        assert row["largest_unknown"] == expected["unknowns"][0]["name"]
        assert row["next_step"] == content["next_step"] == expected["next_step"]
        assert content["unknowns"] == [pytest.approx(each) for each in expected["unknowns"]]


def test_rows_of_a_search_and_a_comparison_have_their_unknowns():
    result = search(JOB)
    assert result.rows[0]["next_step"] == simulate(result.best).to_json()["next_step"]
    assert "largest unknown" in result.text(explain=True)
    comparison = compare(JOB, JOB.replace(TCP))
    before, after = comparison.to_json()["totals"]
    assert "tcp" not in [each["name"] for each in before["unknowns"]]
    assert after["largest_unknown"] == comparison.rows[0]["largest_unknown"] == "tcp"


def test_one_note_below_a_table_names_each_large_unknown_once():
    sweep = scale(JOB.replace(TCP), {"nodes": [1, 2, 4]})
    for text in map(flatten, (sweep.text(), compare(JOB, JOB.replace(TCP)).text())):
        assert text.count(f"{get_title('tcp')} (time x") == 1
        assert text.count("measure two nodes") == 1
    assert "largest unknown" in sweep.text(explain=True)
    assert "(time x" not in scale(JOB, {"batch.micro": [1, 2]}).text()
