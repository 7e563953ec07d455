"""`simulate run`: execute a plan on a real or an emulated network.

`prepare_execution` checks a plan and starts no rank, so a sweep can check all of its points first.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from importlib import import_module
from typing import Any, NamedTuple

from rehearsal.calibration.backend.async_training.checkpoint import load_checkpoint
from rehearsal.calibration.backend.async_training.step_timing import (
    build_worker_scripts,
    count_period_steps,
    dynamic_worker_periods,
    list_averaging_specs,
    sample_slowdowns,
    sample_step_times,
)
from rehearsal.calibration.backend.async_training.worker_plans import (
    check_workers_match,
    find_executed_split,
    has_model_parallel_workers,
    list_worker_plans,
    threads_as_processes,
)
from rehearsal.calibration.backend.emulated_network.emulated_cluster import (
    build_emulated_topology,
    with_switch_as_star,
)
from rehearsal.calibration.backend.errors import RankError, UnrunnableError, require_torch
from rehearsal.calibration.backend.execution_options import ExecutionOptions
from rehearsal.calibration.backend.measuring.execution_cost import (
    ProgressLog,
    check_profile_size,
    count_operators,
    estimate_duration,
    estimate_observer_time,
    format_duration,
)
from rehearsal.calibration.backend.measuring.measurement import (
    ExecutionMeasurement,
    aggregate_reports,
)
from rehearsal.calibration.backend.plan_support.all_reduce_choice import select_python_sends
from rehearsal.calibration.backend.plan_support.plan_as_run import (
    adapt_plan,
    compare_jobs,
    list_backend_changes,
    list_chosen_keys,
    list_split_changes,
    plan_for_backend,
    replays_messages,
    resolve_as_run,
    uses_nccl,
)
from rehearsal.calibration.backend.plan_support.plan_checks import (
    check_module_support,
    check_runnable,
    resolve_module_target,
)
from rehearsal.calibration.backend.plan_support.plan_key_support import KeyChange, can_push_buckets
from rehearsal.calibration.backend.plan_support.uneven_split import with_split_of
from rehearsal.calibration.backend.processes.cpu_load import CoreWatch
from rehearsal.calibration.backend.processes.gpus import Backend
from rehearsal.calibration.backend.processes.launch import detect_launch
from rehearsal.calibration.backend.processes.plan_ranks import PlanRanks
from rehearsal.calibration.backend.processes.rank_loop import RankFn, call_on_rank
from rehearsal.calibration.backend.rl.runner import aggregate_rollout_reports, build_rollout_task
from rehearsal.calibration.backend.timed.rank_programs import build_rank_programs
from rehearsal.calibration.backend.timelines.activity_log import ActivityLog, run_logged, split_logs
from rehearsal.calibration.backend.timelines.relaxed_timeline import build_relaxed_timeline
from rehearsal.calibration.backend.timelines.synchronous_timeline import build_synchronous_timeline
from rehearsal.calibration.backend.training.datasets import load_dataset
from rehearsal.calibration.backend.training.training_task import (
    DROPOUT,
    RankReport,
    TrainingTask,
    build_task,
    list_worker_shares,
    num_sequences,
    total_num_steps,
)
from rehearsal.calibration.backend.validating.hardware_match import compare_hardware
from rehearsal.simulator.api import Result, simulate, wrap_prediction
from rehearsal.simulator.errors import Infeasible, PlanError, RehearsalError
from rehearsal.simulator.memory.nccl_buffers import check_window
from rehearsal.simulator.planning.model_setup.layer_settings import resolve_layer_settings
from rehearsal.simulator.planning.network.auto_algorithm import ALGORITHM_KEY
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.plan_file import with_absolute_paths
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.results.prediction import get_resolved_plan
from rehearsal.simulator.prediction.step.job import build_job
from rehearsal.simulator.prediction.workers.push_chunks import list_push_buckets
from rehearsal.simulator.prediction.workers.scheme_recording import record_scheme
from rehearsal.units import Seconds

OnProgress = Callable[[str], None]


class _Program(NamedTuple):
    """What the ranks of a checked plan will do.

    Fields:
        ranks: None if an emulated network has its own.
        num_steps: All steps, timed or not.
        observer_time: What the recorder and the profiler add to them.
        execute: Starts the ranks, and measures their steps.
    """

    ranks: PlanRanks | None
    num_steps: int
    observer_time: Seconds
    execute: Callable[[OnProgress], ExecutionMeasurement]


@dataclass(frozen=True, slots=True)
class PreparedExecution:
    """A run that has passed every check.

    Fields:
        written, plan: The user's plan, and the job that runs for it.
        options: The run's options, with its timeout.
        predicted: That job's prediction; None if it is too large to simulate.
    """

    written: Plan
    plan: ResolvedPlan
    options: ExecutionOptions
    predicted: Result | None
    _program: _Program

    @property
    def expected_duration(self) -> Seconds | None:
        """How long the run takes on the plan's hardware."""
        if self.predicted is None:
            return None
        step_time = self._program.num_steps * self.predicted.step_time_s
        return estimate_duration(step_time + self._program.observer_time, self.options.device)

    def iter_warnings(self) -> Iterator[str]:
        """Yield the reasons why the run's times will not be those of the plan."""
        ranks = self._program.ranks
        if ranks is None or self.options.is_shrunk:
            return
        devices = "" if self.options.compute == "timed" else ranks.device_names
        for difference in compare_hardware(
            self.plan, devices, ranks.num_nodes, ranks.ranks_per_gpu
        ):
            yield f"warning: this job runs on {difference.removeprefix('ran on ')}"
        if warning := ranks.check_cores():
            yield f"warning: {warning}"

    def execute(self, progress: ProgressLog | None = None) -> ExecutionMeasurement:
        """Start the ranks, and return their measurements."""
        progress = progress or ProgressLog(self.options.log)
        ranks = self._program.ranks
        watch = CoreWatch()
        measured = self._program.execute(progress)
        if ranks is None:  # replayed kernels
            cores = watch.finish(demand=0)
        else:
            cores = watch.finish(ranks.count_demanded_cores(), ranks.all_gather)
        changes = list_backend_changes(self.written, self.options)
        changes += list_split_changes(self.written, self.plan)
        measured = replace(
            measured,
            changes=changes + measured.changes,
            chosen_keys=list_chosen_keys(self.plan),
            work_split=find_executed_split(self.plan),
            has_replayed_kernels=self.options.compute == "timed",
            num_nodes=ranks.num_nodes if ranks else None,
            ranks_per_gpu=ranks.ranks_per_gpu if ranks else 1,
            cores=cores,
        )
        if cores and cores.is_busy and measured.has_real_times:
            progress.write(cores.describe())  # now, so that a long sweep can be stopped
        return replace(measured, losses=()) if measured.is_mock else measured

    def predict_as_run(self, measured: ExecutionMeasurement) -> Result | None:
        """Return the prediction with what only the ranks could tell, and with their split."""
        kernel = measured.environment.get("attention")
        if self.predicted is None or not kernel:
            return self.predicted
        plan = adapt_plan(
            self.written,
            {change.key: change.used for change in measured.changes},
            is_replay=False,
            chosen_keys=measured.chosen_keys,
            attention_kernel=kernel,
        )
        resolved = with_split_of(resolve_plan(with_absolute_paths(plan)), self.plan)
        return wrap_prediction(predict(resolved, seed=self.options.seed))

    def add_job_gap(
        self, measured: ExecutionMeasurement, predicted: Result | None
    ) -> ExecutionMeasurement:
        """Add the figures of the plan as written and as run, if any key was changed."""
        if predicted is None or not measured.changes:
            return measured
        return replace(measured, gap=compare_jobs(self.written, predicted, self.options.seed))


def run(plan: Plan, options: ExecutionOptions = ExecutionOptions()) -> ExecutionMeasurement:  # noqa: B008 - frozen
    """Execute a plan on torch.distributed processes and return its measurements.

    Under a launcher, every rank calls this function and gets the result, but only rank 0 gets the
    profiler timeline (`spans`).

    Raises:
        MissingOptional: torch is not installed.
        UnrunnableError: The requested device is not available.
        Infeasible: The ranks do not fit in this machine's memory.
        PlanError: The plan uses a feature that real runs lack.
        RankError: A rank failed.
    """
    prepared = prepare_execution(plan, options)
    if duration := prepared.expected_duration:
        options.log(f"expected duration: {format_duration(duration)}")
    for warning in prepared.iter_warnings():
        options.log(warning)
    measured = prepared.execute(ProgressLog(options.log, duration))
    return prepared.add_job_gap(measured, prepared.predict_as_run(measured))


def predict_for_backend(plan: Plan, options: ExecutionOptions) -> Result:
    """Predict the job that the backend will run for a plan."""
    is_folded = not replays_messages(plan, options.compute)
    as_run = plan_for_backend(plan, options)
    if "time" not in {plan.batch.balance, plan.parallelism.balance}:
        return simulate(as_run, is_folded=is_folded, seed=options.seed)
    resolved = resolve_as_run(plan, as_run)
    return wrap_prediction(predict(resolved, is_folded=is_folded, seed=options.seed))


def prepare_execution(
    plan: Plan, options: ExecutionOptions, predicted: Result | None = None
) -> PreparedExecution:
    """Check that a plan can run here; raise the errors of `run` but `RankError` if it cannot.

    Args:
        predicted: The result of `predict_for_backend`, if the caller has it.
    """
    require_torch()
    if predicted is None:
        resolved = resolve_as_run(plan, plan_for_backend(plan, options))
    else:
        resolved = get_resolved_plan(predicted)
    _check_plan(resolved, options)
    if predicted is None:
        with suppress(RehearsalError):  # a job that is too large to simulate can still run
            predicted = predict_for_backend(plan, options)
    if predicted is not None:
        # A rank may wait for a whole period of a slower one.
        period_time = count_period_steps(resolved, options.seed) * _find_slowest_step(predicted)
        options = replace(options, timeout=options.choose_timeout(period_time))
    try:
        program = _prepare_program(resolved, options)
    except Infeasible as error:
        is_changed = bool(list_backend_changes(plan, options))
        gap = compare_jobs(plan, predicted, options.seed) if predicted and is_changed else None
        if gap is None:
            raise
        reason = "Real runs use PyTorch's eager kernels and their own sharding"
        raise Infeasible(f"{error}\n{reason}: {gap.describe()}.") from None
    return PreparedExecution(plan, resolved, options, predicted, program)


def _find_slowest_step(predicted: Result) -> Seconds:
    """Return the step time of the slowest worker, which a slow link puts far above the mean."""
    is_async = get_resolved_plan(predicted).synchronization.spec.has_independent_workers
    rates = predicted.run.worker_rates if is_async and predicted.run else ()
    step_times = [1 / each.steps_per_s for each in rates if each.steps_per_s]
    return max([predicted.step_time_s, *step_times])


def _check_plan(plan: ResolvedPlan, options: ExecutionOptions) -> None:
    """Raise an error if a plan and the options cannot be combined, on any machine."""
    _check_checkpoint_options(plan, options)
    if options.module and (options.data or options.compute == "timed"):
        raise UnrunnableError(
            "--module computes on its own example inputs; remove --data and --compute"
        )
    is_launched = detect_launch() is not None
    is_emulated = options.network == "emulated"
    if is_emulated and is_launched:
        raise UnrunnableError(
            "--network emulated starts its own ranks; run it without torchrun or srun"
        )
    if replays_messages(plan.source, options.compute):
        if options.data is not None:
            raise UnrunnableError("--compute timed reads no data; remove --data")
        if not (is_emulated or is_launched):
            raise UnrunnableError("--compute timed requires --network emulated, or a launcher")
        return
    if plan.source.rollout is None:
        check_module_support(plan, options.module)
        check_runnable(plan, is_timed=options.compute == "timed")
    elif options.module or options.data or is_emulated:
        raise UnrunnableError(
            "RL plans run on random prompts and the host's network; remove --module, --data and"
            " --network"
        )
    else:
        check_runnable(plan)
    if uses_nccl(options) and (issues := list(check_window(plan))):
        raise PlanError(issues)


def _prepare_program(plan: ResolvedPlan, options: ExecutionOptions) -> _Program:
    is_replay = replays_messages(plan.source, options.compute)
    if is_replay or (options.compute == "timed" and options.network == "emulated"):
        plan = with_switch_as_star(plan)  # so that collectives run as predicted
    if is_replay:
        program = _prepare_replay(plan, options)
    elif plan.source.rollout is not None:
        program = _prepare_rollout(plan, options)
    else:
        program = _prepare_training(plan, options)
    if options.network == "emulated":
        build_emulated_topology(plan)  # which rejects a network that cannot be emulated
    return program


def _prepare_rollout(plan: ResolvedPlan, options: ExecutionOptions) -> _Program:
    """Prepare to generate and train in the plan's RL scheme."""
    ranks = PlanRanks(plan, options)
    record = simulate(plan.source, seed=options.seed).rollout
    assert record is not None
    task = build_rollout_task(
        record,
        steps=options.steps,
        warm_up=options.warm_up,
        is_timed=options.compute == "timed",
        device=options.device,
        seed=options.seed,
        timeout=options.choose_timeout(),
    )
    check_device_support(task.update, plan, options.backend)
    backend = ranks.select_backend(record.update.job)

    def execute(on_progress: OnProgress) -> ExecutionMeasurement:
        rank_fn = partial(call_on_rank, "rl.rank_main", "train_rl", task)
        reports = ranks.run(rank_fn, backend, on_progress)
        return ranks.combine(reports, partial(aggregate_rollout_reports, task, backend=backend))

    return _Program(ranks, task.update.warm_up + task.update.steps + 1, 0.0, execute)


def _prepare_training(plan: ResolvedPlan, options: ExecutionOptions) -> _Program:
    """Prepare to train the model."""
    is_async = plan.synchronization.spec.has_independent_workers
    is_timed = options.compute == "timed"
    plan = threads_as_processes(plan)
    recording = record_scheme(plan, options.seed) if plan.synchronization.is_function else None
    ranks = PlanRanks(plan, options)

    # The ranks run and time whole periods of the scheme, so the step counts are rounded up.
    period = count_period_steps(plan, options.seed)
    steps = -(-options.steps // period)
    warm_up = -(-options.warm_up // period)
    checkpoint = load_checkpoint(options.resume, plan) if options.resume else None
    num_periods = total_num_steps(warm_up, steps)
    num_steps = recording.bound_steps(num_periods) if recording else period * num_periods
    scripts = build_worker_scripts(plan, options.seed, num_periods, is_timed=is_timed)
    samples = None
    if options.data is not None:
        total_steps = num_steps + (checkpoint.steps if checkpoint else 0)
        batch_size = num_sequences(plan)
        model = plan.built_model
        samples = load_dataset(options.data, model, batch_size, total_steps, options.seed)
    target_step_times = sample_step_times(plan, options.seed, num_steps) if is_timed else ()
    worker_plans = list_worker_plans(plan)
    check_workers_match(worker_plans)
    job = build_job(worker_plans[0])
    num_operators = period * max(map(count_operators, set(worker_plans)))
    wants_profile = options.is_profiled and not is_timed
    profile_failure = check_profile_size(num_operators, period) if wants_profile else ""
    task = build_task(
        job,
        device=options.device,
        steps=steps,
        warm_up=warm_up,
        seed=options.seed,
        samples=samples,
        timeout=options.choose_timeout(),
        is_profiled=wants_profile and not profile_failure,
        periods=dynamic_worker_periods(plan, options.seed),
        worker_shares=list_worker_shares(worker_plans),
        recording=recording,
        scripts=scripts,
        target_step_times=target_step_times,
        dropout=DROPOUT,
        resume_checkpoint=checkpoint,
        checkpoint_path=options.checkpoint and options.checkpoint.absolute(),
    )
    if is_async:
        layouts = list_averaging_specs(plan, options.seed)
        task = replace(task, all_reduce_specs=select_python_sends(layouts, plan, options.device))
    if can_push_buckets(plan.source):
        task = replace(task, push_buckets=tuple(list_push_buckets(job)))
        if plan.cluster.has_unequal_nodes:
            buckets = {each: list_push_buckets(build_job(each)) for each in set(worker_plans)}
            task = replace(task, worker_buckets=[tuple(buckets[each]) for each in worker_plans])
    check_device_support(task, plan, options.backend)
    backend = ranks.select_backend(job)
    train_fn = _select_train_fn(task, plan, options)
    if options.keeps_timeline:
        train_fn = partial(run_logged, train_fn, has_gpu=options.device == "cuda")

    def execute(on_progress: OnProgress) -> ExecutionMeasurement:
        measured, logs = _train(ranks, plan, train_fn, backend, on_progress)
        timeline = None
        if logs and is_async:
            timeline = build_relaxed_timeline(plan, logs, period)
        elif logs:
            timeline = build_synchronous_timeline(plan, logs, measured.comm_table, is_replay=False)
        return replace(
            measured,
            warm_up=period * warm_up,
            # With servers, the world's backend is not the workers'.
            environment={**measured.environment, "backend": backend},
            failures={"kernels": profile_failure} if profile_failure else measured.failures,
            worker_timeline=timeline,
            period=period,
            is_periodic=not recording or recording.is_periodic,
        )

    num_run = period * (num_periods if task.is_profiled else num_periods - 1)
    observer_time = estimate_observer_time(num_operators, is_profiled=task.is_profiled)
    return _Program(ranks, num_run, observer_time, execute)


def _train(
    ranks: PlanRanks, plan: ResolvedPlan, train_fn: RankFn, backend: str, on_progress: OnProgress
) -> tuple[ExecutionMeasurement, list[ActivityLog]]:
    """Run the ranks; return their combined reports, and any logs.

    A failure of the profiled step loses only the logs.
    """
    published: list[tuple[int, RankReport]] = []
    reports: list[Any] | None
    try:
        reports = ranks.run(train_fn, backend, on_progress, published.append)
    except RankError as error:
        by_rank = dict(pair for pairs in ranks.all_gather(published) for pair in pairs)
        if not by_rank.keys() >= set(range(plan.world_size)):
            raise
        failure = f"the profiled step failed: {error}"
        reports = [replace(by_rank[rank], profile_failure=failure) for rank in sorted(by_rank)]

    # Only the process that has the reports keeps the spans, which may be many.
    measured = None
    logs: list[ActivityLog] = []
    if reports is not None:
        reports, logs = split_logs(reports)
        measured = _note_python_sends(aggregate_reports(plan, 0, reports), plan, reports)
    shared = ranks.all_gather(measured and replace(measured, spans=()))[0]
    assert shared is not None, "rank 0 has the reports"
    return measured or shared, logs


def _prepare_replay(plan: ResolvedPlan, options: ExecutionOptions) -> _Program:
    """Prepare to send a plan's messages, and to sleep in place of its kernels."""
    slowdowns = sample_slowdowns(plan, options.seed, options.steps)
    job = build_job(plan, is_folded=False)
    timed_runner = import_module("rehearsal.calibration.backend.timed.runner")
    num_processes = len(build_rank_programs(job))
    ranks = None
    replay = partial(timed_runner.run_timed, job)
    if options.network == "host":
        ranks = PlanRanks(plan, options, range(num_processes))
        replay = partial(timed_runner.run_timed_on_ranks, job, ranks)

    def execute(on_progress: OnProgress) -> ExecutionMeasurement:
        timed_execution = replay(
            repeats=options.steps,
            slowdowns=slowdowns,
            timeout=options.choose_timeout(),
            on_progress=on_progress,
            is_logged=options.keeps_timeline,
        )
        timeline = None
        if logs := timed_execution.logs:
            ledger = timed_execution.comm_table
            timeline = build_synchronous_timeline(plan, logs, ledger, is_replay=True)
        return ExecutionMeasurement(
            step_times=timed_execution.step_times,
            warm_up=1,
            world_size=plan.world_size,
            samples=plan.batch.global_,
            tokens=num_sequences(plan) * job.model.tokens_per_sample,
            comm_table=timed_execution.comm_table,
            worker_timeline=timeline,
        )

    return _Program(ranks, 1 + options.steps, 0.0, execute)


def check_device_support(
    task: TrainingTask, global_plan: ResolvedPlan, backend: Backend | None
) -> None:
    """Raise `UnrunnableError` if the device or the backend cannot run the plan."""
    if task.device == "cpu":
        if backend == "nccl":
            raise UnrunnableError("--backend nccl requires --device cuda")
        return
    if global_plan.synchronization.has_threads:
        raise UnrunnableError(
            f"the threads of {global_plan.synchronization.scheme} share their weights in"
            " host memory, so they cannot run on GPUs; use --device cpu"
        )
    if backend == "gloo" and (p2p_feature := find_p2p_feature(task, global_plan)):
        raise UnrunnableError(
            f"Gloo cannot send or receive GPU tensors, which {p2p_feature} does; remove"
            " --backend, or use --device cpu"
        )


def find_p2p_feature(task: TrainingTask, global_plan: ResolvedPlan) -> str:
    """Name a feature that sends GPU tensors point to point; empty if there is none."""
    parallelism = task.plan.parallelism
    sync = global_plan.synchronization
    per_layer_settings = (
        resolve_layer_settings(parallelism, layer) for layer in task.plan.built_model.layers
    )
    features = {
        "pipeline parallelism": parallelism.pipeline > 1,
        "ring attention": any(
            settings.cp_size > 1 and settings.context_method == "ring"
            for settings in per_layer_settings
        ),
        "gossip": sync.scheme == "gossip" and not sync.exchanges_in_background,
        "a scheme function": sync.is_function,
        "an all-reduce on a topology graph": bool(task.all_reduce_specs),
    }
    return next((name for name, is_used in features.items() if is_used), "")


def _select_train_fn(task: TrainingTask, plan: ResolvedPlan, options: ExecutionOptions) -> RankFn:
    """Return the function that each rank runs."""
    if options.module:
        module_target = resolve_module_target(options.module)
        return partial(call_on_rank, "training.module_trainer", "train_module", task, module_target)
    if plan.synchronization.spec.has_independent_workers:
        return partial(call_on_rank, "async_training.rank_main", "train_async", task, plan)
    return partial(call_on_rank, "training.trainer", "train", task)


def _note_python_sends(
    result: ExecutionMeasurement, plan: ResolvedPlan, reports: Sequence[Any]
) -> ExecutionMeasurement:
    """Record in the result which algorithms replaced NCCL's all-reduce, if any did."""
    names = sorted({name for report in reports if report for name in report.python_sends})
    if not names:
        return result
    reason = f"send/recv calls run {' and '.join(names)} in place of NCCL's all-reduce"
    algorithm = plan.synchronization.algorithm
    return replace(result, changes=(KeyChange(ALGORITHM_KEY, algorithm, algorithm, reason),))


def _check_checkpoint_options(plan: ResolvedPlan, options: ExecutionOptions) -> None:
    """Raise `UnrunnableError` if `--checkpoint` or `--resume` cannot be used."""
    paths_by_flag = {"--checkpoint": options.checkpoint, "--resume": options.resume}
    for flag in (flag for flag, path in paths_by_flag.items() if path is not None):
        if not plan.synchronization.spec.has_independent_workers or options.compute == "timed":
            raise UnrunnableError(
                f"{flag} requires a scheme that exchanges parameters, such as"
                " local-sgd; change synchronization.scheme, or remove the option"
            )
        if has_model_parallel_workers(plan):
            raise UnrunnableError(
                f"{flag} does not support model-parallel workers; remove the option"
            )
    path = options.checkpoint
    if path is not None and (path.is_dir() or not os.access(path.parent, os.W_OK)):
        raise UnrunnableError(f"--checkpoint {path}: the path is not writable")
