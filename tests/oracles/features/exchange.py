"""Features of how replicas synchronize, and of collective benchmarks."""

from tests.oracles import bounds
from tests.oracles.base_plans import (
    ALGORITHMS,
    count_devices,
    dp_size,
    draw_keys,
    list_divisors,
)


def scheme(rng, plan):
    workers = rng.choice(list_divisors(dp_size(plan))[1:] or [1])
    period = [1, 2, 8]
    servers = {"servers": [1, 2], "dedicated_servers": [True]}
    options = {
        "asynchronous": servers,
        "downpour": {"n_push": [2], "n_fetch": [2], **servers},
        "sandblaster": servers,
        "stale-synchronous": {"bound": [1, 3], **servers},
        "backup-workers": {"backups": [1], **servers},
        "elastic-averaging": {"period": period, **servers},
        "local-sgd": {"period": period, "payload": ["fp16", "int8"], "by_layer": [True]},
        "diloco": {"period": [4, 8], "payload": ["int4"], "overlap_steps": [1], "fragments": [2]},
        "asynchronous-diloco": {"period": period, "quorum": [2], **servers},
        "gossip": {"exchange": ["sgp", "ad-psgd"], "neighbors": ["exponential", "complete"]},
    }
    name = rng.choice([*options, "local-sgd", "diloco", "gossip"])
    keys = {"synchronization.scheme": name, "synchronization.workers": workers}
    keys |= draw_keys(rng, "synchronization", 0.5, **options[name])
    if keys.get("synchronization.exchange") == "ad-psgd":
        # It exchanges without pause, and every exchange costs time to simulate.
        keys["synchronization.latency"] = "20 ms"
    return keys


def parameter_server(rng, plan):
    if "synchronization.scheme" in plan:
        return {}
    return {"synchronization.scheme": "parameter-server"} | draw_keys(
        rng,
        "synchronization",
        servers=[1, 2],
        dedicated_servers=[True],
        sum_on=["device", "devices"],
        whole_variables=[True],
        pull=["before-use", "before-forward"],
    )


def compression(rng, plan):
    methods = ["fp16", "bf16", "sign", "one-bit", "top-k", "random-k", "power-sgd"]
    keys = {"synchronization.compression": rng.choice(methods)}
    return keys | draw_keys(rng, "synchronization", 0.2, compression_between_nodes=[True])


def buckets(rng, plan):
    return draw_keys(rng, "synchronization", 0.6, overlap=[False], bucket=["200 MB"])


def algorithm(rng, plan):
    if "collective.pattern" in plan:
        return {"collective.algorithm": rng.choice(ALGORITHMS[plan["collective.pattern"]])}
    names = ALGORITHMS["all-reduce"]
    return rng.random() < 0.3 and {"synchronization.algorithm": rng.choice(names)}


def algorithm_scope(rng, plan):
    """State a meaning of `auto`, on a network where the two can differ."""
    key = "synchronization.algorithm"
    has_graph = "cluster.network.topology" in plan or "cluster.sites.bandwidth" in plan
    return has_graph and key not in plan and {key: rng.choice(["library-fastest", "fastest"])}


def scheme_options(rng, plan):
    """Add the options that `scheme` omits; now and then also a scheme that has some."""
    workers = plan.get("synchronization.workers", dp_size(plan))
    hierarchy = {"groups": list_divisors(workers)[:2][-1], "global_period": 2}
    options = {
        "asynchronous": {"softsync": rng.choice([1, workers])},
        "downpour": {"n_fetch": 3},
        "sandblaster": {"portions": workers, "backup_portions": rng.choice([0, 2])},
        "stale-synchronous": {"bound": 2},
        "local-sgd": {"period": 2} | rng.choice([hierarchy, {"synchronous_share": 0.25}]),
        "elastic-averaging": {
            "centre": rng.choice(["servers", "neighbors"]),
            "prefetch": 1,
            "period": 2,
        },
        "diloco": {"period": 8, "fragments": 2},
        "asynchronous-diloco": {"quorum": min(workers, 2), "grace": "5 ms", "dynamic_steps": True},
    }
    name = plan.get("synchronization.scheme") or (rng.random() < 0.12 and rng.choice(list(options)))
    if name not in options or workers == 1:
        return {}
    keys = {"scheme": name, **options[name]}
    if name in {"local-sgd", "diloco"} and "synchronization.by_layer" not in plan:
        keys["outer_step"] = "host"  # `scheme` alone leaves it at its default
    return {f"synchronization.{key}": value for key, value in keys.items()}


def worker_uplink(rng, plan):
    is_relaxed = plan.get("synchronization.scheme") not in {None, *bounds.SYNCHRONOUS_SCHEMES}
    return is_relaxed and {"synchronization.bandwidth": rng.choice(["0.2 Gbit/s", "0.5 Gbit/s"])}


def compression_ratio(rng, plan):
    method = plan.get("synchronization.compression")
    if method in {"top-k", "random-k"}:
        return {"synchronization.compression_share": rng.choice([0.001, 0.1])}
    return method == "power-sgd" and {"synchronization.compression_rank": rng.choice([2, 4])}


def ring_order(rng, plan):
    if "cluster.network.topology" not in plan:
        return {}
    nodes = plan["cluster.nodes"]
    section = "collective" if "collective.pattern" in plan else "synchronization"
    return {f"{section}.ring_order": rng.choice(["rank", rng.sample(range(nodes), nodes)])}


def benchmark_options(rng, plan):
    ranks = rng.randint(2, count_devices(plan))
    return draw_keys(rng, "collective", 0.5, protocol=["simple", "ll"], ranks=[ranks], calls=[4])


def sharded_servers(rng, _plan):
    keys = {"collective.algorithm": "sharded-servers", "collective.servers": rng.choice([1, 2])}
    return keys | {"collective.pattern": "all-reduce"}
