"""The conclusions of generated searches and comparisons are true of their tables."""

import pytest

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
    seeds = range(first_seed, first_seed + 5)
    texts = [generate(seed).text() for seed in seeds]
    for text in texts:
        check(text)


@pytest.mark.parametrize(
    ("true", "false"),
    [("1.20 s", "0.90 s"), ("is TP 2", "is DP 2"), ("at 1.00 s", "at 1.10 s"), ("20 %", "25 %")],
)
def test_a_false_claim_is_found(true, false):
    text = (
        "A title\n\nThe fastest is TP 2, at 1.00 s per step (likely range: 700 ms to 1.60 s)."
        " With your layout,\nthe step time is 20 % higher.\n\n"
        "       TP  DP    step\n    1   2   1  1.00 s\nyours   1   2  1.20 s"
    )
    check_search(text)
    with pytest.raises(AssertionError):
        check_search(text.replace(true, false))


@pytest.mark.parametrize(
    "seed",
    [
        129035,  # a table in two blocks of columns
        129052,  # mixed GPUs
        129181,  # curves over a numeric key
    ],
)
def test_rarer_conclusions_follow_from_their_tables(seed):
    check_search(generate_search(seed).text())
