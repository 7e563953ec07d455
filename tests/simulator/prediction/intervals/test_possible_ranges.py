"""No interval of a time and no range of a ratio has an impossible end."""

from math import inf

import pytest

from rehearsal import Plan, compare, scale, simulate
from rehearsal.simulator.prediction.intervals.ratio_bounds import bound_speedup

CLUSTER = {"device": "a100-sxm4-80gb", "nodes": 8, "gpus_per_node": 1, "link": "infiniband-hdr"}
VGG = Plan(model="vgg16", batch={"global": 256, "micro": 32}, **CLUSTER)
SITES = {"count": 2, "bandwidth": "5 Gbit/s", "latency": "1 ms"}
RATES = ["5 Gbit/s", "10 Gbit/s"]
GRADIENT_BYTES, LINE_RATE = 4 * 138_357_544, 625e6


@pytest.mark.parametrize(
    ("changes", "copies"),
    [
        ({}, 2 * 7 / 8),
        ({"link": "ethernet-10"}, 2 * 7 / 8),
        ({"network.topology": "star"}, 2 * 7 / 8),
        ({"scheme": "parameter-server", "servers": 1}, 7),
        ({"scheme": "local-sgd", "period": 2, "precision": "fp32"}, 7 / 8),
    ],
)
def test_interval_begins_at_the_time_on_the_wire(changes, copies):
    plan = VGG.replace({"network.bandwidth": RATES[0], **changes})
    low = simulate(plan).interval_s[0]
    assert low == pytest.approx(copies * GRADIENT_BYTES / LINE_RATE, rel=0.01)
    assert scale(plan, {"nodes": [8]}).rows[0]["interval_low_s"] == pytest.approx(low)


@pytest.mark.parametrize(
    ("patterns", "copies"),
    [
        (["all-reduce"], 2 * 7 / 8),
        (["all-gather", "reduce-scatter", "all-to-all"], 7 / 8),
        (["gather", "scatter", "push", "pull"], 7 / 8),
        (["broadcast", "reduce"], 1),
        (["neighbour-exchange"], 2),
    ],
)
def test_interval_of_a_collective_begins_at_the_time_on_the_wire(patterns, copies):
    for pattern in patterns:
        collective = {"pattern": pattern, "size": "1 GB"}
        result = simulate({"collective": collective, **CLUSTER, "link": "roce-10"})
        assert result.to_json()["interval_s"][0] == pytest.approx(copies / 1.25), pattern


@pytest.mark.parametrize("key", ["network.bandwidth", "sites.bandwidth"])
def test_twice_the_bandwidth_gains_at_most_twice(key):
    plan = VGG.replace(sites=SITES) if "sites" in key else VGG
    faster = scale(plan, {key: RATES}).rows[1]
    assert 2 <= faster["speedup_high"] <= 2.1
    assert 1 < faster["speedup_low"] < 1.5
    slower = compare(plan.replace({key: RATES[1]}), overrides={key: RATES[0]}).to_json()
    assert slower["speedup_low"] == pytest.approx(1 / faster["speedup_high"])


def test_local_sgd_does_not_lose_to_a_blocking_all_reduce():
    plan = Plan(model="gpt2-medium", batch={"global": 32, "micro": 4}, overlap=False, **CLUSTER)
    over = {"scheme": ["all-reduce", "local-sgd"], "period": [16]}
    local = scale(plan, over).rows[1]
    assert 1 <= local["speedup_low"] < local["speedup"] / 1.5
    assert local["speedup_high"] > 2 * local["speedup"]
    overlapped = plan.replace(overlap=True)
    assert bound_speedup(overlapped, overlapped.replace(LOCAL_SGD, period=16)) == (0, inf)


@pytest.mark.parametrize(
    ("changes", "bounds"),
    [
        ({"link": "infiniband-ndr", "nics_per_node": 2}, (1, 4)),
        ({"network.bandwidth": "100 Gbit/s", "run.steps": 10}, (0.5, 1)),
        ({"link": "ethernet-200"}, (0, inf)),
        ({"network.bandwidth": "100 Gbit/s", "zero": 1}, (0, inf)),
        ({"scheme": "parameter-server"}, (0, inf)),
    ],
)
def test_only_the_keys_with_a_rule_bound_a_speedup(changes, bounds):
    assert bound_speedup(VGG, VGG.replace(changes)) == pytest.approx(bounds)


LOCAL_SGD = {"scheme": "local-sgd"}


@pytest.mark.parametrize(
    ("keys", "key", "slow", "fast"),
    [
        ({"sites": SITES}, "sites.latency", "8 ms", "2 ms"),
        ({"sites": SITES}, "sites.bandwidth", "10 Gbit/s", "40 Gbit/s"),
        ({}, "network.latency", "8 ms", "2 ms"),
        ({"topology": "ring"}, "hop_latency", "8 ms", "2 ms"),
        (
            LOCAL_SGD | {"synchronization.bandwidth": "1 Gbit/s"},
            "synchronization.latency",
            "8 ms",
            "2 ms",
        ),
        (LOCAL_SGD, "period", 2, 8),
    ],
)
def test_a_change_by_a_factor_of_four_gains_at_most_that_and_never_loses(keys, key, slow, fast):
    before, after = (VGG.replace(keys).replace({key: value}) for value in (slow, fast))
    assert bound_speedup(before, after) == pytest.approx((1, 4))
    assert bound_speedup(after, before) == pytest.approx((1 / 4, 1))
    assert 1 < simulate(before).step_time_s / simulate(after).step_time_s <= 4
