"""The times of a GPU that is behind its host, with events whose times are given."""

from typing import NamedTuple

import pytest

pytest.importorskip("torch")

import torch

from rehearsal.calibration.backend.processes.rank_loop import RankContext
from rehearsal.calibration.backend.timelines import activity_log


class Event(NamedTuple):
    milliseconds: float

    def record(self):
        pass

    def synchronize(self):
        pass

    def elapsed_time(self, end):
        return end.milliseconds - self.milliseconds


def test_a_step_lasts_until_the_gpu_has_run_its_kernels(monkeypatch):
    # The GPU's clock has another origin. It runs two steps of 5 s that the host queues at once.
    events = iter(map(Event, [70_000, 70_000, 75_000, 75_000, 80_000]))
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
    monkeypatch.setattr(torch.cuda, "Event", lambda **_: next(events))

    def train(_):
        with activity_log.log_step():  # the warm-up records no events
            pass
        with activity_log.log_period():
            for _ in range(2):
                with activity_log.log_step():
                    pass

    _, log = activity_log.run_logged(train, RankContext(0, 1, print), has_gpu=True)

    ((origin, _),) = log.periods
    times = [time - origin for step in log.steps[1:] for time in step]
    assert times == pytest.approx([0, 5, 5, 10], abs=0.5)
