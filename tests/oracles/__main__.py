"""Check random plans against physical laws: `python -m tests.oracles FIRST STOP`.

Each failing plan is printed as TOML, with its violations as comments. With `--log FILE`
every finished seed is appended to FILE, and a second run skips the seeds that it holds.
"""

import argparse
import gc
import json
import os
import sys
import time
from collections import Counter
from pathlib import Path

from tests.oracles.comparison_laws import choose_laws
from tests.oracles.physical_laws import PlanCase, find_violations
from tests.oracles.plan_generator import generate_plan
from tests.oracles.simulator_access import is_collective, to_toml


def check_seed(seed, num_features=None):
    """Generate the random plan of a seed and return a record of the laws that it violates."""
    start_time = time.process_time()
    plan, features = generate_plan(seed, num_features)
    case = PlanCase(plan)
    law_violations = find_violations(case, choose_laws(plan, seed))
    record = {"seed": seed, "features": features, "violations": law_violations}
    if law_violations:
        record["plan"] = to_toml(plan)
    elif not is_collective(plan):
        record["is_communication_bound"] = case.is_communication_bound
    if case.exceptions and not law_violations:
        record["exceptions"] = case.exceptions
    return record | {"cpu_s": round(time.process_time() - start_time, 4)}


def format_failure(record):
    lines = [f"seed {record['seed']}"]
    for law, text in record["violations"]:
        lines += f"{law}: {text}".splitlines()
    return "".join(f"# {line}\n" for line in lines) + record["plan"]


def format_summary(records):
    violations_by_law = Counter(law for record in records for law in dict(record["violations"]))
    comm_bound_flags = [
        record["is_communication_bound"] for record in records if "is_communication_bound" in record
    ]
    exception_counts = Counter(name for record in records for name in record.get("exceptions", ()))
    num_failed = sum(bool(record["violations"]) for record in records)
    return (
        f"{len(records)} plans in {sum(record['cpu_s'] for record in records):.0f} CPU s, "
        f"{sum(comm_bound_flags)} of {len(comm_bound_flags)} training plans communication-bound, "
        f"exceptions {dict(exception_counts) or 'none'},"
        f" {num_failed} failed {dict(violations_by_law) or ''}"
    )


def load_finished(log):
    """Load the per-seed results from an earlier run's log, skipping a truncated line."""
    lines = log.read_text().splitlines() if log and log.exists() else []
    records = [json.loads(line) for line in lines if line.endswith("}")]
    return {record["seed"]: record for record in records}


def main(arguments=None):
    parser = argparse.ArgumentParser("python -m tests.oracles", description=__doc__)
    parser.add_argument("first", type=int, help="first seed")
    parser.add_argument("stop", type=int, nargs="?", help="end of the range, excluded")
    parser.add_argument("--log", type=Path, help="JSON Lines file to append to")
    options = parser.parse_args(arguments)
    gc.set_threshold(200_000, 50, 50)  # as in the CLI
    seeds = range(options.first, options.stop or options.first + 1)
    finished, records = load_finished(options.log), []
    with Path(options.log or os.devnull).open("a", buffering=1) as log:
        try:
            for seed in seeds:
                if seed not in finished:
                    finished[seed] = check_seed(seed)
                    log.write(f"\n{json.dumps(finished[seed])}")
                records.append(finished[seed])
                if finished[seed]["violations"]:
                    sys.stdout.write(f"{format_failure(finished[seed])}\n")
                    sys.stdout.flush()
                if len(records) % 100 == 0 and seed != seeds[-1]:
                    sys.stderr.write(
                        f"{len(records) / len(seeds):4.0%} {format_summary(records)}\n"
                    )
        except KeyboardInterrupt:
            sys.stderr.write(f"interrupted after {format_summary(records)}\n")
            return 130
    sys.stderr.write(f"{format_summary(records)}\n")
    return int(any(record["violations"] for record in records))


if __name__ == "__main__":
    sys.exit(main())
