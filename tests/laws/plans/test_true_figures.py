"""Questions whose printed figures were once false, slow or missing, and generated ones."""

import pytest

from rehearsal import Plan, compare, scale, search, simulate
from rehearsal.simulator.engines.routing.message_routing import MessageRouter
from rehearsal.simulator.prediction import background_traffic
from rehearsal.simulator.prediction.assumptions.transport_limits import TCP_LIMIT_KEY
from rehearsal.simulator.process.bounded_cache import BoundedCache
from rehearsal.topologies.graphs import host_placement
from tests.oracles.figure_law import (
    ask_question,
    forget_networks,
    iter_report_figures,
    iter_sweep_figures,
    list_false,
    simulate_afresh,
)

NODES = {"device": "h100", "gpus_per_node": 8}
MEGATRON = {**NODES, "library": "megatron-lm", "micro": 1, "sequence_length": 4096}
CONGESTED = Plan(**MEGATRON, model="qwen3-14b", global_=80, tensor=4, zero=1, nodes=20).replace(
    device="h200",
    link="infiniband-hdr",
    nics_per_node=2,
    topology="leaf-spine",
    hosts_per_leaf=2,
    oversubscription=8,
)
LEAF_SPINE = Plan(
    **MEGATRON, model="llama3-70b", global_=2048, tensor=8, pipeline=4, nodes=128
).replace(link="infiniband-ndr", topology="leaf-spine", oversubscription=2)
RAILS = Plan(
    **MEGATRON, model="qwen3-30b-a3b", global_=32768, pipeline=4, expert=16, nodes=2048
).replace({"link": "infiniband-ndr", "topology": "rail-optimized", "network.groups": 64})
THREE_SITES = Plan(**NODES, model="llama3-8b", global_=384, nodes=24).replace(
    {"cluster.sites": {"count": 3, "bandwidth": "10 Gbit/s", "latency": "30 ms"}}
)
TWO_SITES = Plan(**NODES, model="gpt2-xl", global_=128, micro=4, library="ddp", nodes=4).replace(
    {
        "link": "roce-100",
        "cluster.sites": {"count": 2, "bandwidth": "100 Gbit/s", "latency": "10 ms"},
    }
)
SHORT = TWO_SITES.replace({"model.layers": 4})
UNCHECKED = "TCP's lead over RDMA on a long link rests on a model that no run has checked"


def read(result, **options):
    return " ".join(result.text(**options).split())


def record_calls(monkeypatch, owner, name):
    calls, function = [], getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *a, **k: calls.append(a) or function(*a, **k))
    return calls


@pytest.mark.parametrize("seed", [7, 9, 18, 39, 56, 71, 107, 124, 126])
def test_every_figure_of_a_generated_question_is_true(seed):
    _, figures = ask_question(seed)
    assert len(figures) > 10
    assert list_false(figures) == []


def test_effects_below_a_sweep_keep_the_graph():
    over = {"batch.global": [80, 160]}
    ratios = {each.key: each.time_ratio for each in scale(CONGESTED, over).assumptions}
    keys = ["training.gradient_precision", "synchronization.overlap", "model.fused_loss"]
    assert [ratios[key] for key in keys] == pytest.approx([0.68, 0.99, 1.0], abs=0.01)
    assert list_false(iter_sweep_figures(CONGESTED, over)) == []


def test_effects_below_a_sweep_keep_the_sites():
    sweep = scale(THREE_SITES, {"scheme": ["all-reduce", "diloco"], "period": [100]})
    times = {each.key: each.step_time_s for each in sweep.assumptions}
    for key in ("training.attention_kernel", "model.fused_loss"):
        assert times[key] == pytest.approx(53.8, rel=0.005)
    assert "zero = 3 in groups of 64" in read(sweep)


def test_a_report_across_sites_gives_the_simulated_time_of_custom_algorithms():
    result = simulate(THREE_SITES)
    assert result.step_time_s == pytest.approx(53.8, rel=0.01)
    assert '"fastest": time -28% (38.7 s)' in read(result)


def test_tables_show_the_zero_stage_that_independent_workers_choose():
    plan = THREE_SITES.replace(scheme="diloco", period=100, nodes=3, global_=24)
    figures = list(iter_sweep_figures(plan, {"model.name": ["gpt2", "llama3-8b"]}))
    stages = [figure.shown for figure in figures if figure.name.endswith("ZeRO")]
    assert stages == ["0", "3"]
    assert list_false(figures) == []
    found = search(plan, keep=["tensor", "pipeline", "context"])
    assert found.own.settings["parallelism.zero"] == 3


def test_a_report_on_rails_routes_most_messages_once(monkeypatch):
    forget_networks()
    calls = record_calls(monkeypatch, MessageRouter, "route_layout")
    result = simulate(RAILS)
    num_for_step = len(calls)
    text = read(result)
    assert "step time 2.83 s" in text
    assert "nics_per_node = 1: time x 5.2" in text
    assert len(calls) < 6 * num_for_step  # for eleven alternatives and four steps of the interval


@pytest.mark.parametrize(("hop_latency", "is_routed"), [("0 s", False), ("1 ms", True)])
def test_a_gradient_norm_is_routed_only_if_the_links_add_latency(hop_latency, is_routed):
    routed = simulate(CONGESTED.replace(hop_latency=hop_latency)).job.routed
    sizes = [routed.messages[sequence].message.num_bytes for sequence in routed.traffic]
    assert (min(sizes) == 4) == is_routed


def test_a_report_surveys_the_hosts_of_each_network_once(monkeypatch):
    forget_networks()
    calls = record_calls(monkeypatch, host_placement, "order_by_structure")
    assert "step time 9.65 s" in read(simulate(LEAF_SPINE))
    assert len(calls) == 1
    assert list_false(iter_report_figures(LEAF_SPINE)) == []


def test_the_notes_of_a_sweep_do_not_simulate_its_rows_again(monkeypatch):
    sweep = scale(CONGESTED, {"batch.global": [80, 160]})
    calls = record_calls(monkeypatch, background_traffic, "simulate_contended")
    sweep.text()
    assert calls
    assert all(job.plan != CONGESTED for job, _ in calls)


@pytest.mark.parametrize(
    "change",
    [
        {"network.latency": "1 ms"},
        {"window": "1 KiB"},
        {"ring_step": "1 ms"},
        {"network.bus_bandwidth": "2 GB/s"},
        {"ring_order": "rank"},
        {"algorithm": "ring"},
        {"algorithm": "auto"},
    ],
    ids=str,
)
def test_a_prediction_does_not_depend_on_earlier_ones_on_the_same_graph(change):
    plan = Plan(**NODES, model="gpt2", global_=64, nodes=8, link="roce-25", topology="random")
    plan = plan.replace(hop_latency="20 us", placement="rank", algorithm="fastest")
    alone = simulate_afresh(plan, change).step_time_s
    assert simulate_afresh(plan, {}).step_time_s != alone
    assert simulate(plan.replace(change)).step_time_s == alone


def test_the_table_of_networks_drops_the_least_recently_used_entry():
    computed = []
    table = BoundedCache(max_bytes=2.5e6)
    look_up = table.keep(lambda _: 1e6)(computed.append)
    for name in "abacab":
        look_up(name)
    assert computed == [*"abcb"]


def test_the_bucket_size_leads_the_assumptions_across_sites():
    line = 'assumed gradient buckets of 26.2 MB on a long link with synchronization.bucket = "1 GB"'
    assert f"{line}: time -80% (1.22 s)" in read(simulate(TWO_SITES))
    assert 'with synchronization.bucket = "1 GB"' in read(
        scale(TWO_SITES, {"sites.latency": ["1 us", "10 ms"]})
    )


@pytest.mark.parametrize(
    "change",
    [{"bucket": "25 MB"}, {"cluster.sites": None}, {"overlap": False}, {"library": "fsdp"}],
    ids=str,
)
def test_a_bucket_that_is_stated_unused_or_local_has_no_alternative(change):
    assumptions = simulate(SHORT.replace(change)).assumptions
    assert not any(each.alternative for each in assumptions if each.key.endswith("bucket"))


def test_every_conclusion_says_that_a_lead_of_tcp_is_unchecked():
    plan = SHORT.replace(library="fsdp", sockets=16)
    over = {"link": ["roce-100", "ethernet-100"]}
    keep = ["tensor", "pipeline", "context", "zero", "shard"]
    assert UNCHECKED in read(scale(plan, over))
    assert UNCHECKED in read(search(plan, over=over, keep=keep))
    assert UNCHECKED in read(compare(plan, overrides={"link": "ethernet-100"}))
    # A single report claims that lead only where it gives the time over RoCE.
    findings = simulate(plan.replace(link="ethernet-100")).findings
    assert [each.key for each in findings if UNCHECKED in each.details] == [TCP_LIMIT_KEY]


def test_tcp_gets_no_caveat_if_it_loses_or_the_link_is_short():
    plan = SHORT.replace(nics_per_node=1)
    assert UNCHECKED not in read(scale(plan, {"link": ["roce-100", "ethernet-100"]}))
    local = scale(plan.replace({"cluster.sites": None}), {"link": ["roce-10", "ethernet-100"]})
    assert local.rows[1]["speedup"] > 1.1
    assert UNCHECKED not in read(local)
