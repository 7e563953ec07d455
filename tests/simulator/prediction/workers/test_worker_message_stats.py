"""Messages between workers appear in the communication table and in the JSON."""

from typing import get_args

import pytest

from rehearsal import Plan, simulate
from rehearsal.simulator.output.reporting.communication_table import format_communication_table
from rehearsal.simulator.planning.sections.synchronization_schemes import Scheme

SYNC = "synchronization__"
SLOW_NETWORK = {"cluster__network__bandwidth": "1 Gbit/s"}
PROJECT_ADAM_SERVERS = {SYNC + "dedicated_servers": True, SYNC + "server_device": "xeon-e5-2670"}
SCHEMES_WITHOUT_ROWS = {"all-reduce", "parameter-server", "hogwild"}
CASES = [
    *((name, PROJECT_ADAM_SERVERS if name == "project-adam" else {}) for name in get_args(Scheme)),
    ("gossip", {SYNC + "exchange": "ad-psgd"}),
    ("gossip", {SYNC + "exchange": "sgp", "cluster__network__topology": "ring"}),
    ("elastic-averaging", {SYNC + "centre": "neighbors"}),
    ("asynchronous", {"cluster__network__topology": "ring"}),
    ("diloco", {SYNC + "period": 8, SYNC + "fragments": 2, SYNC + "by_layer": True}),
]


def worker_message_rows(result):
    return [row for row in result.to_json()["messages"] if "every_steps" in row]


def simulate_two_sites(**overrides):
    sites = {"workers": 2, "period": 100, "bandwidth": "10 Gbit/s"}
    return simulate(
        Plan.from_mapping(
            {
                "model": {"name": "llama3-8b"},
                "batch": {"global": 16, "micro": 1},
                "training": {"library": "torchtitan"},
                "synchronization": {"scheme": "diloco"} | sites | overrides,
                "cluster": {"device": "h100", "nodes": 2, "gpus_per_node": 8},
            }
        )
    )


def test_diloco_report_lists_size_period_and_time_of_inter_site_all_reduce():
    result = simulate_two_sites()
    (row,) = worker_message_rows(result)
    model_bytes = 4 * result.job.model.parameters  # FSDP stores fp32 shards
    assert (row["op"], row["ranks"], row["bytes"]) == ("all-reduce", 2, model_bytes)
    assert row["every_steps"] == pytest.approx(100)
    assert model_bytes / 1.25e9 < row["each_s"] < 1.2 * model_bytes / 1.25e9
    assert "32.1 GB" in format_communication_table(result)
    assert "s every 100 steps" in format_communication_table(result)
    message_rows, slowdown_time = result.messages
    exposed = sum(stats.exposed_s for stats in message_rows) + slowdown_time
    assert exposed == pytest.approx(result.breakdown.exposed_communication_s)


def test_bf16_averaging_halves_the_bytes_and_time_of_fp32():
    (bf16_row,), (fp32_row,) = (
        worker_message_rows(simulate_two_sites(payload=payload)) for payload in ("bf16", "fp32")
    )
    assert bf16_row["bytes"] == fp32_row["bytes"] / 2
    assert bf16_row["each_s"] == pytest.approx(fp32_row["each_s"] / 2, rel=0.01)


@pytest.mark.parametrize(
    ("scheme", "overrides"), [case for case in CASES if case[0] not in SCHEMES_WITHOUT_ROWS]
)
def test_worker_messages_sum_to_exposed_time_and_respect_link_bandwidth(
    simulate_scheme, scheme, overrides
):
    result = simulate_scheme(scheme, **SLOW_NETWORK, **overrides)
    message_rows = worker_message_rows(result)
    assert message_rows
    exposed = sum(row["exposed_s"] for row in message_rows)
    assert exposed == pytest.approx(result.breakdown.exposed_communication_s, abs=1e-9)
    num_cables = 2 if "cluster__network__topology" in overrides else 1
    for row in message_rows:  # one of eight servers is on the worker's own node
        assert row["each_s"] >= 7 / 8 * row["bytes"] / (num_cables * 125e6)


def test_downpour_report_lists_steps_between_pushes_and_between_pulls(simulate_scheme):
    result = simulate_scheme("downpour", **{SYNC + "n_push": 2, SYNC + "n_fetch": 4})
    periods = {row["op"]: row["every_steps"] for row in worker_message_rows(result)}
    assert periods == pytest.approx({"push": 2, "pull": 4}, rel=0.01)


def test_hierarchical_local_sgd_report_lists_global_and_group_all_reduces(simulate_scheme):
    overrides = {SYNC + "period": 4, SYNC + "groups": 2, SYNC + "global_period": 3}
    message_rows = worker_message_rows(simulate_scheme("local-sgd", **overrides))
    periods = {row["ranks"]: row["every_steps"] for row in message_rows}
    assert periods == pytest.approx({8: 12, 4: 6})
