"""The commands that `commands.py` times, in named groups.

They run in a temporary folder that has the example plans in `plans/`.
"""

from __future__ import annotations

import shlex
from typing import Any, NamedTuple

from benchmarks.speed.jobs import (
    GRPO_STALENESS,
    build_a100_plan,
    build_gpt2_plan,
    build_grpo_plan,
    build_h100_plan,
    build_megatron_plan,
)
from rehearsal import Plan

PLAN_FILE = "plan.toml"


class Case(NamedTuple):
    """A process to time.

    Fields:
        arguments: The arguments of Python.
        plan: What `PLAN_FILE` holds while it runs.
        reference: A simpler question, whose time shows what this case's feature costs.
        is_repeated: Whether an earlier run has filled the cache of predictions.
    """

    arguments: list[str]
    plan: Plan | None = None
    reference: Case | None = None
    is_repeated: bool = False


def build_command(text: str, plan: Plan | None = None) -> Case:
    """Return the case of a `simulate` command."""
    return Case(["-m", "rehearsal", *shlex.split(text)], plan)


def build_report(plan: Plan) -> Case:
    """Return the case of a plan's report."""
    return build_command(PLAN_FILE, plan)


def build_search(plan: Plan) -> Case:
    """Return the case of a search for a plan's best layout."""
    return build_command(f"search {PLAN_FILE}", plan)


def build_notebook_sweep(path: str, over: object, method: str, plan: Plan | None = None) -> Case:
    """Return the case of a sweep whose result is read as in a notebook."""
    return Case(["-c", f"import rehearsal; rehearsal.scale({path!r}, {over!r}).{method}()"], plan)


def build_ecmp_report(plan: Plan) -> Case:
    """Return a report under ECMP with eight queue pairs, with an even split as its reference.

    The plan needs InfiniBand, because a report on Ethernet predicts ECMP under `split` too.
    """
    hashed = plan.replace(multipath="hashed", queue_pairs=8)
    return build_report(hashed)._replace(reference=build_report(plan))


def build_mixed_search(
    model: str, global_batch: int, library: str | None, nodes: dict[str, int], **cluster: Any
) -> Case:
    """Return a search on unequal nodes. Its reference has only nodes of the first GPU type."""
    groups = [{"device": device, "nodes": count} for device, count in nodes.items()]
    defaults = {"groups": groups, "gpus_per_node": 8, "network": {"link": "infiniband-hdr"}}
    mixed = Plan(model=model, global_=global_batch, library=library, cluster=defaults | cluster)
    uniform = mixed.replace({"cluster.groups": None, "stragglers": None})
    return build_search(mixed)._replace(reference=build_search(uniform))


LLAMA_70B = "plans/llama3-70b-64gpu.toml"
LLAMA_405B = "plans/llama3-405b-2048gpu.toml"
LLAMA_8B = "plans/llama3-8b-128gpu-fsdp.toml"
GRAPHS = "--over network.topology=ring,wheel,random"

EVERYDAY = {
    "help": build_command("--help"),
    "report": build_command(LLAMA_70B),
    "search": build_command(f"search {LLAMA_70B}"),
    "repeated-search": build_command(f"search {LLAMA_70B}")._replace(is_repeated=True),
    "threshold": build_command(
        f"scale {LLAMA_8B} --over 'network.bandwidth=25..800 Gbit/s'"
        " --within throughput=90% --plot threshold.svg"
    ),
    "kinds": build_command(
        "scale plans/llama3.2-1b-parallelism.toml --over gpus=1..64"
        " --over parallelism=data,fsdp,tensor,pipeline,context --plot kinds.svg"
    ),
    "curves": build_command(
        f"scale plans/scaling-gpt-1.3b.toml --weak {GRAPHS}"
        " --over scheme=all-reduce,parameter-server,local-sgd,gossip --over period=16"
        " --over cluster.nodes=4..32 --plot curves.svg"
    ),
}

LARGE_SWEEP = {
    "nodes": [8, 16, 32, 64, 128],
    "batch.global": [512, 1024, 2048, 4096],
    "device": ["h100", "h200"],
    "sequence_length": [1024, 2048, 4096, 8192, 16384],
}
SCHEME_SWEEP = {
    "network.topology": "ring,wheel,random,star",
    "link": "ethernet-10,infiniband-edr",
    "scheme": "all-reduce,parameter-server,asynchronous,local-sgd,gossip",
}
SWEEPS = {
    "200-points": build_notebook_sweep(LLAMA_70B, LARGE_SWEEP, "to_pandas"),
    "200-points-over-links": build_command(
        f"scale {LLAMA_70B} --over nodes=8,16,32,64 --over batch.global=256,512,1024,2048,4096"
        " --over link=infiniband-xdr,infiniband-ndr,infiniband-hdr,infiniband-edr,"
        "roce-400,roce-200,roce-100,efa-400,ethernet-400,ethernet-100"
    ),
    "schemes-as-text": build_notebook_sweep(PLAN_FILE, SCHEME_SWEEP, "text", build_gpt2_plan(32)),
    "schemes-as-frame": build_notebook_sweep(
        PLAN_FILE, SCHEME_SWEEP, "to_pandas", build_gpt2_plan(32)
    ),
    "weak-scaling-of-405b": build_command(
        f"scale {LLAMA_405B} --weak --over nodes=512,1024,2048 --over link=infiniband-ndr,roce-400"
    ),
    "study": build_command(
        "scale plans/scaling-gpt-1.3b.toml plans/scaling-alexnet.toml plans/scaling-resnet50.toml"
        f" --weak --over nodes=1,8,16,64 {GRAPHS} --over ring_order=auto,rank"
        " --over link=ethernet-1,ethernet-10,ethernet-100,infiniband-fdr,infiniband-hdr"
        " --plot study.svg --csv study.csv"
    ),
}

DENSE_LAYOUT = {"tensor": 8, "sequence": True, "pipeline": 16}
DEEPSEEK_LAYOUT = {"pipeline": 16, "expert": 64}
QWEN_LAYOUT = {"tensor": 2, "sequence": True, "pipeline": 8, "expert": 32}
DENSE_16K = ("llama3-405b", 2048, 4096, DENSE_LAYOUT)
DENSE_100K = ("llama3-405b", 12800, 25600, DENSE_LAYOUT)
DEEPSEEK_1K = ("deepseek-v3", 128, 7680, DEEPSEEK_LAYOUT)
DEEPSEEK_16K = ("deepseek-v3", 2048, 16384, DEEPSEEK_LAYOUT)
QWEN_512 = ("qwen3-235b-a22b", 64, 2048, QWEN_LAYOUT)
RAILS = {"topology": "rail-optimized", "spines": 16}

SEARCHES = {
    "deadline": build_command(
        f"search {LLAMA_8B} --set run.tokens=1e12 --for devices --within days=30 --nodes 4..16"
    ),
    "mixtral-on-two-gpu-types": build_command(
        "search plans/mixtral-8x7b-64gpu.toml --for devices --within throughput=1e6"
        " --over device=h100,h200 --over nodes=8..64"
    ),
    "search-gpt-3": build_command("search plans/gpt-175b-512gpu.toml"),
    "search-deepseek-v3": build_search(
        Plan(model="deepseek-v3", global_=16384, device="h100", nodes=256, gpus_per_node=8)
    ),
    "search-on-a-random-graph": build_search(
        build_a100_plan("llama3-8b", 256, gpus_per_node=4, topology="random")
    ),
    "search-on-a-fat-tree": build_search(build_h100_plan(*QWEN_512, topology="fat-tree", k=8)),
    "search-on-a-leaf-spine": build_command(f"search {LLAMA_405B}"),
    **{
        f"search-grpo-{name}": build_search(build_grpo_plan(staleness))
        for name, staleness in GRPO_STALENESS.items()
    },
}

OFFER_QUESTION = "--for cost --within days=21"
LARGEST_MODEL_QUESTION = "--set run.tokens_per_parameter=20 --within cost=300000 --within days=30"


def build_offers(*options: str) -> Case:
    """Return a search of the three example offers. Its reference searches each in turn."""
    paths = [f"plans/offer-{name}.toml" for name in "abc"]
    question = " ".join([OFFER_QUESTION, *options])
    searches = [build_command(f"search {path} {question}").arguments for path in paths]
    calls = [f"subprocess.run([sys.executable, *{arguments!r}])" for arguments in searches]
    program = "\n".join(["import subprocess, sys", *calls])
    together = build_command(f"search {' '.join(paths)} {question}")
    return together._replace(reference=Case(["-c", program]))


def build_largest_model(path: str, sizes: str, threshold: str) -> Case:
    """Return the search for the largest model. Its reference searches one size near the answer."""
    search = f"search {path} {LARGEST_MODEL_QUESTION}"
    one_size = build_command(f"{search} --set parameters={threshold}")
    return build_command(f"{search} --over parameters={sizes}")._replace(reference=one_size)


OFFERS = {
    "three-offers": build_offers(),
    "three-offers-in-megatron": build_offers("--set library=megatron-lm"),
    "largest-model": build_largest_model(LLAMA_8B, "4B..128B", "30B"),
}

GRAPH_PLANS = {
    "32-random-nodes": build_gpt2_plan(32).replace(topology="random"),
    "320-random-nodes": build_gpt2_plan(320).replace(topology="random"),
    "leaf-spine-1k": build_megatron_plan(
        "llama3-70b", 2048, tensor=8, nodes=128, topology="leaf-spine", oversubscription=2
    ),
    "fat-tree-16k": build_h100_plan(*DENSE_16K, topology="fat-tree", k=22),
    "rails-16k": build_h100_plan(*DENSE_16K, groups=64, **RAILS),
    "rails-16k-failed-cable": build_h100_plan(
        *DENSE_16K, groups=64, failed=[["leaf 0.0", "spine 0"]], **RAILS
    ),
    "rails-100k": build_h100_plan(*DENSE_100K, groups=400, **RAILS),
    "dragonfly-100k": build_h100_plan(*DENSE_100K, topology="dragonfly", a=32, h=16, p=16, g=26),
    "moe-on-rails-1k": build_h100_plan(*DEEPSEEK_1K, groups=4, **RAILS),
    "moe-on-rails-16k": build_megatron_plan(
        "qwen3-30b-a3b", 32768, expert=16, nodes=2048, topology="rail-optimized"
    ).replace({"network.groups": 64}),
    "moe-on-hashed-rails": build_h100_plan(
        *DEEPSEEK_1K, groups=4, multipath="hashed", oversubscription=2, **RAILS
    ),
    "moe-on-a-hashed-fat-tree": build_h100_plan(
        *QWEN_512, topology="fat-tree", k=8, multipath="hashed"
    ),
}

ECMP_PLANS = {
    "ecmp-on-rails": build_h100_plan(*DENSE_16K, topology="rail-optimized"),
    "ecmp-on-a-leaf-spine": build_h100_plan(*DENSE_16K, topology="leaf-spine"),
    "ecmp-on-a-fat-tree": build_h100_plan(*DENSE_16K, topology="fat-tree"),
    "ecmp-moe-on-rails": build_h100_plan(*DEEPSEEK_16K, topology="rail-optimized"),
    "ecmp-moe-in-racks": build_h100_plan(*DEEPSEEK_16K, topology="leaf-spine", hosts_per_leaf=4),
}

MIXED_SEARCHES = {
    "mixed-4": build_mixed_search(
        "gpt2-large", 512, None, {"rtx-4090": 1, "rtx-3090": 1}, gpus_per_node=2
    ),
    "mixed-32": build_mixed_search("llama2-13b", 256, "megatron-lm", {"h100": 2, "a100-40gb": 2}),
    "mixed-64-three-types": build_mixed_search(
        "llama3-8b", 512, None, {"h200": 2, "h100": 2, "a100": 4}
    ),
    "mixed-128-moe": build_mixed_search(
        "qwen3-30b-a3b", 1024, "megatron-bridge", {"h100": 8, "a100": 8}
    ),
    "mixed-1024": build_mixed_search("llama3-70b", 2048, "megatron-lm", {"h100": 64, "a100": 64}),
    "mixed-1024-any-library": build_mixed_search(
        "llama3-70b", 2048, None, {"h100": 96, "a100": 32}
    ),
    "mixed-1024-slow-nodes": build_mixed_search(
        "llama3-70b", 2048, None, {"h100": 128}, stragglers=[{"share": 0.1, "slowdown": 2}]
    ),
}

TORUS_ACROSS_SITES = Plan(
    model={"name": "llama3-8b", "sequence_length": 4096},
    batch={"global": 288, "micro": 1},
    parallelism={"zero": 3},
    cluster={
        "device": "h100",
        "nodes": 72,
        "gpus_per_node": 2,
        "network": {"topology": "torus"},
        "sites": {"count": 3, "bandwidth": "400 Gbit/s", "latency": "5 ms"},
    },
)
OTHERS = {
    "report-gpt-3": build_command("plans/gpt-175b-512gpu.toml"),
    "stale-synchronous": build_report(
        build_a100_plan(
            "resnet50", 2048, gpus_per_node=1, jitter=0.2, scheme="stale-synchronous", bound=1
        )
    ),
    "html-on-a-graph": build_command(f"{LLAMA_405B} --html page.html"),
    "html-on-a-torus": build_command(f"{PLAN_FILE} --html page.html", TORUS_ACROSS_SITES),
    "learn": build_command("learn plans/downpour-distbelief-1000machines.toml"),
    "score": build_command("score published"),
}

GROUPS = {
    "everyday": EVERYDAY,
    "sweeps": SWEEPS,
    "searches": SEARCHES,
    "offers": OFFERS,
    "graphs": {name: build_report(plan) for name, plan in GRAPH_PLANS.items()},
    "ecmp": {name: build_ecmp_report(plan) for name, plan in ECMP_PLANS.items()},
    "mixed": MIXED_SEARCHES,
    "others": OTHERS,
}
