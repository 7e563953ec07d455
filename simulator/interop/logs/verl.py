"""Read the configuration and the per-step metrics that verl prints to its console.

Source: volcengine/verl @b178a3cd, `trainer/main_ppo.py`, `trainer/ppo/metric_utils.py` and
`utils/logger/aggregate_logger.py`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from itertools import islice
from math import exp, log
from statistics import NormalDist, median
from typing import Any, NamedTuple

from rehearsal.simulator.interop.importing.value_parsing import parse_int
from rehearsal.simulator.interop.logs.lines import LogLine, parse_value
from rehearsal.simulator.interop.logs.printed_job import PrintedJob

CONFIG_START = "{'actor_rollout_ref':"

_TOKEN = re.compile(r"""'((?:[^'\\\n]|\\.)*)'(:)?|"(?:[^"\\\n]|\\.)*"|[][{}]|[\w.+-]+""")
_CONFIG_LINE = re.compile(r"""['"{\[\]}]|(?:-?[\d.e+-]+|True|False|None)[,\]}]+$""")
_STEP = re.compile(r"(?<![\w/])step:(\d{1,9}) - ")
_METRIC = re.compile(r"(?<= )([\w/]+):(?:np\.\w+\()?(-?\d{1,15}(?:\.\d+)?(?:e[+-]\d\d)?)(?![\w.])")
_MAX_CONFIG_LINES = 5000
_MAX_SPREAD = 3.0
_NUM_BISECTIONS = 20

StepMetrics = Mapping[str, float]


class VerlLog(NamedTuple):
    """The last job in a verl log.

    Fields:
        config: Its settings by dotted name; empty if the log lacks them.
        steps: The metrics of each timed step after the first, which includes the warm-up.
    """

    config: Mapping[str, Any]
    config_line: int
    steps: Sequence[StepMetrics]

    def get_median(self, name: str) -> float:
        """Return the median of a metric over the steps that have it, or 0."""
        return median([step[name] for step in self.steps if name in step] or [0.0])

    def estimate_lengths(self, num_samples: int) -> dict[str, float]:
        """Return the keys of `[rollout]` that describe a typical step of `num_samples`."""
        prompt, mean = (self.get_median(f"{name}_length/mean") for name in ("prompt", "response"))
        if min(prompt, mean) < 1:
            return {}
        lengths: dict[str, float] = {"prompt_length": round(prompt), "response_length": round(mean)}
        if (longest := self.get_median("response_length/max")) >= mean:
            # In half of the steps, the longest response is beyond this share of the distribution.
            share = max(self.get_median("response_length/clip_ratio"), log(2) / max(num_samples, 2))
            lengths["length_spread"] = _solve_spread(mean / longest, min(share, 0.999))
        return lengths


def _solve_spread(relative_mean: float, tail_share: float) -> float:
    """Return the spread of a log-normal with this mean once `tail_share` of it is cut to 1."""
    normal = NormalDist()
    cut, low, high = normal.inv_cdf(1 - tail_share), 0.0, _MAX_SPREAD
    for _ in range(_NUM_BISECTIONS):
        spread = (low + high) / 2
        mean = exp(spread**2 / 2 - spread * cut) * normal.cdf(cut - spread) + tail_share
        low, high = (spread, high) if mean > relative_mean else (low, spread)
    return round(low, 2)


def read_verl_log(lines: Sequence[LogLine]) -> VerlLog:
    """Return the configuration and the steps of the last verl job in a log."""
    starts = [index for index, line in enumerate(lines) if line.text.startswith(CONFIG_START)]
    lines = lines[starts[-1] :] if starts else lines
    by_number: dict[str, dict[str, float]] = {}
    for line in lines:
        if step := _STEP.search(line.text):
            # The asynchronous trainer prints a step in several lines.
            metrics = by_number.setdefault(step[1], {})
            metrics |= {name: float(value) for name, value in _METRIC.findall(line.text)}
    steps = [metrics for metrics in by_number.values() if "timing_s/step" in metrics]
    if not starts:
        return VerlLog({}, 1, steps[1:])
    return VerlLog(_parse_config(lines), lines[0].number, steps[1:])


def _parse_config(lines: Sequence[LogLine]) -> dict[str, Any]:
    """Return the scalars of a pretty-printed dictionary, by dotted name.

    It is not parsed as a literal, because Ray drops lines that repeat and adds those of others.
    """
    values: dict[str, Any] = {}
    path: list[str] = []
    name, list_depth = "", 0
    own_lines = (line.text for line in lines if line.rank == lines[0].rank)
    text = "\n".join(filter(_CONFIG_LINE.match, islice(own_lines, _MAX_CONFIG_LINES)))
    for token in _TOKEN.finditer(text):
        if token[0] in "[]":
            list_depth += 1 if token[0] == "[" else -1
        elif token[0][0] in "'\"" and not token[2]:
            # A list becomes its words, and a long string continues on the next line.
            key, separator = ".".join([*path[1:], name]), " " * bool(list_depth)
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


def count_step_samples(config: Mapping[str, Any]) -> int:
    """Return the samples that a printed config generates per step, or 0 if it does not say."""
    names = ("data.train_batch_size", "actor_rollout_ref.rollout.n")
    num_prompts, group_size = (max(parse_int(config.get(name)) or 0, 0) for name in names)
    if "async_training.require_batches" in config:  # its metrics are those of one mini-batch
        num_prompts = parse_int(config.get("actor_rollout_ref.actor.ppo_mini_batch_size")) or 0
    return num_prompts * group_size


def parse_verl_job(lines: Sequence[LogLine]) -> PrintedJob:
    """Return the job that verl printed, with the lengths of its samples."""
    verl_log = read_verl_log(lines)
    lengths = verl_log.estimate_lengths(count_step_samples(verl_log.config))
    return PrintedJob(verl=verl_log.config, rollout_lengths=lengths)
