"""Estimate the duration, cost, energy and carbon of a whole training run.

Devices are billed from the first step to the last, even while they wait for a repair, and at least
for their reservation. They draw less power whenever they wait. Spare nodes are billed but draw no
power. Dedicated parameter servers are billed and draw power for as long as the devices.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass
from math import ceil, inf
from typing import Any

from rehearsal.models.size_scaling import measure_model_size
from rehearsal.simulator.errors import Infeasible
from rehearsal.simulator.planning.post_training.objectives import sequences_per_sample
from rehearsal.simulator.planning.precision.dtype_sizes import get_dtype_bytes
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.sample_lengths import (
    non_padding_work_fractions,
    samples_per_sequence,
)
from rehearsal.simulator.planning.sections.run import RunSection
from rehearsal.simulator.prediction.rollout.lengths import count_rl_steps
from rehearsal.simulator.prediction.training_run.failures import (
    FailureModel,
    optimal_checkpoint_interval,
    repair_wait_fraction,
    simulate_failures,
    wall_time_factor,
)
from rehearsal.simulator.prediction.training_run.price_and_power import (
    count_dedicated_servers,
    mean_device_power,
    mean_device_price,
    server_power,
    server_price,
)
from rehearsal.topologies import price_and_carbon
from rehearsal.units import (
    Bytes,
    Count,
    Joules,
    Kilograms,
    PerSecond,
    Ratio,
    Seconds,
    Watts,
    convert_to_unit,
    format_duration,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class RunCost:
    """The duration, failures, cost, energy and carbon of a whole training run.

    Fields:
        steps: Optimizer steps, excluding repeated ones.
        training_s: Time of these steps without interruptions.
        time_s: Expected time including checkpoints, failures and repairs.
        goodput: `training_s` ÷ `time_s`.
        workers: Workers that restart independently. 1 if a failure stops the job.
        failures: Expected number of failures.
        mean_time_to_failure_s: Counted while the job trains.
        checkpoint_bytes: Parameters and optimizer state of the whole job.
        checkpoint_pause_s: How long one checkpoint stalls training.
        checkpoint_steps: Checkpoint interval: the plan's, or else the optimal one.
        best_checkpoint_steps: The interval that minimizes the run time.
        device_hours: Billed device-hours, including spare nodes.
        price: US dollars per device-hour, averaged over nodes. None if unknown.
        money: Total cost in US dollars, including parameter servers.
        power_w: Mean power per device, with its waits. None if unknown.
        energy_j: Total energy, including hosts and cooling. None if unknown.
        carbon_kg: CO2 equivalent of that energy. None without a region.
        price_source, carbon_source: Citations. Empty if the plan sets the value.
        servers: Number of dedicated parameter servers.
        server_price: US dollars per server-hour. None without servers or a price.
        server_power_w: Power per server. None without servers, or if unknown.
        reservation_s: The least time that is billed; 0 on demand.
    """

    steps: int
    training_s: Seconds
    time_s: Seconds
    goodput: Ratio
    workers: int
    failures: Count
    mean_time_to_failure_s: Seconds
    checkpoint_bytes: Bytes
    checkpoint_pause_s: Seconds
    checkpoint_steps: int
    best_checkpoint_steps: int
    device_hours: Count
    price: float | None
    money: float | None
    power_w: Watts | None
    energy_j: Joules | None
    carbon_kg: Kilograms | None
    price_source: str
    carbon_source: str
    servers: int = 0
    server_price: float | None = None
    server_power_w: Watts | None = None
    reservation_s: Seconds = 0.0

    def to_json(self) -> dict[str, Any]:
        """Return the fields as a dict, in SI base units except hours and dollars."""
        return asdict(self)


def estimate_run_cost(
    plan: ResolvedPlan, step_time: Seconds, compute_time: Seconds = inf
) -> RunCost:
    """Estimate the duration, cost and energy of a plan's training run from its step time.

    Args:
        compute_time: The part of a step in which the mean device computes. Only the energy depends
            on it. Default: all of it.

    Raises:
        Infeasible: Failures are so much more frequent than checkpoints that the run never ends.
    """
    run_section = _run_section(plan)
    steps = count_run_steps(plan)
    failure_model = build_failure_model(plan)
    training_time = steps * step_time
    best_interval = optimal_checkpoint_interval(failure_model.checkpoint_pause, failure_model.mtbf)
    best_steps = _interval_in_steps(best_interval, step_time, steps)
    interval_steps = best_steps
    if run_section.checkpoint_interval is not None:
        interval_steps = _interval_in_steps(run_section.checkpoint_interval, step_time, steps)
    total_time = training_time * wall_time_factor(interval_steps * step_time, failure_model)
    if total_time > _MAX_RUN_TIME:
        mtbf_text = format_duration(failure_model.mtbf)
        interval_text = format_duration(interval_steps * step_time + failure_model.checkpoint_pause)
        problem = f"failures occur every {mtbf_text}, but checkpoints are {interval_text} apart"
        raise Infeasible(f"the run never ends: {problem}")
    reservation = run_section.reservation or 0.0
    hours = convert_to_unit(max(total_time, reservation), "h")
    num_nodes = plan.cluster.nodes + run_section.spares
    device_hours = hours * num_nodes * plan.cluster.gpus_per_node
    price = mean_device_price(plan)
    # Failures occur only while the job trains or saves, not during restarts or repairs.
    availability = 1 - repair_wait_fraction(failure_model)
    mtbf = failure_model.mtbf
    uptime_fraction = availability * mtbf / (mtbf + failure_model.restart_time)
    interval = interval_steps * step_time
    stepping_fraction = uptime_fraction * interval / (interval + failure_model.checkpoint_pause)
    compute_fraction = min(compute_time / step_time, 1.0)
    power = mean_device_power(plan, stepping_fraction * compute_fraction)
    full_power = mean_device_power(plan)
    num_servers = count_dedicated_servers(plan)
    server_hourly_price = server_price(plan, price.value) if num_servers and price else None
    server_cost = num_servers * (server_hourly_price or 0.0) * hours
    energy = power_per_server = None
    if power is not None and full_power is not None:  # spare nodes are billed, but draw no power
        power_per_server = server_power(plan, full_power) if num_servers else None
        nodes_power = power * (1 + run_section.host_power) * plan.cluster.num_devices
        servers_power = num_servers * (power_per_server or 0.0)
        energy = (nodes_power + servers_power) * (1 + run_section.cooling) * total_time
    carbon, carbon_source = _carbon_emissions(run_section, energy)
    num_workers = count_independent_workers(plan)
    failure_rate: PerSecond = num_workers / failure_model.node_mtbf + 1 / failure_model.job_mtbf
    return RunCost(
        steps=steps,
        training_s=training_time,
        time_s=total_time,
        goodput=training_time / total_time,
        workers=num_workers,
        failures=total_time * uptime_fraction * failure_rate,
        mean_time_to_failure_s=1 / failure_rate if failure_rate else inf,
        checkpoint_bytes=checkpoint_bytes(plan),
        checkpoint_pause_s=failure_model.checkpoint_pause,
        checkpoint_steps=interval_steps,
        best_checkpoint_steps=best_steps,
        device_hours=device_hours,
        price=price.value if price else None,
        money=price.value * device_hours + server_cost if price else None,
        power_w=power,
        energy_j=energy,
        carbon_kg=carbon,
        price_source=f"{price.date}, {price.source}" if price and price.date else "",
        carbon_source=carbon_source,
        servers=num_servers,
        server_price=server_hourly_price,
        server_power_w=power_per_server,
        reservation_s=reservation,
    )


_MAX_RUN_TIME: Seconds = 1e20
_MAX_SAMPLED_WORKERS = 64  # the mean over more workers barely varies


def sample_run_duration(plan: ResolvedPlan, step_time: Seconds, seed: int) -> Seconds:
    """Return the duration of a run with randomly drawn failures [s]."""
    cost = estimate_run_cost(plan, step_time)
    failure_model = build_failure_model(plan)
    interval = cost.checkpoint_steps * step_time
    num_workers = min(cost.workers, _MAX_SAMPLED_WORKERS)
    # Each pair of trial and worker gets a different seed.
    worker_durations = [
        simulate_failures(cost.training_s, interval, failure_model, seed * num_workers + worker)
        for worker in range(num_workers)
    ]
    return sum(worker_durations) / num_workers


def count_run_steps(plan: ResolvedPlan) -> int:
    """Return the number of optimizer steps in a plan's run, or of RL steps with `[rollout]`."""
    run_section = _run_section(plan)
    if run_section.steps is not None:
        return ceil(run_section.steps)
    if ratio := run_section.tokens_per_parameter:
        run_section = run_section.with_derived(tokens=ratio * measure_model_size(plan.built_model))
    if plan.source.rollout:
        return count_rl_steps(plan.source.rollout, run_section)
    if run_section.tokens is not None:
        full_sequences = run_section.tokens / plan.built_model.tokens_per_sample
        sequences = (
            full_sequences / non_padding_work_fractions(plan.batch, plan.built_model).token_fraction
        )
        sequences /= sequences_per_sample(plan.training)  # `batch.global` counts DPO's pairs
    else:
        samples = run_section.samples or (run_section.epochs or 0) * (run_section.dataset or 0)
        sequences = samples / samples_per_sequence(plan.batch, plan.built_model)
    return ceil(sequences / plan.batch.global_)


def count_independent_workers(plan: ResolvedPlan) -> int:
    """Return how many workers restart independently, or 1 if a failure stops all."""
    sync = plan.synchronization
    if not sync.spec.survives_restart(sync):
        return 1
    return min(sync.workers or plan.parallelism.data, plan.cluster.nodes)


def build_failure_model(plan: ResolvedPlan) -> FailureModel:
    """Build a run's failure model, or one worker's if workers restart independently.

    Independent workers divide the spare nodes among them. With asynchronous checkpoints, a failure
    also loses the work done during the write, which counts as restart time.
    """
    run_section = _run_section(plan)
    num_workers = count_independent_workers(plan)
    nodes_per_worker = plan.cluster.nodes / num_workers
    write_time = checkpoint_bytes(plan) / (nodes_per_worker * run_section.checkpoint_rate)
    pause = write_time if run_section.checkpoint_pause is None else run_section.checkpoint_pause
    return FailureModel(
        node_mtbf=run_section.node_mtbf / nodes_per_worker,
        job_mtbf=float("inf") if run_section.job_mtbf is None else run_section.job_mtbf,
        checkpoint_pause=pause,
        restart_time=run_section.restart + max(write_time - pause, 0.0),
        repair_time=run_section.repair or 0.0,
        num_spares=run_section.spares // num_workers,
    )


def checkpoint_bytes(plan: ResolvedPlan) -> Bytes:
    """Return the size of the whole job's trainable parameters and optimizer state."""
    bytes_per_param = get_dtype_bytes(plan.param_precision) + plan.optimizer.state_bytes
    return bytes_per_param * plan.built_model.parameters


def _run_section(plan: ResolvedPlan) -> RunSection:
    assert plan.run is not None, "a plan without [run] has no length"
    return plan.run


def _interval_in_steps(interval: Seconds, step_time: Seconds, max_steps: int) -> int:
    """Round an interval to a number of steps between 1 and `max_steps`."""
    return max_steps if interval >= max_steps * step_time else max(round(interval / step_time), 1)


def _carbon_emissions(run: RunSection, energy: Joules | None) -> tuple[Kilograms | None, str]:
    """Return the CO2 emissions of `energy` and a citation for the carbon intensity."""
    if energy is None or (run.carbon_intensity is None and run.region is None):
        return None, ""
    energy_kwh = convert_to_unit(energy, "kWh")
    if run.region is None:
        return (run.carbon_intensity or 0.0) * energy_kwh, ""
    intensity = price_and_carbon.carbon_intensity(run.region)
    return intensity.value * energy_kwh, f"{run.region} in {intensity.date}, {intensity.source}"
