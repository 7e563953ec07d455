"""Check that the job that we predict is the job that runs: `python -m tests.oracles.run_law`.

If a key changes the prediction of a real run, it must change what the ranks do, or be listed as a
change, or describe the hardware. The same holds for each trait of a catalogue model.

What a rank does is its environment and the operators that torch dispatches in one step, with their
shapes and arguments. The rank runs on the CPU in a fake process group, also for a run on GPUs.

Limits: the law shows that the ranks react to a key, but not that they react rightly. Servers and RL
need real peers, so for them it suffices that their task changes or that their code reads the key.
"""

import argparse
import ast
import sys
import warnings
from contextlib import ExitStack, contextmanager
from dataclasses import MISSING, fields, replace
from functools import cache, partial
from itertools import cycle, islice
from typing import NamedTuple
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from rehearsal import Plan
from rehearsal.calibration.backend import runner
from rehearsal.calibration.backend.async_training.worker_plans import has_model_parallel_workers
from rehearsal.calibration.backend.execution_options import ExecutionOptions
from rehearsal.calibration.backend.measuring.dispatch_recorder import Recorder
from rehearsal.calibration.backend.models import build_module, make_random_batch
from rehearsal.calibration.backend.parallelism.p2p_all_reduce import GradientTransport
from rehearsal.calibration.backend.plan_support.plan_as_run import (
    build_rank_variables,
    list_backend_changes,
    plan_for_backend,
)
from rehearsal.calibration.backend.plan_support.plan_checks import check_runnable
from rehearsal.calibration.backend.plan_support.plan_key_support import KEY_HANDLING, HardwareKey
from rehearsal.calibration.backend.processes.rank_loop import RankContext
from rehearsal.calibration.backend.validating.fake_ranks import fake_world, with_stage_boundaries
from rehearsal.models.catalogue import model_names
from rehearsal.models.kernel_work import ShardSpec
from rehearsal.models.transformer_layers.transformer import build_transformer
from rehearsal.simulator.cli.plan_json_schema import json_schema
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.key_aliases import canonical_key
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.stored_plans import describe_plan
from tests.oracles.run_law_plans import BASE_PLANS, FURTHER_VALUES, SCOPES
from tests.paths import ROOT

VALUES_PER_PLAN = 4
OPTIONS = {"steps": 0, "warm_up": 0, "is_profiled": False}
BACKEND = ROOT / "calibration" / "backend"
RANK_FOLDERS = ("async_training", "parameter_servers", "compression", "rl", "training")
# These prepare the task, so what they read shows in it.
DRIVER_FILES = {"worker_plans.py", "step_timing.py", "runner.py", "training_task.py"}


class OperatorLog(TorchDispatchMode):
    """Records each operator with its plain arguments, the shapes of its tensors and its ranks."""

    def __init__(self):
        super().__init__()
        self.calls = []

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        self.calls.append((func, *map(describe_argument, tree_leaves((args, kwargs)))))
        if func is torch.ops.aten._local_scalar_dense.default:
            return 1.0 if args[0].is_floating_point() else func(*args)  # no peer sent real values
        return func(*args, **kwargs)


def describe_argument(value):
    if isinstance(value, torch.Tensor):
        return value.shape, value.dtype
    if isinstance(value, torch.ScriptObject):
        is_group = "ProcessGroup" in str(value._type())
        return is_group and (*dist.get_process_group_ranks(dist.ProcessGroup.unbox(value)),)
    return value if isinstance(value, int | str | torch.dtype) else None


class TaskTakenError(Exception):
    """Carries the function that the ranks were to run."""


class AbsentRanks:
    """Stands in for `PlanRanks`, on any hardware."""

    def __init__(self, _plan, options):
        self.backend = "nccl" if options.device == "cuda" else "gloo"

    def select_backend(self, _job):
        return self.backend

    def run(self, rank_fn, *_):
        raise TaskTakenError(rank_fn)


class RunJob(NamedTuple):
    """A plan's run, up to the start of its ranks."""

    prepared: runner.PreparedExecution
    rank_fn: object

    @property
    def needs_peers(self):
        plan = self.prepared.plan
        sync = plan.synchronization
        has_peers = sync.uses_servers or sync.exchanges_in_background or sync.has_threads
        has_meshes = sync.spec.has_independent_workers and has_model_parallel_workers(plan)
        return has_peers or has_meshes or plan.source.rollout is not None


def prepare_job(plan, options, predicted):
    with patch.object(runner, "PlanRanks", AbsentRanks):
        prepared = runner.prepare_execution(plan, options, predicted)
    try:
        prepared.execute()
    except TaskTakenError as taken:
        return RunJob(prepared, taken.args[0])
    raise AssertionError("no rank was started")


def start_at_once(_transport, _name, run, tensor):
    """Replace `GradientTransport.start`, whose thread the log would not see."""
    run()
    future = torch.futures.Future()
    future.set_result(tensor)
    return future


def new_fake_group(new_group, *args, **kwargs):
    """Create a group of the fake backend, also where a rank asks for Gloo."""
    return new_group(*args, **(kwargs | {"backend": None}))


@contextmanager
def log_fake_rank(world_size, rank):
    with ExitStack() as stack:
        stack.enter_context(warnings.catch_warnings(action="ignore"))
        stack.enter_context(patch.object(GradientTransport, "start", start_at_once))
        # It would reject the sends that it now sees.
        stack.enter_context(patch.object(Recorder, "_record_communication"))
        stack.enter_context(
            patch.object(dist, "new_group", partial(new_fake_group, dist.new_group))
        )
        stack.enter_context(patch.object(sys, "excepthook", sys.excepthook))  # torch wraps it
        stack.enter_context(fake_world(world_size, rank))
        yield stack.enter_context(OperatorLog())


def describe_task(task):
    """Return a task without its plans, and without the timeout, which follows the prediction."""
    values = {field.name: getattr(task, field.name) for field in fields(task)}
    if "update" in values:
        values["update"] = describe_task(task.update)
    return repr({name: value for name, value in values.items() if name not in {"plan", "timeout"}})


def observe_ranks(job, warm_up):
    """Return the environment of a job's ranks, and what the first and the last of them do."""
    plan = job.prepared.plan
    variables = build_rank_variables(plan, job.prepared.options)
    module, function, task, *arguments = job.rank_fn.args
    if job.needs_peers:
        names = list_names_read_by_ranks()
        values = describe_plan(plan.source).used.items()
        read = {key: value for key, value in values if key.rpartition(".")[2] in names}
        derived = plan.world_size, plan.built_model.layers, plan.param_precision
        return variables, describe_task(task), read, derived
    task = with_stage_boundaries(replace(task, device="cpu", is_dry_run=True, warm_up=warm_up))
    calls = []
    for rank in {0, plan.world_size - 1} if plan.parallelism.pipeline > 1 else {0}:
        with log_fake_rank(plan.world_size, rank) as log:
            context = RankContext(rank, plan.world_size, lambda _: None)
            report = job.rank_fn.func(module, function, task, *arguments, context)
        calls.append((log.calls, report.memory_peak))
    return variables, calls, task.plan.training.precision == "tf32"  # a flag of CUDA's GEMMs


@cache
def list_names_read_by_ranks():
    paths = [path for folder in RANK_FOLDERS for path in (BACKEND / folder).glob("*.py")]
    paths.append(ROOT / "simulator/planning/sections/synchronization_schemes.py")  # which they call
    trees = [ast.parse(path.read_text("utf-8")) for path in paths if path.name not in DRIVER_FILES]
    nodes = [node for tree in trees for node in ast.walk(tree)]
    return {node.attr for node in nodes if isinstance(node, ast.Attribute)}


@cache
def list_key_values():
    """Return every key of a training plan, with the choices and examples that its schema gives."""
    schema = json_schema()

    def expand(node):
        if "$ref" in node:
            return expand(schema["$defs"][node["$ref"].rpartition("/")[2]])
        options = (*node.get("anyOf", ()), *node.get("allOf", ()))
        return [node, *(each for option in options for each in expand(option))]

    def walk(key, node):
        options = expand(node)
        if key in KEY_HANDLING:
            values = [value for each in options for value in each.get("enum", ())]
            types = {str(each.get("type")) for each in options}
            if "boolean" in types:
                values += [True, False]
            if types & {"integer", "number"}:
                values += [1, 2, 4]  # the examples of sizes are those of real jobs
            else:
                values += [value for each in options for value in each.get("examples", ())]
            yield key, [*values, *FURTHER_VALUES.get(key, ())]
            return
        for option in options:
            for name, child in option.get("properties", {}).items():
                yield from walk(canonical_key(f"{key}.{name}".lstrip(".")), child)

    values_by_key = dict(walk("", schema))
    # The rules of `[[parallelism.layers]]` are set as a whole.
    return values_by_key | {"parallelism.layers": FURTHER_VALUES["parallelism.layers"]}


def predict_figures(plan, options):
    predicted = runner.predict_for_backend(plan, options)
    return predicted, (predicted.step_time_s, predicted.breakdown.compute_s, predicted.memory.total)


@cache
def load_base(name):
    """Return a base plan, its options, its predicted figures and its job."""
    device, keys = BASE_PLANS[name]
    plan = Plan.from_mapping({}, keys)
    options = ExecutionOptions(device=device, **OPTIONS)
    predicted, figures = predict_figures(plan, options)
    return plan, options, figures, prepare_job(plan, options, predicted)


@cache
def observe_base(name, warm_up):
    return observe_ranks(load_base(name)[-1], warm_up)


def check_value(base_name, key, value):
    """Return whether the ranks follow a value; None if it is invalid, listed or without effect."""
    base, options, base_figures, _ = load_base(base_name)
    try:
        plan = base.replace({key: value})
        if key in {change.key for change in list_backend_changes(plan, options)}:
            return None
        predicted, figures = predict_figures(plan, options)
        if figures == base_figures:
            return None
        job = prepare_job(plan, options, predicted)
    except RehearsalError:
        return None
    # The first step is enough, unless a key concerns what a step leaves to the next.
    return any(observe_ranks(job, steps) != observe_base(base_name, steps) for steps in (0, 2))


def list_checked_keys():
    keys = list_key_values()
    return [key for key in keys if not isinstance(KEY_HANDLING.get(key), HardwareKey)]


def check_key(key):
    """Return whether the ranks follow each value of a key that has an effect on a base plan.

    The plans take the values of a long list in turn.
    """
    values = list_key_values()[key]
    turns = cycle(values)
    count = min(len(values), VALUES_PER_PLAN)
    names = [name for name in BASE_PLANS if key.startswith(SCOPES.get(name, ""))]
    cases = [(name, value) for name in names for value in islice(turns, count)]
    verdicts = {(name, repr(value)): check_value(name, key, value) for name, value in cases}
    return {case: verdict for case, verdict in verdicts.items() if verdict is not None}


def list_predicted_work(model):
    shard = ShardSpec(samples=1)
    operators = [operator for layer in dict.fromkeys(model.layers) for operator in layer.operators]
    return [
        (op.forward(shard), op.backward_input(shard), op.saved_bytes(shard)) for op in operators
    ]


def log_forward_pass(model):
    module = build_module(model, device="meta", dropout=0.1)
    inputs, _ = make_random_batch(model, 1, device="meta")
    with torch.no_grad(), OperatorLog() as log:
        module(inputs)
    return log.calls


def iter_plainer_shapes(shape):
    """Yield each optional trait of a transformer, with the shape that lacks it."""
    optional = [field for field in fields(shape) if field.default is not MISSING]
    changes = {field.name: {field.name: field.default} for field in optional}
    del changes["kernels"], changes["variant"]  # real runs fix the first; the second follows
    for field in fields(shape.traits):
        if field.default is not MISSING and getattr(shape.traits, field.name):
            changes[field.name] = {"variant": replace(shape.traits, **{field.name: field.default})}
    for trait, change in changes.items():
        try:
            plainer = replace(shape, **change)
        except ValueError:  # another trait needs this one
            continue
        if plainer.traits != shape.traits or replace(plainer, variant=shape.variant) != shape:
            yield trait, plainer


def check_model(name):
    """Return whether the ranks follow each trait that changes a model's prediction as run."""
    keys = {"model.name": name, "global": 1, "micro": 1, "device": "h100"}
    plan = Plan.from_mapping({}, keys)
    if (shape := plan.build_model().shape) is None:
        return {}  # its operators are all that there is, and the modules' tests count their FLOP
    length = max(2 * shape.window, 960)  # on which the routing of every model is balanced
    plan = plan.replace({"model.sequence_length": length})
    resolved = resolve_plan(plan_for_backend(plan, ExecutionOptions(device="cuda")))
    try:
        check_runnable(resolved)
    except RehearsalError:
        return {}
    shape = resolved.built_model.shape
    num_dense = shape.experts.dense_layers if shape.experts else 0
    return check_shape(replace(shape, layers=max(len(shape.kinds[:4]), num_dense + 1)))


@cache
def check_shape(shape):
    model = build_transformer("", shape)
    work = list_predicted_work(model)
    plainer = {trait: build_transformer("", other) for trait, other in iter_plainer_shapes(shape)}
    changed = {trait: each for trait, each in plainer.items() if list_predicted_work(each) != work}
    calls = log_forward_pass(model) if changed else None
    return {trait: log_forward_pass(each) != calls for trait, each in changed.items()}


def report(kind, names, check):
    """Print the cases that the ranks ignore; return how many of the names have any."""
    num_effective = num_failed = 0
    for name in names:
        verdicts = check(name)
        ignored = [case for case, is_followed in verdicts.items() if not is_followed]
        num_effective += bool(verdicts)
        num_failed += bool(ignored)
        if ignored:
            sys.stdout.write(f"{name}: the ranks ignore {ignored}\n")
    sys.stdout.write(f"{len(names)} {kind}, {num_effective} with an effect, {num_failed} failed\n")
    return num_failed


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", help="keys and models; default: all")
    chosen = parser.parse_args().names
    keys, models = (
        [name for name in names if name in chosen or not chosen]
        for names in (list_checked_keys(), model_names())
    )
    sys.exit(int(report("keys", keys, check_key) + report("models", models, check_model) > 0))
