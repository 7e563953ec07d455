"""A search over a numeric key finds its thresholds, such as the fewest nodes for a deadline."""

import json
import pickle
import re
from contextlib import redirect_stderr

import pytest
from click.testing import CliRunner

from rehearsal import Plan, load_example, search, simulate
from rehearsal.simulator.analyses.search import layout_search
from rehearsal.simulator.analyses.search.search_input import SearchInput
from rehearsal.simulator.analyses.search.speed_limits import find_max_step_time
from rehearsal.simulator.cli.search import search as search_command
from rehearsal.simulator.process import progress
from tests.oracles.threshold_laws import generate_question
from tests.simulator.process.test_progress import FakeTerminal

DAY = 86400
PLAN = Plan(
    model={"name": "llama3.2-1b", "sequence_length": 16384},
    batch={"global": 256},
    training={"library": "ddp"},
    cluster={"device": "h100", "gpus_per_node": 2},
    run={"tokens": 1e11},
)


def get_best(plan, keep=(), **changes):
    """Return the metrics of the best layout after some changes; None if there is none."""
    overrides = {name.rstrip("_"): value for name, value in changes.items()}
    ranked = search(plan, keep=keep, overrides=overrides).ranked
    return ranked[0].measures if ranked else None


def get_days(nodes, batch=256):
    return get_best(PLAN, nodes=nodes, global_=batch).run.duration_s / DAY


@pytest.fixture
def probes(monkeypatch):
    """The overrides of each further search."""
    calls, original = [], layout_search.Prober.search

    def record(self, changes, **options):
        calls.append(changes)
        return original(self, changes, **options)

    monkeypatch.setattr(layout_search.Prober, "search", record)
    return calls


@pytest.mark.parametrize("objective", ["devices", "cost", "time"])
@pytest.mark.parametrize("axis", [{"nodes": "8..16"}, {"over": {"nodes": "8..16"}}])
def test_a_deadline_gets_the_fewest_nodes_and_a_batch_that_divides(objective, axis, probes):
    result = search(PLAN, objective, within={"days": 1.01 * get_days(10, 260)}, **axis)
    (threshold,) = result.thresholds
    assert (threshold.kind, threshold.key, threshold.value) == ("limit", "cluster.nodes", 10)
    assert threshold.changes == {"batch.global": 260}
    assert len(probes) <= 7
    assert "needs at least 10 nodes" in result.answer.splitlines()[0]
    assert "a global batch of 260" in result.answer
    (reason,) = (each for each in result.findings if each.kind == "reason" and each.is_relevant)
    assert " with 10 nodes, and " in reason.text
    assert reason.figures["duration_s"] < reason.figures["rival_duration_s"]
    expected = (16, 256) if objective == "time" else (10, 260)
    assert (result.best.cluster.nodes, result.best.batch.global_) == expected
    assert json.loads(json.dumps(result.to_json()))["thresholds"][0]["value"] == 10
    if "over" in axis:
        assert [row["cluster.nodes"] for row in result.rows] == [8, 16]
        assert sum(row["is_best"] for row in result.rows) == 1


@pytest.mark.parametrize("option", ["--nodes=8..16", "--over=nodes=8..16"])
def test_the_written_plan_has_the_refined_count_and_its_batch(tmp_path, option):
    source, target, days = tmp_path / "plan.toml", tmp_path / "best.toml", 1.01 * get_days(10, 260)
    PLAN.save(source)
    options = [option, "--for=devices", f"--within=days={days}", f"--write={target}"]
    assert CliRunner().invoke(search_command, [str(source), *options]).exit_code == 0
    written = Plan(target)
    assert (written.cluster.nodes, written.batch.global_) == (10, 260)
    assert simulate(written).duration_s <= days * DAY


def test_the_batch_stays_if_it_divides_and_a_count_without_a_near_batch_is_passed_over():
    days = 1.01 * get_days(12, 240)
    result = search(PLAN.replace(global_=240), "devices", nodes=[8, 20], within={"days": days})
    assert (result.thresholds[0].value, result.thresholds[0].changes) == (12, {})
    # 18 to 28 GPUs have no multiple within 10 % of 32 samples.
    days = 0.99 * get_days(8, 32)
    result = search(PLAN.replace(global_=32), "devices", nodes=[8, 16], within={"days": days})
    assert (result.best.cluster.nodes, result.best.batch.global_) == (15, 30)


def test_a_deadline_and_a_budget_may_only_be_met_between_two_swept_counts():
    plan = PLAN.replace(link="ethernet-25", nics_per_node=1)
    fastest, dearest = (get_best(plan, nodes=n, global_=b).run for n, b in ((10, 260), (12, 264)))
    within = {"days": 1.001 * fastest.duration_s / DAY, "cost": 1.001 * dearest.cost_usd}
    result = search(plan, over={"nodes": [8, 16]}, within=within)
    assert [(each.value, each.is_minimum) for each in result.thresholds] == [
        (10, True),
        (12, False),
    ]
    assert result.best.cluster.nodes == 12


def test_a_throughput_needs_no_run_and_is_marked_in_the_plot():
    plan = PLAN.replace({"run": None})
    rate = 0.99 * get_best(plan, nodes=10, global_=260).tokens_per_s
    over = {"device": ["h100", "a100", "b200"], "nodes": [4, 16]}
    result = search(plan, "devices", over=over, within={"throughput": rate})
    assert [each.value for each in result.thresholds if "h100" in each.at.values()] == [10]
    assert "from 10" in result.text()
    assert " nodes of B200" in result.answer
    (axes,) = result.plot().axes
    assert axes.get_ylabel() == "tokens/s"
    assert any([*line.get_xdata()] == [10, 10] for line in axes.lines)
    assert "the closest takes" in search(plan, within={"step": "1 ms"}).answer
    assert "never ends" not in search(plan, within={"step": "1 ms"}).answer


@pytest.mark.parametrize("error", [KeyboardInterrupt, TimeoutError])
def test_the_rows_outlast_an_interrupted_refinement(monkeypatch, error):
    def stop(*_, **__):
        raise error

    days = get_days(10, 260)
    monkeypatch.setattr(layout_search.Prober, "search", stop)
    result = search(PLAN, over={"nodes": [8, 16]}, within={"days": days})
    assert (len(result.rows), result.thresholds, result.is_complete) == (2, (), False)
    assert result.is_interrupted == (error is KeyboardInterrupt)


def test_the_longest_context_has_a_layout_and_a_longer_one_has_none(probes):
    plan = Plan(
        model={"name": "llama3-8b"},
        batch={"global": 8},
        training={"library": "hf-fsdp"},
        cluster={"device": "a100", "gpus_per_node": 8},
    )
    result = search(plan, over={"sequence_length": "65536..1048576"})
    plain, fused = result.thresholds
    assert plain.changes == {"training.expandable_segments": True, "parallelism.reduce_each": True}
    assert "expandable_segments = true and parallelism.reduce_each = true\n" in result.answer
    assert fused.changes["model.kernels"] == "liger"
    assert 190_000 < plain.value < 205_000
    assert fused.value > 400_000
    assert sum("model.sequence_length" in changes for changes in probes) <= 24
    for each in result.thresholds:
        beyond = int(each.value * 1.02) // 512 * 512
        assert get_best(plan.replace(each.changes), sequence_length=each.value)
        assert not get_best(plan.replace(each.changes), sequence_length=beyond)


def test_the_fewest_nodes_are_those_of_a_scan_although_some_counts_are_slow(probes):
    batch, gpus = 64, 2
    plan = PLAN.replace(model="llama3-8b", library="torchtitan", global_=batch)
    plan = plan.replace({"model.layers": 2}, sequence_length=2048)
    keep = ["context", "zero", "recompute", "schedule"]  # this test makes dozens of searches
    rates = {}
    for nodes in range(8, 17):
        # The nearest batch that the most data-parallel ranks divide, within 10 %.
        dp_sizes = (n for n in range(nodes * gpus, 0, -1) if nodes * gpus % n == 0)
        near = next(b for n in dp_sizes if abs((b := round(batch / n) * n) / batch - 1) <= 0.1)
        bests = (get_best(plan, keep, nodes=nodes, global_=size) for size in {batch, near})
        rates[nodes] = max(best.tokens_per_s if best else 0 for best in bests)
    assert [*rates.values()] != sorted(rates.values())
    for rate in (0.999 * rate for rate in rates.values() if rates[8] < rate <= rates[16]):
        probes.clear()
        result = search(plan, "devices", nodes=[8, 16], keep=keep, within={"throughput": rate})
        assert result.best.cluster.nodes == min(n for n in rates if rates[n] >= rate)
        assert len(probes) <= 12


def test_search_over_a_numeric_key_can_be_pickled():
    plan = Plan(model="gpt2", batch={"global": 32}, library="ddp", device="a100", tokens=1e9)
    result = search(plan, over={"run.tokens": "1e9,1e11"}, within={"days": 1})
    copy = pickle.loads(pickle.dumps(result))
    assert copy.thresholds[0].value == result.thresholds[0].value
    assert copy.answer == result.answer


@pytest.mark.parametrize(("counts", "skipped"), [([1, 2, 8, 16], {1, 2}), ([1, 2, 16], {1})])
def test_counts_that_fail_at_peak_are_searched_only_to_bound_the_threshold(
    counts, skipped, monkeypatch
):
    days = 1.01 * get_days(10, 260)
    searched, build = set(), layout_search._SearchRun._build_optimizer

    def record(run, request, nodes, *args):
        searched.add(nodes)
        return build(run, request, nodes, *args)

    monkeypatch.setattr(layout_search._SearchRun, "_build_optimizer", record)
    result = search(PLAN, "devices", nodes=counts, within={"days": days}, fresh=True)
    assert {*counts} - searched == skipped
    assert "needs at least 10 nodes" in result.answer


def test_the_largest_count_is_searched_even_if_it_fails_at_peak():
    result = search(PLAN, "devices", nodes=[1, 2, 4], within={"step": "1 ms"})
    assert result.closest.devices == 8
    assert result.left_out["node counts too slow even at peak FLOP/s"] == 2


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"objective": "dpo", "sequence_length": 1024},
        {"mean_length": 300, "sequence_length": 1024},
        {"model.name": "resnet50", "sequence_length": None, "tokens": None, "run.samples": 1e8},
    ],
)
def test_the_limits_of_a_layout_allow_its_own_step_time(changes):
    plan = PLAN.replace(changes)
    best = get_best(plan)
    limits = {"step": best.step_time_s, "throughput": best.throughput}
    limits["days"] = best.run.duration_s / DAY
    for name, limit in limits.items():
        max_time = find_max_step_time(search(plan, within={name: limit}).request)
        assert 1 - 1e-9 < max_time / best.step_time_s < 1.05


def test_a_count_is_probed_with_its_own_batch_first_and_from_earlier_winners(probes):
    within = {"days": 1.01 * get_days(10, 260)}
    result = search(PLAN, "devices", over={"nodes": [8, 16]}, within=within)
    assert probes[0] == {"cluster.nodes": 10, "batch.global": 260}
    assert {8, 16, 10} <= {seed.nodes for seed in result.refined[0].search.request.seeds}


def test_a_repeated_question_runs_no_search(monkeypatch):
    options = {"nodes": [8, 16], "within": {"days": 1.01 * get_days(10, 260)}}
    first = search(PLAN, "devices", **options)
    monkeypatch.delattr(layout_search._SearchRun, "run")
    assert search(PLAN, "devices", **options).text() == first.text()


def test_the_progress_line_has_the_best_answer_so_far(monkeypatch):
    within = {"days": 1.01 * get_days(10, 260)}
    monkeypatch.setattr(progress, "_INITIAL_DELAY", 0)
    monkeypatch.setattr(progress, "_REFRESH_INTERVAL", 0)
    monkeypatch.setenv("COLUMNS", "120")
    with redirect_stderr(FakeTerminal()) as screen:
        search(PLAN, "devices", over={"nodes": [8, 16, 32]}, within=within)
    assert re.search(r"best so far 16 nodes, [^;]*DP \d+; now", screen.getvalue())
    assert "nodes so far 10, trying 9" in screen.getvalue()
    assert not screen.line


@pytest.mark.parametrize(("key", "value"), [("expert_imbalance", 1.5), ("async_tensor", True)])
def test_a_count_that_the_users_layout_does_not_suit_keeps_its_options(key, value):
    plan = Plan(
        model={"name": "mixtral-8x7b", "layers": 2, "sequence_length": 512},
        batch={"global": 12},
        parallelism={"tensor": 2, "sequence": True, "expert": 2, "pipeline": 2, key: value},
        cluster={"device": "h100", "nodes": 2, "gpus_per_node": 4},
    )
    changed = SearchInput(plan).replace({"cluster.nodes": 3}, keep=())
    assert changed.layout_error
    assert getattr(changed.plan.parallelism, key) == value


def test_a_swept_layout_key_takes_no_winner_from_another_of_its_values():
    over = {"recompute": ["none", "full"], "nodes": [8, 16]}
    plan = PLAN.replace(sequence_length=2048)
    rate = 0.99 * get_best(plan, nodes=10, global_=260).tokens_per_s
    result = search(plan, "devices", over=over, within={"throughput": rate})
    for row in (*result.results, *result.refined):
        assert row.point.plan.parallelism.recompute == row.settings["parallelism.recompute"]
    assert result.refined


def test_rows_of_a_wide_table_show_the_setting_in_which_they_differ():
    plan = load_example("llama3-8b-128gpu-fsdp").replace(tokens=1e12)
    lines = search(plan, "devices", within={"days": 30}, nodes=[6, 8]).text().splitlines()
    end_of_settings = next(line for line in lines if "  DP  " in line).index("  step") - 2
    rows = [line[len("yours") : end_of_settings] for line in lines if line[:5].strip().isdigit()]
    assert len(set(rows)) == len(rows) > 2


def test_the_smallest_cluster_is_the_first_that_fits_even_between_the_given_counts():
    plan = Plan(
        model={"name": "llama3.1-70b", "sequence_length": 4096},
        batch={"global": 96},
        training={"library": "deepspeed"},
        cluster={"device": "a100-80gb", "nodes": 1, "gpus_per_node": 8},
    )
    result = search(plan, "devices", nodes=[2, 4])
    (threshold,) = result.thresholds
    assert result.best.cluster.nodes == threshold.value == 3


def test_fewer_nodes_are_tried_with_the_other_batch_size_of_a_threshold():
    plan = Plan(
        model={"name": "llama3.2-1b", "sequence_length": 1024},
        batch={"global": 240},
        parallelism={"tensor": 2},
        training={"library": "megatron-lm"},
        cluster={"device": "h100", "nodes": 2, "gpus_per_node": 4},
        run={"tokens": 1e11},
        link="ethernet-100",
        nics_per_node=1,
    )
    keep = ["tensor", "context", "schedule"]
    result = search(plan, "devices", over={"nodes": [4, 8]}, within={"days": 6.31}, keep=keep)
    # Only on 7 nodes is the batch of 252 tried at first, because 28 GPUs divide it.
    (threshold,) = result.thresholds
    assert threshold.changes == {"batch.global": 252}
    assert threshold.value == result.best.cluster.nodes < 7


def test_a_count_whose_best_layout_is_unlike_those_of_its_neighbours_is_not_passed_over():
    question = generate_question(129159)
    (threshold,) = question.ask().thresholds
    assert threshold.value == 3
