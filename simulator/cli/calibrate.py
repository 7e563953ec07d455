"""`simulate calibrate`: fit a calibration profile to benchmarks, NCCL logs or measured runs."""

# ruff: noqa: PLC0415 - lazy imports keep start-up fast

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from typing import Any

import click

from rehearsal.simulator.cli.command_io import (
    load_training_plan,
    print_report,
    print_result,
    print_stderr,
)
from rehearsal.simulator.cli.options import (
    OUTPUT_FILE,
    check_output_paths,
    debug_option,
    json_option,
)


@click.command()
@click.option(
    "--device",
    type=click.Choice(["cpu", "cuda"]),
    default="cpu",
    show_default=True,
    help="Device to benchmark: one CPU thread, or a GPU and NCCL between all GPUs.",
)
@click.option(
    "--links",
    is_flag=True,
    help="Benchmark only the links. Under torchrun or srun on two nodes, this measures the rate"
    " and the latency of the network.",
)
@click.option(
    "--from-run",
    "runs",
    type=(str, str),
    multiple=True,
    metavar="PLAN MEASUREMENT",
    help="Fit the software and site parameters to a run that you measured. MEASUREMENT"
    " is a step time ('4.1 s'; with peak memory, '4.1 s, 62 GiB'), a log of"
    " Megatron-LM, NeMo, torchtitan, DeepSpeed, Lightning, verl or the Hugging Face Trainer,"
    " LLaMA-Factory's trainer_log.jsonl, a profiler trace, a folder"
    " with the traces of all ranks, or the JSON of `simulate run`, of `simulate validate`"
    " with all its points, or of `simulate export PLAN --one-rank`. Repeatable.",
)
@click.option(
    "--trust-runs",
    is_flag=True,
    help="With --from-run: rule out faults of these runs, such as a stalled data loader,"
    " so that other jobs get all that they show.",
)
@click.option(
    "--steps",
    type=click.IntRange(min=1),
    help="With --from-run: number of training steps in each trace, if it has no step markers.",
)
@click.option(
    "--target",
    metavar="PLAN",
    help="With --from-run: the job that you want to predict, for which the most useful"
    " next run is suggested.",
)
@click.option(
    "--refit",
    type=click.Path(path_type=Path),
    metavar="PROFILE",
    help="Fit a profile again to the runs that it holds, and store that fit.",
)
@click.option(
    "--from-nccl-tests",
    "logs",
    type=click.Path(path_type=Path),
    multiple=True,
    metavar="FILE",
    help="Fit link bandwidth and latency to an nccl-tests log instead of benchmarking"
    " this machine. Repeatable.",
)
@click.option(
    "--set",
    "changes",
    metavar="KEY=VALUE",
    multiple=True,
    help="Describe the links of this cluster, or of the one that produced the log, e.g."
    " cluster.network.link=infiniband-hdr. With --from-run: override a key of every measured plan.",
)
@click.option(
    "--out",
    type=OUTPUT_FILE,
    show_default="the profile that is extended or refitted; else machine.toml, site.toml with"
    " --from-run, or links.toml with --links or --from-nccl-tests; a new name if that file has"
    " other measurements",
    help="Output file. Use a machine profile in a plan as cluster.device, and the"
    " others as cluster.profile.",
)
@click.option(
    "--format",
    "--dtype",
    "formats",
    multiple=True,
    show_default="fp32 on a CPU, all that a GPU supports",
    type=click.Choice(["fp32", "tf32", "fp16", "bf16"]),
    help="Data type to benchmark. Repeatable; types are benchmarked in the order given.",
)
@click.option(
    "--processes",
    type=click.IntRange(min=1),
    default=1,
    show_default=True,
    help="Number of processes that benchmark concurrently, to include contention"
    " between ranks that share a CPU.",
)
@click.option("--quick", is_flag=True, help="Benchmark fewer problem sizes (takes about a minute).")
@click.option(
    "--budget",
    type=click.FloatRange(min=0),
    metavar="SECONDS",
    show_default="20 for the network, 20 for the links within a node, no limit for kernels",
    help="Time limit of the benchmarks. Message sizes and repeats are fitted to it, and no"
    " kernel starts after it.",
)
@click.option(
    "--explain",
    is_flag=True,
    help="With --from-run or --refit: add the components of each run, the fitted parameters, and"
    " how to check each cause.",
)
@debug_option
@json_option
def calibrate(  # noqa: PLR0913, PLR0917 - one parameter per option
    out: Path | None,
    runs: Sequence[tuple[str, str]],
    target: str | None,
    refit: Path | None,
    logs: Sequence[Path],
    changes: Sequence[str],
    trust_runs: bool,
    steps: int | None,
    explain: bool,
    as_json: bool,
    **options: Any,
) -> None:
    """Write a profile from benchmarks of this machine, or from your runs and logs.

    Progress is printed to stderr. Ctrl-C stops early and saves the completed
    measurements. Under torchrun or srun, links between nodes are measured too.
    """
    if runs and logs:
        raise click.UsageError(
            "use --from-run and --from-nccl-tests one after the other, in either order;"
            " give the second command --set cluster.profile=FILE of the first"
        )
    if options["links"] and (runs or logs or refit):
        raise click.UsageError("--links excludes --from-run, --from-nccl-tests and --refit")
    if refit and (runs or logs or changes):
        raise click.UsageError("--refit takes only --out, --explain and --json")
    if not runs:
        for flag, value in (("--target", target), ("--trust-runs", trust_runs), ("--steps", steps)):
            if value:
                raise click.UsageError(f"{flag} requires --from-run")
        for flag, value in (("--json", as_json), ("--explain", explain)):
            if value and not refit:
                raise click.UsageError(f"{flag} requires --from-run")

    # Imported by name, because `calibration` is a layer above `simulator`.
    commands = import_module("rehearsal.calibration.profile_commands")
    if runs or refit:
        from rehearsal.simulator.planning.text.overwrite_protection import list_measurement_files
        from rehearsal.simulator.process.progress import Heartbeat

        measured_runs = [
            (load_training_plan(plan, changes, "calibrate"), measurement)
            for plan, measurement in runs
        ]
        target_plan = load_training_plan(target, (), "calibrate") if target else None
        plans = [*(plan for plan, _ in measured_runs), *filter(None, [target_plan])]
        profiles = [refit, *(plan.cluster.profile for plan in plans)]
        run_files = [file for run in runs for name in run for file in list_measurement_files(name)]
        check_output_paths([*run_files, target, refit], out, updated=profiles)
        with Heartbeat("calibrating"):
            calibration = import_module(
                "rehearsal.calibration.from_training.entry_point"
            ).calibrate(
                measured_runs,
                overrides=changes or None,  # they also replace those of a validation
                target=target_plan,
                trust_runs=trust_runs,
                num_steps=steps,
                refit=refit,
            )
        # The report's commands name the file, so it is written first.
        with _report_write_error(out):
            path = calibration.save(out)
        print_report(calibration, as_json=as_json, explain=explain)
    elif logs:
        with _report_write_error(out):
            path, calibration = commands.save_links(logs, out, changes)
        if calibration:
            print_result(calibration.text())
    else:
        with _report_write_error(out):
            path = commands.calibrate_machine(out, overrides=changes, **options)
        if not import_module("rehearsal.calibration.backend.processes.launch").is_first_process():
            return
    print_stderr(f"wrote {path}")


@contextmanager
def _report_write_error(out: Path | None) -> Iterator[None]:
    """Turn an `OSError` into a usage error."""
    try:
        yield
    except OSError as error:
        reason = error.strerror or error
        raise click.UsageError(f"cannot write {out or 'the profile'}: {reason}") from error
