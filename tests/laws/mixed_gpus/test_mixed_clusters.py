"""Each rank runs on its own GPU, work can be split by speed, and the report names the choice."""

import json
import pickle
import shlex
from itertools import product

import pytest

from rehearsal import Plan, PlanError, simulate
from rehearsal.simulator.lowering.stage_balance import StageCost, split_blocks
from rehearsal.simulator.output.reporting.critical_path import compute_contributions
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.results.message_stats import find_main_algorithm
from rehearsal.simulator.prediction.results.prediction import get_resolved_plan
from rehearsal.simulator.prediction.workers.workers_prediction import build_simulation_context
from rehearsal.simulator.primitives.schedules.registry import SCHEDULES
from tests.oracles.mixed_laws import iter_unexplained_times

H100, A100_40GB = "h100-sxm5-80gb", "a100-sxm4-40gb"
STAGES_BY_TIME = {"parallelism.balance": "time", "parallelism.stages": None}
BATCH_BY_TIME = {"batch.balance": "time"}


def make_groups(*devices_and_nodes):
    return [{"device": device, "nodes": nodes} for device, nodes in devices_and_nodes]


def make_pipeline(stages, **cluster):
    """Build Llama 2 13B with one pipeline stage on each of four nodes."""
    return Plan(
        model={"name": "llama2-13b"},
        batch={"global": 256, "micro": 1},
        training={"library": "megatron-lm"},
        parallelism={"tensor": 2, "pipeline": 4, "stages": stages, "zero": 1, "recompute": "none"},
        cluster={"gpus_per_node": 8, "network": {"link": "infiniband-hdr"}, **cluster},
    )


def make_boxes(changes=None):
    """Build GPT-2 Large on a box of two RTX 4090 and one of two RTX 3090."""
    groups = make_groups(("rtx-4090", 1), ("rtx-3090", 1))
    plan = Plan(
        model={"name": "gpt2-large", "attention": "flash"},
        batch={"global": 512, "micro": 2},
        cluster={"groups": groups, "gpus_per_node": 2, "network": {"link": "roce-100"}},
    )
    return plan.replace(changes)


def make_small(changes):
    """Build a small model on two nodes of four GPUs, the second of which is 2.2 times as slow."""
    plan = Plan(
        model={"family": "llama", "layers": 8, "hidden": 2048, "heads": 16, "vocabulary": 8192}
        | {"sequence_length": 2048, "feed_forward": 8192, "attention": "flash"},
        batch={"global": 64, "micro": 1},
        cluster={"device": "a100", "nodes": 2, "gpus_per_node": 4}
        | {"stragglers": [{"nodes": [1], "slowdown": 2.2}]},
    )
    return plan.replace(changes)


@pytest.fixture(scope="module")
def uneven_stages():
    return make_pipeline([14, 14, 6, 6], groups=make_groups((H100, 2), (A100_40GB, 2)))


def test_fewer_layers_on_the_slower_gpus_shorten_the_step(uneven_stages):
    even = simulate(uneven_stages.replace(stages=None))
    all_slow = simulate(uneven_stages.replace(stages=None, device=A100_40GB))

    assert even.step_time_s == pytest.approx(all_slow.step_time_s, rel=0.05)
    assert simulate(uneven_stages).step_time_s == pytest.approx(9.2, rel=0.03)


def test_balanced_stages_are_as_fast_as_the_best_split_by_hand(uneven_stages):
    balanced = simulate(uneven_stages.replace(STAGES_BY_TIME))
    splits = ([n, n, 20 - n + shift, 20 - n - shift] for n, shift in product((14, 15, 16), (0, 1)))
    best_time = min(simulate(uneven_stages.replace(stages=s)).step_time_s for s in splits)

    assert balanced.step_time_s <= best_time * 1.001
    assert balanced.job.layers_per_stage == [15, 15, 5, 5]


def test_a_slow_node_with_slack_hardly_slows_the_step():
    uniform = make_pipeline([12, 12, 12, 4], device=H100, nodes=4)

    def predict(node):
        return simulate(uniform.replace(stragglers=[{"nodes": [node], "slowdown": 2}])).step_time_s

    assert predict(3) == pytest.approx(simulate(uniform).step_time_s, rel=0.02)
    assert predict(1) > 1.8 * predict(3)


def test_balanced_stages_leave_a_small_fast_gpu_only_the_layers_that_fit():
    groups = make_groups(("rtx-4090", 1), ("a40", 1))
    plan = Plan(
        model={"name": "llama3.2-3b", "layers": 16, "sequence_length": 1024},
        batch={"global": 32, "micro": 1},
        parallelism={"pipeline": 2, "balance": "time"},
        cluster={"groups": groups, "network": {"link": "roce-100"}},
    )
    result = simulate(plan)
    first, second = result.job.layers_per_stage
    one_more = simulate(plan.replace(balance="layers", stages=[first + 1, second - 1]))

    assert first < second
    assert (result.fits, one_more.fits) == ("yes", "close")
    assert one_more.step_time_s < result.step_time_s


def test_the_split_of_blocks_equals_an_exhaustive_search():
    num_blocks = 9
    for speeds, most in product(product((1.0, 1.7, 3.0), repeat=3), (4, 9)):
        stages = [StageCost([s * n for n in range(10)], 0.5 * s, 1, most) for s in speeds]

        def find_bottleneck(split, speeds=speeds):
            return max(speed * (size + 0.5) for speed, size in zip(speeds, split, strict=True))

        splits = (s for s in product(range(1, most + 1), repeat=3) if sum(s) == num_blocks)
        found = split_blocks(stages)
        assert sum(found) == num_blocks
        assert find_bottleneck(found) == pytest.approx(min(map(find_bottleneck, splits)))


def test_faster_replicas_get_more_micro_batches_of_the_same_batch():
    even, balanced = simulate(make_boxes()), simulate(make_boxes(BATCH_BY_TIME))

    assert even.step_time_s == pytest.approx(13.2, rel=0.02)
    assert balanced.step_time_s == pytest.approx(9.6, rel=0.02)
    assert balanced.to_json()["microbatches_per_replica"] == [82, 82, 46, 46]
    assert balanced.ledger == even.ledger


def test_a_balanced_batch_need_not_divide_among_the_replicas():
    counts = simulate(make_boxes(BATCH_BY_TIME | {"batch.global": 510})).to_json()

    assert sum(counts["microbatches_per_replica"]) == 255
    with pytest.raises(PlanError, match="at least 8"):
        make_boxes(BATCH_BY_TIME | {"batch.global": 6})


def test_an_automatic_micro_batch_is_small_enough_to_be_shared_by_speed():
    changes = {"batch.micro": None, "batch.global": 64, "model.name": "gpt2"}
    even, balanced = simulate(make_boxes(changes)), simulate(make_boxes(changes | BATCH_BY_TIME))

    assert balanced.plan.batch.micro < even.plan.batch.micro
    assert balanced.step_time_s < even.step_time_s


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"zero": 3}, "FSDP"),
        ({"zero": 2}, "ZeRO-2"),
        ({"zero": 3, "shard": 4, "all_reduce_each": True}, "HSDP"),
        ({"experts": 8, "top_k": 2, "expert": 8}, "expert parallelism"),
    ],
)
def test_a_collective_of_all_replicas_in_every_micro_batch_refuses_the_balance(changes, reason):
    with pytest.raises(PlanError, match=f"batch.balance.*{reason}.*in every micro-batch"):
        make_small(changes | BATCH_BY_TIME)


UNEVEN_LAYOUTS = [
    {},
    {"zero": 1, "tensor": 2},
    {"zero": 2, "reduce_each": False},
    {"zero": 3, "shard": 4, "all_reduce_each": False},
    {"experts": 8, "top_k": 2, "expert": 4},
    {"context": 2},
    {"scheme": "parameter-server"},
    {"compression": "powersgd"},
    {"network.topology": "star"},
    *(
        {"pipeline": 2, "order": "tensor-pipeline-data", "schedule": name}
        | ({"virtual_stages": 2} if name == "interleaved" else {})
        for name in SCHEDULES
        if name != "forward"
    ),
]


@pytest.mark.parametrize("layout", UNEVEN_LAYOUTS, ids=str)
def test_classes_of_replicas_agree_with_the_simulation_of_every_rank(layout):
    plan = make_small(layout | BATCH_BY_TIME)
    folded, unfolded = simulate(plan), simulate(plan, is_folded=False)
    counts = get_resolved_plan(folded).microbatches_per_replica

    assert counts[0] > counts[-1]
    assert sum(counts) == 64
    assert folded.step_time_s == pytest.approx(unfolded.step_time_s, rel=0.03)
    assert folded.breakdown.compute_s == pytest.approx(unfolded.breakdown.compute_s, rel=1e-6)
    assert folded.ledger == unfolded.ledger
    assert folded.step_time_s < 0.9 * simulate(make_small(layout)).step_time_s


@pytest.mark.parametrize("layout", [{"tensor": 8}, {"tensor": 4, "context": 2}], ids=str)
def test_gpus_in_lockstep_meet_at_each_collective(layout):
    """One type has the slower GEMMs, and the other the slower attention."""
    groups = make_groups(("a100", 1), ("mi300x", 1))
    plan = Plan(
        model={"name": "llama3.2-1b", "layers": 4, "sequence_length": 32768},
        batch={"global": 2, "micro": 1},
        parallelism=layout,
        cluster={"groups": groups, "gpus_per_node": 4, "network": {"link": "infiniband-hdr"}},
    )
    result = simulate(plan)
    uniform_times = [simulate(plan.replace(device=each["device"])).step_time_s for each in groups]
    routed = simulate(plan.replace(topology="star"))  # each collective is an op of its own

    assert result.step_time_s > 1.05 * max(uniform_times)
    assert result.step_time_s == pytest.approx(routed.step_time_s, rel=0.01)
    assert sum(each.step_fraction for each in compute_contributions(result)) == pytest.approx(1)
    assert list(iter_unexplained_times(result)) == []


def test_a_collective_has_the_algorithm_of_the_gpus_that_set_its_time():
    def find_algorithms(*devices):
        groups = make_groups(*((device, 1) for device in devices))
        cluster = {"groups": groups, "gpus_per_node": 4, "network": {"link": "ethernet-25"}}
        result = simulate(Plan(model="llama3.2-1b", global_=8, zero=0, cluster=cluster))
        messages, _ = result.messages
        return find_main_algorithm(messages), find_main_algorithm((), result.known_from)

    assert find_algorithms("a100", "a100") == ("double-binary-tree", "double-binary-tree")
    assert find_algorithms("a100", "mi300x") == find_algorithms("mi300x", "mi300x")
    assert find_algorithms("a100", "mi300x") == ("ring", "ring")


def test_both_balances_leave_the_stages_even_if_only_one_replica_has_a_slow_node():
    slow_node = [{"nodes": [15], "slowdown": 3}]
    plan = make_small({"nodes": 16, "gpus_per_node": 1, "stragglers": slow_node, "pipeline": 2})
    plan = plan.replace({"batch.global": 256})
    stages, batch, both = (
        simulate(plan.replace(changes)).step_time_s
        for changes in (STAGES_BY_TIME, BATCH_BY_TIME, STAGES_BY_TIME | BATCH_BY_TIME)
    )

    assert both <= batch < 0.9 * stages


def test_a_relaxed_worker_balances_its_own_stages():
    groups = make_groups((H100, 1), (A100_40GB, 1), (H100, 1), (A100_40GB, 1))
    plan = make_small({"stragglers": None, "cluster.groups": groups, "gpus_per_node": 1})
    plan = plan.replace(pipeline=2, scheme="local-sgd", workers=2, period=100)
    balanced = simulate(plan.replace(STAGES_BY_TIME))
    one_worker = plan.replace(STAGES_BY_TIME | {"synchronization": None, "batch.global": 32})
    one_worker = one_worker.replace({"cluster.groups": groups[:2]})

    assert balanced.step_time_s == pytest.approx(simulate(one_worker).step_time_s, rel=0.01)
    assert balanced.step_time_s < 0.8 * simulate(plan).step_time_s


def test_relaxed_workers_keep_even_stages_if_balanced_ones_exchange_more_slowly():
    groups = make_groups(("a100", 1), (A100_40GB, 1))
    network = {"link": "ethernet-1", "nics_per_node": 2}
    even = Plan(
        model={"name": "resnet18"},
        batch={"global": 160, "micro": 16},
        parallelism={"pipeline": 2},
        synchronization={"scheme": "local-sgd", "workers": 2, "period": 8},
        cluster={"groups": groups, "gpus_per_node": 2, "network": network},
    )
    balanced = even.replace(STAGES_BY_TIME)
    result = simulate(balanced)
    context = build_simulation_context(resolve_plan(balanced), engine="event", seed=0)

    on_equal_nodes = [simulate(plan.replace(device="a100")) for plan in (balanced, even)]
    assert on_equal_nodes[0].step_time_s == on_equal_nodes[1].step_time_s
    assert result.step_time_s == simulate(even).step_time_s
    assert result.plan.parallelism.balance == "time"
    assert context.median_step.job.layers_per_stage == result.job.layers_per_stage


def test_jitter_varies_the_balanced_step():
    plan = make_boxes(BATCH_BY_TIME)
    ratio = simulate(plan.replace(jitter=0.05)).step_time_s / simulate(plan).step_time_s

    assert ratio == pytest.approx(1 + 0.05 * 0.564, abs=0.01)  # the mean maximum of two normals


def test_measured_times_carry_over_to_another_gpu_by_their_estimated_ratio():
    plan = make_boxes({"batch.global": 8, "device_step.time": "1 s"})
    estimated = plan.replace(device_step=None)
    ratios = []
    for each in (plan, estimated):
        result = simulate(each)
        fast, slow = (result.step_time_s - gpus.idle_s for gpus in result.gpu_types)
        ratios.append(slow / fast)

    assert ratios[0] == pytest.approx(ratios[1], rel=0.1)  # the optimizers differ
    assert ratios[0] > 1.3


def test_each_gpu_type_has_its_memory_idle_time_and_cost(uneven_stages):
    changes = {"run.steps": 100, "cluster.groups[0].price": 3, "run.price": 1}
    result = simulate(uneven_stages.replace(changes | {"parallelism.stages": None}))
    fast, slow = result.to_json()["gpu_types"]
    all_slow = simulate(result.plan.replace(device=A100_40GB))

    assert (fast["device"], fast["gpus"], slow["nodes"]) == (H100, 16, 2)
    assert slow["memory_peak_bytes"] < all_slow.memory_peak_bytes  # it holds the later stages
    assert slow["idle_s"] < 0.1 * result.step_time_s < 0.5 * result.step_time_s < fast["idle_s"]
    assert fast["cost_usd"] == pytest.approx(3 * slow["cost_usd"])
    assert fast["cost_usd"] + slow["cost_usd"] == pytest.approx(result.cost_usd)


def test_only_groups_without_a_price_have_an_assumed_one():
    def list_assumed_prices(changes):
        result = simulate(make_boxes({"run.steps": 100} | changes))
        return [each.value for each in result.assumptions if each.key == "run.price"]

    first, second = {"cluster.groups[0].price": 3}, {"cluster.groups[1].price": 2}

    assert list_assumed_prices(first) == list_assumed_prices({"cluster.groups[0].nodes": 0})
    assert len(list_assumed_prices(first)) == 1
    assert list_assumed_prices(first | second) == []


def test_the_report_names_the_balance_and_what_the_old_gpus_add():
    report = " ".join(simulate(make_boxes()).text().split())

    assert "with --set batch.balance=time: time -27% (9.62 s)" in report
    assert "micro-batches: 82 on 2 replicas, 46 on 2 replicas" in report
    assert "throughput with the other 2 GPUs: +9%, or +49% if balanced" in report
    assert "workers" not in report


@pytest.mark.parametrize("name", ["balanced", "fastest_type_alone"])
@pytest.mark.parametrize("spelling", ["groups", "stragglers"])
def test_each_choice_takes_what_its_overrides_give(uneven_stages, name, spelling):
    plan = uneven_stages
    if spelling == "stragglers":
        stragglers = [{"nodes": [0, 1], "device": H100}]
        plan = make_pipeline([14, 14, 6, 6], device=A100_40GB, nodes=4, stragglers=stragglers)
    choice = json.loads(json.dumps(simulate(plan).to_json(assumptions=True)))[name]

    assert simulate(plan.replace(choice["overrides"])).step_time_s == choice["step_time_s"]
    expected = 8.5 if name == "balanced" else 11.3
    assert choice["step_time_s"] == pytest.approx(expected, rel=0.03)


def test_the_printed_options_can_be_pasted_into_a_shell():
    report = " ".join(simulate(make_boxes()).text().split())
    options = report.partition("use only the")[2].partition(" with ")[2].partition(": time")[0]
    alone = simulate(make_boxes(), overrides=shlex.split(options)[1::2])

    assert alone.step_time_s == pytest.approx(14.4, rel=0.02)


@pytest.mark.parametrize(
    ("changes", "reason"),
    [({"library": "megatron-lm"}, "megatron-lm cannot launch"), ({"zero": 3}, "FSDP (ZeRO-3)")],
)
def test_the_report_says_why_it_offers_no_balance(changes, reason):
    result = simulate(make_boxes(changes))

    assert reason in " ".join(result.text().partition("  note  ")[2].split())
    assert result.to_json(assumptions=True)["balanced"] is None


def test_the_timeline_shows_that_the_fast_replicas_wait(tmp_path):
    result = simulate(make_boxes())
    ends = [0.0, 0.0]
    for span in result.timeline.spans:
        if span.op.sequence.phase == "forward":
            ends[span.rank] = max(ends[span.rank], span.end)
    result.save_trace(tmp_path / "trace.json")

    assert ends[0] < 0.6 * ends[1]
    assert "on rtx-3090" in (tmp_path / "trace.json").read_text()


def test_a_mixed_result_survives_pickling():
    result = simulate(make_boxes(BATCH_BY_TIME))

    assert pickle.loads(pickle.dumps(result)).to_json() == result.to_json()


def test_groups_survive_saving_and_dumping(tmp_path):
    plan = make_boxes({"cluster.groups[1].price": 0.2})
    plan.save(tmp_path / "saved.toml")
    (tmp_path / "dumped.toml").write_text(plan.dump())

    assert Plan(tmp_path / "saved.toml") == plan == Plan(tmp_path / "dumped.toml")
    assert (
        Plan.model_validate(plan.model_dump(by_alias=True, exclude_unset=True)).cluster
        == plan.cluster
    )


@pytest.mark.parametrize(
    ("changes", "device", "sizes", "num_nodes"),
    [
        ({"nodes": 4}, "rtx-3090", [2, 2], 4),
        ({"gpus": 8}, "rtx-3090", [2, 2], 4),
        ({"device": "l4"}, "l4", [], 2),
        ({"cluster.groups": None}, "rtx-4090", [], 2),
        ({"cluster.groups[0].nodes": 0}, "rtx-3090", [0, 1], 1),
    ],
)
def test_groups_follow_overrides_of_the_cluster(changes, device, sizes, num_nodes):
    cluster = make_boxes(changes).cluster

    assert (cluster.device, cluster.nodes) == (device, num_nodes)
    assert [group.nodes for group in cluster.groups] == sizes


@pytest.mark.parametrize(
    ("cluster", "message"),
    [
        ({"groups": make_groups(("h100", 0))}, "no group has any nodes"),
        ({"groups": make_groups(("h100", 1), ("a10O", 1))}, r"groups\[1\].device: unknown device"),
        ({"groups": [{"nodes": 1}]}, r"groups\[0\].device: is missing"),
        ({"groups": make_groups(("h100", 1)), "device": "a100"}, "cannot be combined"),
        ({"groups": make_groups(("h100", 1)), "nodes": 2}, "but the groups have 1 nodes"),
        ({"groups": make_groups(("h100", 1), ("v100", 1))}, "does not support bf16"),
    ],
)
def test_contradictory_groups_get_one_message(cluster, message):
    with pytest.raises(PlanError, match=message) as raised:
        Plan(model={"name": "gpt2"}, batch={"global": 8}, cluster=cluster)

    assert len(raised.value.faults) == 1
