"""Messages between workers, routed over the plan's topology graph."""

from math import sqrt

import pytest

from rehearsal import PlanError
from rehearsal.simulator.engines.network import fixed_route_solvers
from rehearsal.simulator.errors import Infeasible
from rehearsal.simulator.output.reporting.plan_notes import topology_notes
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.workers.node_links import NodeLinks
from rehearsal.simulator.prediction.workers.standard_error import run_replicates
from rehearsal.simulator.timing.effective_link_rates import nic_bandwidth
from tests.findings import describe

SYNC, NETWORK = "synchronization__", "cluster__network__"
SLOW_NETWORK = {NETWORK + "bandwidth": "10 Gbit/s"}


def link_rate(result, name):
    """Return the bytes per second on the link called `name`."""
    links = result.run.to_json()["by_link"]
    return links["bytes_per_s"][links["link"].index(name)]


@pytest.mark.parametrize("scheme", ["asynchronous", "elastic-averaging", "gossip"])
@pytest.mark.parametrize("topology", ["star", "fat-tree"])
def test_step_time_on_star_or_fat_tree_equals_ideal_network(simulate_scheme, scheme, topology):
    on_ideal_network = simulate_scheme(scheme, **SLOW_NETWORK)
    on_topology = simulate_scheme(scheme, **SLOW_NETWORK, **{NETWORK + "topology": topology})
    assert on_topology.step_time_s == pytest.approx(on_ideal_network.step_time_s, rel=1e-3)


@pytest.fixture
def simulate_by_port_and_link(simulate_scheme, monkeypatch):
    """Return a function that simulates a non-blocking fat-tree by its ports, then link by link."""

    def simulate_with(servers, bandwidth, jitter):
        overrides = {SYNC + "dedicated_servers": True, SYNC + "servers": servers}
        overrides |= {NETWORK + "bandwidth": bandwidth, NETWORK + "topology": "fat-tree"}
        by_port = simulate_scheme("asynchronous", cluster__jitter=jitter, **overrides)
        with monkeypatch.context() as patch:
            patch.setattr(NodeLinks, "is_non_blocking", False)
            return by_port, simulate_scheme("asynchronous", cluster__jitter=jitter, **overrides)

    return simulate_with


def test_per_link_and_per_port_contention_give_same_step_time_on_fat_tree(
    simulate_by_port_and_link,
):
    by_port, by_link = simulate_by_port_and_link(4, "10 Gbit/s", jitter=0)
    assert by_link.step_time_s == pytest.approx(by_port.step_time_s, rel=5e-3)


@pytest.mark.parametrize("bandwidth", ["10 Gbit/s", "5 Gbit/s"])
def test_per_link_and_per_port_contention_agree_at_a_saturated_server_under_jitter(
    simulate_by_port_and_link, bandwidth
):
    """Without jitter, this run is chaotic, and rounding moves its step time by several percent."""
    by_port, by_link = simulate_by_port_and_link(1, bandwidth, jitter=0.2)
    error = run_replicates(freeze_plan(by_port.plan), by_port.step_time_s).standard_error_s
    assert error < 0.01 * by_port.step_time_s
    # Both runs have this error, so their difference has √2 times as much.
    assert by_link.step_time_s == pytest.approx(by_port.step_time_s, abs=3 * sqrt(2) * error)


@pytest.mark.parametrize("topology", ["switch", "star"])
def test_worker_colocated_with_only_server_bypasses_its_nic(simulate_scheme, topology):
    """Seven remote workers saturate the NIC, and the eighth is not slowed."""
    overrides = {
        SYNC + "servers": 1,
        NETWORK + "bandwidth": "1 Gbit/s",
        NETWORK + "topology": topology,
    }
    result = simulate_scheme("downpour", **overrides, **{SYNC + "n_push": 4})
    colocated, *remote = result.run.worker_rates
    nic_rate = nic_bandwidth(result.run.cluster.network, result.job.profile)
    assert sum(worker_rate.received_bytes_per_s for worker_rate in remote) == pytest.approx(
        nic_rate, rel=0.01
    )
    assert colocated.compute_fraction > 0.9


def test_step_time_with_few_servers_is_same_on_ideal_network_and_star(simulate_scheme):
    """The tolerance allows for the workers' phase pattern, which rounding can change."""
    overrides = {SYNC + "servers": 3, NETWORK + "bandwidth": "1 Gbit/s"}
    on_ideal_network = simulate_scheme("asynchronous", **overrides)
    star = simulate_scheme("asynchronous", **overrides, **{NETWORK + "topology": "star"})
    assert star.step_time_s == pytest.approx(on_ideal_network.step_time_s, rel=0.05)


def test_two_node_workers_use_the_links_between_their_nodes(simulate_scheme):
    """On a ring, each worker's step uses one cable, so a slow cable slows only one worker."""
    overrides = {"model__name": "alexnet", NETWORK + "topology": "ring", **SLOW_NETWORK}
    overrides |= {SYNC + "period": 10_000}  # makes averaging negligible
    overrides[SYNC + "algorithm"] = "library"  # as on the switch of the standalone jobs
    overrides[NETWORK + "placement"] = "rank"  # or no worker would have the slow cable
    slow_link = {"link": ["host 2", "host 3"], "factor": 0.25}
    result = simulate_scheme(
        "local-sgd", **overrides, **{SYNC + "workers": 4, NETWORK + "degraded": [slow_link]}
    )
    two_node_job = {"model__name": "alexnet", "cluster__nodes": 2, "batch__global": 64}
    healthy_worker_time, degraded_worker_time, *remaining = [
        worker_rate.compute_fraction / worker_rate.steps_per_s
        for worker_rate in result.run.worker_rates
    ]
    for time, rate in ((healthy_worker_time, "10"), (degraded_worker_time, "2.5")):
        standalone = simulate_scheme(
            "all-reduce", **two_node_job, **{NETWORK + "bandwidth": f"{rate} Gbit/s"}
        )
        assert time == pytest.approx(standalone.step_time_s)
    assert remaining == pytest.approx([healthy_worker_time, healthy_worker_time])
    bytes_per_step = sum(row.bytes for row in result.ledger)  # each of the two devices sends this
    send_rate = bytes_per_step * result.run.worker_rates[1].steps_per_s
    assert link_rate(result, "host 2 → host 3") == pytest.approx(send_rate, rel=1e-3)
    assert link_rate(result, "host 3 → host 4") < 1e-3 * send_rate


def test_server_on_ring_receives_everything_over_its_two_links(simulate_scheme):
    overrides = {
        SYNC + "servers": 1,
        NETWORK + "topology": "ring",
        NETWORK + "bandwidth": "1 Gbit/s",
    }
    result = simulate_scheme("asynchronous", **overrides)
    send_rate = sum(
        worker_rate.sent_bytes_per_s for worker_rate in result.run.worker_rates[1:]
    )  # worker 0 is colocated
    ingress_rate = link_rate(result, "host 1 → host 0") + link_rate(result, "host 7 → host 0")
    assert ingress_rate == pytest.approx(send_rate, rel=1e-9)
    # Each worker's rate is measured over its own cycles, so their sum has a sampling error.
    assert result.run.link_usage.utilization.max() <= 1.001


def test_dedicated_servers_need_spare_hosts(simulate_scheme):
    overrides = {SYNC + "dedicated_servers": True, NETWORK + "topology": "ring"}
    with pytest.raises(PlanError, match=r"8 dedicated servers .* only 2 spare"):
        simulate_scheme("asynchronous", **overrides, **{NETWORK + "spare_hosts": 2})


@pytest.mark.parametrize("scheme", ["asynchronous", "gossip"])
def test_partitioned_network_is_infeasible(simulate_scheme, scheme):
    failed_cables = [["host 0", "host 1"], ["host 4", "host 5"]]
    with pytest.raises(Infeasible, match="is partitioned by 2 failed links"):
        simulate_scheme(scheme, **{NETWORK + "topology": "ring", NETWORK + "failed": failed_cables})


@pytest.mark.parametrize("exchange", ["d-psgd", "sgp", "ad-psgd"])
def test_ring_gossip_on_ring_network_has_no_contention(simulate_scheme, exchange):
    overrides = {SYNC + "exchange": exchange, NETWORK + "bandwidth": "1 Gbit/s"}
    result = simulate_scheme("gossip", **overrides, **{NETWORK + "topology": "ring"})
    rates = result.run.to_json()["by_link"]["bytes_per_s"]
    received = sum(worker_rate.received_bytes_per_s for worker_rate in result.run.worker_rates)
    assert sum(rates) == pytest.approx(received)
    on_ideal_network = simulate_scheme("gossip", **overrides)
    # Simultaneous random exchanges may be served in a different order.
    tolerance = 0.01 if exchange == "ad-psgd" else 0.001
    assert result.run.compute_fraction >= (1 - tolerance) * on_ideal_network.run.compute_fraction


@pytest.mark.parametrize(
    ("scheme", "overrides"),
    [
        ("gossip", {SYNC + "exchange": "sgp", SYNC + "neighbors": "exponential"}),
        ("elastic-averaging", {SYNC + "centre": "neighbors", SYNC + "neighbors": "random"}),
        ("asynchronous", {SYNC + "servers": 2}),
    ],
)
def test_table_based_and_per_flow_bandwidth_sharing_give_same_step_time(
    simulate_scheme, monkeypatch, scheme, overrides
):
    # Few steps: free-running workers amplify rounding differences over a long run.
    monkeypatch.setattr("rehearsal.simulator.prediction.workers.worker_simulation._MAX_STEPS", 50)
    overrides = overrides | SLOW_NETWORK | {"model__name": "alexnet", NETWORK + "topology": "ring"}
    by_table = simulate_scheme(scheme, **overrides)
    monkeypatch.setattr(fixed_route_solvers, "_MAX_TABLE_ELEMENTS", 0)
    by_flow = simulate_scheme(scheme, **overrides)
    assert by_flow.step_time_s == pytest.approx(by_table.step_time_s, rel=1e-9)


def test_asynchronous_plan_does_not_warn_that_its_topology_is_unused(simulate_scheme):
    plan = simulate_scheme("asynchronous", **{NETWORK + "topology": "torus"}).plan
    assert describe(topology_notes(freeze_plan(plan))) == []
