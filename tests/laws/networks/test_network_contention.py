"""Routed topologies match a non-blocking network until links are shared, which slows them.

Below, n single-GPU nodes all-reduce S bytes around a ring with link bandwidth b. Each of the 2 (n -
1) rounds puts S / n on every link, which takes 2 (n - 1) / n · S / b.
"""

import math

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal.simulator.algorithms.collectives.rounds import Round
from rehearsal.simulator.api import simulate
from rehearsal.simulator.engines.network import Traffic
from rehearsal.simulator.engines.network.background_traffic import (
    build_periodic_messages,
    build_stream,
)
from rehearsal.simulator.engines.op_graph import OpGraph
from rehearsal.simulator.engines.shared_network import NetworkTenant, simulate_on_shared_network
from rehearsal.simulator.planning.precision.dtype_sizes import GRAD_NORM_BYTES
from rehearsal.simulator.planning.sections.cluster import BackgroundSection
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.step.job import build_job
from rehearsal.topologies.graphs import build_topology
from rehearsal.topologies.graphs.routed_network import RoutedNetwork
from tests.samples.small_plans import (
    make_networked_plan,
    profile_with_slowdown,
    random_parallel_options,
    step_time,
)

pytestmark = pytest.mark.usefixtures("without_nccl_model")

# Equivalent simulations add the same times in a different order.
RTOL = 1e-9
many_examples = settings(derandomize=True, deadline=None, max_examples=25, database=None)
few_examples = settings(many_examples, max_examples=12)
COMM_BOUND = {"hidden": 512, "data": 4}  # communication-bound
SYMMETRIC_TOPOLOGIES = ("star", "full", "ring")


def predict_step_time(plan, engine="analytical", **options):
    return simulate(plan, engine=engine, **options).step_time_s


def link_bandwidth(result):
    """Return the bandwidth that all links have in common."""
    (bandwidth,) = set(result.job.routed.builder.router.bandwidth.tolist())
    return bandwidth


def all_reduce_bytes(result):
    """Return the bytes of one stage's data-parallel gradient all-reduce."""
    (row,) = [row for row in result.ledger if row.axis == "data"]
    return row.bytes


def ring_transfer_time(result, fraction=1.0):
    """Return the transfer time of the ring all-reduce at a fraction of the link bandwidth."""
    n = result.job.plan.parallelism.data
    return 2 * (n - 1) / n * all_reduce_bytes(result) / (fraction * link_bandwidth(result))


def grad_norm_tolerance(result):
    """Return the time by which the 4-byte gradient norm all-reduce may differ.

    The non-blocking formula uses two trees. A routed topology uses one, in which an inner rank
    receives from two children, so each level carries at most 4 times the bytes.
    """
    parallelism = result.job.plan.parallelism
    levels = math.ceil(math.log2(parallelism.tensor * parallelism.pipeline))
    return 4 * levels * GRAD_NORM_BYTES / link_bandwidth(result)


@given(random_parallel_options())
@many_examples
def test_star_has_the_step_time_of_a_non_blocking_network_without_overlap_slowdown(options):
    """The slowdown is off, because only a routed topology splits a pass at its messages."""
    time_by_topology = {}
    for topology in ("switch", "star"):
        plan = make_networked_plan(topology, **options)
        job = build_job(freeze_plan(plan, profile_with_slowdown(plan)))
        time_by_topology[topology] = step_time(job)
    star = simulate(make_networked_plan("star", **options), engine="analytical")
    margin = RTOL * time_by_topology["switch"] + grad_norm_tolerance(star)
    assert time_by_topology["star"] == pytest.approx(time_by_topology["switch"], rel=0, abs=margin)


@given(st.integers(2, 8), st.booleans(), st.sampled_from(["40 kB", "1 GB"]))
@few_examples
def test_data_parallel_step_time_on_a_star_equals_a_non_blocking_network(data, overlap, bucket):
    options = {"data": data, "overlap": overlap, "bucket": bucket, "layers": 3}
    non_blocking_plan, star = (
        make_networked_plan("switch", **options),
        make_networked_plan("star", **options),
    )
    assert predict_step_time(star) == pytest.approx(predict_step_time(non_blocking_plan), rel=RTOL)
    assert predict_step_time(star, "event") == pytest.approx(
        predict_step_time(non_blocking_plan), rel=RTOL
    )


@pytest.mark.parametrize("num_nics", [1, 2, 4])
def test_multi_nic_step_time_on_a_star_equals_a_non_blocking_network(num_nics):
    options = {"data": 12, "per_node": 4, "layers": 2}
    options["network"] = {"nics_per_node": num_nics}
    non_blocking_plan, star = (
        make_networked_plan("switch", **options),
        make_networked_plan("star", **options),
    )
    assert predict_step_time(star) == pytest.approx(predict_step_time(non_blocking_plan), rel=RTOL)


@given(random_parallel_options(), st.sampled_from(["star", "full", "ring", "wheel", "mesh"]))
@many_examples
def test_step_time_is_equal_in_both_engines_if_messages_never_overlap(options, topology):
    """Without overlap, a single stage never has two messages in flight."""
    serial_options = options | {"pipeline": 1, "overlap": False, "layers": 1}
    serial_options |= {"data": max(4, options["data"]), "tensor": 1, "sequence": False}
    plan = make_networked_plan(topology, **serial_options | {"overlap_tensor": False})
    assert predict_step_time(plan, "event") == pytest.approx(predict_step_time(plan), rel=RTOL)


@given(random_parallel_options(), st.sampled_from(SYMMETRIC_TOPOLOGIES), st.booleans())
@few_examples
def test_contention_never_makes_a_step_shorter(options, topology, is_folded):
    plan = make_networked_plan(topology, **options)
    lower_bound = predict_step_time(plan, is_folded=is_folded)
    assert predict_step_time(plan, "event", is_folded=is_folded) >= lower_bound * (1 - RTOL)


@given(random_parallel_options(), st.sampled_from(["star", "full"]))
@few_examples
def test_simulating_every_rank_keeps_the_step_time_if_process_groups_share_no_link(
    options, topology
):
    """On a star or a full mesh, the process groups of a stage use separate ports."""
    plan = make_networked_plan(topology, **options)
    for engine in ("analytical", "event"):
        folded = simulate(plan, engine=engine)
        unfolded = simulate(plan, engine=engine, is_folded=False)
        assert unfolded.step_time_s == pytest.approx(folded.step_time_s, rel=RTOL)
        expected = pytest.approx(folded.link_bytes, rel=RTOL)
        assert expected == unfolded.link_bytes
        assert folded.ledger == unfolded.ledger


@given(st.integers(2, 7), st.booleans())
@few_examples
def test_simulating_every_rank_keeps_the_data_parallel_step_time_on_a_ring(data, overlap):
    plan = make_networked_plan("ring", data=data, overlap=overlap, layers=2)
    for engine in ("analytical", "event"):
        folded = predict_step_time(plan, engine)
        unfolded = predict_step_time(plan, engine, is_folded=False)
        assert unfolded == pytest.approx(folded, rel=RTOL)


@given(random_parallel_options())
@few_examples
def test_separately_simulated_process_groups_contend_only_in_the_event_engine(options):
    """On a ring, the process groups of one stage may share links.

    With one rank per stage, they are timed together. With all ranks, the longest path times each in
    isolation, which is a lower bound, and the event engine restores the contention.
    """
    plan = make_networked_plan("ring", **options)
    folded, uncontended = predict_step_time(plan), predict_step_time(plan, is_folded=False)
    assert uncontended <= folded * (1 + RTOL)
    assert predict_step_time(plan, "event", is_folded=False) >= uncontended * (1 - RTOL)


def test_event_engine_finds_the_same_link_contention_with_one_or_all_ranks_per_stage():
    plan = make_networked_plan("ring", pipeline=2, data=3, hidden=512).replace(placement="rank")
    folded = predict_step_time(plan, "event")
    assert predict_step_time(plan, is_folded=False) < 0.99 * folded
    # The groups of a gradient norm are one flow each, so their four bytes meet at other times.
    unfolded = predict_step_time(plan, "event", is_folded=False)
    assert unfolded == pytest.approx(folded, rel=0, abs=grad_norm_tolerance(simulate(plan)))


# -- cross traffic ---------------------------------------------------------------------


@pytest.mark.parametrize("gigabits", [0.5, 2.0, 4.0, 6.0, 20.0])
def test_background_stream_takes_its_max_min_share_of_a_ring(gigabits):
    """The ring gets max(b / 2, b - r) on the shared link, which limits all links.

    The step grows by 2 (n - 1) / n · S · (1 / max(b / 2, b - r) - 1 / b).
    """
    cross_traffic = {"from": 0, "to": 1, "rate": f"{gigabits} Gbit/s"}
    baseline = simulate(make_networked_plan("ring", **COMM_BOUND))
    with_cross_traffic = simulate(
        make_networked_plan("ring", **COMM_BOUND, background=[cross_traffic])
    )
    (section,) = with_cross_traffic.job.plan.cluster.background
    bandwidth_fraction = max(0.5, 1 - section.rate / link_bandwidth(baseline))
    added_time = ring_transfer_time(baseline, bandwidth_fraction) - ring_transfer_time(baseline)
    expected = baseline.step_time_s + added_time
    assert with_cross_traffic.step_time_s == pytest.approx(expected, rel=RTOL)


@given(
    st.sampled_from(["ring", "wheel", "star", "mesh"]),
    st.integers(4, 6),
    st.tuples(st.integers(0, 3), st.integers(0, 3)).filter(lambda t: t[0] != t[1]),
    st.sampled_from(["100 Mbit/s", "3 Gbit/s", "40 Gbit/s"]),
    st.booleans(),
)
@many_examples
def test_cross_traffic_never_shortens_a_step_without_overlapping_messages(
    topology, data, endpoints, flow_rate, is_stream
):
    flow_keys = {"rate": flow_rate} if is_stream else {"size": "1 MB", "period": "1 ms"}
    cross_traffic = {"from": endpoints[0], "to": endpoints[1], **flow_keys}
    baseline = predict_step_time(make_networked_plan(topology, data=data, hidden=512), "event")
    shared = make_networked_plan(topology, data=data, hidden=512, background=[cross_traffic])
    assert predict_step_time(shared, "event") >= baseline * (1 - RTOL)


def test_background_stream_on_other_links_keeps_the_step_time():
    """The ring 0-1-2-3 uses neither the link from 0 to 2 nor that from 1 to 0."""
    baseline = predict_step_time(make_networked_plan("full", **COMM_BOUND, order="rank"), "event")
    for endpoints in ((0, 2), (1, 0)):
        cross_traffic = {"from": endpoints[0], "to": endpoints[1], "rate": "10 Gbit/s"}
        shared = make_networked_plan("full", **COMM_BOUND, order="rank", background=[cross_traffic])
        assert predict_step_time(shared, "event") == pytest.approx(baseline, rel=RTOL)


def test_analytical_engine_ignores_cross_traffic():
    cross_traffic = {"from": 0, "to": 1, "rate": "10 Gbit/s"}
    baseline, shared = (
        make_networked_plan("ring", **COMM_BOUND, background=flows)
        for flows in ((), [cross_traffic])
    )
    assert predict_step_time(baseline) == predict_step_time(shared)


def single_message_tenant(routed_network, size):
    """Build a step of one op that sends `size` bytes from host 0 to host 1."""
    sends = [Round(np.array([0]), np.array([1]), np.array([size]), 1)]
    traffic = Traffic.from_rounds(routed_network, [(0, 1)], sends, latency=0.0)
    graph = OpGraph([0.0], [0.0], [0.0], [[]], [0], [[0]], [(0,)], [False])
    return NetworkTenant(graph, {0: traffic})


def test_message_is_delayed_by_each_periodic_background_message_on_its_link():
    """Send 4 B at 1 B/s, with pulses of 1 B at 0 s, 4 s and 8 s.

    The first pulse shares the link until 2 s. Then 2 B go alone until 4 s. The second pulse and the
    last byte share the link until 6 s.
    """
    routed_network = RoutedNetwork(
        network=build_topology("ring", hosts=3, bandwidth=1.0, latency=0.0)
    )
    tenant = single_message_tenant(routed_network, 4.0)
    background_source = build_periodic_messages(routed_network, (0, 1), size=1.0, period=4.0)
    assert simulate_on_shared_network(tenant, routed_network.bandwidth).end == [4.0]
    shared = simulate_on_shared_network(
        tenant, routed_network.bandwidth, sources=[background_source]
    )
    assert shared.end == [6.0]
    assert shared.network_time == {0: 6.0}
    reverse_pulses = build_periodic_messages(routed_network, (1, 0), size=1.0, period=4.0)
    unshared = simulate_on_shared_network(
        tenant, routed_network.bandwidth, sources=[reverse_pulses]
    )
    assert unshared.end == [4.0]


def test_periodic_background_messages_queue_up_if_they_exceed_the_link_rate():
    """Send 2 B at 1 B/s, with a pulse of 1 B due every second.

    Each pulse takes 2 s and delays the next, so the message gets half of the link.
    """
    routed_network = RoutedNetwork(
        network=build_topology("ring", hosts=3, bandwidth=1.0, latency=0.0)
    )
    background_source = build_periodic_messages(routed_network, (0, 1), size=1.0, period=1.0)
    tenant = single_message_tenant(routed_network, 2.0)
    shared = simulate_on_shared_network(
        tenant, routed_network.bandwidth, sources=[background_source]
    )
    assert shared.end == pytest.approx([4.0], rel=RTOL)


def test_background_stream_never_exceeds_its_rate():
    routed_network = RoutedNetwork(
        network=build_topology("ring", hosts=3, bandwidth=1.0, latency=0.0)
    )
    for stream_rate, end in ((0.25, 4 / 0.75), (0.5, 8.0), (np.inf, 8.0)):
        background_source = build_stream(routed_network, (0, 1), stream_rate)
        times = simulate_on_shared_network(
            single_message_tenant(routed_network, 4.0),
            routed_network.bandwidth,
            sources=[background_source],
        )
        assert times.end == pytest.approx([end], rel=RTOL)


# -- another job -----------------------------------------------------------------------


@pytest.fixture
def job_file(tmp_path):
    """Write a plan to a file and return its `cluster.background` entry."""

    def write(plan, first_node):
        path = tmp_path / f"from-{first_node}.toml"
        path.write_text(plan.dump(), encoding="utf-8")
        return {"plan": str(path), "first_node": first_node}

    return write


def with_colocated_job(plan, job):
    """Add a background job on the plan's own nodes, bypassing validation."""
    section = BackgroundSection.model_validate(job)
    cluster = plan.cluster.model_copy(update={"background": (section,)})
    return plan.model_copy(update={"cluster": cluster})


def leaf_spine_options(num_leaves, **keys):
    sizes = {"leaves": num_leaves, "hosts_per_leaf": 4, "spines": 1}
    return {"network": sizes | {"oversubscription": 4} | keys}


def test_background_job_on_other_links_keeps_the_step_time(job_file):
    background_job = job_file(make_networked_plan("star", **COMM_BOUND), 4)
    baseline = predict_step_time(
        make_networked_plan("leaf-spine", **COMM_BOUND, **leaf_spine_options(2)), "event"
    )
    shared = make_networked_plan(
        "leaf-spine", **COMM_BOUND, **leaf_spine_options(2), background=[background_job]
    )
    assert predict_step_time(shared, "event") == pytest.approx(baseline, rel=RTOL)


def test_first_node_of_a_background_job_counts_nodes_not_gpus(job_file):
    two_gpu_nodes = {"hidden": 512, "data": 4, "per_node": 2}
    background_job = job_file(make_networked_plan("star", **two_gpu_nodes), 4)
    baseline = predict_step_time(
        make_networked_plan("leaf-spine", **two_gpu_nodes, **leaf_spine_options(2)), "event"
    )
    shared = make_networked_plan(
        "leaf-spine", **two_gpu_nodes, **leaf_spine_options(2), background=[background_job]
    )
    assert predict_step_time(shared, "event") == pytest.approx(baseline, rel=RTOL)
    base_plan = make_networked_plan("leaf-spine", **two_gpu_nodes, **leaf_spine_options(2))
    colocated = with_colocated_job(base_plan, background_job | {"first_node": 1})
    assert predict_step_time(colocated, "event") > baseline * (1 + RTOL)


def test_jobs_that_share_a_leafs_uplink_slow_each_other(job_file):
    """Nodes 0 to 5 and 6 to 11: both rings cross the spine from the middle leaf."""
    six_nodes = {"hidden": 512, "data": 6}
    background_job = job_file(make_networked_plan("star", **six_nodes), 6)
    baseline = simulate(make_networked_plan("leaf-spine", **six_nodes, **leaf_spine_options(3)))
    shared = make_networked_plan(
        "leaf-spine", **six_nodes, **leaf_spine_options(3), background=[background_job]
    )
    step_breakdown = baseline.breakdown
    shared_time = predict_step_time(shared, "event")
    assert shared_time > baseline.step_time_s + 0.5 * step_breakdown.exposed_communication_s
    assert shared_time <= baseline.step_time_s + 1.01 * step_breakdown.exposed_communication_s


def test_identical_jobs_on_one_ring_get_half_of_each_link(job_file):
    """Both jobs send at the same time, so the transfer takes twice as long."""
    baseline = simulate(make_networked_plan("ring", **COMM_BOUND))
    twin = job_file(make_networked_plan("star", **COMM_BOUND), 0)
    shared = predict_step_time(
        with_colocated_job(make_networked_plan("ring", **COMM_BOUND), twin), "event"
    )
    expected = baseline.step_time_s + ring_transfer_time(baseline)
    assert shared == pytest.approx(expected, rel=RTOL)


def test_background_job_repeats_until_the_step_ends(job_file):
    """A short background job interferes more than once."""
    long_options = {"hidden": 512, "data": 4, "microbatches": 8}
    short_job = job_file(make_networked_plan("star", hidden=256, data=4, microbatches=1), 0)
    baseline = predict_step_time(make_networked_plan("ring", **long_options), "event")
    shared_time = predict_step_time(
        with_colocated_job(make_networked_plan("ring", **long_options), short_job), "event"
    )
    assert shared_time > baseline * (1 + RTOL)


def test_background_job_keeps_its_ring_order_at_any_first_node(job_file):
    reversed_ring = make_networked_plan("star", data=4, hidden=512, order=[3, 2, 1, 0])
    background_job = job_file(reversed_ring, 4)
    shared = make_networked_plan(
        "leaf-spine", **COMM_BOUND, **leaf_spine_options(2), background=[background_job]
    )
    baseline = make_networked_plan("leaf-spine", **COMM_BOUND, **leaf_spine_options(2))
    assert predict_step_time(shared, "event") == pytest.approx(
        predict_step_time(baseline, "event"), rel=RTOL
    )
