"""Schemes that are the same algorithm take the same time, and servers use both directions."""

import pytest

from rehearsal import Plan, simulate
from rehearsal.simulator.prediction.workers import push_chunks

GPT = {
    "model": {
        "family": "gpt",
        "layers": 24,
        "hidden": 2048,
        "heads": 16,
        "sequence_length": 2048,
        "vocabulary": 51200,
    },
    "batch": {"global": 64, "micro": 4},
    "parallelism": {"recompute": "selective"},
    "training": {"precision": "fp16"},
    "cluster": {"device": "a100", "nodes": 8, "gpus_per_node": 1},
}
ETHERNET, INFINIBAND = "ethernet-10", "infiniband-ndr"
SLOW_NODE = {"cluster.stragglers": [{"share": 0.125, "slowdown": 2}]}
PLACEMENTS = {
    "sharded": ({}, {}),
    "one": ({"servers": 1}, {}),
    "two": ({"servers": 2}, {}),
    "dedicated": ({"servers": 2, "dedicated_servers": True}, {}),
    "ring": ({"servers": 2}, {"cluster.network.topology": "ring"}),
    "wheel": ({}, {"cluster.network.topology": "wheel"}),
}


def predict(scheme, link, changes=(), engine="event", **sync):
    sections = GPT | {"synchronization": {"scheme": scheme, **sync}}
    plan = Plan.from_mapping(sections, {"cluster.network.link": link, **dict(changes)})
    return simulate(plan, engine=engine)


@pytest.mark.parametrize("link", [ETHERNET, INFINIBAND])
@pytest.mark.parametrize("placement", PLACEMENTS)
@pytest.mark.parametrize("overlap", [True, False])
def test_no_backups_and_no_staleness_equal_synchronous_servers(link, placement, overlap):
    sync, changes = PLACEMENTS[placement]
    synchronous, no_backups, no_staleness = (
        predict(scheme, link, changes, overlap=overlap, **sync).step_time_s
        for scheme in ("parameter-server", "backup-workers", "stale-synchronous")
    )
    assert no_backups == pytest.approx(synchronous, rel=0.04)
    assert no_staleness == pytest.approx(no_backups, rel=1e-6)


@pytest.mark.parametrize("share", [0.125, 1.0])
def test_no_backups_equal_synchronous_servers_on_slow_nodes(share):
    slow_nodes = {"cluster.stragglers": [{"share": share, "slowdown": 3}]}
    synchronous, no_backups = (
        predict(scheme, ETHERNET, slow_nodes).step_time_s
        for scheme in ("parameter-server", "backup-workers")
    )
    assert no_backups == pytest.approx(synchronous, rel=0.04)


def test_one_asynchronous_worker_equals_a_synchronous_one():
    alone = {"cluster.nodes": 1, "batch.global": 8}
    synchronous, asynchronous = (
        predict(scheme, ETHERNET, alone, dedicated_servers=True).step_time_s
        for scheme in ("parameter-server", "asynchronous")
    )
    assert asynchronous == pytest.approx(synchronous, rel=0.02)


@pytest.mark.parametrize("link", [ETHERNET, INFINIBAND])
def test_one_worker_per_node_equals_sums_on_the_devices(link):
    nodes = {"cluster.gpus_per_node": 8, "batch.global": 512}
    synchronous = predict("parameter-server", link, nodes, sum_on="devices")
    no_backups = predict("backup-workers", link, nodes, workers=8)
    assert no_backups.step_time_s == pytest.approx(synchronous.step_time_s, rel=0.05)


@pytest.mark.parametrize("placement", ["sharded", "dedicated"])
def test_chunks_take_as_long_as_single_buckets(placement, monkeypatch):
    sync, _ = PLACEMENTS[placement]
    in_chunks = predict("asynchronous", ETHERNET, **sync)
    monkeypatch.setattr(push_chunks, "_MAX_CHUNK_FRACTION", 0)
    in_buckets = predict("asynchronous", ETHERNET, **sync)
    assert in_chunks.step_time_s == pytest.approx(in_buckets.step_time_s, rel=0.03)


@pytest.mark.parametrize("topology", ["switch", "star"])
@pytest.mark.parametrize("engine", ["event", "analytical"])
def test_colocated_server_sends_parameters_while_it_receives_gradients(topology, engine):
    """Seven models of 2.63 GB cross the server's link each way, which takes 16 s."""
    network = {"cluster.network.topology": topology}
    colocated = predict("parameter-server", ETHERNET, network, engine, servers=1)
    dedicated = predict("parameter-server", ETHERNET, servers=1, dedicated_servers=True)
    assert 16 < colocated.step_time_s < min(22.2, dedicated.step_time_s)


@pytest.mark.parametrize("servers", [2, 4, 8])
@pytest.mark.parametrize("topology", ["switch", "ring"])
def test_analytical_engine_delays_pushes_as_shared_links_do(servers, topology):
    routed = {"cluster.network.topology": "star" if topology == "switch" else topology}
    simulated = predict("parameter-server", ETHERNET, routed, servers=servers)
    network = {"cluster.network.topology": topology}
    analytical = predict("parameter-server", ETHERNET, network, "analytical", servers=servers)
    assert analytical.step_time_s == pytest.approx(simulated.step_time_s, rel=0.03)


@pytest.mark.parametrize("scheme", ["parameter-server", "backup-workers", "stale-synchronous"])
def test_servers_take_one_optimizer_step_per_update(scheme):
    """Adam reads and writes two more fp32 states than SGD, at the host's 40 GB/s."""
    sgd, adam = (
        predict(scheme, INFINIBAND, {"training.optimizer": name}, servers=1, overlap=False)
        for name in ("sgd", "adam")
    )
    expected = 4 * 4 * sgd.job.model.parameters / 40e9
    assert adam.step_time_s - sgd.step_time_s == pytest.approx(expected, rel=0.01)


@pytest.mark.parametrize(
    ("link", "placement"),
    [(INFINIBAND, "sharded"), (INFINIBAND, "one"), (INFINIBAND, "ring"), (ETHERNET, "sharded")],
)
def test_backup_worker_beats_waiting_for_a_slow_node(link, placement):
    sync, changes = PLACEMENTS[placement]
    # On Ethernet, the pushes hide much of a slow backward pass.
    slowdown = 3 if link == ETHERNET else 2
    changes = changes | {"cluster.stragglers": [{"share": 0.125, "slowdown": slowdown}]}
    waiting = predict("parameter-server", link, changes, **sync)
    with_backup = predict("backup-workers", link, changes, backups=1, **sync)
    assert with_backup.samples_per_s > waiting.samples_per_s


def test_backup_worker_updates_sooner_but_loses_samples_if_the_server_is_the_bottleneck():
    """The slow node delays a step of 20 s by 1.2 s, which is less than its share of the batch."""
    waiting = predict("parameter-server", ETHERNET, SLOW_NODE, servers=1)
    with_backup = predict("backup-workers", ETHERNET, SLOW_NODE, backups=1, servers=1)
    assert 1 / with_backup.run.updates_per_s < waiting.step_time_s < with_backup.step_time_s
