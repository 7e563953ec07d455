"""What the conclusion of each notebook states, as a function of the notebook's variables."""

from inspect import signature

import pytest

from rehearsal import simulate

DAY = 24 * 60 * 60


def check_conclusion(name, variables):
    """Call the check of a notebook with the variables that its parameters name, or with all."""
    variables = variables | {"variables": variables}
    check = globals()[f"check_{name.replace('-', '_')}"]
    check(*(variables[parameter] for parameter in signature(check).parameters))


def check_how_much_do_i_need(nodes, tokens, rates, contexts):
    best = simulate(nodes.best)
    assert nodes.thresholds[0].value == best.plan.cluster.nodes == 7
    assert best.duration_s <= 30 * DAY
    assert 0.9e12 < tokens.thresholds[0].value < 1.1e12
    assert 55e9 < 8 * rates.thresholds[0].value < 62e9
    plain, fused = contexts.thresholds
    assert 180_000 < plain.value < 200_000
    assert fused.changes == {"model.fused_loss": True}
    assert fused.value > 3 * plain.value


def check_early_cluster_claims(variables):
    """Hold the lecture to the figures that its prose quotes, with the digits that it gives."""
    quoted = {
        "parameters_s": 35,
        "activations_s": 0.87,
        "cots_speedup": 42,
        "link_speedups": {"infiniband-fdr": 14},
        "hybrid_speedups": {"2 GPUs": 1.88, "4 GPUs": 3.53, "8 GPUs": 6.16},
        "in_one_machine": {"data parallel, no overlap": 0.95, "data parallel, overlap": 1.28},
        "on_ethernet": {"data parallel, overlap": 0.35},
        "short_steps": {"10 threads, with a lock": 0.26, "10 threads, HOGWILD!": 2.77},
        "long_steps": {"10 threads, HOGWILD!": 9.55},
        "downpour_speedups": {"synchronous, one slow": 0.45, "Downpour, one slow": 0.86},
        "full_size": {"200 replicas, some slow": 0.99},
        "sandblaster_speedups": {
            "one slow, with backups": 0.73,
            "one slow, no backups": 0.48,
            "one slow, fixed shares": 0.14,
        },
        "push_megabytes": {"Downpour": 244, "Adam": 23},
        "adam_speedups": {"Adam": 1.07},
        "few_servers": {"Adam": 1.02},
        "many_servers": {"Adam": 2.26},
        "elastic_speedups": {"32 nodes, prefetch": 31.94},
    }
    for name, figures in quoted.items():
        assert round_like(variables[name], figures) == figures, name


def round_like(value, quoted):
    """Round a number, or the quoted entries of a dict, to an integer or to two decimals."""
    if isinstance(quoted, dict):
        return {key: round_like(value[key], figure) for key, figure in quoted.items()}
    return round(value, None if isinstance(quoted, int) else 2)


def check_ethernet_or_infiniband(  # noqa: PLR0917 - three sweeps of each job
    dense_links, moe_links, dense_pairs, moe_pairs, dense_spines, moe_spines
):
    def list_times(sweep):
        return [point.measures.step_time_s for point in sweep.points]

    for links, pairs, spines, ecmp_slowdown, enough_pairs, scattered_loss in (
        (dense_links, dense_pairs, dense_spines, 1.06, 2, 0.03),
        (moe_links, moe_pairs, moe_spines, 1.5, 8, 0.6),
    ):
        infiniband, *others, ecmp_in_racks = list_times(links)
        assert others == pytest.approx([infiniband] * 4, rel=0.02)
        assert ecmp_in_racks / infiniband == pytest.approx(ecmp_slowdown, abs=0.01)
        is_enough = [time < 1.05 * infiniband for time in list_times(pairs)]
        assert is_enough == [count >= enough_pairs for count in (1, 2, 4, 8)]
        rails, scattered = list_times(spines)[:4], list_times(spines)[4:8]
        assert rails[0] / rails[3] > 0.95
        assert scattered[0] == pytest.approx(rails[0])
        assert 1 - rails[2] / scattered[2] == pytest.approx(scattered_loss, abs=0.01)
    assert 2.7 < dense_spines.thresholds[-1].value < 3.3
    assert moe_spines.thresholds[-1].value < 2


def check_kinds_of_parallelism(dense_strong, dense_weak, moe_strong, moe_weak):
    def list_rates(sweep, link, gpus):
        """Return the throughput of each kind that fits."""
        return {
            row["parallelism"]: row["tokens_per_s"]
            for row in sweep.rows
            if (row["cluster.network.link"], row["devices"]) == (link, gpus)
            if row["status"] == "completed"
        }

    for sweep in (dense_strong, dense_weak):
        rates = list_rates(sweep, "infiniband-ndr", 16)
        assert {*sorted(rates, key=rates.get)[-2:]} == {"data", "fsdp"}
        node = list_rates(sweep, "infiniband-ndr", 8)
        assert all(rates[kind] < 1.5 * node[kind] for kind in ("tensor", "pipeline", "context"))

    node, two_nodes = (list_rates(dense_weak, "ethernet-100", gpus) for gpus in (8, 16))
    assert [kind for kind in two_nodes if two_nodes[kind] > node[kind]] == ["data"]
    assert dense_weak.points[-1].plan.batch.global_ == 8 * 64

    for sweep in (moe_strong, moe_weak):
        assert not list_rates(sweep, "infiniband-ndr", 8)
        for link, winner in (("infiniband-ndr", "fsdp"), ("ethernet-100", "pipeline")):
            rates = list_rates(sweep, link, 16)
            assert max(rates, key=rates.get) == winner


def check_quickstart(result, scaling):
    assert result.fits == "yes"
    assert 7 * DAY < result.duration_s < 28 * DAY

    smallest, *_, largest = scaling.rows
    assert largest["duration_s"] < smallest["duration_s"]
    assert largest["cost_usd"] > smallest["cost_usd"]


def check_relaxed_synchronisation(learning):
    def speedup(scheme, link):
        """Return how many times sooner than all-reduce a scheme reaches the target."""
        curves = (learning.panels[link][name].curve for name in ("all-reduce", scheme))
        baseline, own = (curve.reaches(learning.target).time for curve in curves)
        return baseline / own

    for scheme in ("local-sgd", "gossip"):
        assert speedup(scheme, "ethernet-1") > 3
        assert speedup(scheme, "infiniband-edr") < 1.15
    assert max(speedup("asynchronous", link) for link in ("ethernet-1", "infiniband-edr")) < 1


def check_schemes_and_topologies(sweep, runs):
    times = {tuple(point.settings.values()): point.measures.step_time_s for point in sweep.points}

    all_reduce = times["ring", "all-reduce", 16]
    for topology in ("wheel", "random"):
        assert abs(times[topology, "all-reduce", 16] / all_reduce - 1) < 0.01
    for topology in ("ring", "wheel"):
        assert times[topology, "parameter-server", 4] < times[topology, "all-reduce", 4]
        assert times[topology, "parameter-server", 16] > 1.8 * all_reduce
    assert 0.8 * all_reduce < times["random", "parameter-server", 16] < all_reduce
    assert times["random", "parameter-server", 16] < times["wheel", "parameter-server", 16] / 1.5
    assert times["wheel", "parameter-server", 16] > 2 * times["wheel", "parameter-server", 8]
    assert max(times, key=times.get) == ("ring", "parameter-server", 16)

    if runs:
        assert all(row["ledger_equal"] for row in runs.rows)


def check_your_own_scheme(sweep, periods, learning, runs, across_sites, shares, sparse_runs):  # noqa: PLR0917
    compute_time = min(point.measures.step_time_s for point in periods.points)
    overlapped = [point for point in sweep.points if point.settings["variant"] == "overlapped"]
    for point in (*overlapped, *periods.points[1:]):
        assert point.measures.step_time_s < 1.05 * compute_time

    gossip, local_sgd, own = (each.curve.reaches(learning.target) for each in learning.plans)
    assert own.updates > local_sgd.updates
    assert abs(own.time / local_sgd.time - 1) < 0.05
    assert 1.1 < gossip.time / own.time < 1.35

    all_reduce, diloco, sparse = (row["time_to_target_s"] for row in across_sites.rows)
    assert sparse < diloco < all_reduce
    best = min(shares.rows, key=lambda row: row["time_to_target_s"])
    assert best["synchronization.arguments.share"] == 0.1

    if runs:
        assert all(row["ledger_equal"] for row in (*runs.rows, *sparse_runs.rows))


def check_your_own_module(scaling):
    times = {tuple(point.settings.values()): point.measures.step_time_s for point in scaling.points}

    assert times["infiniband-ndr", 1] / times["infiniband-ndr", 16] > 12
    assert 9 < times["ethernet-100", 16] / times["infiniband-ndr", 16] < 12
    assert times["ethernet-100", 8] > times["ethernet-100", 1] > times["ethernet-100", 16]
