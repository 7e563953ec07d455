"""Plans with fitted profiles and scheme functions obey the laws of both oracles."""

from functools import partial
from math import inf, nan

import pytest

from tests.oracles.__main__ import check_network_seed, check_seed, format_failure
from tests.oracles.fitted_plans import (
    SCHEME_FUNCTIONS,
    generate_fitted_network_plan,
    generate_fitted_plan,
)
from tests.oracles.fitted_profiles import PROFILE_KINDS
from tests.oracles.plan_case import PlanCase
from tests.oracles.test_network_laws import DDP_ON_A_RING, LAWS_OF_PROFILES
from tests.oracles.time_laws import no_time_is_negative

TIME_LAWS = ["no_time_is_negative", *LAWS_OF_PROFILES]
FUNCTION_LAWS = [
    *("no_time_is_negative", "no_link_is_overfull", "above_ports_and_cuts"),
    *("below_twice_the_hand_estimate", "equal_schemes_are_equal"),
]
# A plan of few GPUs for each function.
FUNCTION_SEEDS = [173, 229, 270, 277, 294, 310, 375, 402, 467, 564]


@pytest.mark.parametrize(("seed", "profile"), list(enumerate(PROFILE_KINDS, 11)))
def test_plan_with_each_kind_of_profile_breaks_no_law(seed, profile):
    record = check_seed(seed, partial(generate_fitted_plan, profile=profile))
    assert profile in record["features"]
    assert not record["violations"], format_failure(record)


@pytest.mark.parametrize(
    ("seed", "profile"),
    [
        (320098, "log-of-an-unnamed-link"),  # a tree's time was negative
        (320194, "log-of-two-nodes"),  # the same, in a step
        (320124, "nccl-links"),
        (320199, "log-format-8"),
    ],
)
def test_latency_counts_once_on_a_graph(seed, profile, tmp_path):
    generate = partial(generate_fitted_network_plan, profile=profile)
    record = check_network_seed(seed, tmp_path, TIME_LAWS, generate)
    assert set(record["checked"]) >= set(TIME_LAWS)
    assert not record["violations"], format_failure(record)


@pytest.mark.parametrize("seed", FUNCTION_SEEDS)
def test_scheme_function_obeys_the_laws_of_graphs(seed, tmp_path):
    generate = partial(generate_fitted_network_plan, profile="log-format-8")
    record = check_network_seed(seed, tmp_path, FUNCTION_LAWS, generate)
    assert "above_ports_and_cuts" in record["checked"]
    assert not record["violations"], format_failure(record)


def test_seeds_draw_every_scheme_function():
    plans = (generate_fitted_network_plan(seed, "log-format-8")[0] for seed in FUNCTION_SEEDS)
    assert {plan["synchronization.scheme"] for plan in plans} == set(SCHEME_FUNCTIONS)


@pytest.mark.parametrize("time", [-1e-6, inf, nan])
def test_impossible_time_of_a_message_breaks_the_law(time):
    case = PlanCase(DDP_ON_A_RING)
    assert not list(no_time_is_negative(case))
    case.json["messages"][0]["alone_s"] = time
    assert list(no_time_is_negative(case)) == [f".messages[0].alone_s is {time} s"]
