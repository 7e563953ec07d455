"""Run a generated plan through the commands that walk over all of its keys.

A command may refuse a plan with a message, but it must never end in an internal error. The
outcomes are counted, so that a summary shows whether a command ran or only refused.
"""

import io
import json
from collections import Counter
from contextlib import redirect_stderr, redirect_stdout
from math import isclose
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from traceback import format_exc

from rehearsal import PlanError, simulate
from rehearsal.simulator.cli import main
from tests.oracles.round_trip import find_round_trip_failures
from tests.oracles.simulator_access import is_benchmark, to_toml, validate

OUTCOMES = {0: "ran", 2: "refused", 3: "ran", 4: "ran"}
"""By exit code. A plan that is out of memory or misses an expectation still gets its report."""
INTERRUPTS = {129, 130, 143}
SLOWDOWNS = (1.15, 1.5, 2.5)
NUM_DROPPED_KEYS = 2
# Only these shares of the plans get the costliest checks.
DEFAULT_TARGET_SHARE, HTML_SHARE, MISS_SHARE = 0.2, 0.34, 0.5
STEP_TOLERANCE = 0.1  # the priors hold a fit back a little


class CommandRunner:
    """Runs `simulate` in this process, and collects the failures and the outcomes by command."""

    def __init__(self, folder):
        self.folder, self.failures, self.outcomes = folder, [], Counter()

    def write(self, name, text):
        path = self.folder / name
        path.write_text(text, encoding="utf-8")
        return path

    def run(self, name, *arguments):
        """Return the output of a command, or None if it was refused or has failed."""
        out, err = io.StringIO(), io.StringIO()
        with redirect_stdout(out), redirect_stderr(err):
            try:
                main([*map(str, arguments), "--debug"])
            except SystemExit as exit_request:
                code = exit_request.code
        if code in INTERRUPTS:
            raise KeyboardInterrupt
        outcome = OUTCOMES.get(code, "failed")
        self.outcomes[f"{name} {outcome}"] += 1
        if outcome == "failed":
            self.failures.append((name, f"exit code {code}\n{err.getvalue()}"))
        return (outcome == "ran" and out.getvalue()) or None


def find_command_failures(plan, seed):
    """Return the failures of a plan as pairs of a command and a text, and the outcome counts."""
    with TemporaryDirectory() as folder:
        runner = CommandRunner(Path(folder))
        try:
            _check_commands(runner, plan, Random(f"{seed} commands"))
            failures, runner.outcomes["export ran"] = find_round_trip_failures(plan, runner.folder)
            runner.failures += [("export", text) for text in failures]
        except Exception:  # noqa: BLE001 - such as JSON or a profile that does not load
            runner.failures.append(("output", format_exc()))
    return runner.failures, dict(+runner.outcomes)


def _check_commands(runner, plan, rng):
    path = runner.write("plan.toml", to_toml(plan))
    trace, page = runner.folder / "trace.json", runner.folder / "report.html"
    options = [] if is_benchmark(plan) else ["--explain", "--trace", trace]
    runner.run("report", "predict", path, *options)
    if rng.random() < HTML_SHARE and not is_benchmark(plan):
        runner.run("html", "predict", path, "--html", page)
    report = json.loads(runner.run("json", "predict", path, "--json") or "{}")
    other_path = runner.write("other.toml", to_toml(_drop_keys(plan, rng)))
    runner.run("compare plans", "compare", path, other_path, *_draw_format(rng))
    if "step_time_s" not in report:
        return
    # The default target has 32 times the nodes, and takes several times as long to simulate.
    target = [] if rng.random() < DEFAULT_TARGET_SHARE else ["--target", path]
    _check_calibration(runner, "calibrate", path, report["step_time_s"], *target)
    if trace.exists():
        runner.run("compare trace", "compare", path, trace, *_draw_format(rng))
    if rng.random() >= MISS_SHARE and "phases" not in report:  # RL plans are rare, so all go on
        return
    # Both commands diagnose a miss with the same code, so one of them is enough.
    slowdown = rng.choice(SLOWDOWNS)
    if rng.random() < 0.5:
        step_time = slowdown * report["step_time_s"]
        _check_calibration(runner, "calibrate slower", path, step_time, "--target", path)
    else:
        log = runner.write("train.log", _format_log(plan, report, slowdown))
        runner.run("compare log", "compare", path, log, *_draw_format(rng))


def _check_calibration(runner, name, path, step_time, *options):
    """Check that the profile predicts the measured step."""
    profile = runner.folder / f"{name}.toml"
    arguments = ["--from-run", path, f"{step_time} s", "--out", profile, "--json", *options]
    if output := runner.run(name, "calibrate", *arguments):
        (run,) = json.loads(output)["runs"]
        predicted = simulate(path, overrides={"cluster.profile": str(profile)}).step_time_s
        if not isclose(predicted, step_time, rel_tol=STEP_TOLERANCE):
            problem = f"the profile predicts {predicted:.4g} s, not {step_time:.4g} s: {run}"
            runner.failures.append((name, problem))


def _draw_format(rng):
    return rng.choice([[], ["--json"]])


def _drop_keys(plan, rng):
    """Return a valid plan with a few keys less. Arrays and tables go first, as they are rare."""
    keys = rng.sample(sorted(plan), len(plan))
    other = plan
    for dropped in sorted(keys, key=lambda key: not isinstance(plan[key], list | dict)):
        if len(other) == len(plan) - NUM_DROPPED_KEYS:
            break
        smaller = {key: value for key, value in other.items() if key != dropped}
        try:
            validate(smaller)
        except PlanError:
            continue
        other = smaller
    return other


def _format_log(plan, report, slowdown):
    """Return a log of verl or Megatron-LM whose steps are slower than those of a report."""
    step_time = slowdown * report["step_time_s"]
    if phases := report.get("phases"):
        timers = {
            "gen": phases["generation_s"],
            "old_log_prob": phases["logprob_s"],
            "update_actor": phases["update_s"],
            "update_weights": phases["weight_sync_s"],
        }
        if plan.get("training.objective") == "ppo":  # the critic takes half of the update
            timers |= dict.fromkeys(("update_actor", "update_critic"), phases["update_s"] / 2)
        times = " - ".join(f"timing_s/{name}:{slowdown * time}" for name, time in timers.items())
        line = f"step:{{}} - {times} - timing_s/step:{step_time}\n"
    else:
        line = f" iteration {{}}/ 9 | elapsed time per iteration (ms): {1000 * step_time:f} |\n"
    return "".join(line.format(step) for step in range(1, 5))
