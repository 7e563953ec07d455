"""Generate plans for `simulate validate --library`, and score the predictions on them.

python -m tests.calibration.backend.library_validation.library_plans hf-fsdp 0 20   # seeds 0 to 19
"""

import random
import sys

from rehearsal import Plan, PlanError, export_plan
from rehearsal.calibration.backend.library_validation.support import select_runner
from rehearsal.calibration.backend.library_validation.validation import validate_in_library
from rehearsal.simulator.prediction.resolve import resolve_plan
from tests.programs.command_line import build_parser

MAX_MEMORY_ERROR = 0.05
DENSE_MODELS = {
    "hf-fsdp": ("llama3-8b", "llama2-7b", "qwen3-8b", "qwen3-1.7b"),
    "torchtitan": ("llama3-8b", "llama3-70b", "qwen3-8b", "qwen3-1.7b"),
}
MOE_MODELS = ("qwen3-30b-a3b", "mixtral-8x7b")


def draw_tables(library, rng):
    """Draw a model of full width and few layers, and a layout on 8 or 16 GPUs."""
    is_titan, is_moe = library == "torchtitan", rng.random() < 0.3
    nodes, tensor = rng.choice((1, 2)), rng.choice((1, 1, 2, 4))
    data, micro = 8 * nodes // tensor, rng.choice((1, 2))
    model = {
        "name": rng.choice(MOE_MODELS if is_moe else DENSE_MODELS[library]),
        "layers": rng.choice((2, 3)),
        "sequence_length": rng.choice((1024, 2048, 4096)),
    }
    if rng.random() < 0.5:  # otherwise the logits dominate so few layers
        model["vocabulary"] = 4096
    parallelism = {
        "tensor": tensor,
        "shard": rng.choice((data, data, max(2, data // 2))),
        "recompute": rng.choice(("none", "full", "operators") if is_titan else ("none", "full")),
        "reshard": rng.random() < 0.75,
    }
    if is_titan and is_moe:
        parallelism["expert"] = rng.choice((1, 2, min(4, parallelism["shard"])))
        if tensor > 1 and parallelism["expert"] > 1:
            parallelism["expert_tensor"] = 1 if rng.random() < 0.5 else tensor
    if not is_titan and rng.random() < 0.3:
        model["lora_rank"] = rng.choice((16, 64))
    if not is_titan and rng.random() < 0.3:
        parallelism["reduce_each"] = True
    return {
        "model": model,
        "batch": {"micro": micro, "global": micro * data * rng.choice((1, 2))},
        "parallelism": parallelism,
        "training": {"library": library},
        "cluster": {"device": "h100", "nodes": nodes, "gpus_per_node": 8},
    }


def generate_tables(library, seed):
    """Return the tables of a random plan that can be exported to a library and run in it."""
    rng = random.Random(f"{library} {seed}")
    while True:
        tables = draw_tables(library, rng)
        try:
            plan = Plan.from_mapping(tables)
            export_plan(plan, select_runner(resolve_plan(plan)).export_format)
        except PlanError:
            continue
        return tables


def is_as_predicted(run):
    return run.is_comm_as_predicted and abs(run.peak_memory.error) <= MAX_MEMORY_ERROR


def main(library, first_seed, end_seed):
    num_misses = 0
    for seed in range(first_seed, end_seed):
        tables = generate_tables(library, seed)
        run = validate_in_library(Plan.from_mapping(tables))
        verdict = "equal" if run.is_comm_as_predicted else "UNEQUAL"
        print(f"seed {seed}: {verdict}, peak {run.peak_memory.error:+.1%}", flush=True)  # noqa: T201
        if not is_as_predicted(run):
            num_misses += 1
            print(tables, run, sep="\n")  # noqa: T201
    return min(num_misses, 1)


if __name__ == "__main__":
    parser = build_parser(__doc__)
    parser.add_argument("library", help="such as hf-fsdp")
    parser.add_argument("first", type=int, help="the first seed")
    parser.add_argument("stop", type=int, help="the seed after the last one")
    options = parser.parse_args()
    sys.exit(main(options.library, options.first, options.stop))
