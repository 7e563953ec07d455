"""The simulator: planning, cost models, engines, prediction, analyses and output."""

from rehearsal.old_names import redirect_submodules, stand_in

if __name__ == "simulator":  # imported by its legacy top-level name
    stand_in(__name__)
else:
    redirect_submodules(__name__)
