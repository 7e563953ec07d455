"""Check random plans against physical laws: `python -m tests.oracles FIRST STOP`.

Each failing plan is printed as TOML, with its violations as comments. With `--log FILE`
every finished seed is appended to FILE, and a second run skips the seeds that it holds.
With `--commands`, the plans go through the report, `calibrate`, `compare`, `export` and `import`.
"""

import argparse
import gc
import json
import os
import sys
import time
from collections import Counter
from pathlib import Path

from tests.oracles.command_checks import find_command_failures
from tests.oracles.comparison_laws import choose_laws
from tests.oracles.physical_laws import PlanCase, find_violations
from tests.oracles.plan_generator import generate_plan
from tests.oracles.simulator_access import is_benchmark, to_toml


def check_seed(seed, num_features=None):
    """Generate the random plan of a seed and return a record of the laws that it violates."""
    start_time = time.process_time()
    plan, features = generate_plan(seed, num_features)
    case = PlanCase(plan)
    law_violations = find_violations(case, choose_laws(plan, seed))
    record = {"seed": seed, "features": features, "violations": law_violations}
    if law_violations:
        record["plan"] = to_toml(plan)
    elif not is_benchmark(plan):
        record["is_communication_bound"] = case.is_communication_bound
    if case.exceptions and not law_violations:
        record["exceptions"] = case.exceptions
    return record | {"cpu_s": round(time.process_time() - start_time, 4)}


def check_commands(seed):
    """Run the random plan of a seed through the commands, and return a record of their failures."""
    start_time = time.process_time()
    plan, features = generate_plan(seed)
    failures, outcomes = find_command_failures(plan, seed)
    record = {"seed": seed, "features": features, "violations": failures, "outcomes": outcomes}
    if failures:
        record["plan"] = to_toml(plan)
    return record | {"cpu_s": round(time.process_time() - start_time, 4)}


def format_failure(record):
    lines = [f"seed {record['seed']}"]
    for law, text in record["violations"]:
        lines += f"{law}: {text}".splitlines()
    return "".join(f"# {line}\n" for line in lines) + record["plan"]


def format_summary(records):
    violations_by_law = Counter(law for record in records for law in dict(record["violations"]))
    num_failed = sum(bool(record["violations"]) for record in records)
    return (
        f"{len(records)} plans in {sum(record['cpu_s'] for record in records):.0f} CPU s, "
        f"{_format_outcomes(records) or _format_law_coverage(records)},"
        f" {num_failed} failed {dict(violations_by_law) or ''}"
    )


def _format_outcomes(records):
    counts = sum((Counter(record.get("outcomes")) for record in records), Counter())
    return ", ".join(f"{outcome} {count}" for outcome, count in sorted(counts.items()))


def _format_law_coverage(records):
    comm_bound_flags = [
        record["is_communication_bound"] for record in records if "is_communication_bound" in record
    ]
    exception_counts = Counter(name for record in records for name in record.get("exceptions", ()))
    return (
        f"{sum(comm_bound_flags)} of {len(comm_bound_flags)} training plans communication-bound, "
        f"exceptions {dict(exception_counts) or 'none'}"
    )


def load_finished(log, *, of_commands=False):
    """Load the per-seed results of one kind from an earlier log, skipping a truncated line."""
    lines = log.read_text().splitlines() if log and log.exists() else []
    records = [json.loads(line) for line in lines if line.endswith("}")]
    return {record["seed"]: record for record in records if ("outcomes" in record) == of_commands}


def main(arguments=None):
    parser = argparse.ArgumentParser("python -m tests.oracles", description=__doc__)
    parser.add_argument("first", type=int, help="first seed")
    parser.add_argument("stop", type=int, nargs="?", help="end of the range, excluded")
    parser.add_argument("--log", type=Path, help="JSON Lines file to append to")
    parser.add_argument("--commands", action="store_true", help="check commands instead of laws")
    options = parser.parse_args(arguments)
    gc.set_threshold(200_000, 50, 50)  # as in the CLI
    seeds = range(options.first, options.stop or options.first + 1)
    finished, records = load_finished(options.log, of_commands=options.commands), []
    check = check_commands if options.commands else check_seed
    with Path(options.log or os.devnull).open("a", buffering=1) as log:
        try:
            for seed in seeds:
                if seed not in finished:
                    finished[seed] = check(seed)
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
