"""A prediction owes nothing to those before it, though much of them is kept."""

import tomllib
from copy import deepcopy
from dataclasses import replace
from itertools import pairwise
from random import Random

import pytest

from rehearsal.simulator.api import simulate
from rehearsal.simulator.engines.event import simulate_events
from rehearsal.simulator.engines.longest_path import are_beside
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.step.job import job_graph, prepare
from tests.conftest import forget
from tests.laws.small_plans import table
from tests.simulator.mutated_plans import keys, value_for

SECTIONS = {"model", "batch", "parallelism", "training", "synchronization", "cluster"}
BASES = {
    "pipeline": {"pipeline": 2, "data": 2, "microbatches": 12, "overlap": True},
    "tensor": {"tensor": 2, "data": 2, "per_node": 2, "recompute": "full"},
}


def changed(tables, path, rng):
    """Tables with another value at one key."""
    tables = deepcopy(tables)
    place = tables
    for part, following in pairwise(path):
        new = [{}] if following == 0 else {}
        place = place[0] if part == 0 else place.setdefault(part, new)
    place[path[-1]] = value_for(rng, keys()[path], place.get(path[-1]))
    return tables


def answer(tables):
    """All that is predicted of a plan, to the last bit, or why nothing is."""
    try:
        return repr(simulate(Plan.from_mapping(tables), engine="analytical").to_json())
    except RehearsalError as error:
        return str(error)


@pytest.mark.parametrize("base", BASES)
def test_a_plan_after_one_that_differs_in_a_key_is_as_if_alone(base):
    rng, before = Random(base), table(**BASES[base])
    paths = [path for path in keys() if path[0] in SECTIONS]
    paths = paths[list(BASES).index(base) :: len(BASES)]
    answers = {}
    for path in paths:
        tables = changed(before, path, rng)
        answers[path] = tables, answer(tables)
    predicted = 0
    for path, (tables, after_others) in answers.items():
        if after_others.startswith("{"):
            predicted += 1
            forget()
            assert answer(tables) == after_others, path
    assert predicted > len(paths) / 4


GRAPH = {"link": "ethernet-100", "topology": "random"}
ON_A_GRAPH = [
    {},
    {"synchronization.algorithm": "ring"},
    {"synchronization.algorithm": "ring", "batch.global": 16},  # with the same rings
    {"synchronization.ring_order": "rank"},
    {"cluster.network.link": "ethernet-25"},
    {"synchronization.algorithm": "recursive-doubling"},
    {"batch.global": 16},
    {"cluster.network.topology": "wheel"},
]


def test_a_plan_on_a_graph_after_one_with_the_same_machine_is_as_if_alone():
    before = table(data=4, per_node=1, overlap=True)
    before["cluster"]["network"] = GRAPH
    plans = [Plan.from_mapping(before).replace(change) for change in ON_A_GRAPH]
    after_others = [simulate(each).to_json() for each in plans]
    for given, answer_then in zip(plans, after_others, strict=True):
        forget()
        assert simulate(given).to_json() == answer_then
    assert any(each["network"]["ring_orders"] for each in after_others)


def replaced(plan, path, rng):
    """The plan with another value at one key, if that is one of few devices."""
    before = vars(getattr(plan, path[0])).get(path[-1]) if len(path) == 2 else None
    try:
        other = plan.replace({".".join(path): value_for(rng, keys()[path], before)})
    except RehearsalError:
        return plan
    is_small = other.world_size <= 64 and other.model.layers == plan.model.layers
    return other if is_small and not (other.is_run or other.cluster.has_graph) else plan


@pytest.mark.parametrize("base", BASES)
def test_a_plan_at_the_end_of_a_chain_of_changes_is_as_if_alone(base):
    """What others left behind, and what `replace` took over, changes nothing."""
    on_two_nodes = {**BASES[base], "per_node": 2}
    rng, plan = Random(base), Plan.from_mapping(table(**on_two_nodes))
    paths = [path for path in keys() if path[0] in SECTIONS and 0 not in path]
    answers = {}
    for _ in range(60):
        plan = replaced(plan, rng.choice(paths), rng)
        rate = f"{rng.randint(1, 50)} GB/s"
        plan = plan.replace({"cluster.network.bandwidth": rate})
        answers[plan.dump()] = predicted(plan)
    assert len(set(answers.values())) > 20
    for text in rng.sample(sorted(answers), 10):
        forget()
        assert predicted(Plan.from_mapping(tomllib.loads(text))) == answers[text], text


def predicted(plan):
    """Numbers that are predicted of a plan, to the last bit, or why there are none."""
    try:
        found = simulate(plan, engine="analytical")
    except RehearsalError as error:
        return str(error)
    fullest = found.memory, found.memory_when
    return repr((found.step_time_s, fullest, found.breakdown, found.ledger))


@pytest.mark.parametrize("rate", ["1 MB/s", "100 MB/s", "10 GB/s", "1 TB/s"])
def test_what_a_schedule_says_of_messages_beside_kernels_is_true_of_its_times(rate):
    """Runs of messages are kept with a schedule; times alone say the same."""
    plan = Plan.from_mapping(table(pipeline=4, data=2, per_node=1, microbatches=6))
    job = prepare(plan.replace({"cluster.network.bandwidth": rate}))
    graph = job_graph(job)
    pace = graph.pace
    assert pace.is_in_turn
    assert pace.runs
    alone = simulate_events(replace(graph, pace=None))
    times = graph, alone.ready, alone.ready, alone.end
    by_times = are_beside(*times, pace._replace(is_in_turn=False))
    assert are_beside(*times, pace) == by_times


def on_a_leaf_spine(**changes):
    network = {"topology": "leaf-spine", "leaves": 4, "spines": 2}
    network |= {"link": "infiniband-ndr", "adapters_per_node": 8}
    tables = {
        "model": {"name": "gpt2"},
        "batch": {"global": 256, "micro": 1},
        "synchronization": {"algorithm": "ring"},
        "cluster": {"device": "h100", "nodes": 16, "devices_per_node": 8, "network": network},
    }
    return Plan.from_mapping(tables).replace(changes)


@pytest.mark.parametrize(
    "changes", [{"batch.micro": 2}, {"parallelism.zero": 1}, {"cluster.device": "h200"}], ids=str
)
def test_variants_of_a_plan_share_its_graph_and_ring_orders(changes):
    first, second = (
        prepare(plan).routed.builder for plan in (on_a_leaf_spine(), on_a_leaf_spine(**changes))
    )
    assert second.router.wiring is first.router.wiring
    assert second.rings.orders
    for nodes, order in second.rings.orders.items():
        assert order is first.rings.orders[nodes]


def test_another_link_makes_another_graph():
    slow, fast = (
        prepare(on_a_leaf_spine(**{"cluster.network.link": link})).routed.builder
        for link in ("infiniband-hdr", "infiniband-ndr")
    )
    assert all(slow.router.wiring.bandwidth < fast.router.wiring.bandwidth)
