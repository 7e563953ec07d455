"""`simulate run` and `simulate validate`: execute plans on torch.distributed."""

# ruff: noqa: PLC0415 - lazy imports keep start-up fast

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any, TypeVar

import click

from rehearsal.simulator.cli.command_io import (
    check_plot_path,
    load_plan,
    load_training_plan,
    output_file,
    print_report,
    save_result,
)
from rehearsal.simulator.cli.options import (
    OUTPUT_FILE,
    check_output_paths,
    debug_option,
    json_option,
    set_option,
)
from rehearsal.simulator.cli.sweep_arguments import parse_over_options
from rehearsal.simulator.errors import ExpectationFailed, RehearsalError

if TYPE_CHECKING:
    from rehearsal.simulator.planning.plan_file import PlanFile

_BACKEND_PACKAGE = "rehearsal.calibration.backend"
_DEFAULT_OUT = "validation.json"
_EMULATED_FLAGS = "--shrink --network emulated"
_UNEQUAL_LEDGER = "the communication that ran differs from the prediction"
_UNEQUAL_LOSSES = "the losses differ from those of a single process"
_Function = TypeVar("_Function", bound=Callable[..., Any])


def _add_execution_options(function: _Function) -> _Function:
    """Add the options of every command that runs a plan."""
    for option in (
        debug_option,
        set_option,
        json_option,
        click.option(
            "--timeout",
            type=click.FloatRange(min=1),
            show_default="ten predicted steps or periods, plus 60 on CPUs or 300 on GPUs",
            help="Timeout in seconds for a rank that waits on another rank.",
        ),
        click.option(
            "--data",
            type=click.Path(path_type=Path),
            help="Training data: a token file (.npy or raw binary), or a directory"
            " with one subdirectory of images or .npy arrays per class. Default: synthetic data.",
        ),
        click.option(
            "--module",
            metavar="FILE.py:FUNCTION",
            help="Train this module under DDP or FSDP. The plan's model.file must be its capture.",
        ),
        click.option("--seed", type=int, default=0, show_default=True, help="Random seed."),
        click.option(
            "--backend",
            type=click.Choice(["nccl", "gloo"]),
            show_default="nccl with --device cuda, else gloo",
            help="torch.distributed backend.",
        ),
        click.option(
            "--device",
            type=click.Choice(["cpu", "cuda"]),
            default="cpu",
            show_default=True,
            help="Device that the ranks compute on.",
        ),
        click.option(
            "--compute",
            type=click.Choice(["real", "timed"]),
            default="real",
            show_default=True,
            help="`real` runs the kernels; `timed` sleeps for their predicted duration.",
        ),
        click.option(
            "--network",
            type=click.Choice(["host", "emulated"]),
            default="host",
            show_default=True,
            help="`host` uses this machine's network; `emulated` emulates the plan's topology.",
        ),
        click.option(
            "--steps",
            type=click.IntRange(min=1),
            default=5,
            show_default=True,
            help="Number of optimizer steps to time.",
        ),
    ):
        function = option(function)
    return function


@click.command()
@click.argument("plan", metavar="PLAN.toml")
@_add_execution_options
@click.option(
    "--checkpoint",
    type=OUTPUT_FILE,
    help="Save a checkpoint to FILE (local SGD, DiLoCo and other schemes that exchange"
    " parameters).",
)
@click.option(
    "--resume", type=click.Path(path_type=Path), help="Resume from a file saved with --checkpoint."
)
def run(plan: str, changes: Sequence[str], as_json: bool, **options: Any) -> None:
    """Run a plan on this machine and measure it.

    Training and collective plans run on torch.distributed; similarity search plans run
    on Faiss.
    """
    check_output_paths([plan], options["checkpoint"])
    loaded_plan = load_plan(plan, changes)  # before the slow import, to report errors at once
    result = _import_backend("entry_points").run(loaded_plan, **options)
    if _is_first_process():
        print_report(result, as_json=as_json)


@click.command()
@click.argument("plans", metavar="PLAN.toml...", nargs=-1, required=True)
@_add_execution_options
@click.option(
    "--trace",
    type=OUTPUT_FILE,
    help="Save the predicted and measured timelines as a Chrome trace (opens in Perfetto).",
)
@click.option(
    "--plot-timeline",
    type=OUTPUT_FILE,
    help="Save a plot of the predicted workers and their messages above the measured ones.",
)
@click.option(
    "--dry-run",
    is_flag=True,
    help="Execute one step at full size on fake tensors, without GPUs, and compare"
    " collectives and memory instead of times.",
)
@click.option(
    "--library",
    is_flag=True,
    help="Run one rank of the exported job in the plan's own library, without a GPU, and compare"
    " memory and collectives. On the mock GPU it shows whether the job is OOM; without that,"
    " it runs on fake tensors.",
)
@click.option(
    "--shrink",
    is_flag=True,
    help="First reduce each plan to this machine, keeping each kind of parallelism and"
    " the scheme. Runs on any GPU that it finds, unless --device is given. With"
    " --network emulated, keeps the network and the ratio of communication to compute instead.",
)
@click.option(
    "--over",
    metavar="KEY=V1,V2,...",
    multiple=True,
    help="Run every point of this sweep, as `scale` takes it. Under a launcher, each point runs on"
    " the first GPUs of the job.",
)
@click.option("--csv", type=OUTPUT_FILE, help="With --over: save the table.")
@click.option("--plot", type=OUTPUT_FILE, help="With --over: save a plot.")
@click.option(
    "--out",
    type=OUTPUT_FILE,
    show_default=f"{_DEFAULT_OUT} with --over or --device cuda",
    help="Save each run as JSON once it is timed, for `calibrate --from-run`. Runs with --shrink,"
    " --dry-run or --library cannot calibrate, and have no such file.",
)
@click.option(
    "--profile",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    show_default="machine.toml",
    help="With --shrink: this machine's profile from `simulate calibrate`. Without one,"
    " times are not compared.",
)
def validate(  # noqa: PLR0913, PLR0917 - one parameter per option
    plans: Sequence[str],
    changes: Sequence[str],
    as_json: bool,
    trace: Path | None,
    plot_timeline: Path | None,
    dry_run: bool,
    library: bool,
    shrink: bool,
    over: Sequence[str],
    csv: Path | None,
    plot: Path | None,
    out: Path | None,
    profile: Path | None,
    **options: Any,
) -> None:
    """Run plans on this machine or under a launcher, and compare them with their predictions.

    Times are compared only if the run had the plan's device and number of nodes.

    Exits with code 4 if the communication that ran differs from the prediction, if the
    losses of an exact scheme differ from those of a single process, if a job that "fits" is
    OOM on the mock GPU, or if two points that were predicted 20 % apart run in the other
    order.
    """
    if trace and len(plans) > 1:
        raise click.UsageError("--trace requires exactly one plan")
    if profile and not shrink:
        raise click.UsageError("--profile requires --shrink; else set cluster.device")
    if over or (shrink and options["network"] == "emulated"):
        options |= _select_sweep_mode(options, out, shrink=shrink)
        outputs = csv, plot, plot_timeline
        _validate_sweep(plans, changes, over, outputs, options | {"as_json": as_json})
        return
    if csv or plot:
        raise click.UsageError(f"--csv and --plot require --over, or {_EMULATED_FLAGS}")
    is_fake = dry_run or library
    if library:
        _reject_with("--library", ["dry_run", "trace", "plot_timeline", "shrink", "out", *options])
    elif dry_run:
        _reject_with("--dry-run", ["trace", "plot_timeline", "shrink", "out", *options])
    elif shrink:
        _reject_with("--shrink", ["out"])
    check_output_paths(plans, trace, plot_timeline, out)
    loaded_plans = [load_plan(path, changes) for path in plans]
    is_training = all(map(_is_training, loaded_plans))
    if not is_training and (is_fake or trace or out):
        message = "--library, --dry-run, --out and --trace apply only to training plans"
        raise click.UsageError(message)
    if is_training and options["device"] == "cuda" and not shrink:
        out = out or Path(_DEFAULT_OUT)
    entry_points = _import_backend("entry_points")
    if plot_timeline:
        entry_points.check_timeline_plot(loaded_plans, plot_timeline)
    if not _is_explicit_option("device"):
        options["device"] = None  # so that --shrink takes any GPUs
    options["keep_timeline"] = bool(trace or plot_timeline)
    modes = {"dry_run": dry_run, "library": library, "shrink": shrink, "profile": profile}
    result = entry_points.validate(plans, overrides=changes, out=out, **modes, **options)
    if not _is_first_process():
        return
    print_report(result, as_json=as_json)
    report = result.details
    if trace:
        with output_file(trace) as file:
            entry_points.save_overlay(report, file)
    if plot_timeline:
        with output_file(plot_timeline) as file:
            entry_points.save_timeline_plot(report, file)
    _check_report(report, library=library, shrink=shrink, is_fake=is_fake)


def _check_report(report: Any, *, library: bool, shrink: bool, is_fake: bool) -> None:
    """Raise `ExpectationFailed` if a validation has found a difference that is not one of time."""
    if library and any(run.mock and run.mock.is_unexpected_oom for run in report.runs):
        raise ExpectationFailed("a job that was predicted to fit is OOM")
    if not report.is_comm_as_predicted:
        raise ExpectationFailed(_UNEQUAL_LEDGER)
    if shrink and not report.is_finite:
        raise ExpectationFailed("a loss of the shrunk plan is not finite")
    if not is_fake and report.are_losses_equal is False:
        raise ExpectationFailed(_UNEQUAL_LOSSES)


def _select_sweep_mode(
    options: dict[str, Any], out: Path | None, *, shrink: bool
) -> dict[str, Any]:
    """Reject the options that a real or a reduced sweep lacks, and return its own."""
    if not shrink:
        _reject_with("--over", ["dry_run", "library", "trace"])
        return {"out": out or Path(_DEFAULT_OUT)}
    if options["network"] != "emulated":
        raise click.UsageError("--over with --shrink requires --network emulated")
    _reject_with(_EMULATED_FLAGS, _list_unused_in_emulation(options["compute"]))
    return {"shrink": True}


def _validate_sweep(
    plans: Sequence[str],
    changes: Sequence[str],
    over: Sequence[str],
    outputs: tuple[Path | None, Path | None, Path | None],
    options: dict[str, Any],
) -> None:
    """Run the points, real or reduced; print and save those that finish, even after Ctrl-C."""
    from rehearsal.simulator.planning.text.swept_values import load_swept_plan
    from rehearsal.simulator.process.atomic_write import AutosavedFile

    csv, plot, plot_timeline = outputs
    as_json = options.pop("as_json")
    swept = dict(text.partition("=")[::2] for text in over)
    loaded_plans = []
    for path in plans:
        load = partial(load_training_plan, path, command="validate --over")
        loaded_plans.append(load_swept_plan(load, changes, swept))
    sweep_values = parse_over_options(over, allow_joined_keys=True) or None
    check_plot_path(plot)
    check_output_paths(plans, *outputs, options.get("out"))
    entry_points = _import_backend("entry_points")
    if plot_timeline:
        entry_points.check_timeline_plot(loaded_plans, plot_timeline)
    is_first = _is_first_process()
    csv_file = AutosavedFile(csv if is_first else None)
    result = entry_points.validate(
        plans, overrides=changes, over=sweep_values, keep_timeline=bool(plot_timeline),
        keep=lambda finished: csv_file.autosave(finished.to_csv), **options,
    )  # fmt: skip
    if not is_first:
        return  # at an error, a launcher would stop rank 0 before it has saved the results
    print_report(result, as_json=as_json)
    comparison = result.details
    save_result(result, csv_file if csv else None, plot, is_complete=not comparison.is_interrupted)
    if plot_timeline and comparison.comparisons:
        with output_file(plot_timeline, is_complete=not comparison.is_interrupted) as file:
            entry_points.save_timeline_plot(comparison, file)
    if comparison.lost_rank:
        raise RehearsalError(f"the job has ended early: {comparison.lost_rank}")
    if comparison.is_interrupted:
        raise KeyboardInterrupt
    if not comparison.is_comm_as_predicted:
        raise ExpectationFailed(_UNEQUAL_LEDGER)
    if comparison.are_losses_equal is False:
        raise ExpectationFailed(_UNEQUAL_LOSSES)
    if comparison.reversed_pairs:
        raise ExpectationFailed("two points predicted at least 20 % apart ran in the other order")
    if comparison.has_failed_executions:
        raise RehearsalError("a run failed")


def _import_backend(module: str) -> ModuleType:
    """Import a module of the backend by name, as `calibration` is a layer above `simulator`."""
    return import_module(f"{_BACKEND_PACKAGE}.{module}")


def _is_explicit_option(name: str) -> bool:
    """Whether an option was given on the command line."""
    parameter_source = click.get_current_context().get_parameter_source(name)
    return parameter_source is click.core.ParameterSource.COMMANDLINE


def _is_first_process() -> bool:
    """Whether this process prints the results; under a launcher, only rank 0 does."""
    return bool(_import_backend("processes.launch").is_first_process())


def _list_unused_in_emulation(compute: str) -> list[str]:
    """Return the options of `validate` that do not apply to a comparison on an emulated network."""
    unused = ["dry_run", "library", "trace", "plot_timeline", "profile", "out"]
    unused += ["device", "backend", "module", "data"]
    if compute == "real":
        unused.append("compute")
    return unused


def _reject_with(flag: str, names: Sequence[str]) -> None:
    """Raise a usage error if any of the named options is combined with `flag`."""
    for option in click.get_current_context().command.params:
        if option.name in names and _is_explicit_option(option.name):
            raise click.UsageError(f"{option.opts[0]} has no effect with {flag}")


def _is_training(plan: PlanFile) -> bool:
    from rehearsal.simulator.planning.plan import Plan

    return isinstance(plan, Plan)
