"""The current names of modules that have moved since a release."""

# Only modules that a released manual or notebook imported. Other modules are internal.
_MOVED_SIMULATOR_MODULES = {
    "collective_benchmark": "prediction.collective_benchmark",
    "intervals": "prediction.intervals",
    "plan": "planning.plan",
    "plot": "output.plot",
    "reporting": "output.reporting",
    "results": "prediction.results",
}

# `simulator` and `calibration` were top-level packages before `rehearsal` held them.
MOVED = {
    "calibration": "rehearsal.calibration",
    "calibration.torch_engine.studies": "rehearsal.calibration.studies",
    "simulator": "rehearsal.simulator",
    "simulator.__main__": "rehearsal.__main__",
} | {
    f"{package}.{old}": f"rehearsal.simulator.{new}"
    for package in ("simulator", "rehearsal.simulator")
    for old, new in _MOVED_SIMULATOR_MODULES.items()
}


def current_name(name: str) -> str | None:
    """Return the current name of a moved module, or None for any other module."""
    prefix = name
    while prefix and prefix not in MOVED:
        prefix = prefix.rpartition(".")[0]
    return MOVED[prefix] + name.removeprefix(prefix) if prefix else None
