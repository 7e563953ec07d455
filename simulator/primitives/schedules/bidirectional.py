"""ZB-V, DualPipe and DualPipeV, where a rank holds an early and a late stage.

In ZB-V, rank r holds stages r and 2p - 1 - r. DualPipe feeds the pipeline from both ends: rank r
runs stage r for the first half of the micro-batches, and a copy of stage p - 1 - r for the second
half. DualPipeV is one half of a DualPipe of 2p ranks, placed like ZB-V, so that no weights are
duplicated.

Source: ZB-V, Qi et al., arXiv:2401.10241, and torch's `ScheduleZBVZeroBubble`, from memory;
DualPipe, deepseek-ai/DualPipe, dualpipe/dualpipe.py (`step`); DualPipeV, torch's
`ScheduleDualPipeV`. Tests check all against the published bubbles.
"""

from __future__ import annotations

from rehearsal.simulator.primitives.schedules.actions import Action, PassKind, RankSchedule

_PASS_KINDS: dict[str, PassKind] = {"F": "F", "B": "B", "I": "I"}


class _RankScheduleBuilder:
    """Appends passes of two chunks, each in the order of its micro-batches."""

    def __init__(self, stages: tuple[int, int], first_microbatches: tuple[int, int]) -> None:
        self.actions: list[Action] = []
        self.stages = stages
        self.next_microbatch = {"F": list(first_microbatches), "back": list(first_microbatches)}
        self.pending_wgrads: list[Action] = []

    def add(self, chunk: int, kind: PassKind) -> None:
        """Append the next F, B or I of a chunk. An I queues a W."""
        next_microbatch = self.next_microbatch["F" if kind == "F" else "back"]
        action = Action(self.stages[chunk], kind, next_microbatch[chunk])
        next_microbatch[chunk] += 1
        self.actions.append(action)
        if kind == "I":
            self.pending_wgrads.append(action._replace(kind="W"))

    def repeat(self, count: int, passes: str) -> None:
        """Repeat passes such as `F0 I1 W`, where W is the oldest pending one."""
        for _ in range(count):
            for word in passes.split():
                if word == "W":
                    self.actions.append(self.pending_wgrads.pop(0))
                else:
                    self.add(int(word[1]), _PASS_KINDS[word[0]])

    def finish(self) -> RankSchedule:
        """Return the schedule, with the pending W passes at its end."""
        return (*self.actions, *self.pending_wgrads)


def zb_v_schedule(rank: int, pp_size: int, num_microbatches: int) -> RankSchedule:
    """Return a rank's ZB-V schedule, for at least 2p micro-batches.

    Every rank holds at most 2p chunks of activations, as rank 0 does in 1F1B.
    """
    builder = _RankScheduleBuilder((rank, 2 * pp_size - 1 - rank), (0, 0))
    ranks_to_end = pp_size - rank
    builder.repeat(2 * ranks_to_end - 1, "F0")
    builder.repeat(rank, "F1 F0")
    builder.repeat(ranks_to_end, "F1 I1 W")
    # F0 is now 2p - r - 1, and F1 p, micro-batches into the step.
    num_steady = num_microbatches - (2 * pp_size - rank - 1)
    builder.repeat(num_steady, "F0 I0 W F1 I1 W")
    builder.repeat(pp_size - rank - 1, "I0 W F1 I1 W")
    builder.repeat(rank, "I0 I1")
    builder.repeat(ranks_to_end, "I0 W")
    return builder.finish()


def dualpipe_schedule(rank: int, pp_size: int, num_microbatches: int) -> RankSchedule:
    """Return a rank's DualPipe schedule, for even p and even m >= 2p.

    Chunk 0 belongs to the direction that starts nearer to the rank. Backward passes are split into
    I and W only where that fills a bubble.
    """
    per_direction = num_microbatches // 2
    near_stage = min(rank, pp_size - 1 - rank)
    first_microbatches = (0, per_direction) if rank == near_stage else (per_direction, 0)
    builder = _RankScheduleBuilder((near_stage, pp_size - 1 - near_stage), first_microbatches)
    return _build_dualpipe_actions(builder, near_stage, pp_size, per_direction)


def dualpipe_v_schedule(rank: int, pp_size: int, num_microbatches: int) -> RankSchedule:
    """Return a rank's DualPipeV schedule, for at least 2p micro-batches."""
    builder = _RankScheduleBuilder((rank, 2 * pp_size - 1 - rank), (0, 0))
    return _build_dualpipe_actions(builder, rank, 2 * pp_size, num_microbatches)


def _build_dualpipe_actions(
    builder: _RankScheduleBuilder, near_stage: int, num_stages: int, passes_per_chunk: int
) -> RankSchedule:
    """Return the schedule of the rank that holds `near_stage`."""
    ranks_to_middle = num_stages // 2 - near_stage - 1
    builder.repeat(2 * ranks_to_middle, "F0")
    builder.repeat(near_stage + 1, "F0 F1")
    builder.repeat(ranks_to_middle, "I1 W F1")
    builder.repeat(passes_per_chunk - num_stages + near_stage + 1, "F0 B1 F1 B0")
    builder.repeat(ranks_to_middle, "B1 F1 B0")
    for position in range(2 * (near_stage + 1)):
        kind: PassKind = "B" if position <= near_stage else "I"
        builder.add(1 - position % 2, kind)
    builder.repeat(ranks_to_middle, "W I0")
    return builder.finish()
