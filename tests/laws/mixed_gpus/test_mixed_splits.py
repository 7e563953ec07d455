"""The balanced layers and micro-batches equal the best that a brute force finds."""

from dataclasses import replace
from itertools import product

import pytest

from rehearsal import PlanError, simulate
from rehearsal.simulator.planning.hardware.replica_classes import find_replica_classes
from rehearsal.simulator.planning.rules.batch_balance import find_microbatch_steps
from rehearsal.simulator.planning.work_split import WorkSplit
from rehearsal.simulator.prediction import resolve, work_balance
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.results.prediction import get_resolved_plan
from rehearsal.simulator.prediction.work_balance import _split_evenly, _time_microbatches
from tests.samples.mixed_plans import (
    A100,
    A100_40GB,
    BATCH_BY_TIME,
    H100,
    REPLICAS_ON_NODES,
    STAGES_BY_TIME,
    make_mixed,
    make_slowed,
)

FAST_NETWORK = {"network.bandwidth": "100 Tbit/s"}
INTERLEAVED = {"schedule": "interleaved", "virtual_stages": 2}


def list_splits(total, num_parts):
    sizes = product(range(1, total + 1), repeat=num_parts)
    return [split for split in sizes if sum(split) == total]


def get_shares(plan):
    return resolve_plan(plan).microbatches_per_replica


def get_stages(plan):
    return simulate(plan).job.layers_per_stage


@pytest.mark.parametrize(
    "slowdowns", [(1, 3), (3, 1), (1, 2, 4), (2.5, 1, 1), (1.3, 4, 1)], ids=str
)
def test_the_stages_minimize_the_time_of_the_slowest(slowdowns):
    plan = make_slowed(slowdowns, {"pipeline": len(slowdowns), "model.layers": 14} | STAGES_BY_TIME)

    def find_bottleneck(split):
        return max(size * slowdown for size, slowdown in zip(split, slowdowns, strict=True))

    best = min(map(find_bottleneck, list_splits(14, len(slowdowns))))
    assert find_bottleneck(get_stages(plan)) == best


@pytest.mark.parametrize(
    ("groups", "changes"),
    [
        (((H100, 1), (A100, 2)), {"pipeline": 3}),
        (((A100, 1), (H100, 1)), {"pipeline": 2, "vocabulary": 128000}),
        (((H100, 1), (A100, 1)), {"pipeline": 2, "vocabulary": 128000}),
        (((H100, 3), (A100, 1)), {"pipeline": 2, "batch.global": 48}),
    ],
    ids=["unequal groups", "head on the fast", "head on the slow", "one slow replica"],
)
def test_no_split_of_the_layers_is_faster_than_the_balanced_one(groups, changes):
    plan = make_mixed(changes | FAST_NETWORK | STAGES_BY_TIME, groups)
    splits = list_splits(8, changes["pipeline"])
    best_time = min(
        simulate(plan.replace(stages=list(split), balance=None)).step_time_s for split in splits
    )

    assert simulate(plan).step_time_s == pytest.approx(best_time, rel=0.01)


@pytest.mark.parametrize(("link", "stages"), [("infiniband-ndr", [6, 2]), ("ethernet-1", [4, 4])])
def test_the_even_split_stays_if_more_layers_take_longer_to_reduce(link, stages):
    plan = make_mixed({"pipeline": 2, "batch.global": 64, "link": link}, ((H100, 2), (A100, 2)))
    plan = plan.replace(sequence_length=512, micro=4)
    times = {n: simulate(plan.replace(stages=[n, 8 - n])).step_time_s for n in (4, 6)}
    balanced = simulate(plan.replace(STAGES_BY_TIME))

    assert balanced.job.layers_per_stage == stages
    assert balanced.step_time_s == pytest.approx(min(times.values()))
    assert max(times.values()) > 1.1 * balanced.step_time_s


def test_an_even_split_gives_its_remainder_to_the_first_stages():
    changes = {"pipeline": 2, "link": "ethernet-1", "model.layers": 9, "sequence_length": 512}
    plan = make_mixed(changes | STAGES_BY_TIME, ((A100, 2), (H100, 2)))

    assert get_stages(plan) == [5, 4]


def test_virtual_stages_share_the_layers_of_their_rank_and_the_middle_ones_take_more():
    plan = make_slowed([1, 2.6], {"pipeline": 2, "model.layers": 18} | INTERLEAVED | STAGES_BY_TIME)

    assert get_stages(plan) == [6, 3, 7, 2]


@pytest.mark.parametrize(
    ("slowdowns", "num_microbatches"),
    [((1, 3), 8), ((3, 1), 9), ((1, 2.2, 2.2), 13), ((1.5, 1, 4.1), 16), ((1, 1, 50), 7)],
    ids=str,
)
def test_the_shares_of_the_batch_minimize_the_time_of_the_slowest(slowdowns, num_microbatches):
    shares = get_shares(make_slowed(slowdowns, {"batch.global": num_microbatches} | BATCH_BY_TIME))

    def find_end(split):
        return max(count * slowdown for count, slowdown in zip(split, slowdowns, strict=True))

    assert sum(shares) == num_microbatches
    assert find_end(shares) == min(map(find_end, list_splits(num_microbatches, len(slowdowns))))


@pytest.mark.parametrize(
    ("changes", "bubble", "step"),
    [({}, 3, 1), ({"schedule": "gpipe"}, 3, 1), (INTERLEAVED, 1.5, 4)],
    ids=["1f1b", "gpipe", "interleaved"],
)
@pytest.mark.parametrize("total", [16, 20, 32, 40, 48])
def test_the_shares_of_pipelines_allow_for_their_bubbles(changes, bubble, step, total):
    """A pipeline of p ranks with v stages each takes m + (p - 1) / v times a micro-batch."""
    changes = changes | {"pipeline": 4, "batch.global": total} | REPLICAS_ON_NODES | BATCH_BY_TIME
    plan = make_slowed([1] * 4 + [2.7] * 4, changes | FAST_NETWORK)
    fast = min(range(step, total, step), key=lambda m: max(m + bubble, 2.7 * (total - m + bubble)))

    assert get_shares(plan) == (fast, total - fast)


def test_a_replica_runs_at_the_pace_of_its_slowest_stage():
    changes = {"pipeline": 2, "batch.global": 42} | REPLICAS_ON_NODES | BATCH_BY_TIME

    # 32 + 1 passes on the fast replica, and 3 x 10 + 1 on the other.
    assert get_shares(make_slowed([1, 1, 1, 3], changes)) == (32, 10)


def test_replicas_in_lockstep_get_equal_shares():
    hsdp = {"zero": 3, "shard": 2, "all_reduce_each": False, "batch.global": 16, "gpus_per_node": 2}

    assert get_shares(make_slowed([1, 3], hsdp | BATCH_BY_TIME | FAST_NETWORK)) == (6, 6, 2, 2)


def test_a_gpu_that_waits_for_its_host_gains_no_share_by_its_speed():
    small = {"hidden": 256, "heads": 4, "feed_forward": 512, "sequence_length": 64}
    groups = ((H100, 1), (A100, 1))

    assert get_shares(make_mixed(small | BATCH_BY_TIME, groups)) == (12, 12)
    assert get_stages(make_mixed(small | {"pipeline": 2} | STAGES_BY_TIME, groups)) == [4, 4]


def test_gpipe_gives_a_small_fast_gpu_only_the_micro_batches_that_fit():
    changes = {"pipeline": 2, "schedule": "gpipe", "batch.global": 56} | REPLICAS_ON_NODES
    plan = make_mixed(changes | BATCH_BY_TIME, (("rtx-4090", 2), ("a40", 2)))
    result = simulate(plan)
    fast, slow = get_resolved_plan(result).microbatches_per_replica
    one_more = replace(resolve_plan(plan), work_split=WorkSplit(None, (fast + 1, slow - 1)))

    assert fast < slow
    assert (result.fits, predict(one_more).fits) == ("yes", "close")


def test_each_type_has_the_peak_of_its_own_stages_and_micro_batches():
    changes = {"pipeline": 2, "schedule": "gpipe"} | REPLICAS_ON_NODES
    groups = ((H100, 2), (A100_40GB, 2))
    result = simulate(make_mixed(changes | BATCH_BY_TIME, groups))
    shares = get_resolved_plan(result).microbatches_per_replica

    for gpus, share in zip(result.gpu_types, shares, strict=True):
        uniform = make_mixed(changes | {"batch.global": 2 * share}, [(gpus.name, 4)])
        assert gpus.memory_peak_bytes == simulate(uniform).memory_peak_bytes


@pytest.mark.parametrize("slow_nodes", [[0, 1], [2, 3]])
def test_a_type_has_the_peak_of_its_replica_with_the_most_micro_batches(slow_nodes):
    changes = {"pipeline": 2, "schedule": "gpipe"} | REPLICAS_ON_NODES
    stragglers = {"stragglers": [{"nodes": slow_nodes, "slowdown": 2}]}
    result = simulate(make_mixed(changes | BATCH_BY_TIME | stragglers, [(H100, 4)]))
    fewest, most = sorted(get_resolved_plan(result).microbatches_per_replica)
    uniform = make_mixed(changes | {"batch.global": 2 * most}, [(H100, 4)])

    assert fewest < most
    assert result.memory_peak_bytes == simulate(uniform).memory_peak_bytes


@pytest.mark.parametrize(
    "scheme", [{}, {"scheme": "local-sgd", "period": 4}], ids=["sync", "local"]
)
def test_the_verdict_is_that_of_the_fullest_gpu_and_not_of_the_highest_peak(scheme):
    groups = (("a40", 1), ("rtx-3060-8gb", 1))
    changes = {"pipeline": 2, "stages": [5, 3], "micro": 6}
    result = simulate(make_mixed(scheme or changes, groups))
    large, small = (gpus.memory_peak_bytes for gpus in result.gpu_types)

    assert large >= small == result.memory_peak_bytes
    assert (result.memory_device.name, result.fits) == ("rtx-3060-8gb", "no")


@pytest.mark.parametrize(
    "scheme", [{}, {"scheme": "local-sgd", "period": 4}], ids=["sync", "local"]
)
def test_an_automatic_micro_batch_fits_the_smallest_gpu(scheme):
    changes = {"batch.micro": None, "batch.global": 96} | scheme

    def choose(*groups):
        return simulate(make_mixed(changes, groups)).job.plan.batch.micro

    assert choose((A100, 3), ("rtx-4090", 1)) == choose(("rtx-4090", 4)) < choose((A100, 4))


@pytest.mark.parametrize(
    ("changes", "expected"),
    [({}, (1, 1)), (INTERLEAVED, (4, 4)), ({"schedule": "dualpipe"}, (8, 2))],
    ids=["1f1b", "interleaved", "dualpipe"],
)
def test_the_counts_that_a_schedule_runs(changes, expected):
    assert find_microbatch_steps(make_mixed({"pipeline": 4} | changes).parallelism) == expected


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"batch.global": 6, "micro": 2}, "each need at least 1 x 2.*at least 8"),
        ({"batch.global": 9, "micro": 2}, "steps of 2 samples.*try global = 10"),
        ({"batch.global": 6, "pipeline": 2} | INTERLEAVED | {"micro": 2}, "2 x 2.*at least 8"),
        ({"batch.global": 9, "pipeline": 2} | INTERLEAVED, "steps of 2 samples"),
        ({"batch.global": 9, "zero": 3, "shard": 2, "all_reduce_each": False}, "steps of 2"),
        ({"zero": 3}, "FSDP.*parallelism.zero = 1"),
        ({"zero": 3, "scheme": "local-sgd", "workers": 2, "period": 4}, "FSDP"),
        ({"experts": 4, "top_k": 1, "expert": 4}, "expert parallelism.*balance pipeline stages"),
    ],
    ids=str,
)
def test_a_batch_that_cannot_be_shared_is_refused(changes, message):
    with pytest.raises(PlanError, match=message):
        make_mixed(changes | BATCH_BY_TIME)


@pytest.mark.parametrize(
    "changes", [{"batch.global": 4}, {"zero": 3, "scheme": "local-sgd", "period": 4}], ids=str
)
def test_a_batch_with_nothing_to_share_runs_as_the_even_one(changes):
    even, balanced = make_mixed(changes), make_mixed(changes | BATCH_BY_TIME)

    assert simulate(balanced).step_time_s == simulate(even).step_time_s


@pytest.mark.parametrize(
    ("changes", "num_stages"),
    [({}, 1), (INTERLEAVED, 2), ({"schedule": "dualpipe"}, 1)],
    ids=["1f1b", "interleaved", "dualpipe"],
)
def test_the_pace_of_a_replica_is_that_of_its_slowest_rank(changes, num_stages):
    changes = changes | {"pipeline": 2, "vocabulary": 128} | REPLICAS_ON_NODES
    plan = resolve_plan(make_slowed([1, 1, 1, 3], changes))
    rank_time = simulate(make_slowed([1] * 4, changes)).breakdown.compute_s / 12
    fast, slow = _time_microbatches(plan, find_replica_classes(plan))

    # The compute time also has the optimizer.
    assert fast.slowest == pytest.approx(rank_time, rel=0.1)
    assert [*fast, *slow] == pytest.approx(
        [each * fast.slowest for each in (1, 1 / num_stages, 3, 1 / num_stages)], rel=0.02
    )


@pytest.mark.parametrize("layers", [24, 26, 28, 36])
@pytest.mark.parametrize("small", ["rtx-4090", "rtx-3090"], ids=["faster", "slower"])
def test_no_split_that_fits_safely_is_faster_than_the_balanced_one(small, layers):
    changes = {"pipeline": 2, "batch.global": 8, "model.layers": layers}
    plan = make_mixed(changes, ((small, 1), ("a40", 1)))
    results = [simulate(plan.replace(stages=[n, layers - n])) for n in range(7, 14)]
    balanced = simulate(plan.replace(STAGES_BY_TIME))

    assert balanced.fits == "yes"
    assert balanced.step_time_s <= 1.01 * min(r.step_time_s for r in results if r.fits == "yes")


def test_the_even_split_leaves_the_layers_of_multi_token_prediction_in_the_last_stage():
    changes = {"pipeline": 2, "mtp_layers": 2, "link": "ethernet-1", "sequence_length": 512}
    plan = make_mixed(changes, ((A100, 2), (H100, 2)))

    assert _split_evenly(resolve_plan(plan.replace(STAGES_BY_TIME))).work_split == ((4, 6), None)
    assert get_stages(plan) == [4, 6]


@pytest.mark.parametrize(("micro", "sizes"), [(None, [12, 6, 3, 1]), (12, [12])])
def test_only_an_automatic_micro_batch_is_halved_for_finer_shares(monkeypatch, micro, sizes):
    tried = []

    def record(plans):
        tried.extend(plan.batch.micro for plan in plans)
        return plans[0]

    monkeypatch.setattr(resolve, "choose_work_split", record)
    changes = {"batch.micro": micro, "batch.global": 48, "sequence_length": 512}
    resolve_plan(make_mixed(changes | BATCH_BY_TIME))

    assert tried == sizes


def test_gpipe_keeps_the_shares_by_speed_if_no_shares_fit():
    changes = {"pipeline": 2, "schedule": "gpipe", "batch.global": 128} | REPLICAS_ON_NODES
    plan = make_mixed(changes | BATCH_BY_TIME, (("rtx-4090", 2), ("rtx-3090", 2)))
    fast, slow = get_shares(plan)

    assert (fast + slow, simulate(plan).fits) == (128, "no")


@pytest.mark.parametrize(
    ("layers", "fastest", "gain", "chosen"),
    [(22, 11, 2, 11), (22, 14, 2, 12), (26, 14, 2, 14), (26, 14, 1.001, 12), (30, 15, 2, 12)],
    ids=["even", "safe stays safe", "much faster", "hardly faster", "even is OOM"],
)
def test_a_split_risks_oom_only_if_the_even_one_does_and_it_gains_much(
    monkeypatch, layers, fastest, gain, chosen
):
    """The first GPU holds 12 layers safely, and 14 at most."""

    def time_split(plan):
        first, _ = plan.work_split.blocks_per_stage
        return 100 / gain if first == fastest else 100 + abs(first - 12) / 100

    monkeypatch.setattr(work_balance, "_time_split", time_split)
    changes = {"pipeline": 2, "batch.global": 8, "model.layers": layers} | STAGES_BY_TIME
    plan = resolve_plan(make_mixed(changes, (("rtx-4090", 1), ("a40", 1))))

    assert plan.work_split.blocks_per_stage == (chosen, layers - chosen)
