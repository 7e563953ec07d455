"""The current names of modules that have moved since a release."""

_MOVED_SIMULATOR_MODULES = {
    "balancing": "prediction.step.balancing",
    "budget": "prediction.budget",
    "child_process": "process.child_process",
    "clock": "engines.clock",
    "collective_benchmark": "prediction.collective_benchmark",
    "collective_benchmark.report": "output.reporting.collective",
    "collectives": "cost_models.collectives",
    "collector": "process.collector",
    "comparing": "analyses.comparing",
    "contention": "prediction.contention",
    "convolutions": "cost_models.convolutions",
    "costs": "cost_models.formulas",
    "importing": "interop.importing",
    "intervals": "prediction.intervals",
    "job": "prediction.step.job",
    "key_reference": "cli.key_reference",
    "learning": "analyses.learning",
    "mapping": "engines.mapping",
    "memory": "prediction.memory",
    "memory.micro_batch": "prediction.defaults",
    "mesh": "primitives.mesh",
    "network": "engines.network",
    "page": "output.page",
    "plan": "planning.plan",
    "plans": "planning",
    "plot": "output.plot",
    "plot.comparison": "analyses.comparing.drawing",
    "plot.learning": "analyses.learning.drawing",
    "prices": "prediction.step.prices",
    "progress": "process.progress",
    "replicas": "prediction.sweeping.replicas",
    "reporting": "output.reporting",
    "results": "prediction.results",
    "results.result": "api",
    "runs": "prediction.runs",
    "scaling": "analyses.scaling",
    "scaling.frames": "output.reporting.frames",
    "scaling.measuring": "prediction.sweeping.measuring",
    "scaling.points": "prediction.sweeping.points",
    "scaling.predicting": "prediction.sweeping.predicting",
    "schedules": "primitives.schedules",
    "scheduling": "prediction.step.scheduling",
    "schema": "cli.schema",
    "search": "analyses.search",
    "similarity_search": "prediction.similarity_search",
    "similarity_search.report": "output.reporting.similarity_search",
    "steady": "prediction.step.steady",
    "step_time": "prediction.step.step_time",
    "sweeping": "prediction.sweeping",
    "traces": "analyses.traces",
    "workload": "primitives.workload",
    "writing": "process.writing",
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
