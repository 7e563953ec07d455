"""`calibrate_machine` and `calibrate_links`: write a profile from benchmarks or nccl-tests logs."""

# ruff: noqa: PLC0415 - only benchmarks need torch, and only stored runs need a refit

from __future__ import annotations

import math
import os
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any

from rehearsal.calibration.backend.private_api import name_untested_releases
from rehearsal.parsing.text_files import decode_text
from rehearsal.simulator.errors import MissingOptional, PlanError, PlanIssue
from rehearsal.simulator.planning.text.overrides import Overrides, to_assignments, to_overrides
from rehearsal.simulator.planning.text.overwrite_protection import check_output_paths, list_inputs
from rehearsal.simulator.process.atomic_write import back_up
from rehearsal.units import Seconds

if TYPE_CHECKING:
    from rehearsal.calibration.from_training.result import Calibration

_RUNS_HEADER = "[[calibration."


@name_untested_releases("torch")
def calibrate_machine(  # noqa: PLR0913 - public API
    out: str | os.PathLike[str] | None = None,
    *,
    overrides: Overrides | None = None,
    device: str = "cpu",
    formats: Sequence[str] = (),
    processes: int = 1,
    quick: bool = False,
    budget: Seconds | None = None,
    links: bool = False,
) -> Path:
    """Benchmark this machine and write its profile, as `simulate calibrate` does.

    Return the profile's path. If no kernel fits in the budget, that is `links.toml` next to `out`.

    Args:
        out: the profile to write. Default: `machine.toml`, for `cluster.device`; with `links`,
            `links.toml`, for `cluster.profile`.
        overrides: the links of this cluster, such as `{"link": "infiniband-hdr"}`.
        device: `cpu` for one CPU thread, or `cuda` for a GPU and NCCL between all GPUs.
        formats: data types to benchmark, in order. Default: fp32 on a CPU, else all.
        processes: number of processes that benchmark concurrently.
        quick: benchmark fewer problem sizes.
        budget: approximate time limit of the benchmarks [s].
        links: benchmark only the links; under torchrun or srun, also those between nodes.

    Raises:
        MissingOptional: torch is not installed.
        PlanError: the arguments contradict each other.
    """
    if links and (formats or processes != 1):
        issue = PlanIssue("links", "benchmarks no kernels, so it takes no format or processes")
        raise PlanError([issue], "the request")
    if budget is not None and (budget < 0 or math.isnan(budget)):
        raise PlanError([PlanIssue("budget", "must be at least 0 seconds")], "the request")
    if find_spec("torch") is None:
        raise MissingOptional("torch", "pip install torch")
    from rehearsal.calibration.machine.calibrate import calibrate
    from rehearsal.calibration.machine.link_calibration import calibrate_only_links

    changes = to_assignments(overrides)
    path = Path(out or ("links.toml" if links else "machine.toml"))
    _check_output(path, (), changes)
    if links:
        calibrate_only_links(path, device=device, budget=budget, is_quick=quick, changes=changes)
        return path
    quick_grid = "quick" if device == "cpu" else "quick-gpu"
    return calibrate(
        path,
        device=device,
        formats=tuple(formats),
        grid=quick_grid if quick else None,
        budget=math.inf if budget is None else budget,
        processes=processes,
        changes=changes,
    )


def calibrate_links(
    logs: str | os.PathLike[str] | Sequence[str | os.PathLike[str]],
    out: str | os.PathLike[str] = "links.toml",
    *,
    overrides: Overrides | None = None,
) -> Calibration | None:
    """Fit link bandwidth and latency to nccl-tests logs, and write the profile.

    If `cluster.profile` in `overrides` was fitted to runs, they are fitted again with the new
    links, and the result describes that fit.

    Args:
        logs: one log or several.
        out: the profile to write; use it as `cluster.profile`.
        overrides: the links of the cluster that produced the logs.

    Raises:
        PlanError: a log is unreadable, or contradicts the links.
    """
    if isinstance(logs, str | os.PathLike):
        logs = [logs]
    paths = [Path(log) for log in logs]
    changes = to_assignments(overrides)
    _check_output(Path(out), paths, changes)
    base_profile = Path(str(_read_values(changes).get("cluster.profile")))
    if base_profile.is_file() and _RUNS_HEADER in decode_text(base_profile.read_bytes(), "replace"):
        from rehearsal.calibration.from_training.entry_point import refit_with_links

        calibration = refit_with_links(base_profile, paths, changes)
        save_with_backup(calibration, Path(out))
        return calibration
    from rehearsal.calibration.nccl_tests import links

    links.fit_log(paths, Path(out), changes)
    return None


def save_with_backup(calibration: Calibration, out: Path) -> None:
    """Save a calibration, and keep the file that it replaces."""
    back_up(out)
    calibration.save(out)


def _check_output(out: Path, logs: Sequence[Path], changes: Sequence[str]) -> None:
    """Refuse to replace a log or a file of the overrides, except the profile that is extended."""
    values = _read_values(changes)
    names = [value for value in values.values() if isinstance(value, str)]
    check_output_paths(list_inputs([*logs, *names], [values.get("cluster.profile")]), out)


def _read_values(changes: Sequence[str]) -> dict[str, Any]:
    return {override.key: override.value for override in to_overrides(changes)}
