"""`synchronization.latency` applies to the link between workers, whichever that is."""

import pytest

LATENCY = 0.02  # seconds
ONE_NODE = {"cluster__nodes": 1, "cluster__gpus_per_node": 8}
STAR = {"cluster__network__topology": "star"}


@pytest.fixture
def count_latencies(simulate_scheme):
    """Return a function that gives the time that the key adds to a step, in latencies."""

    def count(scheme, **changes):
        changes |= {"model": {"family": "mlp", "widths": [8, 8]}, "synchronization__workers": 8}
        slow = simulate_scheme(scheme, synchronization__latency=f"{LATENCY} s", **changes)
        return (slow.step_time_s - simulate_scheme(scheme, **changes).step_time_s) / LATENCY

    return count


@pytest.mark.parametrize(("scheme", "num_messages"), [("gossip", 1), ("asynchronous", 2)])
def test_each_message_within_a_node_takes_the_latency(count_latencies, scheme, num_messages):
    assert count_latencies(scheme, **ONE_NODE) == pytest.approx(num_messages, rel=0.01)


@pytest.mark.parametrize("cluster", [{}, ONE_NODE, STAR])
def test_each_round_of_an_average_takes_the_latency(count_latencies, cluster):
    keys = {"synchronization__period": 1, "synchronization__algorithm": "ring"}
    num_rounds = 2 * (8 - 1)
    # A closed form adds one latency for the launch.
    assert num_rounds <= round(count_latencies("local-sgd", **keys, **cluster)) <= num_rounds + 1


def test_nccls_model_does_not_hide_the_latency_within_a_node(count_latencies):
    keys = {"synchronization__period": 1, "synchronization__algorithm": "ring"}
    assert round(count_latencies("local-sgd", **keys, **ONE_NODE, cluster__device="t4")) in {14, 15}
