"""Every kind of message obeys the same limits, in both engines and on every topology."""

from itertools import pairwise

import pytest

from rehearsal import Plan, simulate
from tests.oracles.simulator_access import collective_json

SOCKET_RATE, HOST_RATE, SEND_BUFFER = 3.2e9, 6.9e9, 4 * 2**20
# A middle node of this pipeline sends 180 GB per step.
PIPELINE = {
    "model": {"name": "gemma3-27b", "sequence_length": 8192},
    "batch": {"global": 512, "micro": 1},
    "parallelism": {
        "pipeline": 8,
        "context": 2,
        "zero": 3,
        "shard": 2,
        "schedule": "zb-v",
        "stages": [4, 4, 4, 4, 4, 4, 4, 4, 5, 4, 4, 4, 4, 4, 4, 1],
        "recompute": "none",
        "context_method": "ring",
    },
    "training": {"library": "torchtitan"},
    "cluster": {"gpu": "b200", "nodes": 8, "gpus_per_node": 8},
}
MESSAGE_KINDS = {
    "all-reduce": {},
    "all-gather": {"parallelism": {"zero": 3}},
    "send": {"parallelism": {"pipeline": 2}},
    "ring attention": {"parallelism": {"context": 2}},
    "push": {"synchronization": {"scheme": "parameter-server"}},
    "asynchronous push": {"synchronization": {"scheme": "asynchronous"}},
    "averaging": {"synchronization": {"scheme": "local-sgd"}},
    "gossip": {"synchronization": {"scheme": "gossip"}},
}


def predict(kind, **network):
    cluster = {"gpu": "h100", "nodes": 2, "network": {"nics_per_node": 1} | network}
    plan = {
        "model": {"name": "qwen2.5-0.5b", "sequence_length": 4096},
        "batch": {"global": 8, "micro": 4},
    }
    plan |= MESSAGE_KINDS[kind] | {"cluster": cluster}
    return simulate(Plan.from_mapping(plan))


def largest_message_rate(kind, **network):
    """Return the rate at which the largest message of a kind crosses the NIC."""
    rows = predict(kind, **network).to_json()["messages"]
    op = {"send": "send", "ring attention": "neighbour-exchange"}.get(kind)
    row = max((row for row in rows if op in {None, row["op"]}), key=lambda row: row["bytes"])
    # Half of a buffer belongs to the sender's own shard or server, and one stage of two sends.
    is_halved = row["op"] in {"all-gather", "reduce-scatter", "push", "pull"} or kind == "send"
    return row["count"] * row["bytes"] / (1 + is_halved) / row["alone_s"]


@pytest.mark.parametrize("engine", ["event", "analytical"])
def test_a_pipeline_over_tcp_sends_at_the_rate_of_its_collectives(engine):
    tcp, roce = (
        simulate(
            Plan.from_mapping(PIPELINE).replace(link=link, nics_per_node=1), engine=engine
        ).step_time_s
        for link in ("ethernet-100", "roce-100")
    )
    assert tcp > 2 * roce
    assert tcp > 180e9 / SOCKET_RATE
    # The sends in both directions share the NIC, which a star simulates flow by flow.
    star = Plan.from_mapping(PIPELINE).replace(link="ethernet-100", nics_per_node=1)
    star = star.replace({"cluster.network.topology": "star"})
    assert tcp == pytest.approx(simulate(star).step_time_s, rel=0.01)


@pytest.mark.parametrize("topology", ["switch", "star"])
@pytest.mark.parametrize("kind", MESSAGE_KINDS)
class TestEveryKindOfMessage:
    def test_it_reaches_the_limit_of_a_socket_and_no_more(self, kind, topology):
        rate = largest_message_rate(kind, link="ethernet-400", topology=topology)
        # A push also waits for its copy to the host and for the server's sum.
        assert (0.4 if "push" in kind else 0.9) * SOCKET_RATE < rate <= SOCKET_RATE

    def test_each_connection_has_one_send_buffer_in_flight(self, kind, topology):
        rate = largest_message_rate(kind, link="ethernet-100", latency="5 ms", topology=topology)
        num_connections = 2 if kind in {"all-reduce", "all-gather", "averaging"} else 1
        assert 0.6 < rate / (num_connections * SEND_BUFFER / 10e-3) <= 1

    @pytest.mark.parametrize("gbit", [10, 100])
    def test_it_is_no_slower_over_rdma(self, kind, topology, gbit):
        tcp, roce = (
            predict(kind, link=f"{name}-{gbit}", topology=topology).step_time_s
            for name in ("ethernet", "roce")
        )
        assert roce <= tcp


@pytest.mark.parametrize("topology", ["switch", "star"])
def test_a_lone_send_is_no_faster_than_the_pcie_slot_of_its_gpu(topology):
    cluster = {"gpu": "a100", "nodes": 2, "gpus_per_node": 2}
    cluster["network"] = {"link": "infiniband-xdr", "topology": topology}
    plan = {"model": {"name": "gpt2-medium"}, "batch": {"global": 32, "micro": 32}}
    plan |= {"parallelism": {"pipeline": 4}, "cluster": cluster}
    rows = simulate(Plan.from_mapping(plan)).to_json()["messages"]
    (send,) = (row for row in rows if row["name"] == "send F")
    # The mean over four GPUs, of which one sends over PCIe 4 and two over NVLink 3.
    assert 4 * send["alone_s"] > send["bytes"] * (1 / 31.5e9 + 2 / 300e9)


def collective_time(size="1 GB", pattern="all-reduce", **cluster):
    plan = {"collective.pattern": pattern, "collective.size": size}
    plan |= {f"cluster.{key.replace('__', '.')}": value for key, value in cluster.items()}
    return collective_json(plan)["collective_time_s"]


@pytest.mark.parametrize("size", ["1 kB", "1 GB"])
@pytest.mark.parametrize("nics", [1, 8])
def test_faster_ethernet_is_never_slower_and_no_host_exceeds_its_limit(nics, size):
    cluster = {"device": "h100", "nodes": 4, "gpus_per_node": 8}
    times = [
        collective_time(
            size, **cluster, network__link=f"ethernet-{gbit}", network__nics_per_node=nics
        )
        for gbit in (1, 10, 25, 40, 50, 100, 200, 400, 800)
    ]
    assert all(later <= earlier * 1.001 for earlier, later in pairwise(times))
    if size == "1 GB":
        assert times[-1] >= 2 * 3 / 4 * 1e9 / min(nics * SOCKET_RATE, HOST_RATE)


@pytest.mark.parametrize(
    ("pattern", "size", "node", "networks"),
    [
        ("broadcast", "16 MiB", ("b200", 1), [("ethernet-50", 8), ("ethernet-50", 16)]),
        ("broadcast", "2 MiB", ("a100-pcie-80gb", 1), [("roce-200", 1), ("roce-200", 2)]),
        ("all-reduce", "512 KiB", ("l40s", 8), [("ethernet-40", 2), ("ethernet-50", 2)]),
    ],
)
def test_nics_that_the_host_cannot_feed_do_not_slow_a_collective(pattern, size, node, networks):
    cluster = {"device": node[0], "nodes": 32, "gpus_per_node": node[1]}
    before, after = (
        collective_time(size, pattern, **cluster, network__link=link, network__nics_per_node=nics)
        for link, nics in networks
    )
    assert after <= before * (1 + 1e-9)


def test_a_benchmark_across_sites_reduces_within_them_as_a_training_step_does():
    cluster = {"device": "h100", "nodes": 8, "gpus_per_node": 1, "sites__count": 2}
    cluster |= {"sites__bandwidth": "1 GB/s", "sites__latency": "1 ms"}
    plan = {f"cluster.{key.replace('__', '.')}": value for key, value in cluster.items()}
    plan |= {"collective.pattern": "all-reduce", "collective.size": "1 GB"}
    time = collective_json(plan | {"collective.algorithm": "hierarchical"})["collective_time_s"]
    assert 1.0 < time < 1.1  # the buffer crosses once in each direction; a ring sends 1.75 times it


def write_topology(folder, num_gpus, *, num_sockets=1, bridged=False):
    """Write the output of `nvidia-smi topo -m` for GPUs on the host bridges of their sockets."""

    def distance(a, b):
        if a == b:
            return "X"
        if bridged and a // 2 == b // 2:
            return "NV4"
        return "NODE" if a * num_sockets // num_gpus == b * num_sockets // num_gpus else "SYS"

    gpus = range(num_gpus)
    rows = [["", *(f"GPU{gpu}" for gpu in gpus)]]
    rows += [[f"GPU{a}", *(distance(a, b) for b in gpus)] for a in gpus]
    path = folder / "topology.txt"
    path.write_text("".join("\t".join(row) + "\n" for row in rows))
    return str(path)


@pytest.mark.parametrize("device", ["rtx-4090", "l40s"])
@pytest.mark.parametrize(("num_gpus", "num_sockets"), [(2, 1), (4, 1), (4, 2), (8, 2)])
def test_a_topology_file_keeps_the_pcie_rate_of_the_group_size(
    tmp_path, device, num_gpus, num_sockets
):
    cluster = {"device": device, "gpus_per_node": num_gpus}
    path = write_topology(tmp_path, num_gpus, num_sockets=num_sockets)
    described = collective_time(**cluster, topology_file=path)
    assert described == pytest.approx(collective_time(**cluster), rel=0.01)


@pytest.mark.parametrize("layout", [{"pipeline": 8}, {"context": 8}, {"tensor": 2}, {"zero": 3}])
def test_no_message_is_faster_in_a_described_node(tmp_path, layout):
    plan = {
        "model": {"name": "qwen2.5-0.5b", "sequence_length": 4096},
        "batch": {"global": 8, "micro": 1},
    }
    plan |= {"parallelism": layout, "cluster": {"gpu": "rtx-4090", "gpus_per_node": 8}}
    default = Plan.from_mapping(plan)
    described = default.replace(topology_file=write_topology(tmp_path, 8, num_sockets=2))
    times, described_times = (
        {row["name"]: row["alone_s"] for row in simulate(variant).to_json()["messages"]}
        for variant in (default, described)
    )
    assert times.keys() == described_times.keys()
    assert all(described_times[name] >= 0.99 * time for name, time in times.items())


def test_bridged_pairs_cross_the_host_like_half_as_many_gpus(tmp_path):
    path = write_topology(tmp_path, 8, num_sockets=2, bridged=True)
    bridged = collective_time(device="rtx-3090", gpus_per_node=8, topology_file=path)
    four_gpus = collective_time(device="rtx-3090", gpus_per_node=4)
    # A ring of 8 sends 7/8 of the buffer per pass, and a ring of 4 sends 3/4.
    assert bridged == pytest.approx(four_gpus * (7 / 8) / (3 / 4), rel=0.05)
