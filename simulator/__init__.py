"""The simulator: planning, cost models, engines, prediction, analyses and output.

A prediction passes through `planning/`, `lowering/`, `pricing/`, `engines/` and `memory/`, in that
order, and `prediction/` drives them. Start with `simulate` in `api.py`. `analyses/` builds sweeps
and searches from many predictions, `interop/` imports and exports other libraries' jobs, and
`output/` and `cli/` face the user. Nothing here runs a model: the real backend is
`calibration/backend/`.
"""

from rehearsal.old_names import redirect_submodules, stand_in

if __name__ == "simulator":  # imported by its legacy top-level name
    stand_in(__name__)
else:
    redirect_submodules(__name__)
