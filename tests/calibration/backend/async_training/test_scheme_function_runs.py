"""Scheme functions run on real ranks as with NumPy arrays, and as the built-in schemes do."""

import json
import random
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from rehearsal import Plan  # noqa: E402
from rehearsal.calibration.backend import runner  # noqa: E402
from rehearsal.calibration.backend.async_training.checkpoint import load_checkpoint  # noqa: E402
from rehearsal.calibration.backend.models import build_module, get_loss_function, make_random_batch  # noqa: E402
from rehearsal.calibration.backend.processes import plan_ranks  # noqa: E402
from rehearsal.calibration.backend.timelines.activity_log import split_logs  # noqa: E402
from rehearsal.calibration.backend.validating.validation import Validation, predict_and_run  # noqa: E402
from rehearsal.simulator.errors import PlanError  # noqa: E402
from rehearsal.simulator.prediction.resolve import resolve_plan  # noqa: E402
from rehearsal.simulator.prediction.workers.scheme_recording import record_scheme  # noqa: E402
from rehearsal.simulator.primitives.scheme_functions.execution import Execution  # noqa: E402
from tests.calibration.backend.nccl_rules import check_nccl_rules  # noqa: E402
from tests.calibration.backend.processes.test_launchers import free_port, run_concurrently  # noqa: E402
from tests.calibration.backend.small_plans import GPT, MLP, make_plan  # noqa: E402
from tests.calibration.backend.test_run_and_validate_commands import run_cli  # noqa: E402
from tests.calibration.backend.timed.timed_plans import make_plan_mapping, needs_emulation  # noqa: E402
from tests.calibration.backend.timelines.timeline_law import check_relaxed_timeline  # noqa: E402
from tests.samples import scheme_functions  # noqa: E402
from tests.samples.scheme_functions import d_psgd, diloco, gradient_tracking, local_sgd, sgp  # noqa: E402

TOLERANCE = 1e-6
NUM_WORKERS = 6
LEARNING_RATE, MOMENTUM = 0.05, 0.9
GRAPHS = ("switch", "ring", "wheel", "random")


def overlapped(w):
    """Average during the next steps, and add the correction late."""
    for _ in w.rounds():
        sent = w.params
        mean = w.all_reduce(sent)
        yield w.step(2)
        w.params += (yield mean) - sent


def delayed(w):
    """Leave an all-reduce unfinished over the end of every round."""
    sent = w.params
    mean = w.all_reduce(sent)
    for _ in w.rounds():
        yield w.step()
        w.params += (yield mean) - sent
        sent = w.params
        mean = w.all_reduce(sent)


def push_sum(w):
    """Send the weights as numbers, and all-reduce one."""
    weight = 1.0 + w.rank
    for _ in w.rounds():
        yield w.step()
        shares = dict.fromkeys(w.in_neighbors, 0.25)
        x, weight, total = yield [
            w.neighbor_average(weight * w.params, shares),
            w.neighbor_average(weight, shares),
            w.all_reduce(weight),
        ]
        w.params, weight = x / weight, weight / total


def unequal_steps(w):
    for _ in w.rounds():
        yield w.step(1 + w.rank % 3)
        w.params = yield w.all_reduce(w.params)


def random_peers(w):
    rng = random.Random(0)
    for _ in w.rounds():
        yield w.step()
        order = rng.sample(range(w.size), w.size)
        if rng.random() < 0.7:
            peer = order[order.index(w.rank) ^ 1]
            w.send(w.params, peer)
            w.params = (w.params + (yield w.recv(peer))) / 2


def build_plan(scheme, graph="switch", **sync_keys):
    changes = {"cluster__network": {"link": "ethernet-10"}}
    if graph != "switch":
        changes["cluster__network"]["topology"] = graph
        if scheme in {"gossip", d_psgd, sgp, gradient_tracking, push_sum}:
            sync_keys["neighbors"] = "topology"
    return make_plan(
        MLP,
        batch__global=2 * NUM_WORKERS,
        cluster__nodes=NUM_WORKERS,
        cluster__gpus_per_node=1,
        synchronization={"scheme": scheme, **sync_keys},
        **changes,
    )


def run_plan(worlds, plan, **options):
    """Validate a plan on the shared ranks; return the comparison and all ranks' reports."""
    reports, build_task = [], partial(runner.build_task, return_parameters=True)

    @contextmanager
    def start_world(plan, _, **_sharing):
        def run(task, **_):
            results = worlds.run(task, plan.world_size)
            reports.extend(split_logs(results)[0])
            return results

        yield SimpleNamespace(run=run)

    execution_options = replace(
        runner.ExecutionOptions(warm_up=2, steps=2, is_profiled=False, keeps_timeline=True),
        **options,
    )
    with (
        mock.patch.object(plan_ranks, "start_world", start_world),
        mock.patch.object(runner, "build_task", build_task),
    ):
        comparison = predict_and_run("plan", plan, execution_options)
    assert comparison.comm_mismatches == []
    measured = comparison.measured
    check_relaxed_timeline(measured.worker_timeline, resolve_plan(plan), reports, measured)
    return comparison, reports


def flatten(parameters):
    return np.concatenate([array.ravel() for array in parameters.values()])


def stack_parameters(reports):
    return np.stack([flatten(report.trained_parameters) for report in reports])


class NumpyReplica:
    """A worker in float64 with momentum SGD, which has the samples of the real worker."""

    lr = LEARNING_RATE

    def __init__(self, plan, rank, size):
        self.model, self.batch_size = plan.build_model(), plan.batch.global_
        self.rank, self.size, self.num_steps = rank, size, 0
        self.module = build_module(self.model).double()
        self.data = torch.nn.utils.parameters_to_vector(self.module.parameters()).detach().numpy()
        self.velocity = 0.0

    def read(self):
        return self.data

    def write(self, data):
        self.data = data

    def compute_gradient(self):
        parameters = list(self.module.parameters())
        torch.nn.utils.vector_to_parameters(torch.tensor(self.data), parameters)
        batch = make_random_batch(self.model, self.batch_size, seed=self.num_steps)
        inputs, targets = (tensor.chunk(self.size)[self.rank] for tensor in batch)
        inputs = inputs.to(parameters[0].dtype) if inputs.is_floating_point() else inputs
        self.num_steps += 1
        loss = get_loss_function(self.model)(self.module(inputs), targets)
        return torch.cat([each.flatten() for each in torch.autograd.grad(loss, parameters)]).numpy()

    def compute(self, request):
        if request.kind == "gradient":
            request.data = self.compute_gradient()
            return
        for _ in range(request.steps):
            self.velocity = MOMENTUM * self.velocity + self.compute_gradient()
            self.data = self.data - self.lr * self.velocity


def train_with_numpy(plan, num_steps, replica_class=NumpyReplica):
    """Return all workers' parameters after the round in which the first has taken `num_steps`."""
    program = record_scheme(resolve_plan(plan), 0).program
    size = len(program.graph)
    replicas = [replica_class(plan, rank, size) for rank in range(size)]
    execution = Execution(
        program, replicas, lambda rank, each: each.compute and replicas[rank].compute(each.compute)
    )
    while replicas[0].num_steps < num_steps:
        execution.run_round()
    return np.stack([replica.data for replica in replicas])


def check_against_numpy(plan, reports):
    expected = train_with_numpy(plan, max(len(each.losses) for each in reports[:1]))
    actual = stack_parameters(reports)
    error = abs(actual - expected.repeat(len(actual) // len(expected), 0)).max()
    assert error < TOLERANCE


def compute_push_sum_weights(plan, num_steps):
    graph = record_scheme(resolve_plan(plan), 0).program.graph
    weights = np.ones(len(graph))
    for step in range(num_steps):
        weights = weights / 2
        np.add.at(weights, [peers[step % len(peers)] for peers in graph], weights.copy())
    return weights


TWINS = {
    "d-psgd": (d_psgd, "gossip", {}, {}),
    "sgp": (sgp, "gossip", {}, {"exchange": "sgp"}),
    "local-sgd": (local_sgd, "local-sgd", {"period": 2}, {}),
    "diloco": (diloco, "diloco", {"period": 2}, {}),
}


@pytest.mark.parametrize("case", [f"{name}, {graph}" for name in TWINS for graph in GRAPHS])
def test_function_has_the_parameters_of_numpy_and_of_the_built_in_scheme(worlds, case):
    name, graph = case.split(", ")
    function, scheme, keys, built_in_keys = TWINS[name]
    plan = build_plan(function, graph, **keys)
    comparison, reports = run_plan(worlds, plan, warm_up=0, steps=4)
    check_against_numpy(plan, reports)

    num_steps, built_in_plan = (
        len(reports[0].losses),
        build_plan(scheme, graph, **keys, **built_in_keys),
    )
    timed_steps = num_steps - built_in_plan.synchronization.cycle_steps  # less the recorded ones
    built_in, built_in_reports = run_plan(worlds, built_in_plan, warm_up=0, steps=timed_steps)
    expected = stack_parameters(reports)
    if name == "sgp":  # the function ends a round with x, and the built-in scheme with x / weight
        expected = expected / compute_push_sum_weights(plan, num_steps)[:, None]
    error = abs(stack_parameters(built_in_reports) - expected).max()
    assert error < TOLERANCE
    repeats = comparison.measured.period // built_in.measured.period
    assert list(comparison.measured.comm_table) == [
        replace(row, bytes=repeats * row.bytes, count=repeats * row.count)
        for row in built_in.measured.comm_table
    ]


OTHERS = {
    **{f"gradient tracking, {graph}": (gradient_tracking, graph) for graph in GRAPHS},
    "overlapped": (overlapped, "ring"),
    "delayed": (delayed, "switch"),
    "numbers": (push_sum, "ring"),
    "numbers, switch": (push_sum, "switch"),
    "unequal steps": (unequal_steps, "switch"),
}


@pytest.mark.parametrize("case", OTHERS)
def test_function_has_the_parameters_of_numpy_and_the_predicted_ledger(worlds, case):
    plan = build_plan(*OTHERS[case])
    comparison, reports = run_plan(worlds, plan, is_profiled=True)
    check_against_numpy(plan, reports)
    assert comparison.measured.comm_table
    assert not comparison.randomized_rows
    for spans in comparison.measured.spans:
        assert {span.stream for span in spans} == {"compute", "communication"}


def test_messages_to_random_peers_are_compared_with_their_predicted_mean(worlds):
    plan = build_plan(random_peers)
    comparison, reports = run_plan(worlds, plan, warm_up=0, steps=1)
    check_against_numpy(plan, reports)
    ((row, mean),) = comparison.randomized_rows.items()
    size = 4 * plan.build_model().parameters
    assert row.bytes == row.count * size
    assert mean == pytest.approx(0.7 * NUM_WORKERS * comparison.measured.period * size, rel=0.05)
    assert "predicted on average" in Validation([comparison]).text()


WORKER_LAYOUTS = {
    "data": {},
    "zero 1": {"parallelism__zero": 1},
    "fsdp": {"parallelism__zero": 3},
    "tensor": {"parallelism__tensor": 2},
    "pipeline": {"parallelism__pipeline": 2},
    "data, on a ring": {"cluster__network__topology": "ring"},
}


def tracking_and_averaging(w):
    """Use every kind of request."""
    for _ in w.rounds():
        gradient = yield w.gradient()
        scale = yield w.all_reduce(1.0 + w.rank)
        w.params -= w.lr / scale * (yield w.all_reduce(gradient))
        yield w.step()
        w.params, _ = yield [w.neighbor_average(w.params), w.neighbor_average(scale)]


def build_multi_device_plan(layout):
    return make_plan(
        GPT,
        model__layers=2,
        model__dropout=False,
        batch__global=6,
        cluster__nodes=3,
        cluster__network={"link": "ethernet-10"},
        synchronization={"scheme": tracking_and_averaging, "workers": 3},
        **WORKER_LAYOUTS[layout],
    )


@pytest.mark.parametrize("layout", WORKER_LAYOUTS)
def test_workers_of_two_devices_have_the_parameters_of_numpy(worlds, layout):
    plan = build_multi_device_plan(layout)
    _, reports = run_plan(worlds, plan)
    expected = train_with_numpy(plan, max(len(each.losses) for each in reports))
    names = dict(build_module(plan.build_model()).named_parameters())
    for worker, parameters in enumerate(expected):
        first, second = (each.trained_parameters for each in reports[2 * worker : 2 * worker + 2])
        actual = flatten({name: (first | second)[name] for name in names})
        assert abs(actual - parameters).max() < TOLERANCE


@pytest.mark.parametrize("case", ["numbers", "delayed", "random peers", "fsdp"])
def test_function_obeys_the_rules_of_nccl(worlds, case):
    cases = OTHERS | {"random peers": (random_peers,)}
    plan = build_plan(*cases[case]) if case in cases else build_multi_device_plan(case)
    result = check_nccl_rules(plan, worlds=worlds)
    assert result.violations == []
    assert result.comparison.comm_mismatches == []


def test_run_of_a_function_resumes_from_its_checkpoint(worlds, tmp_path):
    plan, path = build_plan(local_sgd, period=2).replace(optimizer="sgd"), tmp_path / "state.npz"
    run_plan(worlds, plan, checkpoint=path)
    assert load_checkpoint(path, resolve_plan(plan)).steps == 6
    _, resumed = run_plan(worlds, plan, resume=path)
    _, whole = run_plan(worlds, plan, steps=8)
    assert (stack_parameters(resumed) == stack_parameters(whole)).all()


def test_deadlock_is_reported_before_any_rank_starts():
    def stuck(w):
        for _ in w.rounds():
            yield w.step()
            yield w.recv((w.rank + 1) % w.size)

    with (
        mock.patch.object(runner, "PlanRanks") as ranks,
        pytest.raises(PlanError, match="deadlock"),
    ):
        runner.run(build_plan(stuck))
    ranks.assert_not_called()


def test_peak_of_a_cpu_run_has_the_vectors_that_a_scheme_keeps(worlds):
    """Activations make the step the peak, so only the outer step's two copies are added."""
    plans = [build_plan(scheme, period=2) for scheme in ("local-sgd", local_sgd, "diloco", diloco)]
    plans = [plan.replace(micro=512, global_=512 * NUM_WORKERS) for plan in plans]
    peaks = [run_plan(worlds, plan)[0].measured.memory_peak_bytes for plan in plans]
    copies = (np.array(peaks) - peaks[0]) / (4 * plans[0].build_model().parameters)
    assert copies == pytest.approx([0, 0, 2, 2], abs=0.01)


def list_validate_arguments(plan, tmp_path):
    plan.save(path := tmp_path / "plan.toml")
    return ["validate", str(path), "--scheme-file", scheme_functions.__file__, "--json"]


@needs_emulation
def test_gradients_and_messages_take_their_time_on_an_emulated_network(capsys, tmp_path):
    sync = {"scheme": gradient_tracking}
    plan = Plan(make_plan_mapping("ring", 3, "20 Mbit/s", 2, synchronization=sync))
    plan = plan.replace({"device_step.time": "100 ms"})
    flags = "--network", "emulated", "--compute", "timed", "--steps", "3"
    code, out, _ = run_cli(capsys, *list_validate_arguments(plan, tmp_path), *flags)
    (document,) = json.loads(out)["plans"]
    assert (code, document["ledger_equal"]) == (0, True)
    # A busy machine only lengthens a step. The gradient and the messages take about half each.
    assert document["measured"]["step_time_s"] > 0.8 * document["predicted"]["step_time_s"]


def test_function_of_a_file_runs_under_torchrun(tmp_path):
    arguments = list_validate_arguments(make_plan(MLP, synchronization__scheme=d_psgd), tmp_path)
    arguments += ["--plot-timeline", str(plot := tmp_path / "workers.svg")]
    torchrun = [
        "-m",
        "torch.distributed.run",
        "--nproc-per-node",
        "2",
        "--master-addr",
        "127.0.0.1",
    ]
    command = [*torchrun, "--master-port", free_port(), "-m", "rehearsal", *arguments]
    (out,) = run_concurrently([(command, {})])
    assert json.loads(out)["ledger_equal"]
    assert "measured: 1 send per step" in plot.read_text()
