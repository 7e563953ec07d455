"""Compare flow completion times with SimGrid's flow model.

Random flows on random networks (`flow_cases.py`) take the same links in the fluid network and in
SimGrid. Each case is scored by the flow whose duration differs most.

    python -m benchmarks.simgrid.flow_times [--cases 200] [--seed 0] [--write FILE]

It needs g++ and SimGrid's headers (Debian: libsimgrid-dev), and is otherwise skipped.

Limits: SimGrid runs its CM02 model without reverse ACK traffic, TCP windows, or latency and
bandwidth factors. These model TCP, not link sharing.
"""

from __future__ import annotations

import subprocess
import tempfile
from collections.abc import Generator, Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from importlib.metadata import version
from pathlib import Path
from typing import NamedTuple

import numpy as np
import simpy

from benchmarks import build_parser
from benchmarks.simgrid.flow_cases import CASE_SETS, MAX_FLOWS, FlowCase, RandomFlow, iter_cases
from benchmarks.simgrid.programs import (
    SIMGRID_MODEL,
    SIMGRID_PRECISION,
    compile_simgrid_program,
    simgrid_version,
)
from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.engines.network import FluidNetwork

PRECISION = {"default": (), "fine": SIMGRID_PRECISION}
NUM_WORST_CASES = 5  # listed in the report


class FlowDifference(NamedTuple):
    """The flow of a case on which the two simulators differ most."""

    relative_error: float
    case: FlowCase
    flow_index: int
    fluid_time: float
    simgrid_time: float


def main() -> None:
    """Run random cases in both simulators and report the differences."""
    parser = build_parser(__doc__)
    parser.add_argument("--cases", type=int, default=200, help="in each set")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--write", type=Path, help="a file for the results")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        simgrid_binary = Path(folder) / "flow_times"
        skip_reason = compile_simgrid_program(Path(__file__).with_suffix(".cpp"), simgrid_binary)
        if skip_reason:
            print(f"skipped: {skip_reason}")
            return
        sections = [format_header(simgrid_binary, options.seed)]
        for case_set in CASE_SETS:
            flow_cases = list(iter_cases(case_set, options.cases, options.seed))
            fluid_times = [fluid_end_times(case) for case in flow_cases]
            for name, precision in PRECISION.items():
                simgrid_times = simgrid_end_times(simgrid_binary, flow_cases, precision)
                case_differences = find_worst_differences(flow_cases, fluid_times, simgrid_times)
                sections.append(format_case_set(case_set, name, case_differences))
    report = "\n".join(sections)
    print(report)
    if options.write:
        options.write.write_text(report, encoding="utf-8")


def fluid_end_times(case: FlowCase) -> list[float]:
    """Return each flow's end time in the fluid network [s]."""
    clock = Clock()
    network = FluidNetwork(clock, case.bandwidth)
    end_times = [0.0] * len(case.flows)

    def run_flow(index: int, flow: RandomFlow) -> Generator[simpy.Event, float, None]:
        yield clock.timeout(flow.start_time)
        sizes = flow.subflow_bytes * flow.subflows_per_link
        done = network.start(flow.links, sizes, weight=flow.weight, latency=flow.latency)
        end_times[index] = yield done

    for index, flow in enumerate(case.flows):
        clock.process(run_flow(index, flow))
    clock.run()
    return end_times


def simgrid_end_times(
    simgrid_binary: Path, flow_cases: list[FlowCase], precision: Sequence[str]
) -> list[list[float]]:
    """Return each flow's end time in SimGrid, for every case [s]."""
    command = [str(simgrid_binary), "--log=root.t:critical"]
    command += [f"--cfg={option}" for option in (*SIMGRID_MODEL, *precision)]

    def run_case(case: FlowCase) -> list[float]:
        completed = subprocess.run(
            command, input=format_simgrid_input(case), check=True, capture_output=True, text=True
        )
        return [float(line) for line in completed.stdout.split()]

    with ThreadPoolExecutor(2) as pool:
        return list(pool.map(run_case, flow_cases))


def format_simgrid_input(case: FlowCase) -> str:
    """Format a case as the input of the SimGrid program."""
    lines = [f"{len(case.bandwidth)} {len(case.flows)}"]
    for bandwidth, latency in zip(case.bandwidth, case.latency, strict=True):
        lines.append(f"{float(bandwidth)!r} {float(latency)!r}")
    for flow in case.flows:
        route = np.repeat(flow.links, flow.subflows_per_link).tolist()
        lines.append(" ".join(map(str, [flow.start_time, flow.subflow_bytes, len(route), *route])))
    return "\n".join(lines)


def find_worst_differences(
    flow_cases: list[FlowCase], fluid_times: list[list[float]], simgrid_times: list[list[float]]
) -> list[FlowDifference]:
    """Return the largest difference of every case, worst case first."""
    case_differences = []
    for case, fluid_ends, simgrid_ends in zip(flow_cases, fluid_times, simgrid_times, strict=True):
        start_times = np.array([flow.start_time for flow in case.flows])
        fluid_durations = np.array(fluid_ends) - start_times
        simgrid_durations = np.array(simgrid_ends) - start_times
        relative_errors = np.abs(fluid_durations - simgrid_durations) / simgrid_durations
        flow_index = int(relative_errors.argmax())
        case_differences.append(
            FlowDifference(
                float(relative_errors[flow_index]),
                case,
                flow_index,
                float(fluid_durations[flow_index]),
                float(simgrid_durations[flow_index]),
            )
        )
    return sorted(case_differences, key=lambda difference: -difference.relative_error)


def format_header(simgrid_binary: Path, seed: int) -> str:
    """Format the date, seed and package versions as the TOML header of the results file."""
    packages = ("rehearsal", "numpy", "simpy")
    return "\n".join(
        [
            "# How long flows take in our fluid network and in SimGrid's flow model;",
            "# python -m benchmarks.simgrid.flow_times writes this file.",
            f'date = "{datetime.now(UTC):%Y-%m-%d}"',
            f"seed = {seed}",
            f"flows = [2, {MAX_FLOWS}] # of a case, drawn evenly",
            f'simgrid = "{simgrid_version(simgrid_binary)}"',
            f"simgrid_options = {list(SIMGRID_MODEL)}".replace("'", '"'),
            *(f'{name} = "{version(name)}"' for name in packages),
            "",
        ]
    )


def format_case_set(case_set: str, precision: str, case_differences: list[FlowDifference]) -> str:
    """Format the flow-time differences from SimGrid for one set of cases as TOML."""
    relative_errors = np.array([difference.relative_error for difference in case_differences])
    num_flows = sum(len(difference.case.flows) for difference in case_differences)
    lines = [
        "[[set]]",
        f'name = "{case_set}"',
        f'precision = "{precision}"',
        f"precision_options = {list(PRECISION[precision])}".replace("'", '"'),
        f"cases = {len(case_differences)}",
        f"flows = {num_flows}",
        f"over_one_percent = {np.sum(relative_errors > 1e-2)}",
        f"over_one_millionth = {np.sum(relative_errors > 1e-6)}",
        f"median = {np.median(relative_errors):.2e}",
        f"p90 = {np.quantile(relative_errors, 0.9):.2e}",
        f"p99 = {np.quantile(relative_errors, 0.99):.2e}",
        f"max = {relative_errors.max():.2e}",
        "worst = [",
    ]
    for difference in case_differences[:NUM_WORST_CASES]:
        inline_fields = (
            f'case = {difference.case.case_index}, network = "{difference.case.network_name}"'
        )
        inline_fields += f", flows = {len(difference.case.flows)}, flow = {difference.flow_index}"
        inline_fields += (
            f", ours_s = {difference.fluid_time!r}, simgrid_s = {difference.simgrid_time!r}"
        )
        lines.append(f"  {{ {inline_fields}, difference = {difference.relative_error:.2e} }},")
    return "\n".join([*lines, "]", ""])


if __name__ == "__main__":
    main()
