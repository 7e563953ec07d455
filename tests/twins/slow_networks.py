"""Twins whose network between nodes is much slower than their plan's, beside a healthy node.

The network is planted as hardware: a slower link, fewer NICs, or TCP. Its true rate is the bus
bandwidth of a large collective on that hardware, of the kind that the job's gradients use.
"""

import random
import time
from math import exp, log

from rehearsal import calibrate, simulate
from rehearsal.simulator.prediction.resolve import automatic_values, resolve_plan
from rehearsal.simulator.prediction.step.cost_model_builder import build_cost_model
from rehearsal.simulator.primitives.workload import Message
from rehearsal.units import parse_quantity
from tests.twins.jobs import FEATURES, draw_job, fits, load, with_nodes
from tests.twins.measurements import RUN_NOISE

MAX_RATE_ERROR = 0.2
MIN_FOUND_SHARE = 0.9
_SLOWDOWNS = (1.5, 5.0)  # of the step
_LINE_RATES = (1, 200)  # of one NIC [Gbit/s]
_DRAWS_PER_JOB = 12
_MESSAGE_BYTES = 2**32


def generate_slow_network(seed):
    """Return a job, the keys of its true network, and its true step time."""
    rng = random.Random(f"network {seed}")
    while True:
        device = rng.choice(["h100", "a100", "l40s"])
        job = draw_job(rng, device, rng.choice(FEATURES), rng.choice([2, 4, 8]))
        plan = resolve_plan(load(job))
        if not fits(with_nodes(job, 1)):
            continue
        usual, cluster = simulate(plan.source).step_time_s, plan.built_cluster
        if rng.random() < 0.5:
            job |= _network_keys(cluster.network.name, cluster.nics_per_node)
        for _ in range(_DRAWS_PER_JOB):
            network = _draw_network(rng, cluster)
            step_time = simulate(load(job | automatic_values(plan) | network)).step_time_s
            if _SLOWDOWNS[0] <= step_time / usual <= _SLOWDOWNS[1]:
                return job, network, step_time


def _network_keys(link, num_nics):
    return {"cluster.network.link": link, "cluster.network.nics_per_node": num_nics}


def _draw_network(rng, cluster):
    link = rng.choice([cluster.network.name, "roce-100", "ethernet-100"])
    num_nics = rng.choice([1, min(2, cluster.nics_per_node), cluster.nics_per_node])
    line_rate = exp(rng.uniform(*map(log, _LINE_RATES)))
    return _network_keys(link, num_nics) | {"cluster.network.bandwidth": f"{line_rate:.3g} Gbit/s"}


def measure_bus_bandwidth(job, network):
    """Return the bus bandwidth of a large collective among all GPUs of a job, on a network."""
    cluster = {key: value for key, value in job.items() if key.startswith("cluster.")}
    benchmark = {"model.name": "resnet50", "batch.global": 64, "batch.micro": 1}
    plan = resolve_plan(load(benchmark | cluster | network))
    sharding = resolve_plan(load(job)).sharding
    is_all_reduce = sharding is None or sharding.all_reduces_grads
    pattern = "all-reduce" if is_all_reduce else "reduce-scatter"
    message = Message("test", pattern, "data", _MESSAGE_BYTES)
    sent_bytes = (2 if is_all_reduce else 1) * (1 - 1 / plan.world_size) * _MESSAGE_BYTES
    return sent_bytes / build_cost_model(plan).message_time(message)


def diagnose_slow_network(seed):
    """Return a JSON-serializable record of what calibration says about a slow network."""
    start_time, rng = time.process_time(), random.Random(f"noise {seed}")
    job, network, step_time = generate_slow_network(seed)
    plan, one_node = load(job), load(with_nodes(job, 1))
    runs = [(plan, step_time), (one_node, simulate(one_node).step_time_s)]
    first, *_ = calibrate(
        [(each, seconds * exp(rng.gauss(0, RUN_NOISE))) for each, seconds in runs]
    ).explanations
    rate = first.plan_changes.get("cluster.network.bus_bandwidth")
    true_rate = measure_bus_bandwidth(job, network)
    return {
        "seed": seed,
        "network": network,
        "slowdown": round(step_time / simulate(plan).step_time_s, 2),
        "first_cause": first.cause,
        "rate_error": rate and round(parse_quantity(rate, "B/s") / true_rate - 1, 3),
        "cpu_s": round(time.process_time() - start_time, 2),
    }


def is_found(record):
    """Return whether the network leads the explanations, with its rate."""
    error = record["rate_error"]
    return record["first_cause"] == "network" and error is not None and abs(error) <= MAX_RATE_ERROR


def summarize_slow_networks(records):
    """Return a report with one line per miss, and whether the target is met."""
    misses = [record for record in records if not is_found(record)]
    num_found = len(records) - len(misses)
    num_leading = sum(record["first_cause"] == "network" for record in records)
    total = (
        f"the network leads in {num_leading} of {len(records)} diagnoses, and in {num_found} with"
        f" its rate within {MAX_RATE_ERROR:.0%}; at least {MIN_FOUND_SHARE:.0%} must"
    )
    return "\n".join([*map(str, misses), total]), num_found >= MIN_FOUND_SHARE * len(records)
