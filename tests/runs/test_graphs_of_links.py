"""Workers on a graph of links: messages cross the plan's own network."""

import pytest

from rehearsal import PlanError
from rehearsal.simulator.engines.network import shared_routes
from rehearsal.simulator.errors import Infeasible
from rehearsal.simulator.output.reporting.notes import topology_notes
from rehearsal.simulator.prediction.runs.node_links import NodeLinks
from rehearsal.simulator.pricing.link_fits import adapter_rate

S, N = "synchronization__", "cluster__network__"
SLOW = {N + "bandwidth": "10 Gbit/s"}


def link(result, name):
    """Return the bytes that a link carries in a second."""
    links = result.run.to_json()["by_link"]
    return links["bytes_per_s"][links["link"].index(name)]


@pytest.mark.parametrize("scheme", ["asynchronous", "elastic-averaging", "gossip"])
@pytest.mark.parametrize("topology", ["star", "fat-tree"])
def test_a_graph_without_bottlenecks_is_a_switch(run, scheme, topology):
    switch = run(scheme, **SLOW)
    graph = run(scheme, **SLOW, **{N + "topology": topology})
    assert graph.step_time_s == pytest.approx(switch.step_time_s, rel=1e-3)


@pytest.mark.parametrize("servers", [1, 4])
def test_fair_shares_on_links_are_those_of_ports(run, monkeypatch, servers):
    """The same network, once as a switch and once link by link."""
    keys = {S + "dedicated_servers": True, S + "servers": servers}
    keys |= {**SLOW, N + "topology": "fat-tree"}
    ports = run("asynchronous", **keys)
    monkeypatch.setattr(NodeLinks, "is_switch", False)
    links = run("asynchronous", **keys)
    assert links.step_time_s == pytest.approx(ports.step_time_s, rel=5e-3)


@pytest.mark.parametrize("topology", ["switch", "star"])
def test_a_worker_beside_the_only_server_is_not_in_its_ports_queue(run, topology):
    """Pulls of seven others fill the port; the eighth steps as if it were alone."""
    keys = {S + "servers": 1, N + "bandwidth": "1 Gbit/s", N + "topology": topology}
    result = run("downpour", **keys, **{S + "n_push": 4})
    beside, *others = result.run.paces
    port = adapter_rate(result.run.cluster.network, result.job.profile)
    assert sum(pace.received for pace in others) == pytest.approx(port, rel=0.01)
    assert beside.computing > 0.9


def test_few_servers_on_a_switch_are_those_on_a_star(run):
    """But for the pattern into which workers fall, which may hang on a rounding."""
    keys = {S + "servers": 3, N + "bandwidth": "1 Gbit/s"}
    switch = run("asynchronous", **keys)
    star = run("asynchronous", **keys, **{N + "topology": "star"})
    assert star.step_time_s == pytest.approx(switch.step_time_s, rel=0.05)


def test_workers_of_two_nodes_have_the_links_between_them(run):
    """Their steps use every other cable of a ring, of which one is slow."""
    keys = {"model__name": "alexnet", N + "topology": "ring", **SLOW}
    keys |= {S + "period": 10_000}  # so that means hardly matter
    slow = {"link": ["host 2", "host 3"], "factor": 0.25}
    result = run("local-sgd", **keys, **{S + "workers": 4, N + "degraded": [slow]})
    pair = {"model__name": "alexnet", "cluster__nodes": 2, "batch__global": 64}
    first, second, *others = [pace.computing / pace.steps for pace in result.run.paces]
    for time, rate in ((first, "10"), (second, "2.5")):
        alone = run("all-reduce", **pair, **{N + "bandwidth": f"{rate} Gbit/s"})
        assert time == pytest.approx(alone.step_time_s)
    assert others == pytest.approx([first, first])
    size = sum(row.bytes for row in result.ledger)  # of two devices, each sends as much
    sent = size * result.run.paces[1].steps
    assert link(result, "host 2 → host 3") == pytest.approx(sent, rel=1e-3)
    assert link(result, "host 3 → host 4") < 1e-3 * sent


def test_a_server_on_a_ring_gets_all_over_its_two_cables(run):
    keys = {S + "servers": 1, N + "topology": "ring", N + "bandwidth": "1 Gbit/s"}
    result = run("asynchronous", **keys)
    sent = sum(pace.sent for pace in result.run.paces[1:])  # the first is beside it
    into = link(result, "host 1 → host 0") + link(result, "host 7 → host 0")
    assert into == pytest.approx(sent, rel=1e-9)
    assert result.run.links.utilization.max() <= 1


def test_dedicated_servers_need_hosts_of_the_graph(run):
    with pytest.raises(PlanError, match=r"8 dedicated servers .* only 0 spare"):
        run("asynchronous", **{S + "dedicated_servers": True, N + "topology": "ring"})


@pytest.mark.parametrize("scheme", ["asynchronous", "gossip"])
def test_a_cut_network_is_said_to_be_cut(run, scheme):
    cut = [["host 0", "host 1"], ["host 4", "host 5"]]
    with pytest.raises(Infeasible, match="is partitioned by 2 failed links"):
        run(scheme, **{N + "topology": "ring", N + "failed": cut})


@pytest.mark.parametrize("exchange", ["d-psgd", "sgp", "ad-psgd"])
def test_gossip_along_the_cables_of_a_ring_meets_nobody(run, exchange):
    keys = {S + "exchange": exchange, N + "bandwidth": "1 Gbit/s"}
    result = run("gossip", **keys, **{N + "topology": "ring"})
    rates = result.run.to_json()["by_link"]["bytes_per_s"]
    received = sum(pace.received for pace in result.run.paces)
    assert sum(rates) == pytest.approx(received)
    switch = run("gossip", **keys)
    # Of exchanges at random, those asked for at once may come in another order.
    noise = 0.01 if exchange == "ad-psgd" else 0.001
    assert result.run.computing >= (1 - noise) * switch.run.computing


@pytest.mark.parametrize(
    ("scheme", "keys"),
    [
        ("gossip", {S + "exchange": "sgp", S + "neighbors": "exponential"}),
        ("elastic-averaging", {S + "centre": "neighbors", S + "neighbors": "random"}),
        ("asynchronous", {S + "servers": 2}),
    ],
)
def test_both_flow_solvers_give_the_same_step(run, monkeypatch, scheme, keys):
    # Few steps: free-running workers amplify rounding differences over a long run.
    monkeypatch.setattr("rehearsal.simulator.prediction.runs.run._STEPS", 50)
    keys = keys | SLOW | {"model__name": "alexnet", N + "topology": "ring"}
    by_table = run(scheme, **keys)
    monkeypatch.setattr(shared_routes, "_LARGEST_TABLE", 0)
    by_flow = run(scheme, **keys)
    assert by_flow.step_time_s == pytest.approx(by_table.step_time_s, rel=1e-9)


def test_no_note_says_that_the_topology_cannot_matter(run):
    plan = run("asynchronous", **{N + "topology": "torus"}).plan
    assert topology_notes(plan) == []
