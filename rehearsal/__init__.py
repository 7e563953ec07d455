"""Predict the step time, memory and cost of distributed training jobs.

    from rehearsal import load_example, scale, simulate

    plan = load_example("gpt-175b-512gpu")
    print(simulate(plan).text())
    scale(plan, {"nodes": [16, 32, 64]}).plot("curve.svg")

Public names are imported on first use, so `import rehearsal` itself is fast.
"""

from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING

# A wheel has the subpackages in this folder. A checkout has them one level up, and
# links to them here only if it was made with symbolic links (on Windows it is not).
if not Path(__file__).with_name("simulator").is_dir():
    __path__.append(str(Path(__file__).parents[1]))

if TYPE_CHECKING:
    from rehearsal.calibration.backend.entry_points import run, validate
    from rehearsal.calibration.backend.library_validation.validation import validate_in_library
    from rehearsal.calibration.capture.capturing import Capture, capture
    from rehearsal.calibration.from_training.entry_point import calibrate
    from rehearsal.calibration.from_training.result import Calibration
    from rehearsal.calibration.from_training.trace_diagnosis import compare_trace
    from rehearsal.calibration.profile_commands import calibrate_links, calibrate_machine
    from rehearsal.calibration.scoring.entry_point import score
    from rehearsal.simulator.analyses.comparing import Comparison, compare
    from rehearsal.simulator.analyses.exploring import Explorer, explore
    from rehearsal.simulator.analyses.learning import learn
    from rehearsal.simulator.analyses.scaling import Scaling, scale
    from rehearsal.simulator.analyses.search import Search, search
    from rehearsal.simulator.api import Result, simulate
    from rehearsal.simulator.errors import PlanError, RehearsalError
    from rehearsal.simulator.findings import Finding
    from rehearsal.simulator.interop.exporting import export_plan
    from rehearsal.simulator.interop.exporting.one_rank import export_one_rank
    from rehearsal.simulator.interop.importing.importer import import_plan
    from rehearsal.simulator.output.plot.breakdown import plot_breakdown
    from rehearsal.simulator.output.plot.network_plot import plot_topologies
    from rehearsal.simulator.output.plot.timeline import plot_timeline
    from rehearsal.simulator.output.reporting.catalogue_listing import catalog
    from rehearsal.simulator.planning.plan import Plan
    from rehearsal.simulator.prediction.any_plan import load_example
else:
    _MODULE_BY_NAME = {
        "Calibration": "rehearsal.calibration.from_training.result",
        "Capture": "rehearsal.calibration.capture.capturing",
        "Comparison": "rehearsal.simulator.analyses.comparing",
        "Explorer": "rehearsal.simulator.analyses.exploring",
        "Finding": "rehearsal.simulator.findings",
        "Plan": "rehearsal.simulator.planning.plan",
        "PlanError": "rehearsal.simulator.errors",
        "RehearsalError": "rehearsal.simulator.errors",
        "Result": "rehearsal.simulator.api",
        "Scaling": "rehearsal.simulator.analyses.scaling",
        "Search": "rehearsal.simulator.analyses.search",
        "calibrate": "rehearsal.calibration.from_training.entry_point",
        "calibrate_links": "rehearsal.calibration.profile_commands",
        "calibrate_machine": "rehearsal.calibration.profile_commands",
        "capture": "rehearsal.calibration.capture.capturing",
        "catalog": "rehearsal.simulator.output.reporting.catalogue_listing",
        "compare": "rehearsal.simulator.analyses.comparing",
        "compare_trace": "rehearsal.calibration.from_training.trace_diagnosis",
        "explore": "rehearsal.simulator.analyses.exploring",
        "export_one_rank": "rehearsal.simulator.interop.exporting.one_rank",
        "export_plan": "rehearsal.simulator.interop.exporting",
        "import_plan": "rehearsal.simulator.interop.importing.importer",
        "learn": "rehearsal.simulator.analyses.learning",
        "load_example": "rehearsal.simulator.prediction.any_plan",
        "plot_breakdown": "rehearsal.simulator.output.plot.breakdown",
        "plot_timeline": "rehearsal.simulator.output.plot.timeline",
        "plot_topologies": "rehearsal.simulator.output.plot.network_plot",
        "run": "rehearsal.calibration.backend.entry_points",
        "scale": "rehearsal.simulator.analyses.scaling",
        "score": "rehearsal.calibration.scoring.entry_point",
        "search": "rehearsal.simulator.analyses.search",
        "simulate": "rehearsal.simulator.api",
        "validate": "rehearsal.calibration.backend.entry_points",
        "validate_in_library": "rehearsal.calibration.backend.library_validation.validation",
    }

    def __getattr__(name: str) -> object:
        """Import a public name from its module (PEP 562)."""
        if name not in _MODULE_BY_NAME:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        value = getattr(import_module(_MODULE_BY_NAME[name]), name)
        globals()[name] = value
        return value

    def __dir__() -> list[str]:
        """Include the lazily imported names in tab completion."""
        return sorted({*globals(), *__all__})


__all__ = [
    "Calibration",
    "Capture",
    "Comparison",
    "Explorer",
    "Finding",
    "Plan",
    "PlanError",
    "RehearsalError",
    "Result",
    "Scaling",
    "Search",
    "calibrate",
    "calibrate_links",
    "calibrate_machine",
    "capture",
    "catalog",
    "compare",
    "compare_trace",
    "explore",
    "export_one_rank",
    "export_plan",
    "import_plan",
    "learn",
    "load_example",
    "plot_breakdown",
    "plot_timeline",
    "plot_topologies",
    "run",
    "scale",
    "score",
    "search",
    "simulate",
    "validate",
    "validate_in_library",
]
