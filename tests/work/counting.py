"""Count the work of `simulate` commands, by wrapping the functions that do it.

`python -m tests.work.counting COMMAND...` prints the counts as JSON. Each command runs in a fork
of a process that has only imported the simulator, with an empty cache on disk, without worker
processes and without a deadline. Its counts thus depend neither on other commands nor on the load.
"""

import io
import json
import os
import shlex
import shutil
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable
from contextlib import chdir, redirect_stderr, redirect_stdout
from functools import wraps
from multiprocessing import get_context
from pathlib import Path
from pkgutil import resolve_name
from tempfile import TemporaryDirectory
from typing import NamedTuple

ROOT = Path(__file__).parents[2]
PRINTED_ROWS = "printed rows"
_NETWORK, _RUNS = "engines.network", "prediction.runs"


class Probe(NamedTuple):
    """A function below `rehearsal.simulator`, and the work that one call of it stands for.

    Fields:
        amount: Maps the call's positional arguments to the work, once the call has returned.
    """

    counter: str
    target: str
    amount: Callable[..., int] = lambda *_: 1


PROBES = (
    Probe(PRINTED_ROWS, "output.table_report:TableReport.text", lambda r: r.table.num_rows),
    Probe("predictions", "prediction.predict:predict"),
    # These also count the steps behind ranges, automatic choices and a search's variants.
    Probe("simulated steps", "prediction.step.simulated_step:run_ops"),
    Probe("validated plans", "planning.plan:check_sections"),
    Probe("queued layouts", "analyses.search.candidate_queue:CandidateQueue.advance"),
    Probe("runs", f"{_RUNS}.run_simulation:RunSimulation.run_workers"),
    Probe(
        "replicates",
        f"{_RUNS}.run_simulation:RunSimulation.run_workers",
        lambda run, *_: run.context.random_start is not None,
    ),
    Probe(
        "worker steps",
        f"{_RUNS}.run_simulation:RunSimulation.run_workers",
        lambda run, *_: sum(worker.steps for worker in run.workers),
    ),
    Probe(
        "events of runs",
        f"{_RUNS}.run_simulation:RunSimulation.run_workers",
        lambda run, *_: next(run.env._eid),
    ),
    Probe("messages", f"{_NETWORK}.scalar_solver:ScalarSolver.start"),
    Probe(
        "messages",
        f"{_NETWORK}.vector_solver:VectorSolver.start",
        lambda _solver, _flows, sizes, *_: len(sizes),
    ),
    Probe("messages", f"{_NETWORK}.flow_classes:CoupledClassSolver.send"),
    Probe("messages", f"{_RUNS}.shared_links:SharedLinks.start"),
    Probe("rate solves", f"{_NETWORK}.scalar_solver:update_affected_rates"),
    Probe("rate solves", f"{_NETWORK}.fair_rates:progressive_fill"),
    Probe("rate solves", f"{_NETWORK}.fixed_route_solvers:FairRateTable._progressive_fill"),
    Probe("rate solves", f"{_NETWORK}.flow_classes:class_fair_rates"),
    Probe("flows in solves", f"{_NETWORK}.fair_rates:progressive_fill", lambda f, _: len(f.weight)),
)


def count_work(commands):
    """Return for each command the work that each of `PROBES` has seen."""
    program = [sys.executable, "-m", __spec__.name, *commands]
    environment = os.environ | {"OMP_NUM_THREADS": "1"}  # threads do not survive a fork
    output = subprocess.check_output(program, cwd=ROOT, env=environment)
    return dict(zip(commands, json.loads(output), strict=True))


def sum_by_counter(amounts):
    """Return the totals of a command that are not zero. A report without a table is one row."""
    totals = Counter()
    for probe, amount in zip(PROBES, amounts, strict=True):
        totals[probe.counter] += amount
    return {**+totals, PRINTED_ROWS: totals[PRINTED_ROWS] or 1}


def _replace(target, wrap):
    """Wrap a method, or a function in all modules that have imported it."""
    module, _, path = f"rehearsal.simulator.{target}".partition(":")
    class_name, _, name = path.rpartition(".")
    owner = resolve_name(f"{module}:{class_name}")
    original = getattr(owner, name)
    wrapper = wraps(original)(wrap(original))
    modules = [each for key, each in sys.modules.items() if key.startswith("rehearsal.")]
    for holder in [owner] if class_name else modules:
        for alias in [key for key, value in vars(holder).items() if value is original]:
            setattr(holder, alias, wrapper)


def _install_probes():
    """Return the list in which `PROBES` count from now on."""
    amounts = [0] * len(PROBES)

    def add_probe(index, probe):
        def wrap(function):
            def counted(*arguments, **options):
                result = function(*arguments, **options)
                amounts[index] += probe.amount(*arguments)
                return result

            return counted

        _replace(probe.target, wrap)

    for index, probe in enumerate(PROBES):
        add_probe(index, probe)
    return amounts


def _count_command(command):
    """Run a command in this process, which is then of no further use, and return its work."""
    amounts, output = _install_probes(), io.StringIO()
    _replace("prediction.sweeping.executor:SweepExecutor._get_backend", lambda _: lambda _: None)
    time.monotonic = lambda: 0.0
    with TemporaryDirectory() as folder, chdir(folder):
        os.environ["XDG_CACHE_HOME"] = folder
        for source in ("plans", "tests/work"):
            shutil.copytree(ROOT / source, source)
        Path("docs").mkdir()  # for the README's plots
        try:
            with redirect_stdout(output), redirect_stderr(output):
                resolve_name("rehearsal.simulator.cli:main")(shlex.split(command)[1:])
        except SystemExit as error:
            if error.code:
                raise RuntimeError(f"`{command}` failed:\n{output.getvalue()}") from None
    return amounts


if __name__ == "__main__":
    for module_name in ("api", "analyses.scaling", "analyses.search", f"{_RUNS}.run_prediction"):
        resolve_name(f"rehearsal.simulator.{module_name}")  # once for all commands
    with get_context("fork").Pool(1, maxtasksperchild=1) as pool:
        json.dump(pool.map(_count_command, sys.argv[1:], chunksize=1), sys.stdout)
