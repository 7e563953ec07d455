"""Valid plans that would take too long are rejected before any simulation."""

from itertools import combinations, pairwise
from random import Random

import pytest

from rehearsal import Plan, PlanError, learn, scale, search, simulate
from rehearsal.simulator.cli.commands import run_command
from rehearsal.simulator.cli.program import _report_error
from rehearsal.simulator.errors import TooExpensive
from rehearsal.simulator.lowering.stage_balance import balance_stages
from rehearsal.simulator.planning.network.neighbor_graphs import build_neighbor_graph
from rehearsal.simulator.prediction.simulation_cost import check_simulation_cost
from rehearsal.simulator.prediction.workers import mixing_matrix
from rehearsal.simulator.prediction.workers.gossip_graphs import spectral_gap
from rehearsal.simulator.process import resource_limits

LOCAL_SGD = {"synchronization.scheme": "local-sgd"}
JITTER = {"cluster.jitter": 0.1}
RANDOM_GRAPH = {"cluster.network.topology": "random-regular", "cluster.network.degree": 4}
STAR = {"cluster.network.topology": "star"}
SMALL = {"model.layers": 4, "batch.micro": 1, "parallelism.zero": 0}
GOSSIP = {"synchronization.scheme": "gossip"}
BACKGROUND_BURSTS = [{"from": 0, "to": 1, "size": "1 kB", "period": "10 us"}]


@pytest.fixture(autouse=True)
def limit_memory_to_16_gb(monkeypatch):
    monkeypatch.setattr(resource_limits, "memory_limit", lambda: 16e9)


def make_plan(nodes, changes):
    plan_sections = {
        "model": {"name": "gpt3-175b"},
        "batch": {"global": nodes},
        "cluster": {
            "device": "h100-sxm5-80gb",
            "nodes": nodes,
            "gpus_per_node": 1,
            "network": {"link": "infiniband-ndr"},
        },
    }
    return Plan.from_mapping(plan_sections, changes)


@pytest.mark.parametrize(
    ("nodes", "changes", "key"),
    [
        (8, {"model.layers": 2**20}, "model.layers"),
        (8, {"model.layers": 2**19, "parallelism.zero": 3}, "model.layers"),
        (2**24, JITTER, "cluster.nodes"),
        (2**22, LOCAL_SGD, "cluster.nodes"),
        (64, LOCAL_SGD | JITTER | {"synchronization.period": 2**20}, "synchronization.period"),
        (2**14, RANDOM_GRAPH, "cluster.network.topology"),
        (8, {"model.layers": 2**19, "synchronization.scheme": "parameter-server"}, "model.layers"),
        (
            2**16,
            {"model.layers": 2**16, "parallelism.pipeline": 2**16, "batch.global": 1},
            "parallelism.pipeline",
        ),
        (
            2**13,
            {
                "model.layers": 2**16,
                "parallelism.pipeline": 2**13,
                "parallelism.balance": "time",
                "batch.global": 1,
            },
            "parallelism.balance",
        ),
        (2**14, GOSSIP | {"synchronization.neighbors": "complete"}, "synchronization.neighbors"),
        (
            8,
            {
                "model.layers": 4096,
                "batch.global": 4096,
                "batch.micro": 1,
                "parallelism.pipeline": 4,
                "parallelism.schedule": "gpipe",
                "parallelism.zero": 3,
            },
            "batch.global",
        ),
        (
            2**15,
            SMALL | STAR | {"synchronization.algorithm": "sharded-servers"},
            "cluster.network.topology",
        ),
        (
            2**15,
            SMALL | STAR | {"synchronization.scheme": "asynchronous"},
            "synchronization.servers",
        ),
        (
            2,
            SMALL | STAR | {"batch.global": 4096, "cluster.background": BACKGROUND_BURSTS},
            "cluster.background[0].period",
        ),
    ],
)
def test_plan_over_the_cpu_time_limit_is_rejected(nodes, changes, key):
    with pytest.raises(PlanError, match="REHEARSAL_MAX_CPU_TIME") as exc_info:
        simulate(make_plan(nodes, changes))
    assert [issue.key for issue in exc_info.value.faults] == [key]


@pytest.mark.parametrize(
    ("nodes", "changes"),
    [
        (1, {"model.layers": 2**20}),
        (8, {"model.layers": 2**20, "synchronization.overlap": False}),
        (2**24, {}),
        (2**17, JITTER),
        (2**22, LOCAL_SGD | {"synchronization.workers": 4}),
        (64, LOCAL_SGD | {"synchronization.period": 2**20}),
    ],
)
def test_large_plans_that_are_quick_to_simulate_pass_the_cost_check(nodes, changes):
    assert check_simulation_cost(make_plan(nodes, changes)) is None


def test_environment_variable_raises_the_cpu_time_limit(monkeypatch):
    large_plan = make_plan(2**21, JITTER)
    monkeypatch.setenv("REHEARSAL_MAX_CPU_TIME", "10 h")
    check_simulation_cost(large_plan)
    monkeypatch.setenv("REHEARSAL_MAX_CPU_TIME", "long")
    with pytest.raises(PlanError, match="use a time"):
        check_simulation_cost(large_plan)


def test_limit_error_points_at_the_line_of_the_plan(tmp_path):
    path = tmp_path / "plan.toml"
    path.write_text(make_plan(2**24, JITTER).dump())
    with pytest.raises(PlanError) as exc_info:
        run_command([str(path)])
    (issue,) = exc_info.value.faults
    assert path.read_text().splitlines()[issue.line - 1].startswith("nodes")


def test_plan_over_the_memory_limit_is_rejected(monkeypatch):
    monkeypatch.setattr(resource_limits, "memory_limit", lambda: 1e9)
    with pytest.raises(TooExpensive, match="of RAM"):
        check_simulation_cost(make_plan(2**19, JITTER))


def test_memory_error_is_not_reported_as_an_internal_error(capsys):
    assert _report_error(MemoryError(), []) == 2
    assert "too little RAM" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("changes", "key"),
    [
        ({"scheme": "stale-synchronous", "bound": 2**20}, "bound"),
        ({"scheme": "downpour", "n_push": 2**20}, "n_push"),
        ({"scheme": "gossip", "exchange": "ad-psgd"}, "scheme"),
    ],
)
def test_asynchronous_run_over_the_cpu_time_limit_raises_too_expensive(monkeypatch, changes, key):
    monkeypatch.setenv("REHEARSAL_MAX_CPU_TIME", "1 s")
    straggler = {"cluster.stragglers": [{"nodes": [0], "slowdown": 2**24}]}
    extra_changes = straggler if key == "scheme" else {}
    with pytest.raises(TooExpensive) as exc_info:
        simulate(make_plan(8, SMALL | extra_changes | {"synchronization": changes}))
    assert exc_info.value.faults[0].key == f"synchronization.{key}"


@pytest.mark.parametrize(
    ("nodes", "changes", "options", "message"),
    [
        (1024, STAR | {"synchronization.algorithm": "ring"}, ["--expand"], "messages"),
        (2**14, STAR, ["--plot-network", "network.svg"], "32,768 links"),
        (1, {"batch.global": 2**16}, ["--trace", "trace.json"], "131,07. events"),
        (1, {}, ["--replicas", "1000000000"], "trials"),
    ],
)
def test_option_over_the_cpu_time_limit_is_rejected(
    monkeypatch, tmp_path, *, nodes, changes, options, message
):
    monkeypatch.setenv("REHEARSAL_MAX_CPU_TIME", "1 s")
    monkeypatch.chdir(tmp_path)
    (tmp_path / "plan.toml").write_text(make_plan(nodes, SMALL | changes).dump())
    with pytest.raises(TooExpensive, match=message):
        run_command(["plan.toml", *options])


def test_huge_all_to_all_benchmark_on_an_explicit_topology_raises_too_expensive(tmp_path):
    path = tmp_path / "plan.toml"
    cluster = make_plan(2**15, STAR).dump().partition("[cluster]")[2]
    benchmark = '[collective]\npattern = "all-to-all"\nsize = "1 GB"\n'
    path.write_text(f"{benchmark}[cluster]{cluster}")
    with pytest.raises(TooExpensive, match="needs routes"):
        run_command([str(path)])


def test_sweep_skips_a_too_expensive_point_and_predicts_it_once_the_limit_is_raised(monkeypatch):
    def run_sweep():
        base = make_plan(2, SMALL | JITTER | {"batch.global": 1024})
        return scale(base, {"cluster.nodes": [2, 1024]}).points

    monkeypatch.setattr(
        "rehearsal.simulator.prediction.simulation_cost._COST_PER_WORKER", (1.0, 0.0)
    )
    small, large = run_sweep()
    assert small.measures
    assert "1,024 uneven nodes" in large.reason
    monkeypatch.setenv("REHEARSAL_MAX_CPU_TIME", "10 h")
    assert all(point.measures for point in run_sweep())


def test_search_over_a_million_layers_is_rejected():
    with pytest.raises(TooExpensive, match="fewer layers"):
        search(make_plan(8, {"model.layers": 2**20}))


def test_learning_with_a_huge_sync_period_is_rejected():
    with pytest.raises(PlanError, match="shorter period"):
        learn(make_plan(8, SMALL | LOCAL_SGD | {"synchronization.period": 2**20}))


def test_long_sync_period_gives_the_throughput_of_local_steps():
    periods = {"synchronization.n_push": 2**20, "synchronization.n_fetch": 2**20}
    run = simulate(make_plan(8, SMALL | {"synchronization.scheme": "downpour"} | periods)).run
    assert run.steps_per_s == pytest.approx(8 / run.step_time_s, rel=1e-3)


def test_very_frequent_pauses_scale_the_step_time_by_their_duty_cycle():
    pauses = {"cluster.pauses": {"every": "1 ns", "lasts": "2 ns"}}
    paused, unpaused = (simulate(make_plan(1, SMALL | changes)) for changes in (pauses, {}))
    assert paused.step_time_s == pytest.approx(3 * unpaused.step_time_s, rel=1e-3)


@pytest.mark.parametrize("kind", ["ring", "wheel", "exponential", "complete", "random"])
def test_gossip_spectral_gap_is_the_same_with_sparse_and_dense_matrices(monkeypatch, kind):
    graph = build_neighbor_graph(kind, 50)
    dense = spectral_gap(graph)
    monkeypatch.setattr(mixing_matrix, "_MAX_DENSE_WORKERS", 0)
    assert spectral_gap(graph) == pytest.approx(dense, rel=1e-6)


@pytest.mark.parametrize("seed", range(20))
def test_stage_balancing_finds_the_optimal_partition(seed):
    rng = Random(seed)
    block_times = tuple(float(rng.choice([1, 1, 2, 7])) for _ in range(9))
    num_stages, embedding_time, head_time = rng.randint(2, 6), rng.randint(0, 4), rng.randint(0, 9)

    def slowest_stage_time(boundaries):
        times = [sum(block_times[start:end]) for start, end in pairwise([0, *boundaries, 9])]
        return max(times[0] + embedding_time, *times, times[-1] + head_time)

    sizes = balance_stages(block_times, num_stages, embedding_time, head_time)
    balanced_time = slowest_stage_time([sum(sizes[:count]) for count in range(1, num_stages)])
    assert balanced_time == min(map(slowest_stage_time, combinations(range(1, 9), num_stages - 1)))
