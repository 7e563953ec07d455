"""Flow durations still match the reference values stored from SimGrid."""

import tomllib

import pytest

from benchmarks.simgrid.flow_cases import iter_cases
from benchmarks.simgrid.flow_times import fluid_end_times
from tests.paths import ROOT

BENCHMARKS = ROOT / "benchmarks"


def test_flow_durations_match_stored_simgrid_values_in_the_worst_cases():
    path = BENCHMARKS / "results" / "simgrid-flows-2026-11.toml"
    stored = tomllib.loads(path.read_text(encoding="utf-8"))
    flow_sets = [flow_set for flow_set in stored["set"] if flow_set["precision"] == "fine"]
    assert flow_sets
    for flow_set in flow_sets:
        cases = list(iter_cases(flow_set["name"], flow_set["cases"], stored["seed"]))
        for worst_case in flow_set["worst"]:
            case, flow = cases[worst_case["case"]], worst_case["flow"]
            duration = fluid_end_times(case)[flow] - case.flows[flow].start_time
            assert duration == pytest.approx(worst_case["simgrid_s"], rel=1e-6)
