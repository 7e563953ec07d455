"""Check generated plans against the laws: `python -m tests.oracles FIRST STOP`.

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

from tests.oracles.generator import generate
from tests.oracles.laws import Case, violations
from tests.oracles.product import is_collective, to_toml


def check(seed):
    """The record of one seed, as a line of the log holds it."""
    began = time.process_time()
    plan, features = generate(seed)
    case = Case(plan)
    found = violations(case)
    record = {"seed": seed, "features": features, "violations": found}
    if found:
        record["plan"] = to_toml(plan)
    elif not is_collective(plan):
        record["is_communication_bound"] = case.is_communication_bound
    if case.exceptions and not found:
        record["exceptions"] = case.exceptions
    return record | {"cpu_s": round(time.process_time() - began, 4)}


def failure_text(record):
    lines = [f"seed {record['seed']}"]
    for law, text in record["violations"]:
        lines += f"{law}: {text}".splitlines()
    return "".join(f"# {line}\n" for line in lines) + record["plan"]


def summary(records):
    broken = Counter(law for each in records for law in dict(each["violations"]))
    bound = [each["is_communication_bound"] for each in records if "is_communication_bound" in each]
    excepted = Counter(name for each in records for name in each.get("exceptions", ()))
    failed = sum(bool(each["violations"]) for each in records)
    return (
        f"{len(records)} plans in {sum(each['cpu_s'] for each in records):.0f} CPU s, "
        f"{sum(bound)} of {len(bound)} training plans communication-bound, "
        f"exceptions {dict(excepted) or 'none'}, {failed} failed {dict(broken) or ''}"
    )


def _finished(log):
    """Records of an earlier run; a line that was cut short is checked again."""
    lines = log.read_text().splitlines() if log and log.exists() else []
    records = [json.loads(line) for line in lines if line.endswith("}")]
    return {record["seed"]: record for record in records}


def main(arguments=None):
    parser = argparse.ArgumentParser("python -m tests.oracles", description=__doc__)
    parser.add_argument("first", type=int, help="first seed")
    parser.add_argument("stop", type=int, nargs="?", help="end of the range, excluded")
    parser.add_argument("--log", type=Path, help="JSON Lines file to append to")
    options = parser.parse_args(arguments)
    gc.set_threshold(200_000, 50, 50)  # as the command line has it
    seeds = range(options.first, options.stop or options.first + 1)
    finished, records = _finished(options.log), []
    with Path(options.log or os.devnull).open("a", buffering=1) as log:
        try:
            for seed in seeds:
                if seed not in finished:
                    finished[seed] = check(seed)
                    log.write(f"\n{json.dumps(finished[seed])}")
                records.append(finished[seed])
                if finished[seed]["violations"]:
                    sys.stdout.write(f"{failure_text(finished[seed])}\n")
                    sys.stdout.flush()
                if len(records) % 100 == 0 and seed != seeds[-1]:
                    sys.stderr.write(f"{len(records) / len(seeds):4.0%} {summary(records)}\n")
        except KeyboardInterrupt:
            sys.stderr.write(f"interrupted after {summary(records)}\n")
            return 130
    sys.stderr.write(f"{summary(records)}\n")
    return int(any(each["violations"] for each in records))


if __name__ == "__main__":
    sys.exit(main())
