"""Put generated plans on several GPU types, and check them against laws.

* Groups of one type equal the uniform cluster, and both spellings of a mixed cluster are equal.
* A slowdown never shortens a step.
* No split beats the sum of the groups' compute rates.
* A balanced split is never slower than an even one that fits, and it fits too.
* The classes of replicas, simulated one by one, agree with the simulation of all of them together.
* The parts of each op add up to its time, and the messages to the exposed communication.
* GPipe and 1F1B agree with a recurrence over the stage times of uniform clusters.
* On groups of unequal size, with fast and slow networks: the bill and the energy follow from each
  node's own figures, a GPU is busy as long as on equal nodes, the balanced stages are as fast as
  the even ones or faster, and the fastest type alone keeps the GPUs per worker.
* No result depends on which group is first, with fitted profiles too (`group_order_law.py`).

Usage: python -m tests.oracles.mixed_laws FIRST STOP
"""

# ruff: noqa: T201 - a script

import sys
from collections import Counter
from itertools import count
from random import Random

from rehearsal import Plan, simulate
from rehearsal.simulator.prediction.mixed_options import predict_alone
from rehearsal.simulator.prediction.results.kernel_classes import kernel_class_times
from rehearsal.simulator.prediction.results.prediction import is_out_of_memory
from rehearsal.simulator.primitives.workload import SERVER_PATTERNS, iter_messages
from tests.oracles.arguments import parse_seeds
from tests.oracles.data_sheets import PEAK_TFLOPS
from tests.oracles.group_order_law import iter_order_effects
from tests.oracles.physical_laws import max_convoy_time
from tests.oracles.plan_case import RTOL, SAMPLING_RTOL, PlanCase, differ, is_below
from tests.oracles.plan_generator import draw_plan_with, is_valid_plan
from tests.samples.mixed_plans import make_mixed

RECURRENCE_RTOL = 0.02
JOINT_RTOL = 0.02
ROUTED_JOINT_RTOL = 0.1
BALANCES = ("parallelism.balance", "batch.balance")
UNEQUAL_NODE_KEYS = ("cluster.stragglers", "cluster.jitter", "cluster.pauses")
POWER_LIMITS = {"h100-sxm5-80gb": 700, "a100-sxm4-80gb": 400, "a40": 300, "rtx-4090": 450}  # W
FAVORED_FEATURES = [(), ("pipeline",), ("pipeline", "rank_order"), ("zero",), ("scheme",)]


def with_groups(plan, devices):
    """Return a plan whose nodes have the given devices, written as groups."""
    plan = {k: v for k, v in plan.items() if k not in {"cluster.device", "cluster.nodes"}}
    groups = []
    for device in devices:
        if not groups or groups[-1]["device"] != device:
            groups.append({"device": device, "nodes": 0})
        groups[-1]["nodes"] += 1
    return plan | {"cluster.groups": groups}


def generate_mixed_plan(seed):
    """Return a uniform plan with any features and an even split, and other GPUs for its nodes."""
    rng = Random(f"{seed} mixed")
    features = FAVORED_FEATURES[seed % len(FAVORED_FEATURES)]
    for attempt in count():
        drawn = draw_plan_with(features, f"{seed} mixed {attempt}")
        if drawn is None or "batch.global" not in drawn[0] or drawn[0]["cluster.nodes"] == 1:
            continue
        plan = {k: v for k, v in drawn[0].items() if not k.startswith(UNEQUAL_NODE_KEYS + BALANCES)}
        own = plan["cluster.device"]
        others = rng.sample([name for name in PEAK_TFLOPS if name != own], 2)
        num_own = rng.randrange(1, plan["cluster.nodes"])
        devices = [own] * num_own + [others[0]] * (plan["cluster.nodes"] - num_own)
        if rng.random() < 0.2:
            devices[-1] = others[1]
        if is_valid_plan(plan) and is_valid_plan(with_groups(plan, devices)):
            return plan, devices
    raise AssertionError


def find_tolerance(case):
    return SAMPLING_RTOL if case.settings.synchronization.spec.has_independent_workers else RTOL


def time_alone(case):
    """Return the step time, on a graph without contention for its links.

    Exception: a message that starts later can miss others on a link, which shortens the step.
    """
    if not case.settings.cluster.has_graph:
        return case.time
    return simulate(case.loaded.replace(background=None), engine="analytical").step_time_s


def iter_unequal_spellings(plan, devices, mixed):
    uniform = PlanCase(plan)
    groups = [{"device": devices[0], "nodes": n} for n in (1, len(devices) - 1)]
    groups.insert(0, {"device": devices[-1], "nodes": 0})
    one_type = PlanCase(with_groups(plan, []) | {"cluster.groups": groups})
    stragglers = [{"nodes": [node], "device": name} for node, name in enumerate(devices)]
    old_spelling = PlanCase(plan | {"cluster.stragglers": stragglers})
    for name, first, second in (("one type", uniform, one_type), ("spelling", mixed, old_spelling)):
        for key in ("step_time_s", "memory_peak_bytes", "mfu"):
            if differ(first.json[key], second.json[key]):
                yield f"{name}: {key} is {first.json[key]:.9g} and {second.json[key]:.9g}"


def iter_shortened_steps(rng, mixed, num_nodes):
    node = rng.randrange(num_nodes)
    before = mixed
    for slowdown in (rng.choice([1.02, 1.3]), 3.0):
        stragglers = [{"nodes": [node], "slowdown": slowdown}]
        after = mixed.with_overrides({"cluster.stragglers": stragglers})
        # Exception: a slow worker can break up a convoy at the servers of a relaxed scheme.
        allowance = max_convoy_time(before, after)
        if is_below(time_alone(after) + allowance, time_alone(before), find_tolerance(mixed)):
            yield f"slowdown: {before.time:.9g} s, but {after.time:.9g} s with {stragglers}"
        before = after


def time_passes(result):
    """Return the mean time of a GPU's forward and backward kernels in a step."""

    def sum_kernels(job, _):
        return kernel_class_times(job, phases=("forward", "backward"))

    return sum(result.known_from.extrapolate_totals(sum_kernels).values())


def iter_beaten_rates(plan, devices, case):
    """Compare a step with the time in which all groups together compute the batch."""
    settings = case.settings
    if plan.keys() & {"device_step.time", "stage_times.forward", "synchronization.portions"}:
        return  # a measurement describes one type; a portion is not a worker's share
    keys = {"cluster.topology_file": None, "cluster.nvlink_domain": None}
    keys |= {"cluster.gpus_per_node": settings.cluster.gpus_per_node}
    keys |= {"batch.micro": case.result.job.plan.batch.micro}
    keys |= {"parallelism.recompute": case.result.job.plan.parallelism.recompute}
    rate = 0.0
    for device, num_nodes in Counter(devices).items():
        uniform = PlanCase(plan).with_overrides(keys | {"cluster.device": device})
        if not is_valid_plan(uniform.plan):
            return
        rate += num_nodes / len(devices) / time_passes(uniform.result)
    if is_below(case.time, 1 / rate, find_tolerance(case)):
        yield f"compute rates: {case.time:.9g} s beats {1 / rate:.9g} s"


def list_balanced(mixed):
    """Return the valid plans that balance the stages, the batch or both."""
    choices = [{key: "time"} for key in BALANCES] + [dict.fromkeys(BALANCES, "time")]
    if mixed.settings.parallelism.pipeline == 1 or "parallelism.stages" in mixed.plan:
        choices = [{"batch.balance": "time"}]
    cases = map(mixed.with_overrides, choices)
    return [case for case in cases if is_valid_plan(case.plan)]


def iter_worse_splits(even, balanced):
    if even.result.status != "completed":
        return
    if even.settings.parallelism.zero != balanced.settings.parallelism.zero:
        return  # another job: a default ZeRO stage that rules out a balanced batch does not apply
    keys = [key for key in BALANCES if key in balanced.plan]
    if is_out_of_memory(balanced.result):
        yield f"balance: {keys} is OOM, but the even split fits"
    # If the even split risks OOM, the balanced one may give up time for room.
    has_more_room = even.result.fits != "yes" and (
        find_utilization(balanced.result) < find_utilization(even.result)
    )
    is_slower = is_below(time_alone(even), time_alone(balanced), find_tolerance(even))
    if is_slower and not has_more_room:
        yield f"balance: {keys} takes {balanced.time:.9g} s, and the even split {even.time:.9g} s"


def iter_inconsistent_totals(case):
    result = case.result
    if differ(result.breakdown.total, case.time, 1e-6):
        yield f"totals: the breakdown adds up to {result.breakdown.total:.9g} of {case.time:.9g} s"
    if differ(
        max(t.memory_peak_bytes / t.device.memory for t in result.gpu_types),
        find_utilization(result),
    ):
        yield "totals: no GPU type has the peak"
    if case.settings.synchronization.spec.has_independent_workers:
        return
    if sum(case.json.get("microbatches_per_replica", ())) not in {0, count_microbatches(case)}:
        yield "totals: the shares do not add up to the batch"
    yield from iter_unexplained_times(result)
    timeline = result.timeline
    joint_time = max(span.end - timeline.start_times[span.rank] for span in timeline.spans)
    # Exception: on a graph, each class has the routes of the worst replica, as in any folded step.
    tolerance = ROUTED_JOINT_RTOL if case.settings.cluster.has_graph else JOINT_RTOL
    if differ(joint_time, timeline.step_time, tolerance):
        yield f"joint: all replicas take {joint_time:.9g} s, the slowest {timeline.step_time:.9g} s"


def iter_unexplained_times(result):
    """Compare the tables that explain a step with the totals that they explain."""
    job, _ = result.known_from.slowest.longer
    for sequence, timing in job.timings.items():
        if job.routed and sequence in job.routed.messages:
            continue  # its route sets its time
        if any(each.pattern in SERVER_PATTERNS for each in iter_messages(sequence.items)):
            continue  # pushes and pulls delay each other
        items = job.iter_timed_items(sequence)
        listed_time = sum(each.num_calls * time_busy(each.timing) for each in items)
        if differ(listed_time, time_busy(timing), 1e-6):
            yield f"tables: the parts of {sequence.name} take {listed_time:.9g} s of {timing}"
    messages, slowdown_time = result.messages
    explained = sum(each.exposed_s for each in messages) + slowdown_time
    exposed = result.breakdown.exposed_communication_s
    if abs(explained - exposed) > 1e-6 * result.step_time_s:
        yield f"tables: the messages expose {explained:.9g} of {exposed:.9g} s"


def time_busy(timing):
    return timing.compute_time + timing.comm_time


def find_utilization(result):
    return result.memory_peak_bytes / result.memory_device.memory


def count_microbatches(case):
    return case.settings.batch.global_ // case.settings.batch.micro


def generate_pipeline(seed):
    """Return a plan with one stage on each node, and the device and slowdown of each node."""
    rng = Random(f"{seed} mixed pipeline")
    num_stages = rng.choice([2, 3, 4, 6])
    stages = [rng.randrange(2, 9) for _ in range(num_stages)]
    tp_size = rng.choice([1, 2, 4])
    plan = Plan(
        model={"family": "llama", "layers": sum(stages), "heads": 32, "vocabulary": 32000}
        | {"feed_forward": 14336}
        | {"hidden": rng.choice([4096, 8192]), "sequence_length": rng.choice([2048, 4096])},
        batch={"global": rng.choice([2, 4, 8, 24, 64]), "micro": rng.choice([1, 2])},
        parallelism={"tensor": tp_size, "pipeline": num_stages, "stages": stages}
        | {"schedule": rng.choice(["gpipe", "1f1b"]), "recompute": rng.choice(["none", "full"])},
        training={"precision": "fp16"},
        cluster={"device": "h100", "nodes": num_stages, "gpus_per_node": tp_size}
        | {"network": {"link": "infiniband-ndr", "nics_per_node": tp_size}},
    )
    devices = rng.sample(list(PEAK_TFLOPS), 2)
    return plan, [(rng.choice(devices), rng.choice([1, 1, 1, 1.5])) for _ in stages]


def measure_stage(plan, stage, device, slowdown):
    """Return a stage's forward, backward, send and optimizer time on a uniform cluster."""
    uniform = plan.replace(device=device, stragglers=[{"share": 1.0, "slowdown": slowdown}])
    spans = [span for span in simulate(uniform).timeline.spans if span.rank == stage]
    times = Counter()
    for span in spans:
        kind = span.op.sequence.phase if span.stream == "compute" else span.op.name[:4]
        times[kind] += span.end - span.start  # with the waits for kernel launches
    num_passes = plan.num_microbatches
    num_sends = sum(span.op.name.startswith("send") for span in spans)
    passes = times["forward"] / num_passes, times["backward"] / num_passes
    return *passes, times["send"] / num_sends, times["step"]


def solve_recurrence(schedule, stage_times, num_microbatches):
    """Return a step's time: a pass starts when its stage is free and its input has arrived."""
    last = len(stage_times) - 1
    orders = []
    for stage in range(last + 1):
        ahead = num_microbatches if schedule == "gpipe" else min(last - stage, num_microbatches)
        order = [("F", index) for index in range(ahead)]
        for index in range(num_microbatches):
            order += [("F", index + ahead)] * (index + ahead < num_microbatches) + [("B", index)]
        orders.append(order)
    ends = {}
    free = [0.0] * (last + 1)
    while any(orders):
        for stage, (forward, backward, send, _) in enumerate(stage_times):
            while orders[stage]:
                kind, index = orders[stage][0]
                source = stage - 1 if kind == "F" else stage + 1
                arrival = 0.0
                if 0 <= source <= last:
                    if (kind, index, source) not in ends:
                        break
                    arrival = ends[kind, index, source] + send
                free[stage] = max(free[stage], arrival) + (forward if kind == "F" else backward)
                ends[kind, index, stage] = free[stage]
                if stage != (last if kind == "F" else 0):
                    free[stage] += send  # it blocks the sender
                orders[stage].pop(0)
    # All stages wait for the gradient norm before their optimizers run.
    return max(free) + max(optimizer for *_, optimizer in stage_times)


def compare_with_recurrence(seed):
    """Return a generated pipeline's predicted time ÷ that of the recurrence."""
    plan, nodes = generate_pipeline(seed)
    stage_times = [measure_stage(plan, stage, *node) for stage, node in enumerate(nodes)]
    expected = solve_recurrence(plan.parallelism.schedule, stage_times, plan.num_microbatches)
    groups = [{"device": device, "nodes": 1} for device, _ in nodes]
    slow = [{"nodes": [n], "slowdown": s} for n, (_, s) in enumerate(nodes) if s > 1]
    mixed = plan.replace({"cluster.groups": groups, "cluster.stragglers": slow})
    return simulate(mixed).step_time_s / expected


def generate_unequal_plan(seed):
    """Return a small job on priced groups of unequal size, and these groups."""
    rng = Random(f"{seed} unequal")
    sizes = rng.choice([(1, 3), (3, 1), (2, 4), (4, 2), (1, 2, 3)])
    devices = rng.sample(list(POWER_LIMITS), len(sizes))
    groups = [(d, n, rng.randrange(1, 9)) for d, n in zip(devices, sizes, strict=True)]
    changes = {"gpus_per_node": 2, "tensor": rng.choice([1, 2]), "run.steps": 1000}
    changes["batch.global"] = 4 * sum(sizes)
    changes["link"] = rng.choice(["infiniband-ndr", "roce-25", "ethernet-1"])
    changes["sequence_length"] = rng.choice([512, 2048])
    return make_mixed(changes, groups), groups


def iter_wrong_accounts(plan, groups):
    """Compare the cost, energy and idle times of a job without a pipeline with sums by hand."""
    result = simulate(plan)
    cost = result.cost
    bill = sum(2 * nodes * price for _, nodes, price in groups) * cost.time_s / 3600
    if differ(result.cost_usd, bill):
        yield f"bill: {result.cost_usd:.9g} instead of {bill:.9g} dollars"
    # A waiting GPU draws a fifth of its limit; hosts add half, and cooling a fifth.
    load = 0.2 + 0.8 * cost.goodput * result.breakdown.compute_s / result.step_time_s
    limit = sum(2 * nodes * POWER_LIMITS[device] for device, nodes, _ in groups)
    if differ(cost.energy_j, energy := 1.5 * 1.2 * load * limit * cost.time_s, 1e-3):
        yield f"energy: {cost.energy_j:.9g} instead of {energy:.9g} J"
    for gpus in result.gpu_types:
        busy_time = sum_busy_time(simulate(plan.replace(device=gpus.name)))
        if differ(result.step_time_s - gpus.idle_s, busy_time, 1e-6):
            yield f"idle: {gpus.name} is busy for {busy_time:.9g} s, and idle for {gpus.idle_s:.9g}"


def sum_busy_time(result):
    """Return the time of a GPU's kernels and of the collectives between them, on equal nodes."""
    spans = [span for span in result.timeline.spans if span.stream == "compute"]
    return sum(time_busy(result.job.timings[span.op.sequence]) for span in spans)


def iter_wrong_choices(plan, groups):
    """Check the balanced stages of a job, and its relaxed workers on the fastest type alone."""
    even = simulate(plan.replace(pipeline=2))
    balanced = simulate(even.plan.replace({"parallelism.balance": "time"}))
    if is_below(even.step_time_s, balanced.step_time_s):
        yield f"balance: {balanced.step_time_s:.9g} s, and the even split {even.step_time_s:.9g} s"
    num_nodes = sum(nodes for _, nodes, _ in groups)
    relaxed = simulate(plan.replace(scheme="local-sgd", period=4, workers=num_nodes))
    for device, nodes, _ in groups:
        alone = predict_alone(relaxed, device)
        if alone and alone.outcome.prediction.plan.synchronization.workers != nodes:
            yield f"alone: {nodes} nodes of {device} have the overrides {alone.overrides}"


def check_unequal_groups(seed):
    """Return the laws that a seed's job on groups of unequal size breaks."""
    plan, groups = generate_unequal_plan(seed)
    return [*iter_wrong_accounts(plan, groups), *iter_wrong_choices(plan, groups)]


def check_seed(seed):
    """Return the ways in which the plans of a seed break the laws."""
    plan, devices = generate_mixed_plan(seed)
    mixed = PlanCase(with_groups(plan, devices))
    violations = [*iter_unequal_spellings(plan, devices, mixed)]
    violations += iter_shortened_steps(Random(f"{seed} slowdown"), mixed, len(devices))
    balanced = list_balanced(mixed)
    for case in balanced:
        violations += iter_worse_splits(mixed, case)
    for case in (mixed, *balanced[-1:]):
        violations += [*iter_beaten_rates(plan, devices, case), *iter_inconsistent_totals(case)]
    if abs((ratio := compare_with_recurrence(seed)) - 1) > RECURRENCE_RTOL:
        violations.append(f"recurrence: the prediction is {ratio:.4f} times as long")
    return violations


def check_order(seed):
    """Return the results of a seed's plans that change if their groups are reversed."""
    plan, devices = generate_mixed_plan(seed)
    return list(iter_order_effects(seed, with_groups(plan, devices), devices))


if __name__ == "__main__":
    counts = Counter()
    for seed in parse_seeds(__doc__):
        try:
            violations = [*check_seed(seed), *check_unequal_groups(seed), *check_order(seed)]
        except Exception as error:  # noqa: BLE001 - the run goes on
            violations = [f"error: {error!r}"]
        counts.update({violation.partition(":")[0] for violation in violations})
        counts["seeds that break a law" if violations else "seeds that pass"] += 1
        if violations:
            print(f"seed {seed}: {violations}", flush=True)
    print(dict(counts))
    sys.exit(int(counts["seeds that break a law"] > 0))
