"""How closely two calibrations of this machine agree, on 20 random CPU plans.

    python -m benchmarks.executions.calibration_repeatability FOLDER [--seed 0] [--run]

Run it on a quiet machine with two cores or more; it takes about five minutes. FOLDER keeps
both profiles, so the same command resumes. `--run` also measures the plans, which takes
about two minutes more.
"""

import statistics
import sys
import tomllib
from pathlib import Path

from benchmarks import build_parser
from benchmarks.executions.cpu_validation import RUN_OPTIONS, sample_plans
from rehearsal import simulate
from rehearsal.calibration.backend.plan_support.plan_key_support import apply_backend_overrides
from rehearsal.calibration.backend.runner import run
from rehearsal.calibration.machine.calibrate import calibrate

CONSTANTS = (
    *("crowding", "overlap_slowdown"),
    *("host_forward", "host_message", "host_collective", "host_sharded"),
)


def read_constants(profile: Path) -> dict[str, str]:
    """Return the values of a profile that are timed on the wall clock, and its peak rate."""
    document = tomllib.loads(profile.read_text())
    if "overlap_slowdown" not in document["constants"]:
        sys.exit(f"{profile} has no host times, as the machine was busy; delete it and run again")
    link = document["links"]["loopback"]
    fits = {"all-reduce": link} | {name: link[name] for name in ("all-gather", "reduce-scatter")}
    return {
        "fastest GEMM": document["device"]["peak"]["fp32"],
        **{name: document["constants"][name] for name in CONSTANTS},
        **{
            f"{name} {key}": fit[key] for name, fit in fits.items() for key in ("efficiency", "hop")
        },
    }


def main() -> None:
    """Calibrate twice, and print both profiles' constants and predictions."""
    parser = build_parser(__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--run", action="store_true", help="also measure each plan")
    arguments = parser.parse_args()
    arguments.folder.mkdir(parents=True, exist_ok=True)
    profiles = [arguments.folder.absolute() / f"machine-{index}.toml" for index in (1, 2)]
    constants = []
    for profile in profiles:
        if not profile.exists():
            calibrate(profile)
        constants.append(read_constants(profile))
    for name in constants[0]:
        print(f"{name:<28}{constants[0][name]:>16}{constants[1][name]:>16}")
    differences = []
    errors = []
    for name, plan in sample_plans(arguments.seed, str(profiles[0])):
        variants = (plan.replace({"cluster.device": str(profile)}) for profile in profiles)
        first, second = (simulate(apply_backend_overrides(each)).step_time_s for each in variants)
        differences.append(max(first, second) / min(first, second) - 1)
        line = f"{name:<28}{1e3 * first:13.1f} ms{1e3 * second:13.1f} ms{differences[-1]:8.1%}"
        if arguments.run:
            measured = run(plan, RUN_OPTIONS).step_time_s
            errors.append(second / measured - 1)
            line += f"   measured {1e3 * measured:7.1f} ms, second {errors[-1]:+.1%}"
        print(line, flush=True)
    print(f"median difference {statistics.median(differences):.1%}, worst {max(differences):.1%}")
    if errors:
        print(f"median absolute error of the second {statistics.median(map(abs, errors)):.1%}")


if __name__ == "__main__":
    main()
