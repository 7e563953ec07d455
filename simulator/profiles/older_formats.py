"""Convert the tables of a profile of any earlier format to those of the current one.

What the user measured or stated is kept. The fit is dropped, since it is derived from that, and
`prediction/outdated_fit.py` makes a new one. Values of the wrong type stay, for validation to
report. The plans of runs are converted when they are loaded, by `plans_before_format_9.py`, as that
needs the rules of plans.

What each version added:

2. the components, scenarios and files of `[calibration]`
3. `calibration.rl_runs`
4. `ring_step`, `bus_bandwidth`, `site.wan` and `site.wan_latency`
5. `calibration.settings` and the details of runs
6. `tcp_collective_rate`
7. `calibration.release`
8. `networks`, each run's `network`, `tree_nodes`, `fabric_rate` and `fabric_hop`
9. `doubtful_keys`, `unfitted_time_s`, `time_range` and `fabric_limit`; a run's defaults are stored
   apart from its plan
10. `[parameters]` has only stated values, and `[calibration]` the fitted ones; a run's `factor`
    and `other_readings`; `calibration.digest`
11. `calibration.causes`; a run's `waits` and `trend`
"""

from __future__ import annotations

import tomllib
from collections.abc import Collection, Mapping
from contextlib import suppress
from statistics import geometric_mean
from typing import Annotated, Any

from pydantic import TypeAdapter

from rehearsal.parsing.toml_section import Quantity
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.key_aliases import resolve_aliases
from rehearsal.simulator.profiles.measured_networks import MeasuredNetwork
from rehearsal.simulator.profiles.profile_schema import PROFILE_FORMAT_VERSION, parse_parameter
from rehearsal.simulator.profiles.slowdowns import slowdown_parameters

_Table = Mapping[str, Any]

# `release` stays, since it tells which defaults the plans of the runs had.
_FIT_KEYS = (
    *("misfit", "names", "covariance", "workload_factors", "size_factors", "start", "scenarios"),
)
_FIT_KEYS_OF_RUN = ("fault", "is_fault_certain", "cautious_time_s", "fitted_time_s", "fitted_bytes")

# Fits to RL runs set these, but did not list them in `calibration.names`.
_RL_FIT = (
    *("rl_generation", "decode_host", "sequence_host", "rl_scoring", "rl_weight_sync"),
    *("rl_update", "rl_update_overhead", "rl_update_host"),
)
_RL_FIT_BEFORE_FORMAT_5 = (*_RL_FIT, "weight_sync_host", "generator_wake", "weight_handover")

# Format 9 put one of these into `calibration.start` of any GH200, to give all its GPUs one speed.
_GH200_STARTS = ({"site.gh200": 1.0, "site.compute": 1.0}, {"site.gh200": 1.0, "site.compute": 1.2})

_NEUTRAL_KERNEL_FACTORS = {"software.fused_kernels": 1.197, "software.eager_kernels": 1.464}
_RETIRED_TIMES = ("software.fixed_wake", "software.rl_update_host")
_MEASURED_ZERO_3_HOOKS = 3.75  # the value that the hooks in `library_calls.toml` replaced


def upgrade_profile(tables: _Table) -> _Table:
    """Return a profile's parsed TOML as the current format has it, but for its `format`."""
    version = tables.get("format", 1)
    parameters = tables.get("parameters", {})
    if version not in range(1, PROFILE_FORMAT_VERSION) or not isinstance(parameters, dict):
        return tables
    upgraded = dict(tables)
    calibration = tables.get("calibration")
    # A file without a version keeps none if it has unknown keys, whatever release calibrates it.
    if isinstance(calibration, dict) and "digest" not in calibration:
        parameters = _select_stated_parameters(parameters, calibration, version)
        upgraded["calibration"] = _without_fit(calibration)
    upgraded["parameters"] = _replace_retired_parameters(parameters)
    return upgraded


def _select_stated_parameters(parameters: _Table, calibration: _Table, version: int) -> _Table:
    """Return the values from before the fit, and those that the user added after it."""
    names = calibration.get("names")
    fitted = list(names) if isinstance(names, list) else []
    if calibration.get("rl_runs"):
        rl_names = _RL_FIT if version >= 5 else _RL_FIT_BEFORE_FORMAT_5
        fitted += [f"software.{name}" for name in rl_names]
    start = calibration.get("start")
    start = start if isinstance(start, dict) else {}
    stated = {name: _with_unit(name, value) for name, value in start.items()}
    stated |= _without(parameters, fitted)
    for values in _GH200_STARTS:
        if all(stated.get(name) == value for name, value in values.items()):
            return _without(stated, values)
    return stated


def _with_unit(name: str, value: Any) -> Any:
    """Return a value in SI units as `[parameters]` has it."""
    parameter = slowdown_parameters().get(name)
    is_time = parameter.unit == "s" if parameter else name in _RETIRED_TIMES
    return f"{value} s" if is_time else value


def _without_fit(calibration: _Table) -> _Table:
    kept = _without(calibration, _FIT_KEYS)
    for name in ("runs", "rl_runs"):
        if isinstance(runs := kept.get(name), list):
            device = kept.get("device") if name == "runs" else None
            kept[name] = [_upgrade_run(run, device) for run in runs]
    return kept


def _upgrade_run(run: Any, device: str | None) -> Any:
    """Return a run without its fit, and with its network if `device` is given."""
    if not isinstance(run, dict):
        return run
    kept = _without(run, _FIT_KEYS_OF_RUN)
    if isinstance(network := run.get("network"), dict):
        kept["network"] = _without(network, ["slowdown"])
    elif network is None and device and not run.get("is_one_rank") and "defaults" not in run:
        # Loading the run reports a damaged plan.
        with suppress(PlanError, ValueError, KeyError, TypeError, AttributeError):
            kept |= _read_network(run["plan"], device)
    return kept


def _read_network(plan: str, device: str) -> _Table:
    """Return the `network` entry of a run from its plan, which is empty for one node."""
    cluster = resolve_aliases(tomllib.loads(plan))["cluster"]
    if cluster["nodes"] == 1:
        return {}
    network = cluster.get("network", {})
    measured = MeasuredNetwork(
        link=network.get("link", ""),
        is_link_stated="link" in network,
        device=device,
        nodes=cluster["nodes"],
        gpus_per_node=cluster.get("gpus_per_node", 1),
        nics_per_node=network.get("nics_per_node"),
        **{key: network[key] for key in ("bandwidth", "latency") if key in network},
    )
    return {"network": measured}


def _replace_retired_parameters(stated: _Table) -> _Table:
    """Move each value of a parameter that is gone to the one that is nearest in its effect."""
    values = dict(stated)

    def take(name: str) -> float | None:
        """Remove a value and return it. An invalid one stays."""
        if name not in values:
            return None
        is_time = name in _RETIRED_TIMES
        quantity = Quantity(
            "s" if is_time else "1", is_positive=not is_time, accepts_bare_numbers=True
        )
        with suppress(ValueError):
            number: float = TypeAdapter(Annotated[float, quantity]).validate_python(values[name])
            del values[name]
            return number
        return None

    def change(name: str, factor: float = 1.0, addend: float = 0.0) -> None:
        value = slowdown_parameters()[name].value
        with suppress(ValueError):
            if name in values:
                value = parse_parameter(name, values[name])
            values[name] = _with_unit(name, float(f"{factor * value + addend:.4g}"))

    # These scaled the kernels of either fused or eager plans. One factor stands for both.
    ratios = [
        value / neutral
        for name, neutral in _NEUTRAL_KERNEL_FACTORS.items()
        if (value := take(name)) and value != neutral
    ]
    for name in ("site.elementwise", "site.optimizer") if ratios else ():
        change(name, factor=geometric_mean(ratios))
    if (hooks := take("software.zero_3_hooks")) and hooks != 1:
        change("software.library_host", factor=max(hooks - 1, 0) / (_MEASURED_ZERO_3_HOOKS - 1))
    # These two times held for any model. Their successors have them at 16 GB per GPU.
    if wake_time := take("software.fixed_wake"):
        change("software.generator_wake", addend=wake_time)
    if update_time := take("software.rl_update_host"):
        change("software.rl_update_overhead", factor=0.0, addend=update_time)
    return values


def _without(table: _Table, keys: Collection[str]) -> dict[str, Any]:
    return {key: value for key, value in table.items() if key not in keys}
