"""Which GPU and slowdown each node, stage and replica has."""

from collections import Counter
from itertools import product

import pytest

from rehearsal import Plan
from rehearsal.simulator.analyses.search.parallel_layout import get_layout
from rehearsal.simulator.analyses.search.replica_kinds import ReplicaKinds
from rehearsal.simulator.planning.hardware.node_devices import (
    NodeKind,
    count_nodes_by_device,
    has_mixed_devices,
    list_kept_network,
    list_node_kinds,
    node_device_names,
    with_smallest_devices,
    with_uniform_device,
)
from rehearsal.simulator.planning.hardware.replica_classes import (
    find_replica_classes,
    list_stage_kinds,
)
from rehearsal.simulator.planning.lockstep import count_lockstep_replicas
from rehearsal.simulator.planning.variants import Variant
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.step.partitioning import partition_plan
from rehearsal.simulator.prediction.step.unequal_nodes import split_by_replicas
from tests.samples.mixed_plans import A100, A100_40GB, H100, REPLICAS_ON_NODES, make_mixed

HSDP = {"zero": 3, "shard": 4, "all_reduce_each": False}
MOE = {"experts": 8, "top_k": 2}


def test_stragglers_change_the_nodes_of_the_groups():
    stragglers = [
        {"nodes": [0, 5], "slowdown": 1.5},
        {"share": 0.3, "device": "h200"},  # the last two that are not yet taken
        {"nodes": [0], "slowdown": 1.25},
        {"share": 0.01, "slowdown": 3},
    ]
    plan = make_mixed({"stragglers": stragglers}, (("h100", 2), ("a40", 0), ("a100", 4)))
    cluster = plan.cluster
    h200 = "h200-sxm-141gb"
    expected = [(H100, 1.75), (H100, 1), (A100, 3), (h200, 1), (h200, 1), (A100, 1.5)]

    assert list(list_node_kinds(cluster)) == expected
    assert [(d.name, n) for d, n in count_nodes_by_device(cluster)] == [
        (H100, 2),
        (A100, 2),
        (h200, 2),
    ]


@pytest.mark.parametrize(
    ("groups", "is_mixed"),
    [
        ((("h100", 1), (H100, 3)), False),
        (((A100, 0), (H100, 4)), False),
        (((A100, 1), (H100, 3)), True),
    ],
)
def test_only_nodes_of_another_type_make_a_cluster_mixed(groups, is_mixed):
    cluster = make_mixed(groups=groups).cluster

    assert has_mixed_devices(cluster) == cluster.has_unequal_nodes == is_mixed


@pytest.mark.parametrize(
    ("changes", "sizes"), [({"nodes": 12}, [3, 9]), ({"gpus": 16, "gpus_per_node": 2}, [2, 6])]
)
def test_groups_are_resized_in_proportion(changes, sizes):
    plan = make_mixed({"batch.global": 48}, ((H100, 1), (A100, 3), ("l4", 0))).replace(changes)

    assert [group.nodes for group in plan.cluster.groups] == [*sizes, 0]


@pytest.mark.parametrize(("device", "price"), [("a100", 1.5), ("h200", None)])
def test_the_price_of_a_group_describes_its_gpu(device, price):
    plan = make_mixed(groups=((H100, 1, 5), (A100, 3, 1.5)))
    groups = Variant({"cluster.groups[1].device": device}).apply(plan).cluster.groups

    assert [group.price for group in groups] == [5, price]


@pytest.mark.parametrize(
    ("changes", "num_tied"),
    [
        ({}, 1),
        ({"zero": 1}, 1),
        ({"zero": 2}, 8),
        ({"zero": 2, "reduce_each": False}, 1),
        ({"zero": 3}, 8),
        ({"zero": 3, "context": 2}, 4),
        ({"zero": 3, "shard": 4, "library": "torchtitan"}, 8),
        ({"zero": 3, "context": 2, "all_reduce_each": False}, 4),
        (HSDP, 4),
        (HSDP | {"context": 2}, 2),
        (HSDP | {"all_reduce_each": True}, 8),
        (MOE | {"expert": 2}, 2),
        (MOE | {"expert": 4, "context": 2}, 2),
        (MOE | {"expert": 2} | HSDP, 4),
        (
            {
                "precision": "fp8",
                "model.kernels": "engine",
                "training.amax_reduction_group": "stage",
            },
            8,
        ),
    ],
    ids=str,
)
def test_replicas_are_in_lockstep_as_far_as_a_collective_of_each_micro_batch_reaches(
    changes, num_tied
):
    plan = make_mixed({"gpus_per_node": 2} | changes, [(H100, 4)])

    assert count_lockstep_replicas(plan.parallelism, plan.training, plan.build_model()) == num_tied


@pytest.mark.parametrize(
    ("tp", "pp", "num_tied", "order"),
    [(1, 1, 1, {}), (1, 2, 1, {}), (4, 1, 1, {}), (2, 3, 1, {}), (1, 1, 4, {}), (1, 3, 2, {})]
    + [(tp, pp, 1, REPLICAS_ON_NODES) for tp, pp in ((1, 2), (1, 3), (2, 3), (4, 3))],
    ids=str,
)
def test_the_classes_of_replicas_equal_a_count_over_all_ranks(tp, pp, num_tied, order):
    changes = {"gpus_per_node": 2, "model.layers": 12, "tensor": tp, "pipeline": pp} | order
    changes |= MOE | {"expert": num_tied}
    plan = resolve_plan(make_mixed(changes, ((H100, 1), (A100, 2), (H100, 2), (A100_40GB, 1))))
    gpus = [H100] * 2 + [A100] * 4 + [H100] * 4 + [A100_40GB] * 2
    dp = 12 // (tp * pp)

    def share_kinds(replica, stage):
        first = replica - replica % num_tied
        cells = [
            d * pp + stage if order else stage * dp + d for d in range(first, first + num_tied)
        ]
        counts = Counter(gpus[cell * tp + rank] for cell, rank in product(cells, range(tp)))
        return tuple(sorted((NodeKind(name), n / counts.total()) for name, n in counts.items()))

    expected = [tuple(share_kinds(replica, stage) for stage in range(pp)) for replica in range(dp)]
    classes = find_replica_classes(plan)
    by_stage = [{kind for kinds in expected for kind, _ in kinds[stage]} for stage in range(pp)]

    assert {n: each.kinds for each in classes for n in each.replicas} == dict(enumerate(expected))
    assert len(classes) == len(set(expected))
    assert list(map(set, list_stage_kinds(classes))) == by_stage


def test_a_worker_must_fit_the_smallest_gpu_at_each_of_its_positions():
    cluster = make_mixed(groups=((A100_40GB, 1), (H100, 2), ("l4", 1))).cluster
    worker = with_smallest_devices(make_mixed(groups=[(H100, 2)]), cluster)

    assert node_device_names(worker.cluster) == [A100_40GB, "l4"]


def test_one_type_keeps_the_settings_that_were_chosen_for_all():
    changes = {"batch.micro": None, "zero": None, "model.layers": 24, "gpus_per_node": 2}
    chosen = resolve_plan(make_mixed(changes, ((H100, 3), ("rtx-4090", 1)))).source
    uniform = resolve_plan(with_uniform_device(chosen, H100))

    assert chosen.parallelism.zero == 3
    assert (uniform.batch.micro, uniform.parallelism) == (chosen.batch.micro, chosen.parallelism)
    assert (uniform.cluster.nodes, uniform.cluster.fabric) == (4, "nvlink-4")
    assert uniform.cluster.network == chosen.cluster.network


@pytest.mark.parametrize(
    ("model", "layers"),
    [("dlrm-criteo-kaggle", []), ("alexnet", [{"match": "fc*", "split": "neurons"}])],
)
def test_layers_that_are_split_across_the_replicas_keep_them_in_lockstep(model, layers):
    plan = Plan(
        model=model, global_=64, device="a100", gpus_per_node=4, parallelism={"layers": layers}
    )

    assert count_lockstep_replicas(plan.parallelism, plan.training, plan.build_model()) == 4


@pytest.mark.parametrize(("shard", "expected"), [(None, 16), (2, 2)])
def test_one_type_keeps_a_stated_shard_group_and_line_rate(shard, expected):
    changes = {"zero": 3, "shard": shard, "gpus_per_node": 2, "batch.global": 32}
    plan = make_mixed(changes | {"network.bandwidth": "80 Gbit/s"})
    larger = with_uniform_device(plan, H100).replace(nodes=8)

    assert larger.parallelism.shard == expected
    assert make_mixed(list_kept_network(plan.cluster)).cluster.network.bandwidth == 1e10


CLASS_SPANS = [
    ({"tensor": 2}, 2, 4),
    ({"context": 2}, 2, 4),
    ({"tensor": 2, "context": 2}, 4, 4),
    ({"tensor": 2, "zero": 3, "shard": 2, "all_reduce_each": False}, 4, 4),
    ({"gpus_per_node": 6}, 1, 6),
    ({"pipeline": 2} | REPLICAS_ON_NODES, 1, 2),
]


@pytest.mark.parametrize(("changes", "lockstep_ranks", "class_ranks"), CLASS_SPANS, ids=str)
def test_the_ranks_that_stay_within_a_class_of_replicas(changes, lockstep_ranks, class_ranks):
    plan = make_mixed({"gpus_per_node": 4} | changes, ((H100, 2), (A100, 1), (H100, 1)))
    classes = split_by_replicas(partition_plan(resolve_plan(plan)))
    spans = {(job.node_costs.lockstep_ranks, job.node_costs.class_ranks) for _, job in classes}

    assert spans == {(lockstep_ranks, class_ranks)}


@pytest.mark.parametrize(
    "changes",
    [
        {"tensor": 4},
        {"tensor": 2, "context": 2},
        {"pipeline": 2},
        {"pipeline": 2} | REPLICAS_ON_NODES,
    ],
    ids=str,
)
def test_a_search_finds_the_same_classes_of_replicas_as_a_prediction(changes):
    plan = make_mixed({"gpus_per_node": 2} | changes, ((H100, 1), (A100, 2), (H100, 3)))
    kinds = ReplicaKinds(list_node_kinds(plan.cluster), 2)
    expected = Counter()
    for each in find_replica_classes(resolve_plan(plan)):
        cells = (frozenset(kinds.kinds.index(kind) for kind, _ in cell) for cell in each.kinds)
        expected[tuple(cells)] += len(each.replicas)

    assert kinds.count_replicas(get_layout(plan)) == expected
