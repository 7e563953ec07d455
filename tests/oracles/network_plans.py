"""Random network-bound plans: every layout and scheme on every kind of graph.

The models have few layers, so that a plan is cheap to predict, and little compute, so that
transfers take most of a step. A plan states every size of its graph, from which
`network_bounds.py` builds the same graph without the simulator.
"""

from math import ceil, isqrt, lcm, log
from random import Random

from rehearsal import PlanError
from tests.oracles.base_plans import draw_keys, list_divisors
from tests.oracles.simulator_access import load

TOPOLOGIES = ("ring", "wheel", "random", "random-regular", "torus", "full", "star", "leaf-spine")
# The key that counts the uplinks of a leaf.
FABRICS = {"leaf-spine": "spines", "clos": "spines_per_pod", "rail-optimized": "spines"}
NODE_COUNTS = {4: 26, 5: 5, 6: 22, 7: 3, 8: 22, 9: 5, 10: 3, 12: 8, 16: 3, 24: 1, 32: 2}  # weights
LAYOUTS = ("ddp", "zero", "hsdp", "pipeline", "tensor", "context", "expert", "mixed", "mixed")
SERVER_SCHEMES = (
    *("parameter-server", "asynchronous", "downpour", "sandblaster", "stale-synchronous"),
    *("backup-workers", "elastic-averaging", "asynchronous-diloco", "project-adam"),
)
# The schemes without servers depend most on the graph, so they are drawn more often.
SCHEMES = (*SERVER_SCHEMES, "parameter-server", *["local-sgd", "diloco", "gossip"] * 3)
COMPRESSED_SCHEMES = ("all-reduce", *SERVER_SCHEMES[:6])
COMPRESSIONS = ("fp16", "sign", "one-bit", "top-k", "random-k")
LIBRARIES = ("ddp", "fsdp", "deepspeed", "megatron-lm", "torchtitan", "nanotron", "horovod")
LONG_LATENCIES = ("1 ms", "5 ms", "20 ms", "100 ms")
SITE_COUNTS = range(3, 9)
SIZE_KEYS = ("probability", "degree", "seed", "shape", "leaves", "hosts_per_leaf", "spines")
# These limits only keep a plan cheap.
MAX_GPUS, MAX_WORKERS, MAX_DEGREE, MAX_STAGES = 48, 12, 12, 8
MAX_MIXED_GPUS, MAX_MIXED_DEGREE = 24, 4


def generate_network_plan(seed):
    """Return the plan of a seed, as dotted keys, and the name of its layout or scheme."""
    plan, kind = generate_local_plan(seed)
    rng = Random(f"surroundings {seed}")
    if kind in LAYOUTS and rng.random() < 0.6:
        libraries = rng.sample(LIBRARIES, len(LIBRARIES))
        plan = _with_first_valid(plan, [{"training.library": name} for name in libraries])
    if "training.library" not in plan and Random(f"algorithm {seed}").random() < 0.6:
        plan = {"synchronization.algorithm": "fastest"} | plan
    if rng.random() < 0.3:
        plan = _with_first_valid(plan, _draw_sites(rng, plan))
    if "cluster.sites.count" in plan:
        return plan, kind
    if rng.random() < 0.35:
        # RDMA's window is ample by default. The laws about windows choose TCP themselves.
        plan["cluster.network.link"] = "roce-10"
        plan["cluster.network.hop_latency"] = rng.choice(LONG_LATENCIES)
    if rng.random() < 0.3:
        hosts = rng.sample(range(count_hosts(plan)), count_hosts(plan))
        plan["cluster.network.placement"] = rng.choice(["rank", hosts, hosts])
    return plan, kind


def generate_local_plan(seed):
    """Return a seed's plan before it gets a library, a placement, sites or long cables."""
    rng = Random(f"network {seed}")
    (nodes,) = rng.choices(list(NODE_COUNTS), list(NODE_COUNTS.values()))
    kind = rng.choice(rng.choice([LAYOUTS, SCHEMES]))
    max_gpus = max(MAX_MIXED_GPUS, nodes) if kind == "mixed" else MAX_GPUS
    gpus = rng.choice([gpus for gpus in (1, 1, 2, 4, 8) if nodes * gpus <= max_gpus])
    plan = _draw_job(rng, kind, nodes, gpus)
    return plan | _draw_network(rng, plan), kind


def generate_fabric_plan(seed):
    """Return a seed's plan with up to eight NICs per node on rails or tiers, and its kind."""
    rng = Random(f"fabric {seed}")
    kind = rng.choice(rng.choice([LAYOUTS, LAYOUTS, SCHEMES]))
    gpus = rng.choice([1, 2, 4, 4, 8, 8, 8])
    nodes = rng.choice([4, 6] if kind == "mixed" else [4, 5, 6, 8, 8])
    plan = _draw_job(rng, kind, nodes, gpus)
    plan["cluster.device"] = rng.choice(["a100-sxm4-80gb", "h100-sxm5-80gb"] * 2 + ["mi300x"])
    plan |= _draw_fabric(rng, count_hosts(plan), gpus)
    if plan.get("synchronization.neighbors") == "topology":  # no cable joins two hosts
        plan["synchronization.neighbors"] = "ring"
    if kind in LAYOUTS and rng.random() < 0.6:
        libraries = rng.sample(LIBRARIES, len(LIBRARIES))
        plan = _with_first_valid(plan, [{"training.library": name} for name in libraries])
    return plan, kind


def _draw_fabric(rng, hosts, gpus):
    topology = rng.choice([*FABRICS, "rail-optimized"])
    keys = {"topology": topology, "link": rng.choice(["roce-10", "roce-10", "ethernet-10"])}
    keys |= {"bandwidth": "1 Gbit/s", "latency": rng.choice(["5 us", "20 us"])}
    keys["nics_per_node"] = rng.choice([*list_divisors(gpus), gpus, gpus])
    keys["hosts_per_leaf"] = rng.choice([1, 2, 2, 3, 4])
    keys[FABRICS[topology]] = rng.choice([2, 3, 4, 8])
    keys["oversubscription"] = rng.choice([1, 1, 2, 4, 7])
    if topology == "clos":
        keys |= {"leaves_per_pod": 2, "cores_per_spine": 2}
    keys["placement"] = rng.choice(["auto", "rank", rng.sample(range(hosts), hosts)])
    return {f"cluster.network.{key}": value for key, value in keys.items()}


def _draw_job(rng, kind, nodes, gpus):
    plan = {"cluster.device": "a100-sxm4-80gb", "cluster.nodes": nodes}
    plan["cluster.gpus_per_node"] = gpus
    if kind in LAYOUTS:
        plan |= _draw_layout(rng, kind, nodes * gpus, gpus)
    else:
        plan |= _draw_scheme(rng, kind, nodes, gpus)
    plan = _draw_model(rng, plan) | plan
    is_compressible = plan.get("synchronization.scheme", "all-reduce") in COMPRESSED_SCHEMES
    is_replicated = not plan["parallelism.zero"] and count_replicas(plan) > 1
    is_dense = "model.experts" not in plan
    if is_compressible and is_replicated and is_dense and rng.random() < 0.25:
        # PowerSGD needs all-reduces, which servers do not have.
        methods = (
            COMPRESSIONS if "synchronization.servers" in plan else [*COMPRESSIONS, "power-sgd"]
        )
        plan["synchronization.compression"] = rng.choice(methods)
        plan["training.gradient_precision"] = "fp32"
        # Milder than usual, so that the network still takes longer than the compression.
        if plan["synchronization.compression"] == "power-sgd":
            plan["synchronization.compression_rank"] = 128
        if plan["synchronization.compression"] in {"top-k", "random-k"}:
            plan["synchronization.compression_share"] = 0.1
    return plan


def count_hosts(plan):
    """Return the hosts of a plan's graph: its nodes and its dedicated servers."""
    is_dedicated = plan.get("synchronization.dedicated_servers", False)
    return plan["cluster.nodes"] + (plan["synchronization.servers"] if is_dedicated else 0)


def count_replicas(plan):
    """Return the data-parallel size."""
    size = plan["cluster.nodes"] * plan["cluster.gpus_per_node"]
    for axis in ("tensor", "context", "pipeline"):
        size //= plan.get(f"parallelism.{axis}", 1)
    return size


def _with_first_valid(plan, changes):
    """Return the plan with the first change that the simulator accepts, or else as it is."""
    for change in changes:
        changed = {key: value for key, value in (plan | change).items() if value is not None}
        try:
            load(changed)
        except PlanError:
            continue
        return changed
    return plan


def _draw_sites(rng, plan):
    """Return the keys of equal sites with one switch each, for each count in random order."""
    nodes = plan["cluster.nodes"]
    # A graph does not say at which site a dedicated server is, and sites have no direct cables.
    if count_hosts(plan) > nodes or plan.get("synchronization.neighbors") == "topology":
        return []
    network = dict.fromkeys((*SIZE_KEYS, "oversubscription", "hop_latency"))
    network |= {"topology": "switch", "link": "roce-10"}
    keys = {f"cluster.network.{key}": value for key, value in network.items()}
    keys["cluster.sites.bandwidth"] = rng.choice(["0.25 Gbit/s", "0.5 Gbit/s", "2 Gbit/s"])
    keys["cluster.sites.latency"] = rng.choice(LONG_LATENCIES)
    counts = [count for count in SITE_COUNTS if nodes % count == 0]
    rng.shuffle(counts)
    return [keys | {"cluster.sites.count": count} for count in counts]


def _draw_degree(rng, ranks, above=1, limit=MAX_DEGREE):
    """Return a divisor of `ranks`, above `above` if there is one; most often the largest."""
    sizes = [size for size in list_divisors(ranks) if size <= limit]
    return rng.choice([*(size for size in sizes if size > above), sizes[-1]])


def _draw_layout(rng, kind, ranks, gpus):
    axes = [kind]
    if kind == "mixed":
        axes = rng.sample(["tensor", "context", "pipeline", "expert", "hsdp", "zero"], 3)
    keys = {"zero": 0}
    for axis in ("pipeline", "tensor", "context"):
        if axis in axes:
            if kind == "mixed":
                keys[axis] = _draw_degree(
                    rng, ranks, limit=min(MAX_MIXED_DEGREE, max(ranks // 2, 2))
                )
            elif axis == "pipeline":
                keys[axis] = _draw_degree(rng, ranks, limit=MAX_STAGES)
            else:
                keys[axis] = _draw_degree(rng, ranks, gpus, max(MAX_DEGREE, 2 * gpus))
            ranks //= keys[axis]
    if keys.get("pipeline", 1) > 1:
        keys["schedule"] = rng.choice(["1f1b", "1f1b", "gpipe", "interleaved", "zb-h1"])
        keys["overlap_sends"] = rng.choice([True, False])
        if keys["schedule"] == "interleaved":
            keys["virtual_stages"] = 2
    if keys.get("context", 1) > 1:
        keys["context_method"] = rng.choice(["ring", "ring", "all-gather", "ulysses"])
    if keys.get("tensor", 1) > 1:
        keys["sequence"] = "expert" in axes or rng.choice([True, False])
    if ranks > 1 and "expert" in axes:
        keys |= {"expert": _draw_degree(rng, ranks, gpus, 32), "expert_imbalance": 1}
    if ranks > 1 and "hsdp" in axes and "expert" not in axes:
        keys |= {"zero": 3, "shard": rng.choice(list_divisors(ranks)[1:-1] or [ranks])}
    elif ranks > 1 and "zero" in axes:
        keys["zero"] = rng.choice([1, 2, 3, 3])
    return {f"parallelism.{key}": value for key, value in keys.items()}


def _draw_scheme(rng, scheme, nodes, gpus):
    worker_counts = [nodes * gpus, nodes, nodes, *list_divisors(nodes)[1:-1][:2]]
    limit = MAX_WORKERS if scheme in SERVER_SCHEMES else max(MAX_WORKERS, nodes)
    workers = rng.choice([count for count in worker_counts if count <= limit])
    keys = {"scheme": scheme} | ({} if scheme == "parameter-server" else {"workers": workers})
    if scheme in {"elastic-averaging", "local-sgd", "diloco", "asynchronous-diloco"}:
        keys["period"] = rng.choice([1, 2, 4])
    if scheme == "local-sgd" and (groups := list_divisors(workers)[1:-1]) and rng.random() < 0.5:
        keys |= {"groups": rng.choice(groups), "global_period": rng.choice([2, 4])}
    if scheme == "gossip":
        keys["exchange"] = rng.choice(["d-psgd", "d-psgd", "d-psgd", "sgp", "ad-psgd"])
        keys["neighbors"] = rng.choice(["ring", "topology", "exponential", "complete"])
    if scheme == "stale-synchronous":
        keys["bound"] = rng.choice([0, 2])
    if scheme == "backup-workers":
        keys["backups"] = rng.choice([0, 1])
    if scheme == "downpour":
        keys["n_push"] = keys["n_fetch"] = rng.choice([1, 2])
    if scheme == "project-adam":
        keys |= {"copies": 1, "server_device": "xeon-e5-2670"}
    if scheme == "elastic-averaging" and rng.random() < 0.3:
        keys["centre"] = "neighbors"
    elif scheme in SERVER_SCHEMES:
        keys["dedicated_servers"] = scheme == "project-adam" or rng.random() < 0.3
        counts = [1, 2] if keys["dedicated_servers"] or nodes > 12 else [1, 2, nodes, nodes]
        keys["servers"] = rng.choice(counts)
    layout = {"parallelism.zero": 0}
    if scheme in {"local-sgd", "diloco"} and workers < nodes:
        layout |= draw_keys(rng, "parallelism", 0.3, zero=[3])
    return layout | {f"synchronization.{key}": value for key, value in keys.items()}


def _draw_model(rng, plan):
    """Return a model and a batch with large messages on the axes that the plan splits."""
    tensor, context, stages, experts = (
        plan.get(f"parallelism.{axis}", 1) for axis in ("tensor", "context", "pipeline", "expert")
    )
    keys = {"training.precision": "bf16", "training.gradient_precision": "bf16", "batch.micro": 1}
    keys["batch.global"] = (
        count_replicas(plan) * stages * rng.choice([1, 2] if 1 < stages <= 4 else [1])
    )
    if plan.get("synchronization.scheme") == "project-adam":
        return keys | {"model.family": "mlp", "model.widths": [8192, 8192, 1024]}
    sends_activations = tensor * context * stages * experts > 1
    heads = tensor * context * ceil((8 if sends_activations else 32) / (tensor * context))
    multiple = lcm(2 * context * tensor, 64)
    model = {
        "family": "llama",
        "layers": max(stages * plan.get("parallelism.virtual_stages", 1), 2),
        "hidden": 64 * heads,
        "heads": heads,
        "feed_forward": 128 * heads,
        "vocabulary": 128 * tensor,
        "sequence_length": multiple * ceil((2048 if sends_activations else 64) / multiple),
        "attention": "flash",
    }
    if sends_activations:
        keys |= {"batch.micro": 8, "batch.global": 8 * keys["batch.global"]}
    if experts > 1:
        model |= {"experts": experts, "top_k": 2, "expert_feed_forward": 64 * heads}
    return keys | {f"model.{key}": value for key, value in model.items()}


def _draw_network(rng, plan):
    topology, hosts = rng.choice(TOPOLOGIES), count_hosts(plan)
    keys = {"topology": topology, "link": rng.choice(["roce-10", "ethernet-10"])}
    # Compression and the servers' optimizer take as long as a transfer at 10 Gbit/s.
    fast_share = 0.2 if "synchronization.servers" in plan else 0.5
    is_fast = "synchronization.compression" not in plan and rng.random() < fast_share
    keys["bandwidth"] = "10 Gbit/s" if is_fast else "1 Gbit/s"
    keys["nics_per_node"] = 1
    keys["latency"] = rng.choice(["5 us", "20 us", "20 us", "200 us"])
    if rng.random() < 0.15:
        keys["hop_latency"] = "20 us"
    if topology == "random":
        keys["probability"] = round(min(1.5 * log(hosts) / hosts, 0.6), 2)
    if topology == "random-regular":
        keys["degree"] = 4 if hosts % 2 else rng.choice([3, 3, min(4, hosts - 1)])
    if topology.startswith("random"):
        keys["seed"] = rng.randrange(1000)
    if topology == "torus":
        side = max(side for side in list_divisors(hosts) if side <= isqrt(hosts))
        keys["shape"] = [side, hosts // side]
    if topology == "leaf-spine":
        leaves = rng.choice([2, 4] if hosts >= 8 else [2])
        keys |= {"leaves": leaves, "hosts_per_leaf": ceil(hosts / leaves), "spines": 2}
        keys["oversubscription"] = rng.choice([1, 2, 4])
    return {f"cluster.network.{key}": value for key, value in keys.items()}
