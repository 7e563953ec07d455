"""Functions that compress or send slices equal the built-in schemes that do."""

from collections import Counter
from functools import partial

import pytest

from rehearsal import load_example, simulate
from tests.samples.scheme_functions import compressed_diloco, compressed_sgd, streaming_diloco

GPT = load_example("scaling-gpt-1.3b")
SITES = {"count": 2, "bandwidth": "5 Gbit/s", "latency": "5 ms"}
NETWORKS = {"switch": {}, "ring": {"topology": "ring"}, "two sites": {"cluster.sites": SITES}}
DILOCO = {"scheme": "diloco", "outer_step": "device", "period": 4, "workers": 8}


def payload_twins(method):
    function = partial(compressed_diloco, method=method)
    return DILOCO | {"payload": method}, {"scheme": function, "period": 4}


def gradient_twins(method):
    """A function has no buckets, so it equals the all-reduce that does not overlap."""
    built_in = {"compression": method, "synchronization.overlap": False}
    return built_in, {"scheme": partial(compressed_sgd, method=method)}


TWINS = {
    **{method: payload_twins(method) for method in ("int8", "int4", "fp32")},
    "fragments": (DILOCO | {"fragments": 4}, {"scheme": streaming_diloco, "period": 4}),
    **{method: gradient_twins(method) for method in ("top-k", "random-k", "sign", "one-bit")},
}


def predict_twins(name, changes):
    return [simulate(GPT.replace(keys | changes)) for keys in TWINS[name]]


def count_bytes_per_step(result):
    sizes = Counter()
    for message in result.to_json()["messages"]:
        sizes[message["op"]] += message["bytes"] * message["count"]
    return sizes


@pytest.mark.parametrize("network", NETWORKS)
@pytest.mark.parametrize("name", TWINS)
def test_bytes_and_times_are_equal(name, network):
    built_in, function = predict_twins(name, NETWORKS[network])
    expected = count_bytes_per_step(built_in)
    assert count_bytes_per_step(function) == pytest.approx(expected, rel=1e-12)
    assert function.step_time_s == pytest.approx(built_in.step_time_s, rel=0.03)


@pytest.mark.parametrize("name", ["int8", "fragments"])
@pytest.mark.parametrize(
    "changes",
    [
        {"gpus_per_node": 2, "batch.global": 128, "workers": 4},
        {"synchronization.bandwidth": "1 Gbit/s"},
        {"cluster.sites": SITES, "workers": 2},
        {"cluster.sites": SITES, "algorithm": "library"},
    ],
    ids=["workers of two nodes", "uplinks", "one per site", "the library's collectives"],
)
def test_times_are_equal_for_other_workers(name, changes):
    built_in, function = predict_twins(name, changes)
    assert function.step_time_s == pytest.approx(built_in.step_time_s, rel=0.03)


def test_the_library_averages_integers_by_an_all_to_all_and_an_all_gather():
    """Each of four workers sends half its bytes to the other site, and a ring then 7/8 of them."""
    result, _ = predict_twins("int8", {"cluster.sites": SITES, "algorithm": "library"})
    busiest = result.run.link_usage.rates.max() * 4 * result.step_time_s
    assert busiest / result.job.model.parameters == pytest.approx(2 + 7 / 8)
