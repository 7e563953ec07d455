"""What workers exchange is in the communication table and in the JSON."""

from typing import get_args

import pytest

from rehearsal import Plan, simulate
from rehearsal.simulator.output.reporting.messages import messages_text
from rehearsal.simulator.planning.tables.schemes import Scheme

S = "synchronization__"
SLOW = {"cluster__network__bandwidth": "1 Gbit/s"}
ADAM = {S + "dedicated_servers": True, S + "server_device": "xeon-e5-2670"}
WITHOUT = {"all-reduce", "parameter-server", "hogwild"}
CASES = [
    *((name, ADAM if name == "project-adam" else {}) for name in get_args(Scheme)),
    ("gossip", {S + "exchange": "ad-psgd"}),
    ("gossip", {S + "exchange": "sgp", "cluster__network__topology": "ring"}),
    ("elastic-averaging", {S + "centre": "neighbors"}),
    ("asynchronous", {"cluster__network__topology": "ring"}),
    ("diloco", {S + "period": 8, S + "fragments": 2, S + "by_layer": True}),
]


def exchanges(result):
    return [row for row in result.to_json()["messages"] if "every_steps" in row]


def two_sites(**keys):
    sites = {"workers": 2, "period": 100, "bandwidth": "10 Gbit/s"}
    return simulate(
        Plan.from_mapping(
            {
                "model": {"name": "llama3-8b"},
                "batch": {"global": 16, "micro": 1},
                "training": {"library": "torchtitan"},
                "synchronization": {"scheme": "diloco"} | sites | keys,
                "cluster": {"device": "h100", "nodes": 2, "devices_per_node": 8},
            }
        )
    )


def test_diloco_lists_the_exchange_between_sites():
    result = two_sites()
    (row,) = exchanges(result)
    size = 2 * result.job.model.parameters
    assert (row["op"], row["ranks"], row["bytes"]) == ("all-reduce", 2, size)
    assert row["every_steps"] == pytest.approx(100)
    assert size / 1.25e9 < row["each_s"] < 1.2 * size / 1.25e9
    assert "16.1 GB" in messages_text(result)
    assert "s every 100 steps" in messages_text(result)
    rows, slowed = result.messages
    exposed = sum(each.exposed_s for each in rows) + slowed
    assert exposed == pytest.approx(result.breakdown.exposed_communication_s)


def test_a_bf16_payload_is_half_of_fp32():
    (half,), (whole,) = (exchanges(two_sites(payload=p)) for p in ("bf16", "fp32"))
    assert half["bytes"] == whole["bytes"] / 2
    assert half["each_s"] == pytest.approx(whole["each_s"] / 2, rel=0.01)


@pytest.mark.parametrize(("scheme", "keys"), [case for case in CASES if case[0] not in WITHOUT])
def test_rows_explain_the_exposed_time_and_respect_the_link(run, scheme, keys):
    result = run(scheme, **SLOW, **keys)
    rows = exchanges(result)
    assert rows
    exposed = sum(row["exposed_s"] for row in rows)
    assert exposed == pytest.approx(result.breakdown.exposed_communication_s, abs=1e-9)
    cables = 2 if "cluster__network__topology" in keys else 1
    for row in rows:  # one of eight servers is on the worker's own node
        assert row["each_s"] >= 7 / 8 * row["bytes"] / (cables * 125e6)


def test_downpour_lists_pushes_and_pulls_by_their_periods(run):
    result = run("downpour", **{S + "n_push": 2, S + "n_fetch": 4})
    periods = {row["op"]: row["every_steps"] for row in exchanges(result)}
    assert periods == pytest.approx({"push": 2, "pull": 4}, rel=0.01)


def test_two_levels_list_both_means(run):
    keys = {S + "period": 4, S + "groups": 2, S + "global_period": 3}
    rows = exchanges(run("local-sgd", **keys))
    periods = {row["ranks"]: row["every_steps"] for row in rows}
    assert periods == pytest.approx({8: 12, 4: 6})
