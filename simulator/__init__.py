"""The simulator: planning, timing, engines, prediction, analyses and output.

A prediction passes through `planning/`, `lowering/`, `timing/`, `engines/` and `memory/`, in that
order, and `prediction/` drives them. Start with `simulate` in `api.py`. `analyses/` builds sweeps
and searches from many predictions, `interop/` imports and exports other libraries' jobs, and
`output/` and `cli/` face the user. Nothing here runs a model: the real backend is
`calibration/backend/`.
"""
