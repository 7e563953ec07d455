"""Step-time error after `calibrate`, on random CPU plans of 1 or 2 ranks.

    python -m benchmarks.executions.cpu_validation FOLDER [--seed 0]

Run it on a quiet machine with two cores or more. The plans depend only on the seed.
FOLDER keeps the profile and every finished plan, so the same command resumes.
"""

import json
import os
import statistics
from pathlib import Path
from random import Random
from typing import Any

from benchmarks import build_parser
from rehearsal import Plan, PlanError
from rehearsal.calibration.backend.execution_options import ExecutionOptions
from rehearsal.calibration.backend.plan_support.plan_checks import check_runnable
from rehearsal.calibration.backend.plan_support.plan_key_support import apply_backend_overrides
from rehearsal.calibration.backend.validating.validation import predict_and_run
from rehearsal.calibration.machine.calibrate import calibrate
from rehearsal.simulator.prediction.resolve import resolve_plan

NUM_PLANS = 20
FLOP_PER_RANK = (1e9, 1e10)  # steps of about 20 to 300 ms
RUN_OPTIONS = ExecutionOptions(steps=9, is_profiled=False)
LAYOUTS = {
    "one rank": {},
    "DDP": {"data": 2},
    "ZeRO-1": {"data": 2, "zero": 1},
    "FSDP": {"data": 2, "zero": 3},
    "TP": {"tensor": 2},
    "PP": {"pipeline": 2},
}
LAYOUT_WEIGHTS = (3, 3, 1, 1, 1, 1)


def sample_model(rng: Random) -> tuple[dict[str, Any], list[int]]:
    """Sample a plan's `[model]` section, and return it with suitable micro-batch sizes."""
    family = rng.choices(["gpt", "llama", "mlp", "resnet", "lstm"], [3, 3, 2, 2, 1])[0]
    if family == "mlp":
        hidden_size = [rng.choice([256, 512, 768, 1024])] * rng.choice([2, 3, 4])
        widths = [rng.choice([128, 784]), *hidden_size, 100]
        return {"family": family, "widths": widths}, [64, 128, 256, 512]
    if family == "resnet":
        name = rng.choice(["resnet18", "resnet34"])
        image = rng.choice([32, 64, 96])
        return {"name": name, "image": image, "thinning": rng.choice([2, 4])}, [4, 8, 16]
    hidden_size = rng.choice([128, 192, 256, 384])
    model = {
        "family": family,
        "layers": rng.choice([2, 4]),
        "hidden": hidden_size,
        "sequence_length": rng.choice([32, 64, 128]),
        "vocabulary": rng.choice([512, 1024, 2048]),
    }
    if family != "lstm":
        model["heads"] = 4
    if family == "llama":
        model |= {"kv_heads": rng.choice([2, 4]), "feed_forward": 3 * hidden_size}
    return model, [2, 4, 8, 16]


def sample_plans(seed: int, device: str) -> list[tuple[str, Plan]]:
    """Sample named plans, skipping those that cannot run or are out of range."""
    rng = Random(seed)
    plans = []
    while len(plans) < NUM_PLANS:
        model, micro_batch_sizes = sample_model(rng)
        parallel_strategy = rng.choices(list(LAYOUTS), LAYOUT_WEIGHTS)[0]
        parallelism = LAYOUTS[parallel_strategy]
        micro_batch_size = rng.choice(micro_batch_sizes)
        num_microbatches = rng.choice([2, 4] if parallel_strategy == "PP" else [1, 2])
        num_ranks = 2 if parallelism else 1
        cluster = {"device": device, "gpus_per_node": num_ranks, "fabric": "loopback"}
        plan_sections = {
            "model": model,
            "batch": {
                "micro": micro_batch_size,
                "global": micro_batch_size * num_microbatches * parallelism.get("data", 1),
            },
            "parallelism": parallelism,
            "training": {
                "precision": "fp32",
                "optimizer": rng.choice(["adam", "momentum", "sgd"]),
                "framework": "torch",
            },
            "synchronization": {"bucket": rng.choice(["1 MB", "25 MB"])},
            "cluster": cluster,
        }
        try:
            plan = Plan.from_mapping(plan_sections)
            resolved = resolve_plan(apply_backend_overrides(plan))
            check_runnable(resolved)
        except PlanError:
            continue
        built_model = resolved.built_model
        flop = (built_model.forward_flop() + built_model.backward_flop()) * plan.batch.global_
        if FLOP_PER_RANK[0] <= flop / num_ranks <= FLOP_PER_RANK[1]:
            family = model.get("name") or model["family"]
            plans.append((f"{len(plans):02} {family}, {parallel_strategy}", plan))
    return plans


def main() -> None:
    """Calibrate, validate the unfinished plans and print the errors."""
    parser = build_parser(__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--seed", type=int, default=0)
    arguments = parser.parse_args()
    arguments.folder.mkdir(parents=True, exist_ok=True)
    profile = arguments.folder.absolute() / "machine.toml"
    if not profile.exists():
        calibrate(profile)
    results_path = arguments.folder / f"seed-{arguments.seed}.jsonl"
    lines = results_path.read_text().splitlines() if results_path.exists() else []
    results_by_plan = {plan_result["plan"]: plan_result for plan_result in map(json.loads, lines)}
    for name, plan in sample_plans(arguments.seed, str(profile)):
        if name not in results_by_plan:
            comparison = predict_and_run(name, plan, RUN_OPTIONS)
            step = comparison.metrics[0]
            results_by_plan[name] = {
                "plan": name,
                "predicted_s": round(step.predicted, 5),
                "measured_s": round(step.measured, 5),
                "error": round(step.error, 4),
                "ledger_equal": comparison.is_comm_as_predicted,
                "load": round(os.getloadavg()[0], 2),
            }
            with results_path.open("a") as file:
                file.write(json.dumps(results_by_plan[name]) + "\n")
        plan_result = results_by_plan[name]
        times = (
            f"{1e3 * plan_result['predicted_s']:8.1f} ms {1e3 * plan_result['measured_s']:8.1f} ms"
        )
        print(f"{name:<24}{times} {plan_result['error']:+8.1%}", flush=True)
    errors = [plan_result["error"] for plan_result in results_by_plan.values()]
    print(
        f"median absolute error {statistics.median(map(abs, errors)):.1%},"
        f" worst {max(errors, key=abs):+.1%}, bias {statistics.median(errors):+.1%}"
    )


if __name__ == "__main__":
    main()
