"""Valid plans that would take too long are refused before any simulation."""

from itertools import combinations, pairwise
from random import Random

import pytest

from rehearsal import Plan, PlanError, learn, scale, search, simulate
from rehearsal.simulator.cli.commands import run_command
from rehearsal.simulator.cli.program import _explained
from rehearsal.simulator.errors import TooExpensive
from rehearsal.simulator.lowering.balance import balanced_sizes
from rehearsal.simulator.prediction.effort import check_effort
from rehearsal.simulator.prediction.runs import mixing
from rehearsal.simulator.prediction.runs.neighbors import neighbors_of, spectral_gap
from rehearsal.simulator.process import limits

LOCAL = {"synchronization.scheme": "local-sgd"}
JITTER = {"cluster.jitter": 0.1}
RANDOM = {"cluster.network.topology": "random-regular", "cluster.network.degree": 4}
STAR = {"cluster.network.topology": "star"}
SMALL = {"model.layers": 4, "batch.micro": 1, "parallelism.zero": 0}
GOSSIP = {"synchronization.scheme": "gossip"}
PULSES = [{"from": 0, "to": 1, "size": "1 kB", "period": "10 us"}]


@pytest.fixture(autouse=True)
def sixteen_gigabytes(monkeypatch):
    monkeypatch.setattr(limits, "memory_limit", lambda: 16e9)


def plan(nodes, changes):
    tables = {
        "model": {"name": "gpt3-175b"},
        "batch": {"global": nodes},
        "cluster": {
            "device": "h100-sxm5-80gb",
            "nodes": nodes,
            "devices_per_node": 1,
            "network": {"link": "infiniband-ndr"},
        },
    }
    return Plan.from_mapping(tables, changes)


@pytest.mark.parametrize(
    ("nodes", "changes", "key"),
    [
        (8, {"model.layers": 2**20}, "model.layers"),
        (8, {"model.layers": 2**19, "parallelism.zero": 3}, "model.layers"),
        (2**24, JITTER, "cluster.nodes"),
        (2**22, LOCAL, "cluster.nodes"),
        (64, LOCAL | JITTER | {"synchronization.period": 2**20}, "synchronization.period"),
        (2**14, RANDOM, "cluster.network.topology"),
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
            SMALL | STAR | {"batch.global": 4096, "cluster.background": PULSES},
            "cluster.background[0].period",
        ),
    ],
)
def test_a_plan_that_takes_too_long_is_refused(nodes, changes, key):
    with pytest.raises(PlanError, match="REHEARSAL_MAX_CPU_TIME") as refused:
        simulate(plan(nodes, changes))
    assert [fault.key for fault in refused.value.faults] == [key]


@pytest.mark.parametrize(
    ("nodes", "changes"),
    [
        (1, {"model.layers": 2**20}),
        (8, {"model.layers": 2**20, "synchronization.overlap": False}),
        (2**24, {}),
        (2**17, JITTER),
        (2**22, LOCAL | {"synchronization.workers": 4}),
        (64, LOCAL | {"synchronization.period": 2**20}),
    ],
)
def test_large_plans_that_are_quick_pass(nodes, changes):
    assert check_effort(plan(nodes, changes)) is None


def test_the_limit_can_be_changed(monkeypatch):
    large = plan(2**21, JITTER)
    monkeypatch.setenv("REHEARSAL_MAX_CPU_TIME", "10 h")
    check_effort(large)
    monkeypatch.setenv("REHEARSAL_MAX_CPU_TIME", "long")
    with pytest.raises(PlanError, match="use a time"):
        check_effort(large)


def test_the_command_names_the_line(tmp_path):
    path = tmp_path / "plan.toml"
    path.write_text(plan(2**24, JITTER).dump())
    with pytest.raises(PlanError) as refused:
        run_command([str(path)])
    (fault,) = refused.value.faults
    assert path.read_text().splitlines()[fault.line - 1].startswith("nodes")


def test_a_plan_that_needs_too_much_memory_is_refused(monkeypatch):
    monkeypatch.setattr(limits, "memory_limit", lambda: 1e9)
    with pytest.raises(TooExpensive, match="of RAM"):
        check_effort(plan(2**19, JITTER))


def test_running_out_of_memory_is_no_internal_error(capsys):
    assert _explained(MemoryError(), []) == 2
    assert "too little RAM" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("changes", "key"),
    [
        ({"scheme": "stale-synchronous", "bound": 2**20}, "bound"),
        ({"scheme": "downpour", "n_push": 2**20}, "n_push"),
        ({"scheme": "gossip", "exchange": "ad-psgd"}, "scheme"),
    ],
)
def test_an_endless_run_is_stopped_early(monkeypatch, changes, key):
    monkeypatch.setenv("REHEARSAL_MAX_CPU_TIME", "1 s")
    slow = {"cluster.stragglers": [{"nodes": [0], "slowdown": 2**24}]}
    others = slow if key == "scheme" else {}
    with pytest.raises(TooExpensive) as refused:
        simulate(plan(8, SMALL | others | {"synchronization": changes}))
    assert refused.value.faults[0].key == f"synchronization.{key}"


@pytest.mark.parametrize(
    ("nodes", "changes", "options", "words"),
    [
        (1024, STAR | {"synchronization.algorithm": "ring"}, ["--expand"], "messages"),
        (2**14, STAR, ["--plot-network", "network.svg"], "32,768 links"),
        (1, {"batch.global": 2**16}, ["--trace", "trace.json"], "131,07. events"),
        (1, {}, ["--replicas", "1000000000"], "trials"),
    ],
)
def test_an_option_that_takes_too_long_is_refused(
    monkeypatch, tmp_path, *, nodes, changes, options, words
):
    monkeypatch.setenv("REHEARSAL_MAX_CPU_TIME", "1 s")
    monkeypatch.chdir(tmp_path)
    (tmp_path / "plan.toml").write_text(plan(nodes, SMALL | changes).dump())
    with pytest.raises(TooExpensive, match=words):
        run_command(["plan.toml", *options])


def test_a_huge_all_to_all_benchmark_on_a_graph_is_refused(tmp_path):
    path = tmp_path / "plan.toml"
    cluster = plan(2**15, STAR).dump().partition("[cluster]")[2]
    benchmark = '[collective]\npattern = "all-to-all"\nsize = "1 GB"\n'
    path.write_text(f"{benchmark}[cluster]{cluster}")
    with pytest.raises(TooExpensive, match="needs routes"):
        run_command([str(path)])


def test_a_sweep_skips_a_refused_point_and_retries_it_later(monkeypatch):
    def points():
        base = plan(2, SMALL | JITTER | {"batch.global": 1024})
        return scale(base, {"cluster.nodes": [2, 1024]}).points

    monkeypatch.setattr("rehearsal.simulator.prediction.effort._WORKER", (1.0, 0.0))
    small, large = points()
    assert small.measures
    assert "1,024 uneven nodes" in large.reason
    monkeypatch.setenv("REHEARSAL_MAX_CPU_TIME", "10 h")
    assert all(point.measures for point in points())


def test_a_search_over_a_million_layers_is_refused():
    with pytest.raises(TooExpensive, match="fewer layers"):
        search(plan(8, {"model.layers": 2**20}))


def test_learning_for_one_huge_period_is_refused():
    with pytest.raises(PlanError, match="shorter period"):
        learn(plan(8, SMALL | LOCAL | {"synchronization.period": 2**20}))


def test_a_long_period_of_equal_steps_takes_its_steps_time():
    periods = {"synchronization.n_push": 2**20, "synchronization.n_fetch": 2**20}
    run = simulate(plan(8, SMALL | {"synchronization.scheme": "downpour"} | periods)).run
    assert run.steps_per_s == pytest.approx(8 / run.step_time_s, rel=1e-3)


def test_countless_pauses_add_their_mean_time():
    pauses = {"cluster.pauses": {"every": "1 ns", "lasts": "2 ns"}}
    paused, free = (simulate(plan(1, SMALL | each)) for each in (pauses, {}))
    assert paused.step_time_s == pytest.approx(3 * free.step_time_s, rel=1e-3)


@pytest.mark.parametrize("kind", ["ring", "wheel", "exponential", "complete", "random"])
def test_the_spectral_gap_of_large_graphs_equals_the_dense_one(monkeypatch, kind):
    graph = neighbors_of(kind, 50)
    dense = spectral_gap(graph)
    monkeypatch.setattr(mixing, "_MOST_DENSE", 0)
    assert spectral_gap(graph) == pytest.approx(dense, rel=1e-6)


@pytest.mark.parametrize("seed", range(20))
def test_balancing_finds_the_best_of_all_cuts(seed):
    draw = Random(seed)
    blocks = tuple(float(draw.choice([1, 1, 2, 7])) for _ in range(9))
    stages, before, after = draw.randint(2, 6), draw.randint(0, 4), draw.randint(0, 9)

    def slowest(ends):
        times = [sum(blocks[a:b]) for a, b in pairwise([0, *ends, 9])]
        return max(times[0] + before, *times, times[-1] + after)

    sizes = balanced_sizes(blocks, stages, before, after)
    found = slowest([sum(sizes[:count]) for count in range(1, stages)])
    assert found == min(map(slowest, combinations(range(1, 9), stages - 1)))
