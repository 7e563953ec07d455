"""Read the configuration and the per-step metrics that verl prints to its console.

verl's timers do not mean what their names suggest:

* `gen` includes the weight synchronization, unless that has a timer of its own. If generators run
  ahead of the trainer, it is only the trainer's wait for samples.
* `step` includes validation and checkpoints in some versions. The fully asynchronous trainer's
  excludes the synchronization.
* v0.1 writes `timing/` for `timing_s/`, and has no timer of the step.

Source: volcengine/verl @b178a3cd, `trainer/main_ppo.py`, `trainer/ppo/ray_trainer.py` and
`metric_utils.py`, `utils/logger/aggregate_logger.py`, and the trainers in
`experimental/one_step_off_policy` and `fully_async_policy`; v0.5.0 for `reshard`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from itertools import islice
from math import exp, inf, log
from statistics import NormalDist, median
from typing import Any, NamedTuple

from rehearsal.simulator.interop.importing.value_parsing import parse_int
from rehearsal.simulator.interop.logs.lines import LogLine, parse_value
from rehearsal.simulator.interop.logs.step_records import LoggedSetting
from rehearsal.simulator.primitives.threshold_solver import find_root
from rehearsal.simulator.profiles.step_components import RlPhase
from rehearsal.units import Seconds

CONFIG_START = "{'actor_rollout_ref':"
STEP_TIMER = "timing_s/step:"

_SCORING_TIMERS = ("old_log_prob", "ref", "values")
_UPDATE_TIMERS = ("update_actor", "update_critic")
_SYNC_TIMERS = ("update_weights", "sync_rollout_weights", "param_sync")
_STREAMING_KEY = "async_training.require_batches"  # of the fully asynchronous trainer
_TOKEN = re.compile(r"""'((?:[^'\\\n]|\\.)*)'(:)?|"(?:[^"\\\n]|\\.)*"|[][{}]|[\w.+-]+""")
_CONFIG_LINE = re.compile(r"""['"{\[\]}]|(?:-?[\d.e+-]+|True|False|None)[,\]}]+$""")
_STEP = re.compile(r"(?<![\w/])step: ?(\d{1,9}) -(?: |$)")
_METRIC = re.compile(r"([a-z][\w/]{0,80}):(?:np\.\w+\()?(\d{1,15}(?:\.\d+)?(?:e-\d\d)?)(?![\d.])")
_METRIC_LINE = re.compile(r"(?:timing(?:_s)?|_length)/\w+: ?(?:np\.|\d)")
_WRAPPED_LINE = re.compile(r"(?:\S*(?:(?:^| )- \S+)+|\S*[\d.)])(?: -)?")
# verl prints times and lengths with a decimal point, so a last value without one was cut off.
_CUT_VALUE = re.compile(r"(?<!/step):\d+$")
_MAX_CONFIG_LINES = 5000
_MAX_SPREAD = 3.0
_SPREAD_TOLERANCE = 1e-5  # the spread is rounded to two decimals

StepMetrics = Mapping[str, float]


class VerlLog(NamedTuple):
    """The last job in a verl log.

    Fields:
        config: Its settings by dotted name; empty if the log lacks them.
        steps: The metrics of each step, without the first one unless `has_warm_up`.
        has_warm_up: Whether the log has only the job's first step, which includes the warm-up.
    """

    config: Mapping[str, Any]
    config_line: int
    steps: Sequence[StepMetrics]
    has_warm_up: bool = False

    @property
    def settings(self) -> dict[str, LoggedSetting]:
        """The sizes that the configuration states, by plan key."""
        sizes = _read_sizes(self.config)
        return {key: LoggedSetting(size, self.config_line) for key, size in sizes.items() if size}

    @property
    def update_times(self) -> list[Seconds]:
        """The median times of the policy's and the critic's update; 0 without one [s]."""
        return [self.get_median(f"timing_s/{name}") for name in _UPDATE_TIMERS]

    @property
    def has_separate_generators(self) -> bool:
        """Whether the timers show that the weights are sent to other GPUs."""
        return any(self.get_median(f"timing_s/{name}") for name in _SYNC_TIMERS[1:])

    def list_values(self, name: str) -> list[float]:
        """Return the values of a metric in the steps that have it."""
        return [step[name] for step in self.steps if name in step]

    def get_median(self, name: str) -> float:
        """Return the median of a metric over the steps that have it, or 0."""
        return median(self.list_values(name) or [0.0])

    def estimate_lengths(self, num_samples: int) -> dict[str, float]:
        """Return the keys of `[rollout]` that describe a typical step of `num_samples`."""
        prompt = self.get_median("prompt_length/mean")
        mean = self.get_median("response_length/mean")
        means = {"prompt_length": prompt, "response_length": mean}
        lengths: dict[str, float] = {key: round(size) for key, size in means.items() if size >= 1}
        if (longest := self.get_median("response_length/max")) >= mean >= 1:
            # In half of the steps, the longest response is beyond this share of the distribution.
            share = max(self.get_median("response_length/clip_ratio"), log(2) / max(num_samples, 2))
            lengths["length_spread"] = _solve_spread(mean / longest, min(share, 0.999))
        return lengths


def _solve_spread(relative_mean: float, tail_share: float) -> float:
    """Return the spread of a log-normal with this mean once `tail_share` of it is cut to 1."""
    normal = NormalDist()
    cut = normal.inv_cdf(1 - tail_share)

    def excess_mean(spread: float) -> float:
        mean = exp(spread**2 / 2 - spread * cut) * normal.cdf(cut - spread) + tail_share
        return mean - relative_mean

    return round(find_root(excess_mean, 0.0, _MAX_SPREAD, _SPREAD_TOLERANCE), 2)


def read_verl_log(lines: Sequence[LogLine]) -> VerlLog:
    """Return the configuration and the steps of the last verl job in a log."""
    starts = [index for index, line in enumerate(lines) if line.text.startswith(CONFIG_START)]
    lines = lines[starts[-1] :] if starts else lines
    by_number: dict[float, dict[str, float]] = {}
    for number, parts in _list_records(lines):
        text = "".join(parts).replace(" ", "").replace("timing/", "timing_s/")
        text = _CUT_VALUE.sub("", text) if "." in text else text  # people retype whole numbers
        # The asynchronous trainer prints a step in several lines.
        metrics = by_number.setdefault(number, {})
        metrics |= {name: float(value) for name, value in _METRIC.findall(text)}
    timed = [number for number, step in by_number.items() if is_timed(step)]
    numbers = sorted(timed or (n for n in by_number if "response_length/mean" in by_number[n]))
    # A whole log starts with a warm-up even if the job was resumed, but an excerpt need not.
    candidates = numbers[1:] if starts and len(numbers) > 1 else numbers
    later = [number for number in candidates if number > 1]
    steps = [by_number[number] for number in later or numbers[-1:]]
    config = _parse_config(lines) if starts else {}
    config_line = lines[0].number if starts else 1
    return VerlLog(config, config_line, steps, not later)


def _list_records(lines: Sequence[LogLine]) -> list[tuple[float, list[str]]]:
    """Return each printed step's number, inf if that was cut off, and the parts of its line."""
    records: list[tuple[float, list[str]]] = []
    is_open = False
    for line in lines:
        step = _STEP.search(line.text)
        if is_open and not step and _WRAPPED_LINE.fullmatch(line.text):
            records[-1][1].append(line.text)
        elif is_open := bool(step or _METRIC_LINE.search(line.text)):
            records.append((int(step[1]) if step else inf, [line.text]))
    return records


def _parse_config(lines: Sequence[LogLine]) -> dict[str, Any]:
    """Return the scalars of a pretty-printed dictionary, by dotted name.

    It is not parsed as a literal, because Ray drops lines that repeat and adds those of others.
    """
    values: dict[str, Any] = {}
    path: list[str] = []
    name = ""
    list_depth = 0
    own_lines = (line.text for line in lines if line.rank == lines[0].rank)
    text = "\n".join(filter(_CONFIG_LINE.match, islice(own_lines, _MAX_CONFIG_LINES)))
    for token in _TOKEN.finditer(text):
        if token[0] in "[]":
            list_depth += 1 if token[0] == "[" else -1
        elif token[0][0] in "'\"" and not token[2]:
            # A list becomes its words, and a long string continues on the next line.
            key = ".".join([*path[1:], name])
            separator = " " if list_depth else ""
            values[key] = f"{values.get(key, '')}{separator}{token[0][1:-1]}"
        elif list_depth:
            continue
        elif token[0] == "{":
            path.append(name)
        elif token[0] == "}":
            if not (path := path[:-1]):
                break
        elif token[2]:
            name = token[1]
        else:
            values[".".join([*path[1:], name])] = parse_value(token[0])
    return values


def _read_sizes(config: Mapping[str, Any]) -> dict[str, int]:
    """Return the sizes in a printed config by plan key; 0 for those that it lacks."""

    def get(name: str) -> int:
        return max(parse_int(config.get(name)) or 0, 0)

    group_size = get("actor_rollout_ref.rollout.n")
    return {
        "cluster": get("trainer.nnodes") * get("trainer.n_gpus_per_node"),
        "batch.global": get("actor_rollout_ref.actor.ppo_mini_batch_size") * group_size,
        "rollout.prompts": 0 if _STREAMING_KEY in config else get("data.train_batch_size"),
        "rollout.samples_per_prompt": group_size,
        "rollout.max_response_length": get("data.max_response_length"),
        "rollout.gpus": get("rollout.nnodes") * get("rollout.n_gpus_per_node"),
        "rollout.tensor": get("actor_rollout_ref.rollout.tensor_model_parallel_size"),
    }


def is_timed(step: StepMetrics) -> bool:
    """Return whether a step has its own timer, or that of its last phase."""
    return "timing_s/step" in step or "timing_s/update_actor" in step


def _sum_timers(step: StepMetrics, *names: str) -> Seconds:
    return sum(step.get(f"timing_s/{name}", 0.0) for name in names)


def sum_pauses(step: StepMetrics) -> Seconds:
    """Return the time that a step spent on validation and checkpoints."""
    return _sum_timers(step, "testing", "save_checkpoint")


def find_step_time(step: StepMetrics) -> Seconds:
    """Return a step's time with the weight synchronization, without validation and checkpoints."""
    time = _sum_timers(step, "step", "param_sync")
    pauses = sum_pauses(step)
    work = _sum_timers(step, "gen", *_SCORING_TIMERS, *_UPDATE_TIMERS, *_SYNC_TIMERS)
    # The pauses were inside the timer if the rest of the step leaves room for them.
    return time - pauses if time - work >= pauses else max(time, work)  # it may have been cut off


def split_step(step: StepMetrics, *, is_asynchronous: bool) -> dict[RlPhase, Seconds]:
    """Return the time of each phase. `is_asynchronous` means that the generators run ahead."""
    generation = _sum_timers(step, "gen", "gen_max")
    sync = _sum_timers(step, *_SYNC_TIMERS)
    phases: dict[RlPhase, Seconds]
    if is_asynchronous:
        phases = {"generation_wait": generation, "weight_sync": sync}
        if overlapped := _sum_timers(step, "generate_async"):  # one step off times the generators
            phases = {"generation": overlapped, "weight_sync": sync}
    elif sync:
        phases = {"generation": generation, "weight_sync": sync}
    elif reshard := _sum_timers(step, "reshard"):
        phases = {"generation": generation - reshard, "weight_sync": reshard}
    else:
        phases = {"sync_and_generation": generation}
    phases["logprob"] = _sum_timers(step, *_SCORING_TIMERS)
    phases["update"] = _sum_timers(step, *_UPDATE_TIMERS)
    return phases
