"""Step-time error after `calibrate`, on random CPU plans of 1 or 2 ranks.

    python benchmarks/cpu_validation.py FOLDER [--seed 0]

Run it on a quiet machine with two cores or more. The plans depend only on the seed.
FOLDER keeps the profile and every finished plan, so the same command resumes.
"""

import argparse
import json
import os
import statistics
from pathlib import Path
from random import Random
from typing import Any

from rehearsal import Plan, PlanError
from rehearsal.calibration.machine.calibrate import calibrate
from rehearsal.calibration.torch_engine.refusals import refuse
from rehearsal.calibration.torch_engine.running import Options, as_run
from rehearsal.calibration.torch_engine.validation import compare

PLANS = 20
FLOP_PER_RANK = (1e9, 1e10)  # steps of about 20 to 300 ms
OPTIONS = Options(steps=9, is_profiled=False)
LAYOUTS = {
    "one rank": {},
    "DDP": {"data": 2},
    "ZeRO-1": {"data": 2, "zero": 1},
    "FSDP": {"data": 2, "zero": 3},
    "TP": {"tensor": 2},
    "PP": {"pipeline": 2},
}
LAYOUT_WEIGHTS = (3, 3, 1, 1, 1, 1)


def draw_model(rng: Random) -> tuple[dict[str, Any], list[int]]:
    """A `[model]` table, and the micro-batch sizes that suit it."""
    family = rng.choices(["gpt", "llama", "mlp", "resnet", "lstm"], [3, 3, 2, 2, 1])[0]
    if family == "mlp":
        hidden = [rng.choice([256, 512, 768, 1024])] * rng.choice([2, 3, 4])
        widths = [rng.choice([128, 784]), *hidden, 100]
        return {"family": family, "widths": widths}, [64, 128, 256, 512]
    if family == "resnet":
        name, image = rng.choice(["resnet18", "resnet34"]), rng.choice([32, 64, 96])
        return {"name": name, "image": image, "thinning": rng.choice([2, 4])}, [4, 8, 16]
    hidden = rng.choice([128, 192, 256, 384])
    model = {
        "family": family,
        "layers": rng.choice([2, 4]),
        "hidden": hidden,
        "sequence_length": rng.choice([32, 64, 128]),
        "vocabulary": rng.choice([512, 1024, 2048]),
    }
    if family != "lstm":
        model["heads"] = 4
    if family == "llama":
        model |= {"kv_heads": rng.choice([2, 4]), "feed_forward": 3 * hidden}
    return model, [2, 4, 8, 16]


def draw(seed: int, device: str) -> list[tuple[str, Plan]]:
    """Names and plans; those that cannot run or are out of range are drawn again."""
    rng, plans = Random(seed), []
    while len(plans) < PLANS:
        model, sizes = draw_model(rng)
        layout = rng.choices(list(LAYOUTS), LAYOUT_WEIGHTS)[0]
        mesh, micro = LAYOUTS[layout], rng.choice(sizes)
        count = rng.choice([2, 4] if layout == "PP" else [1, 2])
        ranks = 2 if mesh else 1
        cluster = {"device": device, "devices_per_node": ranks, "fabric": "loopback"}
        tables = {
            "model": model,
            "batch": {"micro": micro, "global": micro * count * mesh.get("data", 1)},
            "parallelism": mesh,
            "training": {
                "precision": "fp32",
                "optimizer": rng.choice(["adam", "momentum", "sgd"]),
                "framework": "torch",
            },
            "synchronization": {"bucket": rng.choice(["1 MB", "25 MB"])},
            "cluster": cluster,
        }
        try:
            plan = Plan.from_mapping(tables)
            refuse(as_run(plan))
        except PlanError:
            continue
        built = plan.build_model()
        flop = (built.forward_flop() + built.backward_flop()) * plan.batch.global_
        if FLOP_PER_RANK[0] <= flop / ranks <= FLOP_PER_RANK[1]:
            family = model.get("name") or model["family"]
            plans.append((f"{len(plans):02} {family}, {layout}", plan))
    return plans


def main() -> None:
    """Calibrate, validate the plans that are not done, and print the score."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("folder", type=Path)
    parser.add_argument("--seed", type=int, default=0)
    arguments = parser.parse_args()
    arguments.folder.mkdir(parents=True, exist_ok=True)
    profile = arguments.folder.absolute() / "machine.toml"
    if not profile.exists():
        calibrate(profile)
    results = arguments.folder / f"seed-{arguments.seed}.jsonl"
    lines = results.read_text().splitlines() if results.exists() else []
    rows = {row["plan"]: row for row in map(json.loads, lines)}
    for name, plan in draw(arguments.seed, str(profile)):
        if name not in rows:
            comparison = compare(name, plan, OPTIONS)
            step = comparison.rows[0]
            rows[name] = {
                "plan": name,
                "predicted_s": round(step.predicted, 5),
                "measured_s": round(step.measured, 5),
                "error": round(step.error, 4),
                "ledger_equal": comparison.is_ledger_equal,
                "load": round(os.getloadavg()[0], 2),
            }
            with results.open("a") as file:
                file.write(json.dumps(rows[name]) + "\n")
        row = rows[name]
        times = f"{1e3 * row['predicted_s']:8.1f} ms {1e3 * row['measured_s']:8.1f} ms"
        print(f"{name:<24}{times} {row['error']:+8.1%}", flush=True)
    errors = [row["error"] for row in rows.values()]
    print(
        f"median absolute error {statistics.median(map(abs, errors)):.1%},"
        f" worst {max(errors, key=abs):+.1%}, bias {statistics.median(errors):+.1%}"
    )


if __name__ == "__main__":
    main()
