"""Analytical time of a kernel on a device, one module per kind of kernel.

Start with `analytical.py`, which dispatches on the kind of kernel. The other modules give the
formulas of `formulas/` the rates from `device_rates.py`.
"""
