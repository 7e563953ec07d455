"""Random small training jobs, as dicts of dotted plan keys."""

import tomllib
from pathlib import Path

from rehearsal import Plan, PlanError, simulate
from tests.oracles.simulator_access import to_toml

FEATURES = ("plain", "automatic", "lora", "offload", "moe", "capture")
TWO_SITES = {
    "cluster.sites.count": 2,
    "cluster.sites.bandwidth": "50 Gbit/s",
    "cluster.sites.latency": "1 ms",
}
_CAPTURE = Path(__file__).parents[1] / "oracles" / "captures" / "llama.json"
_MAX_DRAWS = 50


def load(job):
    return Plan.from_mapping(tomllib.loads(to_toml(job)))


def fits(job):
    try:
        return simulate(load(job), engine="analytical").fits != "no"
    except PlanError:
        return False


def draw_job(rng, device, feature, nodes):
    """Return a job with `feature` that is valid and fits in memory."""
    for _ in range(_MAX_DRAWS):
        if fits(job := _draw_any_job(rng, device, feature, nodes)):
            return job
    raise RuntimeError(f"no {feature} job fits on {nodes} nodes of {device}")


def with_nodes(job, nodes):
    """Return the job on another number of nodes, with the same batch per GPU."""
    batch = job["batch.global"] * nodes // job["cluster.nodes"]
    if nodes == 1:
        job = {key: value for key, value in job.items() if key not in TWO_SITES}
    return job | {"cluster.nodes": nodes, "batch.global": batch}


def draw_other_jobs(rng, job, feature):
    """Return jobs that a user might ask about after measuring `job`, by name.

    The first is the target for which calibration suggests runs.
    """
    device, length = job["cluster.device"], job["model.sequence_length"]
    other_feature = rng.choice([name for name in FEATURES if name != feature])
    jobs = {
        "more nodes": with_nodes(job, rng.choice([8, 16, 32])),
        "one node": with_nodes(job, 1),
        "other length": job | {"model.sequence_length": length * 4 if length < 8192 else 1024},
        "no offload": job | {"training.offload": False} if feature == "offload" else job,
        "same kind": draw_job(rng, device, feature, rng.choice([1, 4])),
        "other kind": draw_job(rng, device, other_feature, rng.choice([1, 4, 8])),
    }
    return {name: other for name, other in jobs.items() if other != job and fits(other)}


def _draw_any_job(rng, device, feature, nodes):
    hidden = rng.choice([1024, 2048, 4096, 4096])
    model = {
        "model.family": "llama",
        "model.layers": rng.choice([4, 8]),
        "model.hidden": hidden,
        "model.heads": hidden // 128,
        "model.kv_heads": 8,
        "model.feed_forward": hidden * 7 // 2,
        "model.vocabulary": 32000,
    }
    layout = rng.choice(
        [
            {"training.library": "megatron-lm", "parallelism.zero": 1},
            {"training.library": "megatron-lm", "parallelism.zero": 1, "parallelism.tensor": 4},
            {"training.library": "nemo", "parallelism.tensor": 2, "parallelism.pipeline": 2},
            {"training.library": "torchtitan", "parallelism.zero": 3},
            {"training.library": "deepspeed", "parallelism.zero": 2},
            {"training.library": "hf-ddp"},
        ]
    )
    match feature:
        case "automatic":
            layout = {"training.library": rng.choice(["deepspeed", "torchtitan", "hf-fsdp"])}
        case "lora":
            model["model.lora_rank"] = 16
            layout = {"training.library": rng.choice(["hf-ddp", "hf-fsdp"])}
        case "offload":
            layout = {"training.library": "deepspeed", "training.offload": True}
            layout["parallelism.zero"] = rng.choice([2, 3])
        case "moe":
            model |= {"model.experts": 8, "model.top_k": 2, "model.expert_feed_forward": hidden}
            layout = {"training.library": "megatron-lm", "parallelism.zero": 1}
            layout["parallelism.expert"] = rng.choice([4, 8])
        case "capture":
            model = {"model.file": str(_CAPTURE)}
            layout = {"training.library": rng.choice(["ddp", "fsdp"])}
    micro = rng.choice([1, 2]) * (8 if feature == "capture" else 1)
    replica_size = layout.get("parallelism.tensor", 1) * layout.get("parallelism.pipeline", 1)
    batch = {"batch.global": 8 * nodes // replica_size * micro * rng.choice([1, 2, 4])}
    if feature != "automatic":
        batch["batch.micro"] = micro
    model["model.sequence_length"] = rng.choice([1024, 2048, 4096, 8192, 16384])
    cluster = {"cluster.device": device, "cluster.nodes": nodes, "cluster.gpus_per_node": 8}
    if device == "l40s":  # its data sheet names no network
        cluster["cluster.network.link"] = "infiniband-hdr"
    return model | batch | layout | cluster
