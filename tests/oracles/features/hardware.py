"""Features of devices, nodes, networks and sites."""

from tests.oracles import bounds
from tests.oracles.base_plans import count_devices, draw_keys, list_divisors
from tests.oracles.data_sheets import DEVICE_FILE, FILES, NODE_LINKS, PEAK_TFLOPS

COMPONENTS = [
    *("compute", "gemm", "attention", "convolution", "elementwise", "optimizer", "host"),
    *("cpu_optimizer", "host_copy", "nvlink", "fabric", "network", "tcp", "wan", "wan_latency"),
    *("generation", "logprob", "update", "weight_sync"),
]


def topology(rng, plan):
    nodes = plan["cluster.nodes"]
    leaves = rng.choice(list_divisors(nodes)[1:] or [1])
    options = {
        "star": {},
        "ring": {},
        "wheel": {},
        "full": {},
        "random": {"probability": 0.7, "seed": rng.randrange(100)},
        "torus": {"shape": [2, nodes // 2]},
        "hypercube": {"dimension": nodes.bit_length() - 1},
        "fat-tree": {"k": 4},
        "rail-optimized": {"spines": 2},
        "leaf-spine": {
            "leaves": leaves,
            "hosts_per_leaf": nodes // leaves,
            "spines": 2,
            "oversubscription": rng.choice([1, 4]),
            "multipath": rng.choice(["split", "hashed"]),
        },
    }
    name = rng.choice([*options, "leaf-spine"])
    keys = {"topology": name, **options[name]}
    if options["random"]["seed"] % 4 == 0:  # a further draw would change the plan of every seed
        keys |= {"spare_hosts": 1} if name in {"star", "leaf-spine"} else {"placement": "rank"}
    return {f"cluster.network.{key}": value for key, value in keys.items()}


def link_override(rng, plan):
    return draw_keys(
        rng, "cluster.network", 0.6, bandwidth=["5 Gbit/s", "50 Gbit/s"], latency=["1 ms"]
    )


def node_graph(rng, plan):
    names = ["pcie-single-root", "pcie-dual-root", "nvlink-pairs"]
    return {"cluster.node.topology": rng.choice(names), "cluster.node.pcie": "pcie-4-x16"}


def mixed_nodes(rng, plan):
    node = {"nodes": [rng.randrange(plan["cluster.nodes"])]}
    if rng.random() < 0.75:
        node["device"] = rng.choice(list(PEAK_TFLOPS))
    else:
        node["slowdown"] = rng.choice([1.2, 3.0])
    return {"cluster.stragglers": [node]}


def nvl72(rng, plan):
    """Use GB200 nodes in NVLink domains of one rack or two nodes, possibly with FP8 or FP4."""
    if "cluster.stragglers" in plan:
        return {}
    keys = {"cluster.device": "gb200"}
    hosts = rng.choice([2, plan["cluster.nodes"]])
    keys["cluster.nvlink_domain"] = hosts * plan["cluster.gpus_per_node"]
    return keys | draw_keys(rng, "training", 0.6, precision=["mxfp8", "nvfp4"])


def sites(rng, plan):
    if plan["cluster.nodes"] == 1:
        return {}
    keys = {
        "cluster.sites.count": rng.choice(list_divisors(plan["cluster.nodes"])[1:3]),
        "cluster.sites.bandwidth": rng.choice(["1 Gbit/s", "10 Gbit/s", "400 Gbit/s"]),
        "cluster.sites.latency": rng.choice(["0 s", "1 ms", "20 ms"]),
    }
    if "cluster.network.topology" in plan and plan["cluster.nodes"] <= 3:
        # The topology is that of one site, so a small cluster gets a copy at a second one.
        keys |= {key: 2 * plan[key] for key in ("cluster.nodes", "batch.global") if key in plan}
        keys["cluster.sites.count"] = 2
    elif plan.get("cluster.network.topology") == "torus":
        keys["cluster.network.shape"] = [1, plan["cluster.nodes"] // keys["cluster.sites.count"]]
    return keys


def site_axis(rng, plan):
    has_choice = "cluster.sites.count" in plan and "parallelism.pipeline" in plan
    return has_choice and {"parallelism.site_axis": rng.choice(["data", "data", "pipeline"])}


def default_node_file(plan):
    """Return the path of `nvidia-smi topo -m` for the plan's usual node; None if none is stored."""
    name = f"{NODE_LINKS.get(plan['cluster.device'])}-{plan['cluster.gpus_per_node']}.txt"
    path = FILES / "nodes" / name
    return str(path) if path.exists() else None


def topology_file(rng, plan):
    file = default_node_file(plan)
    return file and {"cluster.topology_file": file}


def stated_fabric(rng, plan):
    """State a site's ring step, or the bus bandwidth by the number of nodes spanned."""
    tables = ["5 Gbit/s", "200 Gbit/s", {"2": "80 Gbit/s", "4": "20 Gbit/s"}]
    keys = draw_keys(rng, "cluster.network", 0.7, ring_step=["16 us"], bus_bandwidth=tables)
    if len(keys) == 2:  # a site that has measured both has tuned NCCL too
        keys["cluster.network.sockets"] = 16
        keys["cluster.network.queue_pairs"] = 4
        keys["cluster.network.window"] = "64 MiB"
    return plan["cluster.nodes"] > 1 and keys


def unequal_sites(rng, plan):
    nodes = plan["cluster.nodes"]
    if "cluster.sites.count" not in plan or nodes < 3:
        return {}
    first = rng.choice([size for size in range(1, nodes) if 2 * size != nodes])
    return {"cluster.sites.count": 2, "cluster.sites.nodes": [first, nodes - first]}


def rare_topology(rng, plan):
    """Use a topology that `topology` omits; the tiered ones have hosts to spare."""
    nodes = plan["cluster.nodes"]
    if nodes == 1 or "cluster.network.topology" in plan or "cluster.sites.count" in plan:
        return {}
    clos = {
        "pods": 2,
        "leaves_per_pod": 2,
        "hosts_per_leaf": 2 if nodes > 4 else 1,
        "spines_per_pod": 2,
        "cores_per_spine": 1,
    }
    options = {
        "clos": clos | {"core_oversubscription": rng.choice([1, 2])},
        "dragonfly": {"a": 2, "h": 1, "p": 2, "g": 3},
        "random-regular": {"degree": min(nodes - 1, 2)},
        "mesh": {
            "shape": [1, nodes] if nodes % 2 else [2, nodes // 2],
            "routing": "dimension-order",
        },
        "rail-optimized": {"spines": 2, "groups": list_divisors(nodes)[1]},
        "file": {"file": str(FILES / "inputs" / "two_switches.json")},
    }
    name = rng.choice(list(options))
    keys = {"topology": name, **options[name]}
    return {f"cluster.network.{key}": value for key, value in keys.items()}


def routes(rng, plan):
    options = {"hop_latency": ["1 us"], "routing": ["shortest"]}
    return "cluster.network.topology" in plan and draw_keys(rng, "cluster.network", 0.6, **options)


def broken_link(rng, plan):
    """Slow down or cut the cable between the first two hosts of a topology that has one."""
    if plan.get("cluster.network.topology") not in {"ring", "wheel", "full", "hypercube"}:
        return {}
    link = ["host 0", "host 1"]
    if min(bounds.nodes_by_site(plan)) > 2 and rng.random() < 0.6:
        return {"cluster.network.failed": [link]}
    return {"cluster.network.degraded": [{"link": link, "factor": 0.5}]}


def background_flow(rng, plan):
    load = rng.choice([{"rate": "0.2 Gbit/s"}, {"size": "1 MB", "period": "100 ms"}])
    flow = {"from": 0, "to": plan["cluster.nodes"] - 1} | load
    return "cluster.network.topology" in plan and {"cluster.background": [flow]}


def background_job(_rng, plan):
    """Run another job on the hosts that this one leaves free."""
    file = FILES / "inputs" / f"neighbour_{plan['cluster.gpus_per_node']}_per_node.toml"
    has_free_hosts = plan.get("cluster.network.topology") in {"fat-tree", "dragonfly", "file"}
    job = {"plan": str(file), "first_node": plan["cluster.nodes"]}
    return has_free_hosts and file.exists() and {"cluster.background": [job]}


def pcie_tree(rng, plan):
    if "cluster.topology_file" in plan or plan["cluster.gpus_per_node"] == 1:
        return {}
    keys = {"cluster.node.topology": "pcie-dual-root", "cluster.node.pcie": None}
    options = {"bridge": ["pcie-3-x16"], "switches": [2], "nics_on": ["switch", "socket"]}
    return keys | draw_keys(rng, "cluster.node", 0.6, socket=["upi"], **options)


def cube_mesh(rng, plan):
    """Put a job's eight GPUs into one node, or keep its nodes of eight, wired as in a DGX-1."""
    nodes, remainder = divmod(count_devices(plan), 8)
    if remainder or "cluster.node.topology" in plan or "rollout.gpus" in plan:
        return {}
    keys = {
        "cluster.nodes": nodes,
        "cluster.gpus_per_node": 8,
        "cluster.node.links": rng.choice([4, 6]),
    }
    return keys | {"cluster.node.topology": "hybrid-cube-mesh", "cluster.node.pcie": "pcie-4-x16"}


def communication_backend(rng, _plan):
    key, value = rng.choice(
        [
            ("nvls", False),
            ("peer_to_peer", False),
            ("backend", "open-mpi"),
            ("backend", "mpich"),
        ]
    )
    return {f"cluster.{key}": value}


def noisy_nodes(rng, _plan):
    pauses = {"cluster.pauses.every": "10 min", "cluster.pauses.lasts": "2 s"}
    return rng.choice([pauses, {"cluster.jitter": 0.02}])


def straggler_share(rng, plan):
    group = {"share": rng.choice([0.1, 0.5]), "slowdown": 1.5}
    return "cluster.stragglers" not in plan and {"cluster.stragglers": [group]}


def data_loader(rng, _plan):
    return {"cluster.read_rate": rng.choice([20, 100_000])}


def slow_components(rng, _plan):
    # No factor is below 1, since a faster component could beat the bounds of the data sheets.
    names = rng.sample(COMPONENTS, 6)
    return {f"cluster.slowdowns.{name}": rng.choice([1.2, 3.0]) for name in names}


def shared_cores(rng, plan):
    return plan["cluster.nodes"] == 1 and {"cluster.shared_cores": rng.choice([2, 16])}


def profile(rng, _plan):
    return {"cluster.profile": rng.choice(["generic", str(FILES / "inputs" / "profile.toml")])}


def device_file(_rng, plan):
    is_alike = plan["cluster.device"].startswith("a100-sxm4") and "run.prices" not in plan
    return is_alike and {"cluster.device": DEVICE_FILE}
