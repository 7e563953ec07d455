"""`simulate calibrate`: a profile from benchmarks, nccl-tests logs or measured runs."""

# ruff: noqa: PLC0415 - bodies import what they need when they run

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import nullcontext
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import click

from rehearsal.simulator.cli.options import FILE, Aliased, check_outputs, debug_option
from rehearsal.simulator.cli.plans_and_results import announced, load_training, print_result, say
from rehearsal.simulator.errors import MissingOptional

_FROM_RUN = "rehearsal.calibration.from_run.calibrating"
_KERNELS, _RUNS, _LINKS = b"[kernels.", b"[[calibration.runs]]", b"[links."


@click.command()
@click.option(
    "--device",
    type=click.Choice(["cpu", "cuda"]),
    default="cpu",
    show_default=True,
    help="Device to benchmark: one CPU thread, or a GPU and NCCL between all GPUs.",
)
@click.option(
    "--from-run",
    "runs",
    type=(str, str),
    multiple=True,
    metavar="PLAN MEASUREMENT",
    help="Fit the software and site parameters to a run that you measured. MEASUREMENT"
    " is a step time ('4.1 s'; with peak memory, '4.1 s, 62 GiB'), a log of"
    " Megatron-LM, torchtitan or the Hugging Face Trainer, a profiler trace, or the"
    " JSON of `simulate run`. Repeatable.",
)
@click.option(
    "--target",
    metavar="PLAN",
    show_default="the largest run on 32 times the nodes",
    help="With --from-run: the job that you want to predict, for which the most useful"
    " next run is suggested.",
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
    " cluster.network.link=infiniband-hdr. With --from-run: override a key of every"
    " measured plan.",
)
@click.option(
    "--out",
    type=FILE,
    show_default="machine.toml; site.toml with --from-run; links.toml with --from-nccl-tests",
    help="Output file. Use a machine profile in a plan as cluster.device, and the"
    " others as cluster.profile.",
)
@click.option(
    "--format",
    "--dtype",
    "formats",
    cls=Aliased,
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
    help="Start no new kernel benchmark after this time, and write the results so far.",
)
@debug_option
def calibrate(  # noqa: PLR0913, PLR0917 - one parameter an option
    out: Path | None,
    runs: Sequence[tuple[str, str]],
    target: str | None,
    logs: Sequence[Path],
    changes: Sequence[str],
    quick: bool,
    budget: float | None,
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
    if target and not runs:
        raise click.UsageError("--target requires --from-run")
    if runs:
        _from_runs(runs, target, changes, out or Path("site.toml"))
        return
    if logs:
        _from_nccl_tests(logs, changes, out or Path("links.toml"))
        return
    out = out or Path("machine.toml")
    if find_spec("torch") is None:
        raise MissingOptional("torch", "pip install torch")
    # By name: imports run one way, and calibration is the last.
    measure = import_module("rehearsal.calibration.machine.calibrate").calibrate
    limit = math.inf if budget is None else budget
    short = "quick" if options["device"] == "cpu" else "quick-gpu"
    launch = import_module("rehearsal.calibration.torch_engine.processes.launch")
    with announced(out) if launch.is_first_process() else nullcontext():
        grid = short if quick else None
        measure(out, grid=grid, budget=limit, changes=changes, **options)


def _from_runs(
    runs: Sequence[tuple[str, str]], target: str | None, changes: Sequence[str], out: Path
) -> None:
    from rehearsal.simulator.process.progress import Heartbeat

    check_outputs([name for run in runs for name in run] + [target or ""], out)
    pairs = [(load_training(plan, changes, "calibrate"), given) for plan, given in runs]
    wanted = load_training(target, (), "calibrate") if target else None
    with Heartbeat("calibrating"):
        found = import_module(_FROM_RUN).calibrate(pairs, target=wanted)
    _save(found, out, pairs[0][0].cluster.profile)


def _from_nccl_tests(logs: Sequence[Path], changes: Sequence[str], out: Path) -> None:
    from rehearsal.simulator.planning.text.overrides import parse_override

    check_outputs(logs, out)
    given = {each.key: each.value for each in map(parse_override, changes)}
    base = Path(str(given.get("cluster.profile")))
    if _has(base, _RUNS):
        found = import_module(_FROM_RUN).refit_with_links(base, logs, changes)
        _save(found, out, str(base))
        return
    with announced(out):
        _keep_measurements(out, _KERNELS, _RUNS)
        command = import_module("rehearsal.calibration.nccl_tests.links").command
        command(logs, out, changes)


def _save(calibration: Any, out: Path, base: str | None) -> None:
    """Print a calibration and write its profile, which includes the file `base`."""
    print_result(calibration.text())
    with announced(out):
        if out.resolve() != Path(base or "").resolve():
            _keep_measurements(out, _KERNELS, _RUNS, _LINKS)
        calibration.save(out)


def _keep_measurements(out: Path, *tables: bytes) -> None:
    """Back up a profile with measurements that its replacement will lack."""
    from rehearsal.simulator.process.writing import back_up

    if _has(out, *tables):
        back_up(out, say)


def _has(profile: Path, *tables: bytes) -> bool:
    content = profile.read_bytes() if profile.is_file() else b""
    return any(table in content for table in tables)
