"""Timing a step's ops again gives about what a new prediction gives, and lowers nothing."""

from dataclasses import replace

import pytest

from rehearsal import Plan, load_example, simulate
from rehearsal.simulator.lowering import cache
from rehearsal.simulator.planning.specs.expert_shard import estimate_router_imbalance
from rehearsal.simulator.prediction.intervals.shifts import build_comparison
from rehearsal.simulator.prediction.intervals.table import load_table
from rehearsal.simulator.prediction.intervals.variations import Hardware, build_variation
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.results.prediction import get_resolved_plan

DDP = Plan(model="gpt2-medium", global_=16, micro=4, device="a100", nodes=4, link="ethernet-100")
FSDP = Plan(
    model="llama3.2-1b", global_=32, micro=1, zero=3, device="h100", nodes=2, gpus_per_node=8
)
MOE = FSDP.replace({"model.name": "qwen3-30b-a3b", "model.layers": 4, "expert": 16, "zero": 1})
PIPELINE = FSDP.replace(zero=1, pipeline=4, global_=256, link="roce-25", nics_per_node=1)
GROUPS = [{"device": "a100", "nodes": 1}, {"device": "h100", "nodes": 1}]
MIXED = FSDP.replace({"cluster.groups": GROUPS, "link": "roce-25", "nics_per_node": 1})


@pytest.mark.parametrize(
    ("name", "plan", "tolerance"),
    [
        ("tcp", DDP, 0.02),
        ("tcp", DDP.replace(topology="ring"), 0.02),
        ("tcp", DDP.replace(scheme="parameter-server"), 0.02),
        ("tcp", DDP.replace(scheme="local-sgd", period=4), 0.05),
        ("tcp", DDP.replace(read_rate=1), 0.02),
        ("network", PIPELINE, 0.1),
        ("network", FSDP.replace(nics_per_node=1, link="roce-100"), 0.1),
        ("network", MIXED, 0.1),
        ("shared-fabric", FSDP.replace(nodes=16, global_=128), 0.1),
        ("pcie", FSDP.replace(device="l40s", nodes=1), 0.1),
        ("launches", DDP.replace(nodes=1, seq_len=64), 0.02),
        ("offloading", FSDP.replace(library="deepspeed", offload=True), 0.02),
    ],
)
def test_ends_are_those_of_a_prediction_on_that_hardware(name, plan, tolerance):
    result = predict(plan)
    resolved = get_resolved_plan(result)
    unknown = load_table().unknowns[name]
    for end in (unknown.fast, unknown.slow):
        hardware = Hardware(resolved.built_cluster, resolved.profile)
        cluster, profile = build_variation(unknown, end, resolved).apply(hardware)
        varied = replace(resolved, built_cluster=cluster, profile=profile, explicit_profile=profile)
        expected = predict(varied).step_time_s / result.step_time_s
        assert build_comparison(result)(unknown, end) == pytest.approx(expected, rel=tolerance)


def test_ends_of_the_router_are_those_of_a_stated_imbalance():
    result = predict(MOE)
    router = load_table().unknowns["router"]
    for end in (router.fast, router.slow):
        imbalance = estimate_router_imbalance(result.job.model, 16, end)
        expected = predict(MOE.replace(expert_imbalance=imbalance)).step_time_s / result.step_time_s
        assert abs(expected - 1) > 0.02
        assert build_comparison(result)(router, end) - 1 == pytest.approx(expected - 1, rel=0.3)


def test_hidden_traffic_moves_only_the_slow_end():
    result = predict(
        load_example("llama3-8b-128gpu-fsdp").replace({"network.bandwidth": "100 Gbit/s"})
    )
    compare = build_comparison(result)
    network = load_table().unknowns["network"]
    gain, loss = 1 / compare(network, 1 / 4), compare(network, 4)
    assert gain < 1.1
    assert loss > 1.3


@pytest.mark.parametrize("plan", [MOE, PIPELINE, DDP.replace(topology="ring")])
def test_no_unknown_lowers_the_plan_again(plan, monkeypatch):
    result = simulate(plan)
    assert result.ledger  # a report has lowered the short steps by now

    def fail(*_):
        raise AssertionError

    monkeypatch.setattr(cache, "lower", fail)
    monkeypatch.setattr(cache, "lower_stages", fail)
    assert len(result.unknowns) > 5
