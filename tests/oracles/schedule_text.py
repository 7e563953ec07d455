"""Format and parse pipeline schedules, with one line per rank."""

from rehearsal.simulator.primitives.schedules.actions import Action


def format_schedule(schedule):
    return "\n".join(",".join(map(str, rank_schedule)) for rank_schedule in schedule) + "\n"


def parse_schedule(text):
    return tuple(
        tuple(Action.parse(label) for label in line.split(",")) for line in text.splitlines()
    )
