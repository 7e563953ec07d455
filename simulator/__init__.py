"""The simulator: planning, cost models, engines, prediction, analyses and output."""

from rehearsal.old_names import redirect_below, stand_in

if __name__ == "simulator":  # the package's name in programs older than `rehearsal`
    stand_in(__name__)
else:
    redirect_below(__name__)
