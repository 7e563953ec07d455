"""Errors before and after a one-rank calibration, on 12 Transformers jobs against two real ranks.

    python -m benchmarks.executions.one_rank FOLDER [--profile machine.toml] [--seed 0]

Run it on Linux with two idle cores. The jobs depend only on the seed; `--list` prints them. FOLDER
keeps every finished job, so the same command resumes. Without `--profile`, the machine is
calibrated first, which gives the errors before.

Each job's exported program runs as the one-rank job, at full depth under the fake group, and on two
Gloo ranks; three jobs also on a 1 Gbit/s emulated link. All take their steps in turn, so the errors
exclude the machine's drift. Real ranks do not show their compute apart, so it has two references:
the full-depth fake rank, and the CPU time of the real ranks' main thread.
"""

import argparse
import gc
import json
import multiprocessing
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from importlib import import_module
from multiprocessing.connection import Connection
from pathlib import Path
from random import Random
from typing import Any

from benchmarks import build_parser

os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1", CUDA_VISIBLE_DEVICES="")

import tomlkit
import torch.distributed as dist

import rehearsal
from rehearsal import Plan
from rehearsal.calibration.backend.emulated_network.setns import die_with_parent, enter_namespaces
from rehearsal.calibration.backend.processes.rank_placement import (
    RankSlot,
    emulated_slots,
    local_slots,
)
from rehearsal.calibration.backend.timed.runner import (
    create_network,
)
from rehearsal.calibration.one_rank.rank import run_probed, run_rank
from rehearsal.calibration.one_rank.result_file import OneRankResult, format_result
from rehearsal.calibration.one_rank.turns import Loop, measure_in_turns
from rehearsal.calibration.trimmed_mean import trimmed_mean
from rehearsal.simulator.interop.exporting.one_rank import build_one_rank_job
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.step.free_communication import predict_isolated_step
from rehearsal.simulator.profiles.profile_file import PROFILES_DIR

LAYOUTS = ("DDP", "FSDP", "TP", "DDP", "FSDP", "DDP") * 2
NUM_SLOW_LINK_JOBS = 3  # the first, one of each layout
MODEL_TYPES = {
    "llama3-8b": "llama",
    "qwen3-8b": "qwen3",
    "qwen2.5-7b": "qwen2",
    "gemma2-9b": "gemma2",
    "gpt2": "gpt2",
    "qwen3-30b-a3b": "qwen3_moe",
}
FLOP_PER_RANK = (5e9, 10e9)  # steps of about 0.2 s
SLOW_LINK = "ethernet-1"
SLOW_CLUSTER = {
    "cluster.nodes": 2,
    "cluster.gpus_per_node": 1,
    "cluster.fabric": None,
    "cluster.network.link": SLOW_LINK,
    "cluster.network.multipath": "one",
}
TOY_SIZES = {"hidden": 32, "head_dim": 8, "feed_forward": 64, "layers": 6, "sequence_length": 16}
TARGETS = {  # the bounds on the median and on the worst absolute error
    "compute": (0.03, 0.08),
    "compute of real ranks": (None, None),
    "peak tensors": (None, 0.05),
    "DDP step": (None, 0.07),
    "FSDP step": (None, 0.1),
    "TP step": (None, 0.1),
    "step on the slow link": (None, 0.1),
}


def draw_job(rng: Random, layout: str) -> dict[str, Any]:
    """Draw a plan's sections, except for its device."""
    name = rng.choice([*MODEL_TYPES][: 4 if layout == "TP" else None])
    hidden = rng.choice([128, 192, 256])
    model = {
        "name": name,
        "layers": rng.choice([8, 10, 12]),
        "hidden": hidden,
        "heads": 4,
        "feed_forward": rng.choice([2, 3, 4]) * hidden,
        "sequence_length": rng.choice([64, 128, 256]),
        "vocabulary": rng.choice([1024, 2048, 4096]),
    }
    if name != "gpt2":
        model |= {"kv_heads": rng.choice([2, 4]), "head_dim": hidden // 4}
    if MODEL_TYPES[name] == "qwen3_moe":
        model |= {"experts": 4, "top_k": 2, "expert_feed_forward": hidden}
    elif layout != "TP" and rng.random() < 0.25:
        model["lora_rank"] = 8
    parallelism = {"DDP": {"zero": 0}, "FSDP": {"zero": 3}, "TP": {"tensor": 2}}[layout]
    micro = rng.choice([1, 2, 4])
    num_microbatches = rng.choice([1, 1, 2])
    dp_size = 1 if layout == "TP" else 2
    return {
        "model": model,
        "batch": {"micro": micro, "global": micro * num_microbatches * dp_size},
        "parallelism": parallelism | {"recompute": rng.choice(["none", "none", "full"])},
        "training": {"library": "hf-ddp" if layout == "DDP" else "hf-fsdp", "precision": "fp32"},
        "cluster": {"gpus_per_node": 2, "fabric": "loopback"},
    }


def draw_jobs(seed: int) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the layout and the sections of each job, skipping those of another size."""
    rng = Random(seed)
    for layout in LAYOUTS:
        while True:
            sections = draw_job(rng, layout)
            model = Plan.from_mapping(sections, {"cluster.device": "epyc-7742"}).build_model()
            flop = (model.forward_flop() + model.backward_flop()) * sections["batch"]["global"]
            if FLOP_PER_RANK[0] <= flop / 2 <= FLOP_PER_RANK[1]:
                yield layout, sections
                break


def write_profile(folder: Path, given: Path | None) -> Path:
    """Return this machine's profile, with the constants of Gloo on an emulated link."""
    path = folder / "machine.toml"
    if not path.exists():
        source = given or folder / "calibrated.toml"
        if not given:
            command = [sys.executable, "-m", "rehearsal", "calibrate", "--out", str(source)]
            subprocess.run(command, check=True)
        links = tomlkit.parse((PROFILES_DIR / "gloo-emulated.toml").read_text()).unwrap()["links"]
        document = tomlkit.parse(source.read_text())
        document.setdefault("links", {})[SLOW_LINK] = links[SLOW_LINK]
        path.write_text(tomlkit.dumps(document))
    return path


def fork(stack: ExitStack, log: Path, run: Callable[[Connection], None]) -> Connection:
    """Start a rank with this process's imports, which would take longer than its steps."""
    ours, theirs = multiprocessing.Pipe()

    def main(parent: int) -> None:
        die_with_parent(parent)
        with log.open("a") as file:
            os.dup2(file.fileno(), 1)
            os.dup2(file.fileno(), 2)
        run(theirs)

    process = multiprocessing.get_context("fork").Process(target=main, args=(os.getpid(),))
    process.start()
    theirs.close()
    stack.callback(process.join)
    stack.callback(process.kill)
    return ours


def run_real_rank(
    program: Path, store: Path, rank: int, slot: RankSlot, connection: Connection
) -> None:
    """Join a Gloo group of two, and run the program under the probe."""
    if slot.namespaces:
        enter_namespaces(slot.namespaces)
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE="2", LOCAL_WORLD_SIZE="2")
    os.environ["GLOO_SOCKET_IFNAME"] = slot.interface
    dist.init_process_group("gloo", init_method=store.as_uri(), rank=rank, world_size=2)
    run_probed([str(program)], connection, "cpu")


def measure(
    plan: Plan, slow_plan: Plan | None, folder: Path, options: argparse.Namespace
) -> list[Loop]:
    """Write `one-rank.json`, and return the full-depth fake rank and the real ranks."""
    job = build_one_rank_job(plan)
    log = folder / "ranks.log"
    full = folder / "full.py"
    full_text = rehearsal.export_plan(plan, "transformers")
    for name, text in {**job.programs, full.name: full_text}.items():
        (folder / name).write_text(text)
    runs = [run for group in job.description["groups"] for run in group]
    loops = []
    with ExitStack() as stack:
        worlds = [local_slots(2)]
        if slow_plan:
            network = create_network(resolve_plan(slow_plan))
            worlds.append(emulated_slots(stack.enter_context(network), [0, 1]))
        for run in (*runs, {"program": full.name, "layers": plan.model.layers}):
            start = partial(run_rank, job.description | run, [str(folder / run["program"])])
            loops.append(Loop(run["layers"], is_gpu=False))
            loops[-1].connections = [fork(stack, log, start)]
        for index, slots in enumerate(worlds):
            (store := folder / f"store-{index}").unlink(missing_ok=True)
            starts = (partial(run_real_rank, full, store, *rank) for rank in enumerate(slots))
            loops.append(Loop(plan.model.layers, is_gpu=False))
            loops[-1].connections = [fork(stack, log, start) for start in starts]
        for loop in loops:
            loop.wait_for_start()
        measure_in_turns(loops, options.steps)
    for loop in loops:
        if loop.depth.failures:
            raise SystemExit(f"{loop.depth.failures}; see {log}")
        if options.toy:
            loop.update(step_times_s=loop.thread_times)
    result = OneRankResult(
        settings=job.description["settings"],
        is_gpu=False,
        runs=[loop.depth for loop in loops[: len(runs)]],
        **loops[0].machine,
    )
    (folder / "one-rank.json").write_text(format_result(result))
    return loops[len(runs) :]


def predict(plan: Plan, slow_plan: Plan | None, layout: str) -> dict[str, float]:
    """Return the predicted quantities of a job."""
    resolved = resolve_plan(plan)
    result = rehearsal.simulate(plan)
    lone_step = predict_isolated_step(resolved, resolved.profile)
    quantities = {
        "compute": lone_step,
        "compute of real ranks": result.breakdown.compute_s + result.breakdown.host_s,
        "peak tensors": result.memory.allocated,
        f"{layout} step": result.step_time_s,
    }
    if slow_plan:
        quantities["step on the slow link"] = rehearsal.simulate(slow_plan).step_time_s
    return quantities


def run_job(
    plan: Plan, layout: str, folder: Path, options: argparse.Namespace, *, has_slow_link: bool
) -> Any:
    """Measure and calibrate one job; return each quantity as measured, before and after."""
    slow_plan = plan.replace(SLOW_CLUSTER) if has_slow_link else None
    fake, real, *slow = measure(plan, slow_plan, folder, options)
    truth = {
        "compute": trimmed_mean(fake.depth.step_times_s) - fake.depth.collective_copies_s,
        "compute of real ranks": trimmed_mean(real.thread_times),
        "peak tensors": max(real.depth.passes_peak_bytes, real.depth.optimizer_peak_bytes),
        f"{layout} step": trimmed_mean(real.depth.step_times_s),
    }
    if slow:
        truth["step on the slow link"] = trimmed_mean(slow[0].depth.step_times_s)
    calibration = rehearsal.calibrate([(plan, folder / "one-rank.json")])
    calibration.save(folder / "site.toml")
    calibrated = {"cluster.profile": str(folder / "site.toml")}
    before = predict(plan, slow_plan, layout)
    after = predict(plan.replace(calibrated), slow_plan and slow_plan.replace(calibrated), layout)
    return {
        "quantities": {name: (truth[name], before[name], after[name]) for name in truth},
        "notes": calibration.notes,
        "load": round(os.getloadavg()[0], 2),
    }


def print_job(index: int, sections: dict[str, Any], result: dict[str, Any]) -> None:
    """Print a job's measurements and errors."""
    model = sections["model"]
    features = ""
    if "lora_rank" in model:
        features += ", LoRA"
    if sections["parallelism"]["recompute"] == "full":
        features += ", checkpointing"
    print(f"{index:2} {model['name']}, {model['layers']} layers{features} (load {result['load']})")
    for name, (truth, before, after) in result["quantities"].items():
        size = f"{truth / 1e6:8.1f} MB" if name == "peak tensors" else f"{1e3 * truth:8.1f} ms"
        print(f"     {name:<24}{size}{before / truth - 1:+9.1%} ->{after / truth - 1:+7.1%}")
    for note in result["notes"]:
        print(f"     {note}")
    sys.stdout.flush()


def print_summary(results: list[dict[str, Any]]) -> None:
    """Print the median and the worst absolute error of each quantity, and its target."""
    print(f"\n{'':<24}{'jobs':>4}{'before':>16}{'after':>16}   target")
    print(f"{'':<28}" + f"{'median':>8}{'worst':>8}" * 2)
    for name, bounds in TARGETS.items():
        rows = [job["quantities"][name] for job in results if name in job["quantities"]]
        if not rows:
            continue
        errors = [[abs(row[column] / row[0] - 1) for row in rows] for column in (1, 2)]
        figures = [summary(side) for side in errors for summary in (statistics.median, max)]
        verdicts = [
            f"{label} {bound:.0%}: {'met' if error <= bound else 'MISSED'}"
            for label, bound, error in zip(("median", "worst"), bounds, figures[2:], strict=True)
            if bound
        ]
        columns = "".join(f"{figure:8.1%}" for figure in figures)
        print(f"{name:<24}{len(rows):4}{columns}   {', '.join(verdicts)}".rstrip())


def main() -> None:
    """Run the unfinished jobs and print the errors of all."""
    parser = build_parser(__doc__)
    parser.add_argument("folder", type=Path, nargs="?", default=Path("one-rank"))
    parser.add_argument("--profile", type=Path, help="from a recent `simulate calibrate`")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--steps", type=int, default=20)
    parser.add_argument(
        "--budget", type=float, default=600, help="start no job after these seconds"
    )
    parser.add_argument("--jobs", type=int, nargs="+", help="run only the jobs of these numbers")
    parser.add_argument(
        "--toy", action="store_true", help="test this script: tiny jobs, in CPU time"
    )
    parser.add_argument("--list", action="store_true", help="print the jobs and exit")
    arguments = parser.parse_args()
    jobs = list(draw_jobs(arguments.seed))
    deadline = time.monotonic() + arguments.budget
    if arguments.list:
        print(*(json.dumps(sections) for _, sections in jobs), sep="\n")
        return
    root = arguments.folder.absolute()
    root.mkdir(parents=True, exist_ok=True)
    device = {"cluster.device": str(write_profile(root, arguments.profile))}
    modeling = (f"transformers.models.{name}.modeling_{name}" for name in MODEL_TYPES.values())
    for name in ("accelerate", "peft", "torch._dynamo", *modeling):
        import_module(name)
    gc.freeze()  # or every rank's collector would walk, and so copy, all of torch
    results = []
    for index in arguments.jobs or range(len(jobs)):
        layout, sections = jobs[index]
        if arguments.toy:
            sections["model"] |= {k: v for k, v in TOY_SIZES.items() if k in sections["model"]}
        suffix = "-toy" if arguments.toy else ""
        folder = root / f"seed-{arguments.seed}{suffix}" / f"{index:02}"
        folder.mkdir(parents=True, exist_ok=True)
        if not (path := folder / "result.json").exists():
            if time.monotonic() > deadline:
                print(f"{index:2} was not started within the budget; repeat the command")
                continue
            plan = Plan.from_mapping(sections, device)
            is_slow = index < NUM_SLOW_LINK_JOBS
            result = run_job(plan, layout, folder, arguments, has_slow_link=is_slow)
            path.write_text(json.dumps(result))
        results.append(json.loads(path.read_text()))
        print_job(index, sections, results[-1])
    print_summary(results)


if __name__ == "__main__":
    main()
