"""Test calibration on simulated sites with a known cause: `python -m tests.twins FIRST STOP`.

The summary gives median errors before and after calibration, the share of intervals that hold the
truth, their median width, the share of predictions that became over 10 points worse, and the share
of twins whose cause ranks first. With `--log FILE` every finished seed is appended to FILE, and a
second run skips the seeds that it holds. The exit code is 1 if a target is missed.

With `--slow-networks`, every site has a network that slows its step 1.5 to 5 times, and the summary
counts the diagnoses that name it with its rate. With `--large-jobs`, it counts the sites whose step
on 64 nodes follows from a log, or from two runs, on at most two nodes. `--noisy-sites` does the
same for runs with noise, in weak and in strong scaling. `--planted-causes` counts the sites whose
cause is shown, and those on which the suggested run leaves at most one other.
"""

import argparse
import gc
import json
import os
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.oracles.__main__ import load_finished
from tests.oracles.simulator_access import to_toml
from tests.twins.measured_sites import score_large_job, summarize_large_jobs
from tests.twins.noisy_sites import score_noisy_site, summarize_noisy_sites
from tests.twins.planted_causes import diagnose_planted_site, summarize_planted_sites
from tests.twins.slow_networks import diagnose_slow_network, summarize_slow_networks
from tests.twins.summary import check_targets, format_summary
from tests.twins.twin import MODES, calibrate_twin, generate_twin, run_twin

EXPERIMENTS = {
    "--slow-networks": (diagnose_slow_network, summarize_slow_networks),
    "--large-jobs": (score_large_job, summarize_large_jobs),
    "--noisy-sites": (score_noisy_site, summarize_noisy_sites),
    "--planted-causes": (diagnose_planted_site, summarize_planted_sites),
}


def describe_twin(seed, modes):
    """Return a twin's plans, and the report of its calibration in each mode."""
    twin = generate_twin(seed)
    jobs = {f"run {k}": job for k, job in enumerate(twin.runs, start=1)} | twin.others
    parts = [f"# {twin.site}, measured as {twin.form}"]
    parts += [f"# {name}\n{to_toml(job)}" for name, job in jobs.items()]
    for mode in (mode for mode in modes if twin.site.cause in MODES[mode]):
        with TemporaryDirectory() as folder:
            if calibration := calibrate_twin(twin, mode, Path(folder))[1]:
                parts.append(f"# {mode}\n{calibration.text()}\n")
    return "\n".join(parts)


def main(arguments=None):
    parser = argparse.ArgumentParser("python -m tests.twins", description=__doc__)
    parser.add_argument("first", type=int, help="first seed")
    parser.add_argument("stop", type=int, nargs="?", help="end of the range, excluded")
    parser.add_argument("--step", type=int, default=1, help="12 keeps the cause of the first seed")
    parser.add_argument("--modes", nargs="+", choices=MODES, default=list(MODES))
    parser.add_argument("--log", type=Path, help="JSON Lines file to append to")
    parser.add_argument("--show", action="store_true", help="print plans and reports instead")
    for flag in EXPERIMENTS:
        parser.add_argument(flag, dest="experiment", action="store_const", const=flag)
    options = parser.parse_args(arguments)
    gc.set_threshold(200_000, 50, 50)  # as in the CLI
    seeds = range(options.first, options.stop or options.first + 1, options.step)
    if options.show:
        sys.stdout.writelines(describe_twin(seed, options.modes) for seed in seeds)
        return 0
    if options.experiment:
        score, summarize = EXPERIMENTS[options.experiment]
        text, is_met = summarize([*map(score, seeds)])
        sys.stdout.write(f"{text}\n")
        return int(not is_met)
    finished, records, is_interrupted = load_finished(options.log), [], False
    with Path(options.log or os.devnull).open("a", buffering=1) as log:
        try:
            for seed in seeds:
                record = finished.get(seed, {})
                if missing_modes := [mode for mode in options.modes if mode not in record]:
                    record |= run_twin(seed, missing_modes)
                    log.write(f"\n{json.dumps(record)}")
                records.append(record)
                if len(records) % 12 == 0:
                    sys.stderr.write(f"{len(records)} of {len(seeds)} twins\n")
        except KeyboardInterrupt:
            is_interrupted = True
    sys.stdout.write(f"{format_summary(records)}\n")
    return 130 if is_interrupted else int(not all(is_met for _, is_met in check_targets(records)))


if __name__ == "__main__":
    sys.exit(main())
