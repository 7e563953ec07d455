"""Training steps that share network links with background traffic."""

import json
from dataclasses import asdict

import pytest

from rehearsal.simulator.api import simulate
from rehearsal.simulator.cli import main
from rehearsal.simulator.errors import Infeasible
from rehearsal.simulator.output.reporting.chrome_trace import build_trace_events
from rehearsal.simulator.output.reporting.critical_path import (
    compute_contributions,
    find_critical_path,
)
from rehearsal.simulator.output.reporting.report import text_report
from rehearsal.simulator.planning.plan import Plan
from tests.samples.small_plans import make_networked_plan

TOLERANCE = 1e-9
CROSS_TRAFFIC = {"from": 0, "to": 1, "rate": "5 Gbit/s"}
PLANS = {
    "data": {"data": 4},
    "overlapped": {"data": 4, "overlap": True, "layers": 4, "bucket": "40 kB"},
    "pipeline": {"pipeline": 2, "data": 2, "microbatches": 3},
    "tensor": {"tensor": 4, "sequence": True},
    "hidden tensor": {"tensor": 4, "overlap_tensor": True},
}
parametrize_plans = pytest.mark.parametrize("name", PLANS)


def make_plan(name, topology="ring", background=(CROSS_TRAFFIC,)):
    model_size = {"hidden": 512, "length": 128}
    return make_networked_plan(topology, **model_size | PLANS[name], background=background)


@parametrize_plans
@pytest.mark.parametrize("background", [(), (CROSS_TRAFFIC,)], ids=["alone", "shared"])
@pytest.mark.parametrize("engine", ["analytical", "event"])
def test_time_breakdown_sums_to_the_step_time_with_and_without_background_traffic(
    name, background, engine
):
    result = simulate(make_plan(name, background=background), engine=engine)
    breakdown = result.breakdown
    assert breakdown.total == pytest.approx(result.step_time_s, rel=TOLERANCE)
    margin = -TOLERANCE * result.step_time_s
    assert all(component >= margin for component in asdict(breakdown).values())


@parametrize_plans
@pytest.mark.parametrize("background", [(), (CROSS_TRAFFIC,)], ids=["alone", "shared"])
def test_critical_path_sums_to_the_step_time(name, background):
    result = simulate(make_plan(name, background=background))
    total = sum(contribution.time for contribution in compute_contributions(result))
    assert total == pytest.approx(result.step_time_s, rel=TOLERANCE)
    assert find_critical_path(result.job, result.timeline)


@parametrize_plans
def test_background_traffic_adds_only_exposed_communication(name):
    """The host has already issued the message, so the device waits for the network."""
    uncontended, contended = (
        simulate(make_plan(name, background=traffic)).breakdown
        for traffic in ((), (CROSS_TRAFFIC,))
    )
    assert contended.exposed_communication_s > 1.1 * uncontended.exposed_communication_s
    assert contended.compute_s == pytest.approx(uncontended.compute_s, rel=TOLERANCE)
    assert contended.host_s <= uncontended.host_s * (1 + TOLERANCE)


@pytest.mark.parametrize("name", ["data", "tensor", "hidden tensor"])
def test_engines_give_the_same_breakdown_without_concurrent_messages(name):
    plan = make_plan(name, "star", background=())
    event, analytical = (simulate(plan, engine=engine) for engine in ("event", "analytical"))
    expected = asdict(analytical.breakdown)
    margin = TOLERANCE * event.step_time_s
    assert asdict(event.breakdown) == pytest.approx(expected, abs=margin)


@parametrize_plans
def test_last_chrome_trace_event_ends_at_the_step_time(name):
    result = simulate(make_plan(name))
    events = [event for event in build_trace_events(result) if event["ph"] == "X"]
    end = max(event["ts"] + event["dur"] for event in events)
    assert end / 1e6 == pytest.approx(result.step_time_s, abs=1e-9)  # whole nanoseconds
    assert all(event["dur"] >= 0 for event in events)


def test_prediction_with_background_traffic_is_deterministic():
    first, second = (json.dumps(simulate(make_plan("overlapped")).to_json()) for _ in "12")
    assert first == second


@pytest.mark.parametrize(
    ("amount", "is_slowed"),
    [({"rate": "5 Gbit/s"}, True), ({"size": "10 MB", "period": "5 ms"}, True)],
)
def test_background_flows_slow_down_multi_gpu_nodes(amount, is_slowed):
    layout = {"tensor": 2, "data": 2, "per_node": 2, "hidden": 512}
    cross_traffic = {"from": 0, "to": 1, **amount}
    uncontended = simulate(make_networked_plan("star", **layout)).step_time_s
    contended = simulate(
        make_networked_plan("star", **layout, background=[cross_traffic])
    ).step_time_s
    assert is_slowed == (contended > uncontended * (1 + TOLERANCE))


def test_background_flow_endpoints_are_nodes_on_a_rail_optimized_network():
    """On this topology each GPU is a network host, but `to = 1` still means node 1."""
    layout = {"tensor": 2, "data": 2, "per_node": 2, "hidden": 512}
    rail_layout = layout | {"network": {"spines": 1}}
    uncontended = simulate(make_networked_plan("rail-optimized", **rail_layout)).step_time_s
    cross_traffic = {"from": 0, "to": 1, "rate": "10 Gbit/s"}
    contended = make_networked_plan("rail-optimized", **rail_layout, background=[cross_traffic])
    assert simulate(contended).step_time_s > 1.1 * uncontended


def partitioned_plan(background):
    """Return a plan on a leaf-spine network in which the unused node 3 is disconnected."""
    network = {"leaves": 2, "hosts_per_leaf": 2, "spines": 1}
    network |= {"failed": [["host 3", "switch 1"]]}
    return make_networked_plan("leaf-spine", data=2, network=network, background=background)


def test_disconnected_node_that_the_job_does_not_use_causes_no_error():
    assert text_report(simulate(partitioned_plan([])))


def test_background_flow_to_a_disconnected_node_raises_infeasible():
    cross_traffic = {"from": 0, "to": 3, "rate": "1 Gbit/s"}
    with pytest.raises(Infeasible, match="host 3 cannot reach"):
        simulate(partitioned_plan([cross_traffic]))


def test_background_job_on_a_disconnected_node_exits_with_code_3(tmp_path, capsys):
    background_path, plan_path = tmp_path / "other.toml", tmp_path / "plan.toml"
    background_path.write_text(make_networked_plan("star", data=2).dump(), encoding="utf-8")
    cross_traffic = {"plan": str(background_path), "first_node": 2}
    plan_path.write_text(partitioned_plan([cross_traffic]).dump(), encoding="utf-8")
    with pytest.raises(SystemExit) as exit_info:
        main([str(plan_path)])
    assert exit_info.value.code == 3
    assert "host 3 cannot reach" in capsys.readouterr().err


def test_per_message_and_aggregated_collectives_take_equal_time_on_an_idle_network():
    plan = make_networked_plan("ring", data=5, overlap=False)
    aggregated_time = simulate(plan).step_time_s
    expanded_time = simulate(plan, is_expanded=True).step_time_s
    assert expanded_time == pytest.approx(aggregated_time, rel=1e-9)


def test_per_message_collectives_are_faster_than_aggregated_ones_under_bursty_traffic():
    """An aggregated collective runs at its slowest link's rate; single messages do not.

    The steady flow halves one link. Bursts on another link fit between messages that wait for the
    first, so they slow the aggregated collective but hardly the messages. docs/limits.md gives the
    general gap; here it is at most 20 %.
    """
    background = [
        {"from": 0, "to": 1, "rate": "3 Gbit/s"},
        {"from": 2, "to": 3, "size": "5 MB", "period": "10 ms"},
    ]
    plan = make_networked_plan("ring", data=4, hidden=512, layers=4, background=background)
    aggregated_time = simulate(plan).step_time_s
    expanded_time = simulate(plan, is_expanded=True).step_time_s
    assert expanded_time <= aggregated_time <= 1.2 * expanded_time


def test_background_flow_names_hosts_and_not_the_nodes_on_them():
    network = {"link": "roce-10", "topology": "ring", "placement": [2, 3, 4], "spare_hosts": 3}
    cluster = {"device": "a100", "nodes": 3, "gpus_per_node": 1, "network": network}
    plan = Plan({"model": {"name": "alexnet"}, "batch": {"global": 24}, "cluster": cluster})
    alone = simulate(plan).step_time_s
    beside, across = (
        simulate(plan.replace(background=[{"from": host, "to": host + 1, "rate": "9 Gbit/s"}]))
        for host in (0, 2)
    )
    assert beside.step_time_s == pytest.approx(alone)
    assert across.step_time_s > 1.1 * alone
