"""The table of what can make a run slower or faster than predicted.

A cause is a change of the plan with one *size*, which `cause_sizes.py` solves for. Sizes are
slowdowns, so that 1 is about healthy and times are piecewise linear in them. A new cause is a row
of `CAUSES`. The limits of the sizes are assumed: they only rule out the absurd.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from math import exp, log
from typing import Any, NamedTuple

from rehearsal.calibration.from_training.measured_times import MeasuredTimes
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.planning.hardware.nvlink_domains import nodes_per_domain
from rehearsal.simulator.planning.import_guesses import LINK_KEY, NICS_KEY
from rehearsal.simulator.planning.network.sites import count_sites
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.sections.short_keys import BUS_BANDWIDTH_KEY
from rehearsal.simulator.planning.variants import Variant
from rehearsal.simulator.prediction.assumptions.candidates import Candidate, iter_candidates
from rehearsal.simulator.prediction.stored_plans import describe_measured_plan
from rehearsal.simulator.timing.connection_and_host_limits import node_bandwidth
from rehearsal.units import Ratio, format_quantity, parse_quantity

PlanChanges = dict[str, Any]

NETWORK = "network"
INPUT_STALLS = "input_stalls"
SLOW_NODE = "slow_node"
WAN_CAUSES = frozenset({"wan", "wan_latency"})

MAX_PLAUSIBLE_RATIO: Ratio = 1.5
"""Beyond this factor from its prediction, a run may be another job than its plan."""

MIN_EFFECT: Ratio = 0.05
"""The smallest change of a log time that needs a cause. Repeated runs differ by a few percent."""

_GBIT_PER_S = parse_quantity("1 Gbit/s", "B/s")
_NO_NVLINK = Candidate(
    "no_nvlink", "mistake", Variant({"cluster.fabric": "pcie-4-x16"}, "PCIe instead of NVLink")
)
_SETTING_CHECKS = {"no_nvlink": "check NCCL_P2P_DISABLE and nvidia-smi topo -m"}
# A cause adds to what a plan states in these keys.
_CUMULATIVE_KEY_PREFIXES = ("cluster.slowdowns.", "cluster.stragglers")
# A setting has no size, but no site is exact, and the cost of a slow path is known only roughly.
_SITE_ERROR: Ratio = 0.02  # in log time
_EFFECT_ERROR: Ratio = 0.2  # of the setting's log slowdown


class SizedCause(NamedTuple):
    """A cause at one size: its words, and the plan keys that express it."""

    description: str
    changes: PlanChanges


class Cause(NamedTuple):
    """One reason why runs may differ from their predictions.

    Fields:
        at_size: Returns the cause at a size, which is relative to the plan of a run.
        sizes: The smallest and the largest size that are not absurd.
        can_affect: Whether a run can have it.
        check: How to confirm it, or to rule it out.
        may_skip_runs: Whether a run on fewer GPUs can avoid it.
        setting: The setting that it stands for. Its size is then the site's error beside that.
    """

    name: str
    at_size: Callable[[MeasuredTimes, Ratio], SizedCause]
    sizes: tuple[Ratio, Ratio]
    can_affect: Callable[[MeasuredTimes], bool] = lambda _: True
    check: str = ""
    may_skip_runs: bool = False
    setting: Candidate | None = None


def round_size(value: float) -> float:
    """Return a value with the digits that a report prints."""
    return float(f"{value:.3g}")


def describe_factor(factor: Ratio) -> str:
    """Return a factor on a time in words.

    >>> describe_factor(1.72), describe_factor(0.8), describe_factor(1.04), describe_factor(120)
    ('1.7x slower', '1.2x faster', '4% slower', '120x slower')
    """
    direction = "slower" if factor >= 1 else "faster"
    size = max(factor, 1 / factor)
    if size < 1.15:
        return f"{size - 1:.0%} {direction}"
    return f"{size:.{0 if size >= 10 else 1}f}x {direction}"


def slowdown_of(subject: str, *names: str) -> Callable[[MeasuredTimes, Ratio], SizedCause]:
    """Return `Cause.at_size` for a factor on some keys of `cluster.slowdowns`."""

    def at_size(run: MeasuredTimes, size: Ratio) -> SizedCause:
        stated = run.plan.cluster.slowdowns
        changes = {
            f"cluster.slowdowns.{name}": round_size(size * (getattr(stated, name, None) or 1))
            for name in names
        }
        return SizedCause(f"{subject} {describe_factor(size)}", changes)

    return at_size


slow_site = slowdown_of("kernels and launches", "compute", "host")
"""The small difference that every real site has beside a cause."""


def slow_network(run: MeasuredTimes, size: Ratio) -> SizedCause:
    """Return a bus bandwidth that is `size` times below that of the run's nodes."""
    plan = run.plan
    rate = round_size(node_bandwidth(plan.built_cluster, plan.profile) / size)
    text = format_quantity(rate, "B/s")
    # A value without a node count is of two nodes, and so would be within one NVLink domain.
    is_rack = nodes_per_domain(plan.cluster) > 1
    changes = {BUS_BANDWIDTH_KEY: {str(plan.cluster.nodes): text} if is_rack else text}
    return SizedCause(f"network at {float(f'{rate / _GBIT_PER_S:.2g}'):,g} Gbit/s", changes)


def slow_loader(run: MeasuredTimes, size: Ratio) -> SizedCause:
    """Return a data loader that needs `size` times the run's predicted step for a batch."""
    samples_per_node = run.plan.batch.global_ / run.plan.cluster.nodes
    rate = round_size(samples_per_node / (size * run.predict()[0]))
    return SizedCause(f"loader at {rate:,g} samples/s", {"cluster.read_rate": rate})


def slow_node(run: MeasuredTimes, size: Ratio) -> SizedCause:
    """Return a first node that is `size` times slower, beside the plan's own stragglers."""
    stated = [
        each.model_dump(mode="json", exclude_unset=True) for each in run.plan.cluster.stragglers
    ]
    stragglers = [*stated, {"nodes": [0], "slowdown": round_size(size)}]
    subject = "one node" if run.plan.cluster.nodes > 1 else "the node"
    return SizedCause(f"{subject} {describe_factor(size)}", {"cluster.stragglers": stragglers})


def _is_rl(run: MeasuredTimes) -> bool:
    return run.plan.source.rollout is not None


def _is_ordinary(run: MeasuredTimes) -> bool:
    return not _is_rl(run)


def _is_whole_job(run: MeasuredTimes) -> bool:
    return _is_ordinary(run) and not run.record.is_one_rank


def _is_users_launch(run: MeasuredTimes) -> bool:
    """Return whether the user launched a job. Ours have their plans' settings, and no loader."""
    return not (run.record.is_one_rank or run.record.is_backend)


def _has_loader(run: MeasuredTimes) -> bool:
    record = run.record
    # A GPU that a trace shows to be busy all the time does not wait for data.
    is_busy = record.is_profiled and record.is_whole_step
    is_busy &= record.input_wait_s <= MIN_EFFECT * record.step_time_s
    return _is_ordinary(run) and _is_users_launch(run) and not is_busy


def _has_sites(run: MeasuredTimes) -> bool:
    return count_sites(run.plan.cluster) > 1


def _has_network(run: MeasuredTimes) -> bool:
    is_spanning = run.plan.built_cluster.num_nodes > count_sites(run.plan.cluster)
    return is_spanning and not run.record.is_one_rank


def _has_nvlink(run: MeasuredTimes) -> bool:
    cluster = run.plan.built_cluster
    return cluster.gpus_per_node > 1 and cluster.fabric.kind == "nvlink"


_KERNEL_CHECK = "a profiler trace shows the time of each kernel class"
_PHASE_CHECK = "verl's log shows the time of each phase"

# Among causes that fit equally well, the report keeps this order, with the commonest first. At
# Alibaba, congestion slowed 40 % of multi-node jobs, and a GPU or CPU under 2 % of jobs (Wu et al.,
# "Greyhound", ATC 2025).
CAUSES = [
    Cause(
        "wan",
        slowdown_of("WAN link", "wan"),
        (0.3, 100),
        _has_sites,
        "measure the link with iperf3",
    ),
    Cause(
        NETWORK,
        slow_network,
        (0.3, 5000),
        _has_network,
        "a slower link, fewer NICs or TCP; NCCL_DEBUG=INFO shows which",
    ),
    Cause(
        "wan_latency",
        slowdown_of("WAN round trips", "wan_latency"),
        (0.3, 30),
        _has_sites,
        "ping the other site",
    ),
    Cause(
        INPUT_STALLS,
        slow_loader,
        (0.1, 20),
        _has_loader,
        "the rate is per node; try synthetic data",
    ),
    Cause(
        SLOW_NODE,
        slow_node,
        (1, 6),
        _is_whole_job,
        "a throttled GPU or a busy host; try other nodes",
        may_skip_runs=True,
    ),
    Cause("generation", slowdown_of("generation", "generation"), (0.2, 10), _is_rl, _PHASE_CHECK),
    Cause("update", slowdown_of("updates", "update"), (0.2, 10), _is_rl, _PHASE_CHECK),
    Cause("logprob", slowdown_of("log-probabilities", "logprob"), (0.2, 10), _is_rl, _PHASE_CHECK),
    Cause(
        "weight_sync", slowdown_of("weight sync", "weight_sync"), (0.1, 30), _is_rl, _PHASE_CHECK
    ),
    Cause(
        "compute",
        slowdown_of("all kernels", "compute"),
        (0.3, 4),
        check="nvidia-smi -q shows clocks and power limits",
    ),
    Cause("gemm", slowdown_of("GEMMs", "gemm"), (0.5, 4), _is_ordinary, _KERNEL_CHECK),
    Cause(
        "host",
        slowdown_of("kernel launches", "host"),
        (0.2, 10),
        check="look for busy or too few CPU cores",
    ),
    Cause(
        "cpu_optimizer",
        slowdown_of("CPU optimizer", "cpu_optimizer"),
        (0.2, 8),
        _is_ordinary,
        "check OMP_NUM_THREADS and the cores of each rank",
    ),
    Cause(
        "attention", slowdown_of("attention", "attention"), (0.4, 5), _is_ordinary, _KERNEL_CHECK
    ),
    Cause(
        "convolution",
        slowdown_of("convolutions", "convolution"),
        (0.4, 5),
        _is_ordinary,
        _KERNEL_CHECK,
    ),
    Cause(
        "elementwise",
        slowdown_of("element-wise ops", "elementwise", "optimizer"),
        (0.4, 5),
        _is_ordinary,
        _KERNEL_CHECK,
    ),
    Cause(
        "optimizer", slowdown_of("optimizer", "optimizer"), (0.3, 6), _is_ordinary, _KERNEL_CHECK
    ),
    Cause(
        "pcie",
        slowdown_of("PCIe", "host_copy", "fabric"),
        (0.3, 8),
        check="nvidia-smi -q shows the generation and width of each GPU's link",
    ),
    Cause(
        "nvlink",
        slowdown_of("NVLink", "nvlink"),
        (0.5, 7),
        _has_nvlink,
        "run all_reduce_perf on one node",
    ),
]


def iter_settings(run: MeasuredTimes) -> Iterator[Cause]:
    """Yield the common mistakes of a launch, and the alternatives to a plan's assumptions."""
    if not _is_users_launch(run):
        return
    candidates = list(iter_candidates(run.prediction))
    if _has_nvlink(run):
        candidates.append(_NO_NVLINK)
    healthy_time = run.predict()[0]
    is_slow = run.measured[0] > healthy_time
    for candidate in candidates:
        # The rate of a slower network is solved for, but a guessed one may also be too slow.
        if is_slow and candidate.cause in {LINK_KEY, NICS_KEY}:
            continue
        try:
            times = run.predict(candidate.variant.changes)
        except RehearsalError:
            continue
        effect = abs(log(times[0] / healthy_time))
        if effect >= MIN_EFFECT:
            yield _make_setting(candidate, exp(_SITE_ERROR + _EFFECT_ERROR * effect))


def _make_setting(candidate: Candidate, max_error: Ratio) -> Cause:
    changes = dict(candidate.variant.changes)
    description = candidate.variant.label

    def at_size(run: MeasuredTimes, size: Ratio) -> SizedCause:
        if round_size(size) == 1:
            return SizedCause(description, changes)
        return SizedCause(description, changes | slow_site(run, size).changes)

    check = _SETTING_CHECKS.get(candidate.cause, "compare the launch script with the plan")
    sizes = (1 / max_error, max_error)
    return Cause(candidate.cause, at_size, sizes, _is_users_launch, check, setting=candidate)


def select_changes(cause: Cause, changes: Mapping[str, Any], plan: ResolvedPlan) -> PlanChanges:
    """Return the changes of a cause in one plan. A plan that states a key does not assume it."""
    setting = cause.setting
    if setting is None or setting.kind == "mistake":
        return dict(changes)
    stated = {key for key in setting.variant.changes if _is_stated(plan, key)}
    return {key: value for key, value in changes.items() if key not in stated}


def find_contradicted(changes: Mapping[str, Any], run: MeasuredTimes) -> dict[str, Any]:
    """Return the values that a run's plan states, and that cannot be true with some changes."""
    replaced = {k: v for k, v in changes.items() if not k.startswith(_CUMULATIVE_KEY_PREFIXES)}
    if changes.get("model.attention") == "materialized":
        replaced["training.attention_kernel"] = None  # all of its values are fused kernels
    # From the record, because the plan of a fit also has its automatic choices written out.
    stated = describe_measured_plan(run.record).stated
    return {
        key: stated[key]
        for key, value in replaced.items()
        if stated.get(key, value) != value and not _is_guessed(run.plan, key)
    }


def _is_stated(plan: ResolvedPlan, key: str) -> bool:
    return plan.source.is_written(key) and not _is_guessed(plan, key)


def _is_guessed(plan: ResolvedPlan, key: str) -> bool:
    guesses = plan.source.imported.guesses if plan.source.imported else ()
    return any(guess.key == key for guess in guesses)
