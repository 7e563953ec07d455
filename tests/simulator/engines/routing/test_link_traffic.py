"""The bytes on each link match routing every send, and reports show the busiest links."""

import json

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal.simulator.algorithms.collectives.algorithm_registry import COLLECTIVE_ALGORITHMS
from rehearsal.simulator.api import simulate
from rehearsal.simulator.prediction.results.prediction import get_link_load
from rehearsal.simulator.primitives.workload import Message
from tests.samples.small_plans import make_networked_plan, random_parallel_options
from tests.simulator.reports import explained_report

TOLERANCE = 1e-12
property_settings = settings(derandomize=True, deadline=None, max_examples=15, database=None)


def simulate_analytically(*arguments, **options):
    return simulate(make_networked_plan(*arguments, **options), engine="analytical")


def reference_link_bytes(result):
    """Return the bytes per link by routing every send of every group separately."""
    routed = result.job.routed
    builder, workload = routed.builder, routed.workload
    bytes_per_link = np.zeros(len(builder.router.bandwidth))
    for op in workload.ops:
        if op.sequence not in routed.traffic:
            continue
        (message,) = op.sequence.items
        assert isinstance(message, Message)
        sim_ranks = [workload.sim_ranks[rank] for rank in op.ranks]
        for group in builder.mesh.groups(message, sim_ranks):
            for sender, receiver, size in iter_sends(message, group, builder):
                route = builder.router.routes([(sender, receiver)])
                bytes_per_link[route.link] += route.fraction * size
    return bytes_per_link


def iter_sends(message, group, builder):
    """Yield `(sender, receiver, bytes)` for every send of a message."""
    if message.pattern == "send":
        yield *group, message.num_bytes
        return
    (name,) = {
        kind.algorithm
        for kind in builder.traffic_by_collective
        if kind[:3] == (message.pattern, message.axis, message.num_bytes)
    }
    algorithm = COLLECTIVE_ALGORITHMS[message.pattern, name]
    ring = builder.ring_planner.order_groups([group])[0] if name == "ring" else group
    for round_ in algorithm.build_rounds(
        len(ring), message.num_bytes, builder.layouts.group_options(group)
    ):
        pairs = zip(round_.sender, round_.receiver, round_.size, strict=True)
        for sender, receiver, size in pairs:
            yield ring[sender], ring[receiver], size * round_.count


@given(random_parallel_options(), st.sampled_from(["star", "ring", "wheel", "full"]), st.booleans())
@property_settings
def test_link_bytes_equal_sum_over_individual_sends(options, topology, is_folded):
    nodes = options["tensor"] * options["pipeline"] * options["data"]
    if topology == "wheel" and nodes < 4:
        topology = "full"
    plan = make_networked_plan(topology, **options)
    result = simulate(plan, engine="analytical", is_folded=is_folded)
    bytes_per_link = result.link_bytes
    assert bytes_per_link == pytest.approx(reference_link_bytes(result), rel=TOLERANCE, abs=1e-6)
    assert np.array_equal(bytes_per_link, result.link_bytes)


@given(st.integers(2, 9), st.sampled_from(["40 kB", "1 GB"]), st.booleans())
@property_settings
def test_on_a_star_every_byte_crosses_two_links(data, bucket, overlap):
    """Σ links = 2 · wire bytes, which are in proportion to the sum of the buckets."""
    options = {"data": data, "bucket": bucket, "overlap": overlap, "layers": 3}
    result = simulate_analytically("star", **options)
    (comm_total,) = result.ledger
    wire_bytes = COLLECTIVE_ALGORITHMS["all-reduce", "ring"].wire_bytes(comm_total.bytes, data)
    assert wire_bytes == pytest.approx(2 * (data - 1) * comm_total.bytes, rel=TOLERANCE)
    assert result.link_bytes.sum() == pytest.approx(2 * wire_bytes, rel=TOLERANCE)


@given(random_parallel_options())
@property_settings
def test_communication_bytes_and_counts_are_independent_of_the_topology(options):
    non_blocking_result = simulate_analytically("switch", **options)
    for topology in ("star", "ring", "full"):
        assert simulate_analytically(topology, **options).ledger == non_blocking_result.ledger
    assert non_blocking_result.link_bytes is None
    assert "network" not in non_blocking_result.to_json()


def test_both_engines_put_the_same_bytes_on_links():
    options = {"data": 3, "pipeline": 2, "overlap": True}
    event = simulate(make_networked_plan("ring", **options))
    assert np.array_equal(event.link_bytes, simulate_analytically("ring", **options).link_bytes)


@given(random_parallel_options())
@property_settings
def test_link_utilization_never_exceeds_one(options):
    result = simulate(make_networked_plan("ring", **options))
    assert np.all(get_link_load(result).utilization(result.step_time_s) <= 1 + 1e-9)


def test_utilization_is_bytes_over_link_capacity():
    """Each forward link of an n-ring carries 2 (n - 1) / n · S, and reverse links 0."""
    result = simulate_analytically("ring", data=4, hidden=512, order="rank")
    (comm_total,) = result.ledger
    expected_bytes = 2 * (4 - 1) / 4 * comm_total.bytes
    links = get_link_load(result).busiest(result.step_time_s, 100)
    assert len(links) == 4
    for link in links:
        assert link.bytes == pytest.approx(expected_bytes, rel=TOLERANCE)
        rate = float(result.job.routed.builder.router.bandwidth[0])
        expected = expected_bytes / (rate * result.step_time_s)
        assert link.utilization == pytest.approx(expected, rel=TOLERANCE)
    assert {"host 0 → host 1", "host 3 → host 0"} <= {link.name for link in links}


def test_the_report_and_json_name_the_busiest_links():
    result = simulate(make_networked_plan("ring", data=4, hidden=512))
    text, data = explained_report(result), result.to_json()
    assert "network: ring of 4" in text
    assert "all-reduce DP 4" in text
    assert "host 0 → host 1" in text
    network = json.loads(json.dumps(data, allow_nan=False))["network"]
    assert set(network) == {"ring_orders", "busiest_links", "approximate"}
    assert len(network["busiest_links"]) == 4
    assert network["busiest_links"][0]["name"].startswith("host ")
