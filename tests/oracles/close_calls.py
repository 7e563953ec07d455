"""Settle a close call between two vendors as the guide does, and compare with a planted truth.

Each vendor's kernels and network are slower than their plan says, by an unknown amount. Each times
the layout that a search finds for it, with 3 % of noise, and does so again if the order is still
open. `calibrate` chooses the names of the profiles.

Usage: python -m tests.oracles.close_calls FIRST STOP
"""

# ruff: noqa: T201 - a script

from contextlib import chdir
from random import Random
from tempfile import TemporaryDirectory

from rehearsal import Plan, calibrate, search, simulate
from tests.oracles.arguments import parse_seeds

NOISE = 0.03
MAX_ROUNDS = 2
OFFER = Plan(
    model={"name": "qwen3-8b", "sequence_length": 4096},
    batch={"global": 512},
    training={"library": "fsdp"},
    cluster={
        "device": "h100",
        "nodes": 4,
        "gpus_per_node": 8,
        "network": {"link": "infiniband-ndr", "nics_per_node": 8},
    },
    run={"tokens": 100e9},
)


def measure(offer, slowdowns, random):
    """Return an offer whose profile has the true step time of its best layout."""
    plan = search(offer, "cost").best
    time = simulate(plan.replace(slowdowns | {"profile": None})).step_time_s
    profile = calibrate([(plan, time * random.gauss(1, NOISE))]).save()
    return offer.replace(profile=str(profile))


def choose_vendors(seed):
    """Return the cheaper vendor by the truth, by the offers alone, and after calibration."""
    random = Random(seed)
    offers = []
    truths = []
    for name in ("North", "South"):
        offers.append(OFFER.replace(title=name, price=round(random.uniform(2.7, 3.3), 2)))
        compute, network = random.uniform(0.95, 1.3), random.choice([1, 1.5, 3, 8])
        truths.append({"slowdowns.compute": compute, "slowdowns.network": network})
    true = search([*map(Plan.replace, offers, truths)], "cost")
    first = result = search(offers, "cost")
    with TemporaryDirectory() as folder, chdir(folder):
        for index in range(MAX_ROUNDS):
            if index == 0 or "to settle" in result.answer:
                offers = [measure(*pair, random) for pair in zip(offers, truths, strict=True)]
                result = search(offers, "cost")
        return [each.best.title for each in (true, first, result)]


if __name__ == "__main__":
    choices = [choose_vendors(seed) for seed in parse_seeds(__doc__)]
    before = sum(true == offered for true, offered, _ in choices)
    after = sum(true == calibrated for true, _, calibrated in choices)
    print(f"of {len(choices)} pairs, {before} are right before calibration and {after} after it")
