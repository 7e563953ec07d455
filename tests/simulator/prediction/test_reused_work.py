"""Variants of a plan, and a search's later looks at a layout, do not repeat what they share."""

import subprocess
import sys

import pytest

from rehearsal import Plan, search, simulate
from rehearsal.simulator.analyses.search import layout_columns
from rehearsal.simulator.analyses.search.parallel_layout import Layout
from rehearsal.simulator.engines.network import ring_order
from rehearsal.simulator.engines.routing import workload_routing
from rehearsal.simulator.output.html_page import html_report
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.results.fast_step_estimate import estimate_step
from rehearsal.simulator.prediction.results.timed_step import time_step
from rehearsal.simulator.prediction.step import simulated_step
from rehearsal.simulator.prediction.step.partitioning import partition_plan
from rehearsal.simulator.prediction.sweeping import point_evaluation, point_ranges
from rehearsal.simulator.prediction.sweeping.points import SweepPoint
from rehearsal.simulator.prediction.workers.node_links import NodeLinks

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


def make_pipeline(model, batch, nodes, **keys):
    return Plan(
        model=model, global_=batch, micro=1, device="h100", nodes=nodes, gpus_per_node=8, **keys
    )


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


def test_zb_v_with_unequal_stages_is_not_tried_on_steps_that_are_too_short(monkeypatch):
    runs = record_calls(monkeypatch, simulated_step, "_run_graph")
    result = simulate(make_pipeline("llama3-70b", 400, 4, tensor=8, pipeline=4, schedule="zb-v"))
    assert len(runs) == 1
    assert result.known_from.num_extra_rounds > 300
    last_end = max(span.end for span in result.timeline.spans)
    assert result.step_time_s == pytest.approx(last_end, rel=1e-9)


def test_zb_v_is_not_extrapolated_before_its_nics_fall_behind():
    """From 79 and 115 micro-batches, this step would be predicted 7 % too short."""
    layout = {"pipeline": 32, "context": 2, "expert": 8, "zero": 2, "schedule": "zb-v"}
    plan = make_pipeline("qwen3-235b-a22b", 2048, 64, stages=[1] * 32 + [2] * 31 + [0], **layout)
    plan = plan.replace(link="infiniband-ndr", nics_per_node=8)
    full_step = time_step(partition_plan(freeze_plan(plan)), may_extrapolate=False)
    assert simulate(plan).step_time_s == pytest.approx(full_step.step_time, rel=0.01)


def test_a_large_graph_is_routed_only_for_the_chosen_split(monkeypatch):
    plan = make_pipeline("llama3-8b", 64, 32, tensor=4, pipeline=8, topology="leaf-spine")
    even = simulate(plan)
    routings = record_calls(monkeypatch, workload_routing, "route_workload")
    loads = record_calls(monkeypatch, ring_order, "_bottleneck_load")
    balanced = simulate(plan.replace({"parallelism.balance": "time"}))
    assert balanced.step_time_s < even.step_time_s
    assert len(routings) == 1
    assert not loads


@pytest.mark.parametrize(("site_axis", "expected"), [("pipeline", (0, 2, 4, 6)), ("data", (0, 4))])
def test_an_estimate_across_sites_routes_some_stages_at_each(site_axis, expected):
    plan = make_pipeline("llama3-8b", 128, 128, tensor=8, pipeline=8)
    sites = {"count": 2, "bandwidth": "50 GB/s", "latency": "5 ms"}
    plan = plan.replace({"cluster.sites": sites, "parallelism.site_axis": site_axis})
    estimate = estimate_step(freeze_plan(plan))
    assert estimate.job.cost_model.sampler.routed_stages == expected
    routed = simulate(plan, engine="analytical")
    assert estimate.step_time_s == pytest.approx(routed.step_time_s, rel=0.02)


def test_workers_on_the_same_graph_are_routed_once(monkeypatch):
    plan = Plan(model="resnet50", global_=72, device="a100", nodes=9, topology="ring")
    plan = plan.replace(scheme="asynchronous")
    result = simulate(plan)
    routings = record_calls(monkeypatch, NodeLinks, "_route")
    assert simulate(plan.replace(global_=144)).step_time_s != result.step_time_s
    assert not routings


def test_budgets_are_predicted_only_for_a_table_with_room_for_them(monkeypatch):
    plan = Plan(model="gpt2", global_=16, device="h100", nodes=1, gpus_per_node=4, tokens=1e9)
    result = search(plan, keep=["context"], fresh=True)
    ranges = record_calls(monkeypatch, point_ranges, "_run_task")

    def list_headings(width):
        monkeypatch.setattr(layout_columns, "REPORT_WIDTH", width)
        lines = result.text().splitlines()
        return next(line for line in lines if "duration" in line).split()

    assert "budget" not in list_headings(width=30)
    num_without_column = len(ranges)
    assert "budget" in list_headings(width=100)
    assert num_without_column < len(ranges)


def test_a_sweep_and_a_search_on_the_switch_load_no_routing():
    program = """
import sys, rehearsal
plan = rehearsal.Plan(model="gpt2", global_=8, device="h100", nodes=1, gpus_per_node=2)
rehearsal.scale(plan, {"nodes": [1, 2]}).text()
rehearsal.search(plan, keep=["context", "tensor", "pipeline"]).text()
assert "rehearsal.simulator.engines.routing.workload_routing" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", program], check=True)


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
