"""Write a simulated site's true step times in each form that calibration reads."""

import json
from math import exp

from rehearsal.calibration.backend.plan_support.plan_key_support import (
    apply_backend_overrides,
    list_backend_overrides,
)
from rehearsal.simulator.output.reporting.chrome_trace import write_trace
from rehearsal.simulator.prediction.results.prediction import get_resolved_plan
from rehearsal.simulator.primitives.workload import Message
from tests.twins.jobs import load
from tests.twins.profiler_trace import write_profiler_trace

RUN_NOISE = 0.01  # of a run's mean step time
_STEP_NOISE = 0.005
_START_UP = 40.0  # seconds that the first step takes longer
_NUM_LINES = 12


def measure(site, plan, form, rng, path, *, has_fault):
    """Run a plan on a site. Return its step time, or write a file at `path` and return that."""
    result = site.run(
        apply_backend_overrides(plan) if form == "run-json" else plan, has_fault=has_fault
    )
    step_time = result.step_time_s * exp(rng.gauss(0, RUN_NOISE))
    if form == "profiler-trace":
        write_profiler_trace(site.run(plan), result.step_time_s, site.cause, rng, path)
    elif form == "simulated-trace":
        write_trace(result, path)
    elif form == "run-json":
        path.write_text(_format_run_json(plan, step_time))
    elif form in _LOG_WRITERS:
        times = [step_time * exp(rng.gauss(0, _STEP_NOISE)) for _ in range(_NUM_LINES)]
        times[0] += _START_UP
        path.write_text("\n".join(_LOG_WRITERS[form](get_resolved_plan(result), times)))
    else:
        return step_time
    return path


def write_nccl_tests(site, cluster, rng, folder):
    """Write the logs of `all_reduce_perf` on one and on two nodes, and return their paths."""
    paths = []
    for nodes in (1, 2):
        job = {"model.name": "llama3-8b", "batch.global": 16, "batch.micro": 1}
        cost_model = site.build_benchmark_cost_model(load(job | cluster | {"cluster.nodes": nodes}))
        ranks, name = cost_model.cluster.num_devices, cost_model.cluster.device.name
        lines = [
            f"#  Rank {k:2} Group  0 Pid {k + 100} on node{k // 8} device  {k % 8} [0x10] {name}"
            for k in range(ranks)
        ]
        for size in (4**power for power in range(8, 17)):
            time = cost_model.message_time(Message("test", "all-reduce", "data", size))
            time *= exp(rng.gauss(0, RUN_NOISE))
            rate = size / time / 1e9
            columns = f"{time * 1e6:10.2f} {rate:8.2f} {rate * 2 * (ranks - 1) / ranks:8.2f} 0"
            lines.append(f"{size:12} {size // 4:12} float sum -1 {columns} {columns}")
        paths.append(folder / f"all_reduce_perf-{nodes}.log")
        paths[-1].write_text("\n".join(lines))
    return paths


def _format_run_json(plan, step_time):
    return json.dumps(
        {
            "engine": "torch",
            "step_time_s": step_time,
            "step_times_s": [step_time] * _NUM_LINES,
            "samples_per_s": plan.batch.global_ / step_time,
            "world_size": plan.world_size,
            "changed_keys": [change._asdict() for change in list_backend_overrides(plan)],
        }
    )


def _iter_megatron_lines(plan, times):
    yield f"using world size: {plan.world_size}, data-parallel size: {plan.parallelism.data}"
    for step, time in enumerate(times, start=1):
        yield (
            f" iteration {step:8}/{len(times):8} | elapsed time per iteration (ms):"
            f" {time * 1e3:.1f} | global batch size: {plan.batch.global_:5} | lm loss: 7.1E+00 |"
        )


def _iter_torchtitan_lines(plan, times):
    tokens = plan.batch.global_ * plan.built_model.tokens_per_sample / plan.world_size
    for step, time in enumerate(times, start=1):
        yield f"[titan] - root - INFO - step: {step:2}  loss:  7.1000  tps: {tokens / time:,.0f}"


def _iter_trainer_lines(_, times):
    """Yield a training bar that is redrawn every 100 steps, then a longer evaluation bar."""
    total, elapsed = 100 * len(times), times[0] - times[1]
    for k, time in enumerate([times[1], *times[1:]], start=1):
        elapsed += 100 * time
        yield _format_bar(100 * k, total, elapsed, time)
    yield "***** Running Evaluation *****"
    for step in range(100, 500, 100):
        yield _format_bar(step, 400, step * elapsed / 200, elapsed / 200)


def _format_bar(step, total, elapsed, time):
    rate = f"{time:.2f}s/it" if time > 1 else f"{1 / time:.2f}it/s"
    clock = "{:02.0f}:{:02.0f}".format(*divmod(int(elapsed), 60))
    return f"{step / total:4.0%}|##   | {step}/{total} [{clock}<00:00, {rate:>9}]"


_LOG_WRITERS = {
    "megatron-log": _iter_megatron_lines,
    "torchtitan-log": _iter_torchtitan_lines,
    "trainer-log": _iter_trainer_lines,
}
