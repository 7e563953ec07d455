"""The findings of generated searches and comparisons are true of their rows."""

from dataclasses import replace

import pytest

from rehearsal import Plan, search
from tests.oracles.generated_questions import generate_comparison, generate_search
from tests.oracles.search_claims import check_comparison, check_search


@pytest.mark.parametrize(
    ("generate", "check", "first_seed"),
    [
        *((generate_search, check_search, seed) for seed in range(42, 92, 5)),
        *((generate_comparison, check_comparison, seed) for seed in range(42, 82, 5)),
    ],
)
def test_conclusions_follow_from_their_tables(generate, check, first_seed):
    for seed in range(first_seed, first_seed + 5):
        check(generate(seed))


@pytest.fixture(scope="module")
def small_search():
    plan = Plan(model="gpt2", global_=8, device="h100", gpus_per_node=2, recompute="full")
    return search(plan, keep=["pipeline", "context"])


@pytest.mark.parametrize(
    ("kind", "field", "changes"),
    [
        ("best", "figures", {"step_time_s": 1.0}),
        ("best", "figures", {"interval_high_s": 0.0}),
        ("best", "overrides", {"parallelism.recompute": "full"}),
        ("yours", "figures", {"ratio": 9.0}),
        ("reason", "figures", {"compute_s": 1e-6}),
    ],
)
def test_a_false_claim_is_found(small_search, kind, field, changes):
    check_search(small_search)
    findings = [
        replace(each, **{field: getattr(each, field) | changes}) if each.kind == kind else each
        for each in small_search.findings
    ]
    with pytest.raises(AssertionError):
        check_search(small_search, findings)


@pytest.mark.parametrize(
    "seed",
    [
        2011,  # every row is invalid
        129035,  # a table in two blocks of columns
        129052,  # mixed GPUs
        129181,  # curves over a numeric key
    ],
)
def test_rarer_conclusions_follow_from_their_tables(seed):
    check_search(generate_search(seed))
