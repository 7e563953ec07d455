"""Check random plans against physical laws: `python -m tests.oracles FIRST STOP`.

Each failing plan is printed as TOML, with its violations as comments. With `--log FILE`
every finished seed is appended to FILE, and a second run skips the seeds that it holds.
With `--commands`, the plans go through the report, `calibrate`, `compare`, `export` and `import`.
With `--network`, network-bound plans on graphs are checked against `network_laws.py`, and plans
with several NICs against `fabric_laws.py`; `--fabric` checks only the latter. The graph files and
fitted profiles that a violation names stay in the folder for temporary files.
"""

import gc
import json
import os
import sys
import time
from collections import Counter
from functools import partial
from pathlib import Path
from tempfile import gettempdir

from tests.oracles.arguments import build_parser, get_seeds
from tests.oracles.command_checks import find_command_failures
from tests.oracles.comparison_laws import choose_laws
from tests.oracles.default_laws import choose_default_laws
from tests.oracles.fabric_laws import FABRIC_LAWS
from tests.oracles.fitted_plans import generate_fitted_network_plan, generate_fitted_plan
from tests.oracles.network_laws import NETWORK_LAWS, NetworkCase, find_network_violations
from tests.oracles.network_plans import generate_fabric_plan
from tests.oracles.physical_laws import find_violations
from tests.oracles.plan_case import PlanCase
from tests.oracles.plan_generator import generate_plan
from tests.oracles.simulator_access import is_benchmark, to_toml


def check_seed(seed, generate=generate_fitted_plan):
    """Generate the random plan of a seed and return a record of the laws that it violates."""
    start_time = time.process_time()
    plan, features = generate(seed)
    case = PlanCase(plan)
    law_violations = find_violations(
        case, [*choose_laws(plan, seed), *choose_default_laws(plan, seed)]
    )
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


def check_network_seed(
    seed, folder=None, laws=None, generate=generate_fitted_network_plan, among=NETWORK_LAWS
):
    """Check the network-bound plan of a seed against all laws or the named ones."""
    start_time = time.process_time()
    folder = folder or Path(gettempdir(), "rehearsal-network-laws")
    folder.mkdir(exist_ok=True)
    plan, kind = generate(seed)
    checked, violations = find_network_violations(NetworkCase(plan, folder), seed, laws, among)
    record = {"seed": seed, "features": [kind], "violations": violations, "checked": checked}
    if violations:
        record["plan"] = to_toml(plan)
    return record | {"cpu_s": round(time.process_time() - start_time, 4)}


def check_fabric_seed(seed, folder=None, laws=None):
    """Check a seed's plan with several NICs against the laws of fabrics."""
    return check_network_seed(seed, folder, laws, generate_fabric_plan, FABRIC_LAWS)


def check_both_networks(seed, laws=None):
    """Check both network-bound plans of a seed; the record has the first that breaks a law."""
    records = [check_network_seed(seed, laws=laws), check_fabric_seed(seed, laws=laws)]
    checked = dict.fromkeys(name for record in records for name in record["checked"])
    first_broken = max(records, key=lambda record: bool(record["violations"]))
    return first_broken | {"checked": [*checked]}


def format_law_table(records):
    """Format how many plans each network law checked, and how many of them broke it."""
    checked = Counter(name for record in records for name in record["checked"])
    broken = Counter(name for record in records for name in dict(record["violations"]))
    rows = [("law", "checked", "broken")]
    rows += [(name, checked[name], broken[name]) for name in checked]
    return "".join("{:<46}{:>8}{:>8}\n".format(*row) for row in rows)


def format_failure(record):
    lines = [f"seed {record['seed']}"]
    for law, text in record["violations"]:
        lines += f"{law}: {text}".splitlines()
    return "".join(f"# {line}\n" for line in lines) + record["plan"]


def format_summary(records):
    violations_by_law = Counter(law for record in records for law in dict(record["violations"]))
    num_failed = sum(bool(record["violations"]) for record in records)
    cost = f"{len(records)} plans in {sum(record['cpu_s'] for record in records):.0f} CPU s"
    if records and "checked" in records[0]:
        share = num_failed / len(records)
        return f"{format_law_table(records)}{cost}, {num_failed} break a law ({share:.1%})"
    return (
        f"{cost}, "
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


def load_finished(log, *, of_commands=False, of_network=False):
    """Load the per-seed results of one kind from an earlier log, skipping a truncated line."""
    lines = log.read_text().splitlines() if log and log.exists() else []
    records = [json.loads(line) for line in lines if line.endswith("}")]
    return {
        record["seed"]: record
        for record in records
        if ("outcomes" in record, "checked" in record) == (of_commands, of_network)
    }


def main(arguments=None):
    parser = build_parser(__doc__)
    parser.prog = "python -m tests.oracles"
    parser.add_argument("--log", type=Path, help="JSON Lines file to append to")
    kinds = parser.add_mutually_exclusive_group()
    kinds.add_argument("--commands", action="store_true", help="check commands instead of laws")
    kinds.add_argument("--network", action="store_true", help="check the laws of graphs")
    kinds.add_argument("--fabric", action="store_true", help="check only those of rails and ECMP")
    names = [each.__name__ for each in dict.fromkeys([*NETWORK_LAWS, *FABRIC_LAWS])]
    parser.add_argument(
        "--law",
        action="append",
        choices=names,
        metavar="NAME",
        help="with --network, only this law",
    )
    options = parser.parse_args(arguments)
    options.network |= options.fabric
    gc.set_threshold(200_000, 50, 50)  # as in the CLI
    seeds = get_seeds(parser, options)
    finished = load_finished(options.log, of_commands=options.commands, of_network=options.network)
    records, check = [], check_commands if options.commands else check_seed
    if options.network:
        check = partial(
            check_fabric_seed if options.fabric else check_both_networks, laws=options.law
        )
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
