"""What a plan's whole run takes: days, money, energy and carbon.

Devices take their power, and cost their price, from the first step to the last, while
they wait for a repair too. Spare nodes are paid, and take no power. Dedicated parameter
servers are paid and take power as long as the devices do.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass
from math import ceil, inf
from typing import Any

from rehearsal.simulator.errors import Infeasible
from rehearsal.simulator.lowering.formats import element_bytes, optimizer_bytes
from rehearsal.simulator.lowering.replicas.states import kept_precision
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.sample_lengths import useful_fill
from rehearsal.simulator.planning.tables.index import RunSection
from rehearsal.simulator.prediction.budget.failures import Risk, best_interval, stretch, waiting
from rehearsal.simulator.prediction.budget.hardware import (
    num_servers,
    power_of,
    price_of,
    server_power,
    server_price,
)
from rehearsal.simulator.prediction.budget.sampled import sampled_time
from rehearsal.topologies import rates
from rehearsal.topologies.units import (
    Bytes,
    Count,
    Joules,
    Kilograms,
    PerSecond,
    Ratio,
    Seconds,
    Watts,
    format_duration,
    number_in,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class RunCost:
    """A run from its first step to its last.

    Fields:
        steps: optimizer steps that count [1].
        training_s: of these, if nothing came between [s].
        time_s: with checkpoints, failures and repairs, as a mean [s].
        goodput: the first time over the second [1].
        workers: that go on while others start again; 1 if a failure stops all [1].
        failures: as a mean [1].
        mean_time_to_failure_s: while the job trains [s].
        checkpoint_bytes: parameters and optimizer of the whole job [B].
        checkpoint_pause_s: how long training stops for one [s].
        checkpoint_steps: between two, as the plan says or the best [1].
        best_checkpoint_steps: with which the run is shortest [1].
        device_hours: paid ones, of spare nodes too [1].
        price: of one, averaged over nodes; None where no price is known [US dollars].
        money: of all, and of the servers [US dollars].
        power_w: mean of a device; None where no data sheet states it [W].
        energy_j: with hosts and cooling; None where no power is known [J].
        carbon_kg: of that energy; None without a region [kg].
        price_source, carbon_source: where the numbers are from; empty for a plan's own.
        servers: dedicated parameter servers [1].
        server_price: of one for an hour; None without any, or a price [US dollars].
        server_power_w: of one; None without any, or where no power is known [W].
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

    def to_json(self) -> dict[str, Any]:
        """Plain data, every number in SI base units but hours and dollars."""
        return asdict(self)


def run_cost(plan: Plan, step_time: Seconds) -> RunCost:
    """What the run of a plan takes that says how long it is.

    Args:
        plan: with `[run]`.
        step_time: of one optimizer step, as predicted [s].

    Raises:
        Infeasible: failures come faster than checkpoints, and the run never ends.
    """
    run = _section(plan)
    steps, risk = num_steps(plan), risk_of(plan)
    training = steps * step_time
    best = _in_steps(best_interval(risk.pause, risk.mean_time), step_time, steps)
    chosen = best
    if run.checkpoint_interval is not None:
        chosen = _in_steps(run.checkpoint_interval, step_time, steps)
    time = training * stretch(chosen * step_time, risk)
    if time > _NEVER:
        often = format_duration(risk.mean_time)
        between = format_duration(chosen * step_time + risk.pause)
        problem = f"failures occur every {often}, but checkpoints are {between} apart"
        raise Infeasible(f"the run never ends: {problem}")
    nodes = plan.cluster.nodes + run.spares
    hours = number_in(time, "h") * nodes * plan.cluster.devices_per_node
    price = price_of(plan)
    power = power_of(plan)
    servers = num_servers(plan)
    per_server = server_price(plan, price.value) if servers and price else None
    of_servers = servers * (per_server or 0.0) * number_in(time, "h")
    energy = None if power is None else _energy(plan, power, time)
    carbon, carbon_source = _carbon(run, energy)
    workers = num_independent(plan)
    is_up = (1 - waiting(risk)) * risk.mean_time / (risk.mean_time + risk.restart)
    failure_rate: PerSecond = workers / risk.nodes + 1 / risk.job
    return RunCost(
        steps=steps,
        training_s=training,
        time_s=time,
        goodput=training / time,
        workers=workers,
        failures=time * is_up * failure_rate,
        mean_time_to_failure_s=1 / failure_rate if failure_rate else inf,
        checkpoint_bytes=checkpoint_bytes(plan),
        checkpoint_pause_s=risk.pause,
        checkpoint_steps=chosen,
        best_checkpoint_steps=best,
        device_hours=hours,
        price=price.value if price else None,
        money=price.value * hours + of_servers if price else None,
        power_w=power,
        energy_j=energy,
        carbon_kg=carbon,
        price_source=f"{price.date}, {price.source}" if price and price.date else "",
        carbon_source=carbon_source,
        servers=servers,
        server_price=per_server,
        server_power_w=server_power(plan, power) if servers and power else None,
    )


_NEVER: Seconds = 1e20
_MOST_SAMPLED = 64  # workers; the mean of more hardly differs from run to run


def sampled_run(plan: Plan, step_time: Seconds, seed: int) -> Seconds:
    """Time of a run with failures drawn at random; for arguments see `run_cost` [s]."""
    cost, risk = run_cost(plan, step_time), risk_of(plan)
    interval = cost.checkpoint_steps * step_time
    count = min(cost.workers, _MOST_SAMPLED)
    times = [
        sampled_time(cost.training_s, interval, risk, seed * count + worker)
        for worker in range(count)
    ]
    return sum(times) / count


def num_steps(plan: Plan) -> int:
    """Optimizer steps of a plan's run [1]."""
    run = _section(plan)
    if run.steps is not None:
        return ceil(run.steps)
    samples = run.samples
    if run.tokens is not None:
        samples = run.tokens / plan.build_model().tokens_per_sample / useful_fill(plan).tokens
    if run.epochs is not None and run.dataset is not None:
        samples = run.epochs * run.dataset
    assert samples is not None
    return ceil(samples / plan.batch.global_)


def num_independent(plan: Plan) -> int:
    """Workers that go on while one starts again; 1 if all wait for it [1]."""
    keys = plan.synchronization
    if not keys.spec.survives_restart(keys):
        return 1
    return min(keys.workers or plan.parallelism.data, plan.cluster.nodes)


def risk_of(plan: Plan) -> Risk:
    """What interrupts a plan's run, or that of each worker where others go on.

    These divide the spare nodes.

    Where training goes on while a checkpoint is written, a failure takes back what was
    done meanwhile too, which counts as part of the restart.
    """
    run, workers = _section(plan), num_independent(plan)
    nodes = plan.cluster.nodes / workers
    written = checkpoint_bytes(plan) / (nodes * run.checkpoint_rate)
    pause = written if run.checkpoint_pause is None else run.checkpoint_pause
    return Risk(
        nodes=run.node_mtbf / nodes,
        job=float("inf") if run.job_mtbf is None else run.job_mtbf,
        pause=pause,
        restart=run.restart + max(written - pause, 0.0),
        repair=run.repair or 0.0,
        spares=run.spares // workers,
    )


def checkpoint_bytes(plan: Plan) -> Bytes:
    """Parameters that learn and the optimizer's states, of the whole job [B]."""
    training, kept = plan.training, kept_precision(plan)
    each = element_bytes(kept) + optimizer_bytes(
        training.optimizer, kept, training.history, has_master=training.master_weights
    )
    return float(each * plan.build_model().parameters)


def _section(plan: Plan) -> RunSection:
    assert plan.run is not None, "a plan without [run] has no length"
    return plan.run


def _in_steps(interval: Seconds, step_time: Seconds, most: int) -> int:
    """Whole steps that come nearest to an interval [1]."""
    return most if interval >= most * step_time else max(round(interval / step_time), 1)


def _energy(plan: Plan, power: Watts, time: Seconds) -> Joules:
    """Energy of all nodes and parameter servers, and of what cools them [J]."""
    run = _section(plan)
    nodes = power * (1 + run.host_power) * plan.cluster.num_devices
    servers = num_servers(plan) * server_power(plan, power)
    return (nodes + servers) * (1 + run.cooling) * time


def _carbon(run: RunSection, energy: Joules | None) -> tuple[Kilograms | None, str]:
    """Carbon of some energy, and where its rate is from."""
    if energy is None or (run.carbon_intensity is None and run.region is None):
        return None, ""
    spent = number_in(energy, "kWh")
    if run.region is None:
        return (run.carbon_intensity or 0.0) * spent, ""
    known = rates.carbon(run.region)
    return known.value * spent, f"{run.region} in {known.date}, {known.source}"
