"""Settle a close call between two vendors as the guide does, and compare with a planted truth.

Each vendor's kernels and network are slower than their plan says, by an unknown amount. Each sends
the time of a step, with 3 % of noise, and `calibrate` chooses the name of its profile.

Usage: python -m tests.oracles.close_calls FIRST STOP
"""

# ruff: noqa: T201 - a script

from contextlib import chdir
from random import Random
from tempfile import TemporaryDirectory

from rehearsal import Plan, calibrate, search, simulate
from tests.oracles.arguments import parse_seeds

NOISE = 0.03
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


def choose_vendors(seed):
    """Return the cheaper vendor by the truth, by the offers alone, and after calibration."""
    random = Random(seed)
    true, offered, calibrated = [], [], []
    with TemporaryDirectory() as folder, chdir(folder):
        for name in ("North", "South"):
            offer = OFFER.replace(title=name, price=round(random.uniform(2.7, 3.3), 2))
            compute, network = random.uniform(0.95, 1.3), random.choice([1, 1.5, 3, 8])
            truth = offer.replace({"slowdowns.compute": compute, "slowdowns.network": network})
            time = simulate(truth).step_time_s * random.gauss(1, NOISE)
            profile = calibrate([(offer, time)]).save()
            true.append(truth)
            offered.append(offer)
            calibrated.append(offer.replace(profile=str(profile)))
        return [search(offers, "cost").best.title for offers in (true, offered, calibrated)]


if __name__ == "__main__":
    choices = [choose_vendors(seed) for seed in parse_seeds(__doc__)]
    before = sum(true == offered for true, offered, _ in choices)
    after = sum(true == calibrated for true, _, calibrated in choices)
    print(f"of {len(choices)} pairs, {before} are right before calibration and {after} after it")
