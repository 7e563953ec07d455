"""Everything that runs at the same time shares the cables, and a node may use all of them."""

import pytest

from rehearsal import Plan, simulate
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.workers import server_simulation
from rehearsal.simulator.prediction.workers.worker_all_reduce import WorkerAllReduce
from rehearsal.simulator.prediction.workers.workers_prediction import build_simulation_context
from rehearsal.simulator.timing.effective_link_rates import nic_bandwidth

GPT_1_3B = {"family": "gpt", "layers": 24, "hidden": 2048, "heads": 16}
GPT_1_3B |= {"sequence_length": 2048, "vocabulary": 51200}
SMALL_GPT = {"name": "gpt2", "layers": 2}
RANDOM = {"topology": "random", "degree": 3, "seed": 0}


def build_plan(model, nodes, network, *, gpus=1, micro=1, zero=0, **synchronization):
    return Plan.from_mapping(
        {
            "model": model,
            "batch": {"global": nodes * gpus * micro, "micro": micro},
            "parallelism": {
                "zero": zero,
                "recompute": "selective" if model is GPT_1_3B else "none",
            },
            "training": {"precision": "fp16"},
            "synchronization": {"algorithm": "fastest"} | synchronization,
            "cluster": {"device": "a100", "nodes": nodes, "gpus_per_node": gpus}
            | {"network": {"link": "roce-10"} | network},
        }
    )


def step_time(*args, **options):
    return simulate(build_plan(*args, **options)).step_time_s


@pytest.mark.parametrize("zero", [0, 3])
@pytest.mark.parametrize("topology", ["ring", "torus", "full", "wheel"])
def test_gpus_per_node_do_not_matter_if_a_node_sends_the_same_bytes(topology, zero):
    network = {"topology": topology}
    one, eight = (step_time(SMALL_GPT, 9, network, gpus=gpus, zero=zero) for gpus in (1, 8))
    assert eight == pytest.approx(one, rel=0.05)


def test_two_cycles_of_a_torus_halve_the_transfer_with_eight_gpus_per_node():
    ring, torus = (
        step_time(GPT_1_3B, 16, {"topology": name}, gpus=8) for name in ("ring", "torus")
    )
    assert (ring, torus) == pytest.approx((2.33, 1.24), rel=0.02)


def test_nodes_sum_first_and_then_fill_every_cable_of_a_complete_graph():
    result = simulate(build_plan({"name": "gpt2-large"}, 4, {"topology": "full"}, gpus=8))
    gradient_bytes = sum(row.bytes for row in result.ledger)
    transfer_time = (
        2 * gradient_bytes / 4 / nic_bandwidth(result.cluster.network, result.job.profile)
    )
    assert result.link_bytes[:12] == pytest.approx(2 * gradient_bytes / 4)
    assert transfer_time < result.step_time_s < 1.15 * transfer_time


@pytest.mark.parametrize(("gbits", "expected"), [(10, 1.41), (25, 0.97), (100, 0.97)])
def test_gossip_over_tcp_has_a_nic_on_each_cable(gbits, expected):
    """From 25 Gbit/s, the four cables of a host carry more than it can copy."""
    plan = Plan.from_mapping(
        {
            "model": {"name": "gpt2-medium"},
            "batch": {"global": 256},
            "training": {"library": "ddp"},
            "synchronization": {"scheme": "gossip", "neighbors": "topology"},
            "cluster": {"device": "a100", "nodes": 32, "gpus_per_node": 1}
            | {"network": {"topology": "torus", "link": f"ethernet-{gbits}"}},
        }
    )
    assert simulate(plan).step_time_s == pytest.approx(expected, rel=0.02)


def test_tcp_window_limits_each_message_on_a_graph():
    """Two channels of 4 MiB pass per round trip, and each direction carries half of the buffer."""
    network = {"topology": "ring", "link": "ethernet-100", "latency": "10 ms"}
    plan = {
        "collective": {"pattern": "all-reduce", "size": "1 GiB", "algorithm": "bidirectional-ring"},
        "cluster": {"device": "a100", "nodes": 4, "gpus_per_node": 1, "network": network},
    }
    round_trips = 2**30 / 4 / 2 / (2 * 2**22)
    assert simulate(plan).to_json()["collective_time_s"] == pytest.approx(
        6 * (0.01 + round_trips * 0.02), rel=0.02
    )


def test_workers_in_rank_order_share_the_cables_of_a_random_graph():
    """Alone, each worker would take 3.5 s, and together they would load a link to 149 %."""
    network = {"link": "ethernet-10", "placement": "rank"}
    random, ring = (
        simulate(
            build_plan(GPT_1_3B, 16, network | graph, micro=4, scheme="diloco").replace(
                {"batch.global": 128, "synchronization.period": 100, "synchronization.workers": 4}
            )
        )
        for graph in (RANDOM, {"topology": "ring"})
    )
    assert (random.step_time_s, ring.step_time_s) == pytest.approx((6.2, 4.43), rel=0.01)
    assert random.run.link_usage.utilization.max() <= 1


SCHEMES = [
    {"scheme": "diloco", "period": 2, "overlap_steps": 1},
    {"scheme": "local-sgd", "period": 2},
    {"scheme": "asynchronous"},
    {"scheme": "elastic-averaging", "period": 1},
    {"scheme": "gossip", "exchange": "sgp", "prefetch": 1},
    {"scheme": "gossip", "exchange": "ad-psgd"},
    {"scheme": "sandblaster"},
]


@pytest.mark.parametrize("scheme", SCHEMES, ids=lambda scheme: "-".join(map(str, scheme.values())))
def test_exchanges_share_the_ports_with_the_collectives_inside_workers(scheme):
    """Both keep the ports busy for most of a step, so they cannot hide behind each other."""
    star, switch = (
        simulate(build_plan(SMALL_GPT, 4, {"topology": name}, micro=2, workers=2, **scheme))
        for name in ("star", "switch")
    )
    assert 0.6 < star.run.link_usage.utilization.max() < 1.01
    assert switch.step_time_s == pytest.approx(star.step_time_s, rel=0.02)


@pytest.mark.parametrize("is_dedicated", [False, True])
def test_flow_classes_of_many_workers_approximate_their_own_routes(is_dedicated, monkeypatch):
    """The worst case: each push meets its own worker's step, which a mean load cannot show."""
    scheme = {"scheme": "elastic-averaging", "period": 1, "dedicated_servers": is_dedicated}
    plan = build_plan(SMALL_GPT, 16, {"topology": "star"}, workers=8, **scheme)
    routed = simulate(plan)
    monkeypatch.setattr(server_simulation, "_MAX_ROUTED_WORKERS", 4)
    by_class = simulate(plan)
    assert by_class.step_time_s != routed.step_time_s
    assert by_class.step_time_s == pytest.approx(routed.step_time_s, rel=0.35)
    assert by_class.run.link_usage.utilization.max() < 1.01


def test_step_time_does_not_jump_at_17_workers_of_several_nodes():
    """Colocated servers and the batch grow with the workers, so a node's traffic barely changes."""
    few, more = (
        simulate(build_plan(SMALL_GPT, 2 * n, {}, workers=n, scheme="asynchronous")).step_time_s
        for n in (16, 17)
    )
    assert more == pytest.approx(few, rel=0.02)


def test_groups_of_local_sgd_share_their_cables():
    groups = {"scheme": "local-sgd", "period": 1, "groups": 4, "global_period": 100}
    result = simulate(build_plan(SMALL_GPT, 16, RANDOM | {"placement": "rank"}, **groups))
    assert 0.8 < result.run.link_usage.utilization.max() <= 1


def test_real_runs_get_the_rings_of_each_group():
    groups = {"scheme": "local-sgd", "groups": 2, "global_period": 2, "algorithm": "multi-ring"}
    plan = freeze_plan(build_plan(SMALL_GPT, 12, RANDOM | {"placement": "rank"}, **groups))
    context = build_simulation_context(plan, engine="event", seed=0)
    layouts = WorkerAllReduce(context, within_groups=True).list_layouts(1e6)
    assert [sorted(*layout.groups) for layout in layouts] == [[*range(6)], [*range(6, 12)]]
    assert [layout.size for layout in layouts] == [1e6, 1e6]
    assert all(layout.options.orders for layout in layouts)


def test_backup_portion_that_is_cancelled_at_once_costs_nothing():
    with_backups, without = (
        simulate(
            build_plan(
                SMALL_GPT,
                8,
                {"topology": "full"},
                scheme="sandblaster",
                workers=2,
                backup_portions=n,
            )
        )
        for n in (1, 0)
    )
    assert with_backups.run.lost_fraction == 0
    assert with_backups.step_time_s == pytest.approx(without.step_time_s)
    assert with_backups.run.link_usage.rates == pytest.approx(without.run.link_usage.rates)


@pytest.mark.parametrize("pipeline", [4, 8])  # stages of 6 and of 3 GPUs
def test_switch_equals_a_star_if_stages_straddle_nodes(pipeline):
    def time_on(topology):
        plan = build_plan({"name": "gpt2", "layers": 8}, 6, {"topology": topology}, gpus=4)
        return simulate(plan.replace(pipeline=pipeline)).step_time_s

    assert time_on("switch") == pytest.approx(time_on("star"), rel=0.05)
