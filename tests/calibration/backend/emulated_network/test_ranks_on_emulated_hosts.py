"""Ranks started on the hosts of an emulated network communicate through it."""

import pytest

pytest.importorskip("torch.distributed")

from rehearsal.calibration.backend.emulated_network.capabilities import probe_support
from rehearsal.calibration.backend.emulated_network.network import EmulatedNetwork
from rehearsal.calibration.backend.errors import RankError
from rehearsal.calibration.backend.processes.local_world import LocalWorld
from rehearsal.calibration.backend.processes.rank_placement import emulated_slots
from rehearsal.topologies.graphs import build_topology
from rehearsal.topologies.graphs.routed_network import RoutedNetwork
from tests.calibration.backend.worlds import kill_one_rank, network_namespace, sum_of_ranks

pytestmark = pytest.mark.skipif(
    bool(probe_support().unavailable_reason) or not probe_support().has_fair_queueing,
    reason=probe_support().unavailable_reason or "its kernel has no htb or u32",
)


def test_ranks_communicate_over_the_emulated_network():
    ring = build_topology("ring", hosts=3, bandwidth=12.5e6, latency=0.0)
    with EmulatedNetwork(RoutedNetwork(network=ring)) as network:
        with LocalWorld(emulated_slots(network, [0, 1, 2, 2])) as world:
            namespaces = world.run(network_namespace)
            assert namespaces[2] == namespaces[3]
            assert len(set(namespaces)) == 3
            assert [float(value) for value in world.run(sum_of_ranks)] == [6.0] * 4
        assert network.bytes_sent().sum() > 0


def test_error_for_a_killed_rank_names_its_emulated_host():
    ring = build_topology("ring", hosts=3, bandwidth=12.5e6, latency=0.0)
    with EmulatedNetwork(RoutedNetwork(network=ring)) as network:
        rank_slots = emulated_slots(network, [2, 0])
        with (
            pytest.raises(RankError, match=r"rank 0 \(host 2\): was killed by SIGKILL"),
            LocalWorld(rank_slots) as world,
        ):
            world.run(kill_one_rank)
