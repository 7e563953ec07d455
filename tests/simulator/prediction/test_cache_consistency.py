"""Cached results from earlier predictions never change a later one."""

import tomllib
from copy import deepcopy
from dataclasses import replace
from itertools import pairwise
from random import Random

import pytest

from rehearsal.simulator.api import simulate
from rehearsal.simulator.engines.event import has_overlap, simulate_events
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.step.job import build_job, build_job_graph
from rehearsal.simulator.prediction.step.simulated_step import run_ops
from tests.conftest import clear_caches
from tests.oracles.plan_generator import generate_plan
from tests.samples.small_plans import small_plan_sections
from tests.simulator.planning.plan_fuzzer import random_value, schemas_by_key

SECTIONS = {"model", "batch", "parallelism", "training", "synchronization", "cluster"}
BASE_PLANS = {
    "pipeline": {"pipeline": 2, "data": 2, "microbatches": 12, "overlap": True},
    "tensor": {"tensor": 2, "data": 2, "per_node": 2, "recompute": "full"},
}


def mutate_plan_config(tables, path, rng):
    """Return a copy of a plan's config dict with a random value at one key."""
    tables = deepcopy(tables)
    section = tables
    for key, next_key in pairwise(path):
        empty = [{}] if next_key == 0 else {}
        section = section[0] if key == 0 else section.setdefault(key, empty)
    section[path[-1]] = random_value(rng, schemas_by_key()[path], section.get(path[-1]))
    return tables


def prediction_json_or_error(tables):
    """Return the bit-exact prediction of a plan, or its error message."""
    try:
        return repr(simulate(Plan.from_mapping(tables), engine="analytical").to_json())
    except RehearsalError as error:
        return str(error)


@pytest.mark.parametrize("base", BASE_PLANS)
def test_plans_differing_in_one_key_predict_the_same_with_warm_and_cold_caches(base):
    rng, base_config = Random(base), small_plan_sections(**BASE_PLANS[base])
    paths = [path for path in schemas_by_key() if path[0] in SECTIONS]
    paths = paths[list(BASE_PLANS).index(base) :: len(BASE_PLANS)]
    warm_results = {}
    for path in paths:
        plan_config = mutate_plan_config(base_config, path, rng)
        warm_results[path] = plan_config, prediction_json_or_error(plan_config)
    num_valid = 0
    for path, (plan_config, warm_result) in warm_results.items():
        if warm_result.startswith("{"):
            num_valid += 1
            clear_caches()
            assert prediction_json_or_error(plan_config) == warm_result, path
    assert num_valid > len(paths) / 4


RANDOM_TOPOLOGY = {"link": "ethernet-100", "topology": "random"}
TOPOLOGY_PLAN_VARIANTS = [
    {},
    {"synchronization.algorithm": "ring"},
    {"synchronization.algorithm": "ring", "batch.global": 16},  # with the same rings
    {"synchronization.ring_order": "rank"},
    {"cluster.network.link": "ethernet-25"},
    {"synchronization.algorithm": "recursive-doubling"},
    {"batch.global": 16},
    {"cluster.network.topology": "wheel"},
]


def test_plans_with_a_topology_predict_the_same_with_warm_and_cold_caches():
    base_config = small_plan_sections(data=4, per_node=1, overlap=True)
    base_config["cluster"]["network"] = RANDOM_TOPOLOGY
    plans = [Plan.from_mapping(base_config).replace(change) for change in TOPOLOGY_PLAN_VARIANTS]
    warm_results = [simulate(variant).to_json() for variant in plans]
    for plan, warm_result in zip(plans, warm_results, strict=True):
        clear_caches()
        assert simulate(plan).to_json() == warm_result
    assert any(result["network"]["ring_orders"] for result in warm_results)


def mutate_plan(plan, path, rng):
    """Return the plan with a random value at one key, if it stays valid and small."""
    old_value = vars(getattr(plan, path[0])).get(path[-1]) if len(path) == 2 else None
    try:
        mutated = plan.replace(
            {".".join(path): random_value(rng, schemas_by_key()[path], old_value)}
        )
    except RehearsalError:
        return plan
    is_small = mutated.world_size <= 64 and mutated.model.layers == plan.model.layers
    return (
        mutated
        if is_small and not (mutated.simulates_workers or mutated.cluster.has_graph)
        else plan
    )


@pytest.mark.parametrize("base", BASE_PLANS)
def test_repeatedly_modified_plan_predicts_the_same_as_one_freshly_loaded(base):
    """Neither caches nor state that `replace` carries over affect the result."""
    options = {**BASE_PLANS[base], "per_node": 2}
    rng = Random(f"{base} edits")
    paths = [path for path in schemas_by_key() if path[0] in SECTIONS and 0 not in path]
    warm_results = {}
    for edit in range(100):
        if edit % 25 == 0:  # an edit such as a slow data loader hides all later ones
            plan = Plan.from_mapping(small_plan_sections(**options))
        plan = mutate_plan(plan, rng.choice(paths), rng)
        # The latency still matters after an edit that adds so many NICs that the rate does not.
        number = rng.randint(1, 50)
        link = {"bandwidth": f"{number} GB/s", "latency": f"{number} us"}
        plan = plan.replace({f"cluster.network.{key}": value for key, value in link.items()})
        warm_results[plan.dump()] = exact_summary(plan)
    assert len(set(warm_results.values())) > 20
    for text in rng.sample(sorted(warm_results), 10):
        clear_caches()
        assert exact_summary(Plan.from_mapping(tomllib.loads(text))) == warm_results[text], text


def exact_summary(plan):
    """Return a plan's exact step time, memory and time breakdown as text, or its error."""
    try:
        result = simulate(plan, engine="analytical")
    except RehearsalError as error:
        return str(error)
    peak_memory = result.memory, result.memory_when
    return repr((result.step_time_s, peak_memory, result.breakdown, result.ledger))


@pytest.mark.parametrize(
    "changes",
    [
        {"pp": 2},
        {"library": "hf-ddp"},  # a single micro-batch allocates its gradients late
        {"library": "fsdp"},
        {"mean_length": 200},  # the slowest rank's tokens depend on the number of micro-batches
        {"objective": "dpo"},
        {"model.name": "dlrm-criteo-kaggle"},  # so do the lookups in embedding tables
        {"model.name": "resnet50"},  # and the stragglers; workspaces depend on the GPU
    ],
    ids=str,
)
def test_batch_sizes_and_gpus_predict_the_same_with_warm_and_cold_caches(changes):
    plan = Plan(model="gpt2", batch={"global": 4, "micro": 2}, gpu="h100", gpus_per_node=2)
    points = [(4, "h100"), (64, "h100"), (128, "h100"), (64, "l4"), (128, "l4")]
    plans = [plan.replace(changes, global_=size, gpu=gpu) for size, gpu in points]
    warm_results = [exact_summary(each) for each in plans]
    assert len(set(warm_results)) == len(plans)
    for each, warm_result in zip(plans, warm_results, strict=True):
        clear_caches()
        assert exact_summary(each) == warm_result


@pytest.mark.parametrize("seed", range(6))
def test_variants_of_a_generated_plan_predict_the_same_with_warm_and_cold_caches(seed):
    plan = Plan.from_mapping({}, generate_plan(seed)[0])

    def predict_json(changes):
        try:
            return repr(simulate(plan.replace(changes)).to_json())
        except RehearsalError as error:
            return str(error)

    variants = [{"batch.global": 2 * plan.batch.global_}, {"cluster.device": "h200"}]
    predict_json({})  # fills the caches
    warm_results = [predict_json(changes) for changes in variants]
    assert any(result.startswith("{") for result in warm_results)
    for changes, warm_result in zip(variants, warm_results, strict=True):
        clear_caches()
        assert predict_json(changes) == warm_result, changes


def test_batch_sizes_share_the_short_step_that_they_are_extrapolated_from():
    plan = Plan(model="gpt2", batch={"global": 64, "micro": 1}, gpu="h100", gpus_per_node=2, pp=2)
    first, second = (simulate(plan.replace(global_=size)).rounds.longer[0] for size in (64, 128))
    assert first.cost_model is second.cost_model
    assert run_ops(first).times is run_ops(second).times


@pytest.mark.parametrize("rate", ["1 MB/s", "100 MB/s", "10 GB/s", "1 TB/s"])
def test_overlap_detection_shortcut_agrees_with_comparing_op_intervals(rate):
    plan = Plan.from_mapping(small_plan_sections(pipeline=4, data=2, per_node=1, microbatches=6))
    job = build_job(freeze_plan(plan.replace({"cluster.network.bandwidth": rate})))
    graph = build_job_graph(job)
    overlap = graph.overlap
    assert overlap.is_serialized
    assert overlap.message_bursts
    without_overlap = simulate_events(replace(graph, overlap=None))
    arguments = graph, without_overlap.ready, without_overlap.ready, without_overlap.end
    expected = has_overlap(*arguments, overlap._replace(is_serialized=False))
    assert has_overlap(*arguments, overlap) == expected


def leaf_spine_plan(**changes):
    network = {"topology": "leaf-spine", "leaves": 4, "spines": 2}
    network |= {"link": "infiniband-ndr", "nics_per_node": 8}
    plan_config = {
        "model": {"name": "gpt2"},
        "batch": {"global": 256, "micro": 1},
        "synchronization": {"algorithm": "ring"},
        "cluster": {"device": "h100", "nodes": 16, "gpus_per_node": 8, "network": network},
    }
    return Plan.from_mapping(plan_config).replace(changes)


@pytest.mark.parametrize(
    "changes", [{"batch.micro": 2}, {"parallelism.zero": 1}, {"cluster.device": "h200"}], ids=str
)
def test_variants_of_a_plan_reuse_its_cached_topology_and_ring_orders(changes):
    base_builder, variant_builder = (
        build_job(freeze_plan(plan)).routed.builder
        for plan in (leaf_spine_plan(), leaf_spine_plan(**changes))
    )
    assert variant_builder.router.inter_node is base_builder.router.inter_node
    assert variant_builder.ring_planner.orders
    for nodes, order in variant_builder.ring_planner.orders.items():
        assert order is base_builder.ring_planner.orders[nodes]


def test_plan_with_a_faster_link_does_not_reuse_the_slower_cached_topology():
    slow, fast = (
        build_job(freeze_plan(leaf_spine_plan(**{"cluster.network.link": link}))).routed.builder
        for link in ("infiniband-hdr", "infiniband-ndr")
    )
    assert all(slow.router.inter_node.bandwidth < fast.router.inter_node.bandwidth)
