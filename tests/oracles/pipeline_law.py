"""Check that PyTorch runs the pipelines that a search finds, and as they were predicted.

Each seed is a search under a library with PyTorch's schedules, on a network that favours pipelines.
Every ranked layout runs with its schedule, checkpointing, compilation and FSDP on a tiny model. It
must not raise, lose a gradient, or run a block more often than its prediction does.
"""

import random
import sys

from rehearsal import Plan, search
from rehearsal.simulator.lowering.stage_lowering import lower_layer
from rehearsal.simulator.planning.libraries.registry import LIBRARIES
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.primitives.workload import KernelWork, Repeat
from tests.oracles.arguments import parse_seeds

PIPELINE_LIBRARIES = [name for name, each in LIBRARIES.items() if "zb-v" in each.support.schedules]
_COMPILATION = {"torchtitan-0.4": "function", "torchtitan-2026-08": "method"}
"""How a library compiles, if not with a wrapper. Source: its `compile.py` or `local_compile.py`."""


def draw_plan(seed):
    """Return a small job whose memory and network are scarce."""
    rng = random.Random(seed)
    library = PIPELINE_LIBRARIES[seed % len(PIPELINE_LIBRARIES)]
    model = {
        "name": rng.choice(["llama2-7b", "llama2-13b", "llama3-8b"]),
        "layers": rng.choice([16, 24, 32]),
        "sequence_length": rng.choice([2048, 4096, 8192]),
    }
    if library in _COMPILATION and rng.random() < 0.5:
        model["kernels"] = "compiled"
    batch_size = rng.choice([8, 16, 32])
    cluster = {
        "device": rng.choice(["a100-sxm4-40gb", "a100-sxm4-80gb", "l40s"]),
        "nodes": rng.choice([2, 4]),
        "gpus_per_node": rng.choice([1, 2, 4]),
        "network": {"link": rng.choice(["roce-25", "roce-100"]), "nics_per_node": 1},
    }
    batch = {"global": max(batch_size, cluster["nodes"] * cluster["gpus_per_node"])}
    return Plan.from_mapping(
        {"model": model, "batch": batch, "training": {"library": library}, "cluster": cluster}
    )


def describe_job(plan):
    """Return how the library of a resolved plan would set up PyTorch."""
    from tests.oracles.torch_pipelines import PipelineJob  # noqa: PLC0415 - `--help` needs no torch

    layout = plan.parallelism
    recompute = plan.layer_settings(plan.built_model.first_block).recompute
    is_compiled = plan.model.kernels == "compiled"
    has_fsdp = layout.zero == 3 and layout.num_replicas > 1
    return PipelineJob(
        layout.schedule,
        layout.pipeline,
        min(plan.num_microbatches, 2 * layout.pipeline),
        # torchtitan 0.4's `torch_remat` fails where PyTorch's selective checkpointing does.
        recompute if recompute in {"none", "full"} else "operators",
        _COMPILATION.get(plan.training.library, "wrapper") if is_compiled else "none",
        ("reshard" if layout.reshard else "keep") if has_fsdp else "none",
        is_fused=not plan.traits.has_projection_modules,
    )


def _count_recomputations(items):
    repeats = [item for item in items if isinstance(item, Repeat)]
    return sum(
        any(isinstance(item, KernelWork) for item in each.items) * each.count
        if each.phase == "forward"
        else each.count * _count_recomputations(each.items)
        for each in repeats
    )


def predict_forward_passes(plan):
    """Return how often a resolved plan's prediction runs a block forward per micro-batch."""
    passes = lower_layer(plan, plan.built_model.first_block, plan.timing_shard_spec)
    return 1 + _count_recomputations((*passes.backward_input, *passes.backward_weight))


def find_violation(plan):
    """Return how PyTorch departs from a resolved plan's prediction; empty if it does not."""
    from tests.oracles.torch_pipelines import count_passes  # noqa: PLC0415 - as above

    job = describe_job(plan)
    try:
        counts = count_passes(job)
    except (RuntimeError, ValueError) as error:
        return f"{job} raises {str(error.__cause__ or error).strip().splitlines()[0]}"
    is_right = counts["block gradient"] == counts["weight gradient"] == 1
    if is_right and counts["block"] <= predict_forward_passes(plan):
        return ""
    return f"{job} runs {dict(counts)}"


def check_seed(seed):
    """Return the violation of each pipeline that a seed's search ranks, by its place from 0."""
    plans = (resolve_plan(candidate.plan) for candidate in search(draw_plan(seed)).ranked)
    return {
        place: find_violation(plan)
        for place, plan in enumerate(plans)
        if plan.parallelism.pipeline > 1
    }


if __name__ == "__main__":
    winners = []
    rows = []
    for number in parse_seeds(__doc__):
        violations = check_seed(number)
        winners += [violations[0]] if 0 in violations else []
        rows += violations.values()
        if text := next(filter(None, violations.values()), ""):
            sys.stdout.write(f"seed {number}: {text}\n")
    for name, texts in {"winners": winners, "rows": rows}.items():
        sys.stdout.write(f"failed: {sum(map(bool, texts))}/{len(texts)} {name} with a pipeline\n")
    sys.exit(int(any(rows)))
