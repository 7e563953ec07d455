"""Link traffic of expert all-to-alls and context-parallel KV exchanges on a ring."""

import pytest

from rehearsal.simulator.api import simulate
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.step.job import build_job
from rehearsal.simulator.profiles.profile_file import load_profile
from tests.conftest import disable_nccl_model
from tests.samples.cp_ep_plans import MOE_KEYS, make_cp_ep_plan

NODES = 8


def ring_plan(**options):
    """Return a plan on a ring of eight single-device nodes."""
    plan = make_cp_ep_plan(per_node=1, layers=1, microbatches=1, **options)
    return plan.replace({"cluster.network.topology": "ring"})


def first_message_link_bytes(plan, pattern):
    """Return the bytes per link and the size of the first message of `pattern`."""
    routed = build_job(freeze_plan(plan)).routed
    for sequence, traffic in routed.traffic.items():
        (message,) = sequence.items
        if message.pattern == pattern:
            return traffic.bytes_on_links(), message.num_bytes
    raise AssertionError(pattern)


def test_all_to_all_link_bytes_scale_with_hop_distance():
    """Each of 8 nodes sends S / 8 over 1, 1, 2, 2, 3, 3 and 4 hops: 16 S in total.

    That is S on each of the 16 directed links if equal-length paths are shared.
    """
    bytes_per_link, size = first_message_link_bytes(
        ring_plan(data=NODES, expert=NODES, experts=MOE_KEYS), "all-to-all"
    )
    assert bytes_per_link.sum() == pytest.approx(16 * size)
    assert bytes_per_link.max() <= 1.5 * size


def test_ring_attention_kv_travels_one_hop():
    """Every device sends S to the next one, over one link."""
    bytes_per_link, size = first_message_link_bytes(ring_plan(context=NODES), "neighbour-exchange")
    assert bytes_per_link.sum() == NODES * size
    assert sorted(set(bytes_per_link.tolist())) in ([0.0, size], [size])


def test_two_context_parallel_ranks_each_send_their_kv_over_one_link():
    bytes_per_link, size = first_message_link_bytes(
        ring_plan(context=2, data=4), "neighbour-exchange"
    )
    assert bytes_per_link.sum() == NODES * size


def test_an_all_to_all_takes_as_long_as_its_busiest_link():
    """On a non-blocking network, a link carries 7 / 8 of the buffer; on a ring, all or more.

    The differing latencies, about 20 us, are small next to 20 ms of transfer time.
    """
    large = {"hidden": 4096, "length": 8192, "experts": MOE_KEYS}
    # A graph simulates the congestion for which a switch has `software.all_to_all`.
    ring = ring_plan(data=NODES, expert=NODES, **large)
    ring = ring.replace({"cluster.network.link": "infiniband-fdr"})  # PCIe carries both cables
    job = build_job(freeze_plan(ring, load_profile("a100")))
    sequence, traffic = next(
        (sequence, traffic)
        for sequence, traffic in job.routed.traffic.items()
        if sequence.items[0].pattern == "all-to-all"
    )
    (message,) = sequence.items
    expected = traffic.bytes_on_links().max() / (7 / 8 * message.num_bytes)
    all_to_all_times = traffic.isolated_time(), job.cost_model.message_time(message)
    assert all_to_all_times[0] / all_to_all_times[1] == pytest.approx(expected, rel=0.01)


def test_ring_attention_step_time_is_equal_on_a_ring_and_a_non_blocking_network():
    plan = ring_plan(context=NODES, hidden=512, length=4096).replace(algorithm="library")
    non_blocking_plan = plan.replace({"cluster.network.topology": "switch"})
    with disable_nccl_model():
        step_times = [
            simulate(variant, engine="event").step_time_s for variant in (plan, non_blocking_plan)
        ]
    assert step_times[0] == pytest.approx(step_times[1], rel=1e-3)
