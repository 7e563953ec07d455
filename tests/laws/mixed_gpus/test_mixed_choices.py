"""The report's choices on mixed GPUs: their overrides, and the words and figures of their lines."""

import pytest

from rehearsal import search, simulate
from rehearsal.simulator.analyses.search.mixed_report import list_split_findings
from rehearsal.simulator.output.reporting.mixed_gpus import (
    list_mixed_findings,
    list_type_rows,
    mixed_options_to_json,
)
from rehearsal.simulator.prediction.mixed_options import (
    find_fastest_device,
    has_unequal_lockstep,
    list_useful_balances,
    predict_alone,
    predict_balanced,
)
from rehearsal.simulator.prediction.resolve import resolve_plan
from tests.findings import describe
from tests.samples.mixed_plans import (
    A100,
    BATCH_BY_TIME,
    H100,
    ONE_FAST,
    REPLICAS_ON_NODES,
    STAGES_BY_TIME,
    make_mixed,
    make_slowed,
)

STAGES, BATCH = "parallelism.balance", "batch.balance"
WITHOUT_SLOW = {"cluster.groups[1].nodes": 0}
TWO_FAST = ((H100, 2), (A100, 4))
LOCAL_SGD = {"scheme": "local-sgd", "period": 4}


def format_rows(plan):
    result = simulate(plan)
    return [*(text for _, text in list_type_rows(result)), *describe(list_mixed_findings(result))]


@pytest.mark.parametrize(
    ("groups", "changes", "overrides"),
    [
        (ONE_FAST, {}, {}),
        (ONE_FAST, {"data": 4}, {"parallelism.data": None}),
        (TWO_FAST, {"pipeline": 2}, {}),
        (
            ((H100, 2), (A100, 2)),
            {"pipeline": 4, "stages": [3, 3, 1, 1]},
            {"parallelism.pipeline": 2, "parallelism.stages": None},
        ),
        (((H100, 2), (A100, 2)), {"pipeline": 2, "tensor": 2}, {"parallelism.pipeline": 1}),
        (ONE_FAST, {"gpus_per_node": 2, "pipeline": 4}, {"parallelism.pipeline": 2}),
        (((H100, 2), (A100, 2)), {"pipeline": 2, "context": 2}, {"parallelism.pipeline": 1}),
        (TWO_FAST, LOCAL_SGD | {"workers": 6}, {"synchronization.workers": 2}),
        (((H100, 4), (A100, 2)), LOCAL_SGD | {"workers": 3}, {"synchronization.workers": 2}),
        (ONE_FAST, LOCAL_SGD | {"workers": 2}, {"synchronization.workers": 1}),
        (((H100, 3), (A100, 1)), {"batch.global": 16}, BATCH_BY_TIME),
    ],
    ids=str,
)
def test_the_fastest_type_alone_has_fewer_replicas_stages_or_workers(groups, changes, overrides):
    plan = make_mixed(changes, groups)
    alone = predict_alone(simulate(plan), H100)

    assert alone.overrides == WITHOUT_SLOW | overrides
    assert alone.outcome.step_time_s == simulate(plan.replace(alone.overrides)).step_time_s


def test_the_fastest_type_keeps_all_its_groups_and_its_slow_nodes():
    groups = (("a100", 1), ("h100", 1), ("a40", 0), ("a40", 2), (H100, 2))
    plan = make_mixed(groups=groups)
    slowed = plan.replace(stragglers=[{"nodes": [0, 4], "slowdown": 9}])
    kept = predict_alone(simulate(slowed), H100).outcome.prediction.plan.cluster

    assert find_fastest_device(resolve_plan(slowed)) == H100
    assert list(predict_alone(simulate(plan), H100).overrides) == [
        "cluster.groups[0].nodes",
        "cluster.groups[3].nodes",
    ]
    assert (kept.device, kept.nodes) == (H100, 3)
    assert {each.slowdown: each.nodes for each in kept.stragglers} == {1: (0, 2), 9: (1,)}


def test_the_fastest_type_is_judged_without_its_slowdown():
    plan = make_mixed({"stragglers": [{"nodes": [0], "slowdown": 9}]})

    assert find_fastest_device(resolve_plan(plan)) == H100
    assert find_fastest_device(resolve_plan(make_slowed([1, 2]))) is None


@pytest.mark.parametrize(
    ("groups", "changes", "keys"),
    [
        (ONE_FAST, {}, [BATCH]),
        (ONE_FAST, BATCH_BY_TIME, []),
        (ONE_FAST, {"pipeline": 4}, [STAGES]),
        (ONE_FAST, {"pipeline": 4} | STAGES_BY_TIME, []),
        (ONE_FAST, {"pipeline": 2}, [STAGES, BATCH]),
        (ONE_FAST, {"tensor": 4}, []),
        (((H100, 2), (A100, 2)), {"pipeline": 2} | REPLICAS_ON_NODES, [BATCH]),
        (ONE_FAST, LOCAL_SGD, []),
        (ONE_FAST, LOCAL_SGD | {"workers": 2}, [BATCH]),
        ([(A100, 2)], {"pipeline": 2, "stages": [6, 2]}, [STAGES]),
        ([(A100, 2)], {"pipeline": 2, "stages": [6, 2], "schedule": "naive"}, []),
        ([(A100, 2)], {"pipeline": 2}, []),
        ([(A100, 2)], {"pipeline": 2, "stages": [6, 2], "batch.global": 2}, [STAGES]),
        ([(A100, 2)], {"pipeline": 2, "vocabulary": 2048, "batch.global": 4096}, []),
    ],
    ids=str,
)
def test_a_balance_is_useful_where_stages_or_replicas_differ(groups, changes, keys):
    assert list_useful_balances(simulate(make_mixed(changes, groups))) == keys


def test_the_balance_replaces_stated_stages_and_omits_what_the_library_cannot_launch():
    plan = make_mixed({"pipeline": 2, "stages": [3, 5], "library": "megatron-lm"})
    obstacle = (
        "megatron-lm cannot launch the unequal micro-batch counts that would balance the work"
    )

    assert predict_balanced(simulate(plan)).overrides == {
        STAGES: "time",
        "parallelism.stages": None,
    }
    assert obstacle in format_rows(plan)


def test_the_lines_have_the_figures_of_the_three_predictions():
    plan = make_mixed({"gpus_per_node": 2, "batch.global": 96}, ((H100, 1, 5), (A100, 3, 1.5)))
    result = simulate(plan)
    even = result.step_time_s
    balanced, alone = (simulate(plan.replace(c)).step_time_s for c in (BATCH_BY_TIME, WITHOUT_SLOW))
    fast, slow = (f"idle {gpus.idle_s / even:.0%}" for gpus in result.gpu_types)
    peak = f"peak {result.memory_peak_bytes / 2**30:.1f} GiB"
    *types, choice, fastest = format_rows(plan)

    assert types == [
        f"2 x {H100}: {peak} of 79.6 GiB, {fast}, $10.00 per hour",
        f"6 x {A100}: {peak} of 79.2 GiB, {slow}, $9.00 per hour",
    ]
    assert f"with --set batch.balance=time: time {balanced / even - 1:+.0%}" in choice
    assert "; micro-batches: 2" in choice
    assert fastest.startswith(f"use only the 2 x {H100};")
    assert f"time {alone / even - 1:+.0%} ({1000 * alone:.0f} ms)" in fastest
    gains = f"{alone / even - 1:+.0%}, or {alone / balanced - 1:+.0%} if balanced"
    assert fastest.endswith(f"throughput with the other 6 GPUs: {gains}")


def test_the_lines_say_that_a_balance_gains_nothing_on_a_slow_network():
    changes = {"pipeline": 2, "link": "ethernet-1", "sequence_length": 512}
    balanced, alone = list_mixed_findings(simulate(make_mixed(changes, ((H100, 2), (A100, 2)))))

    assert (balanced.overrides, balanced.severity) == (STAGES_BY_TIME, "detail")
    assert list(alone.figures) == ["speedup"]


def test_the_lines_say_that_the_fastest_type_cannot_run_the_layout():
    rows = format_rows(make_mixed({"tensor": 4}))

    assert rows[-1].startswith(f"the 1 x {H100} alone cannot run this layout")


def test_the_lines_compare_no_throughput_with_a_job_that_is_oom():
    changes = {"pipeline": 2, "model.layers": 24}
    result = simulate(make_mixed(changes, (("rtx-4080", 1), ("a40", 1))))
    balanced, alone = list_mixed_findings(result)

    assert (balanced.effect.fits, balanced.effect.changes_verdict) == ("yes", True)
    assert balanced.details[0].startswith("layers per stage")
    assert (alone.text, alone.figures) == ("use only the 1 x a40", {})


def test_one_stage_of_one_replica_on_two_types_is_an_unequal_lockstep():
    changes = {"zero": 3, "shard": 2, "all_reduce_each": False}
    result = simulate(make_mixed(changes))

    assert has_unequal_lockstep(result)
    assert not has_unequal_lockstep(simulate(make_mixed()))
    assert has_unequal_lockstep(simulate(make_mixed({"pipeline": 2, "tensor": 2})))


def test_slow_nodes_of_one_type_get_a_balance_but_no_lines_on_types():
    (choice,) = format_rows(make_slowed([1, 3]))

    assert "with --set batch.balance=time" in choice
    assert choice.endswith("micro-batches: 18 on 1 replica, 6 on 1 replica")


def test_the_json_has_both_choices():
    result = simulate(make_mixed())
    choices = mixed_options_to_json(result)
    alone_time = simulate(make_mixed(WITHOUT_SLOW)).step_time_s

    assert choices["balanced"]["overrides"] == BATCH_BY_TIME
    assert choices["fastest_type_alone"] == {
        "device": H100,
        "overrides": WITHOUT_SLOW,
        "step_time_s": alone_time,
        "fits": "yes",
    }
    assert mixed_options_to_json(simulate(make_mixed(WITHOUT_SLOW))) == {}


@pytest.mark.parametrize(
    ("changes", "text"),
    [
        (
            {"batch.global": 96, "gpus_per_node": 3},
            "the winner's replicas run {} to {} micro-batches",
        ),
        ({"batch.global": 4}, ""),
    ],
    ids=["many replicas", "even"],
)
def test_a_search_gives_the_range_of_many_shares(changes, text):
    kept = ["tensor", "context", "micro", "recompute", "schedule", "zero", "pipeline"]
    plan = make_mixed(changes)
    shares = resolve_plan(plan.replace(BATCH_BY_TIME)).microbatches_per_replica
    lines = describe(list_split_findings(search(plan, keep=kept).ranked[0]))

    assert "".join(lines) == text.format(min(shares), max(shares))


def test_the_lines_give_each_type_its_part_of_the_bill():
    plan = make_mixed({"run.steps": 100_000}, ((H100, 1, 6), (A100, 3, 1)))
    hours = simulate(plan).cost.time_s / 3600
    fast, slow, *_ = format_rows(plan)

    assert fast.endswith(f"${6 * hours:.2f} for the run")
    assert slow.endswith(f"${3 * hours:.2f} for the run")
