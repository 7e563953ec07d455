"""Variants of a plan, and a search's later looks at a layout, do not repeat what they share."""

import pytest

from rehearsal import Plan, search, simulate
from rehearsal.simulator.analyses.search.parallel_layout import Layout
from rehearsal.simulator.output.html_page import html_report
from rehearsal.simulator.prediction.step import simulated_step
from rehearsal.simulator.prediction.sweeping import point_evaluation
from rehearsal.simulator.prediction.sweeping.points import SweepPoint

PAIRED = Plan(
    model={"name": "llama3.2-1b", "sequence_length": 2048},
    batch={"global": 64, "micro": 1},
    parallelism={"tensor": 2, "pipeline": 8, "schedule": "dualpipe-v"},
    cluster={"device": "h100", "nodes": 2, "gpus_per_node": 8},
)
DEVICE_FILE = """
name = "card"
memory = "80 GiB"
memory_bandwidth = "2 TB/s"
fabric = "pcie-4-x16"
peak = { bf16 = "300 TFLOP/s" }
"""


def record_calls(monkeypatch, module, name):
    calls = []
    function = getattr(module, name)

    def record(*args, **options):
        calls.append(args)
        return function(*args, **options)

    monkeypatch.setattr(module, name, record)
    return calls


@pytest.mark.parametrize(
    "change", [{"link": "ethernet-100"}, {"device": "h200"}, {"sequence_length": 4096}], ids=str
)
def test_a_variant_with_other_times_has_the_same_table_of_ops(change):
    result = simulate(PAIRED)
    variant = simulate(PAIRED.replace(change))
    assert variant.step_time_s != result.step_time_s
    assert variant.job.workload.op_table is result.job.workload.op_table


def test_a_long_step_is_not_simulated_again_for_the_same_plan(monkeypatch):
    plan = PAIRED.replace({"model.layers": 64, "batch.global": 24})
    assert len(simulate(plan).job.workload.ops) > 10_000
    runs = record_calls(monkeypatch, simulated_step, "_run_graph")
    simulate(plan.replace({"run.tokens": 1e9}))
    assert not runs


def test_a_search_predicts_the_users_layout_once(monkeypatch):
    plan = Plan(model="gpt2", global_=16, device="h100", nodes=1, gpus_per_node=2)
    best = search(plan, keep=["context"], fresh=True).best
    calls = record_calls(monkeypatch, point_evaluation, "predict_point")
    result = search(best, keep=["context"], fresh=True)
    assert result.own is result.ranked[0]
    own = Layout.from_point(result.own).settings
    assert [request.settings for (request,) in calls].count(own) == 1


def test_a_plan_with_groups_has_files_only_if_they_name_one(tmp_path):
    groups = [{"device": "h100", "nodes": 1}, {"device": "a100", "nodes": 1}]
    plan = Plan(model="gpt2", global_=16, cluster={"groups": groups})
    assert not plan.has_files
    path = tmp_path / "card.toml"
    path.write_text(DEVICE_FILE)
    groups[1]["device"] = str(path)
    assert Plan(model="gpt2", global_=16, cluster={"groups": groups}).has_files


@pytest.mark.parametrize(
    "change",
    [
        {"scheme": "asynchronous", "jitter": 0.1},
        {"nodes": 256, "batch.global": 2048, "topology": "leaf-spine"},
    ],
    ids=["workers", "routes"],
)
def test_a_page_of_a_slow_plan_has_fewer_sliders_and_names_the_others(change, monkeypatch):
    def predict_nothing(result, variants, _):
        return [SweepPoint(settings={}, devices=None, plan=None, status="invalid")] * len(variants)

    def render_sliders(plan):
        return html_report._render_what_if(html_report.predict_variants(simulate(plan)).grid)

    monkeypatch.setattr(html_report, "_predict_points", predict_nothing)
    plan = Plan(model="resnet50", global_=16, device="a100", nodes=2, link="infiniband-hdr")
    quick = render_sliders(plan)
    assert "left out" not in quick
    assert quick.count('type="range"') == 3
    slow = render_sliders(plan.replace(change))
    assert "too slow to simulate for every combination: network." in slow
    assert slow.count('type="range"') == 2
