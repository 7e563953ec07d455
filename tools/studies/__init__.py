"""Validation studies on emulated networks: predict, run and save dated results.

Start with `__main__.py`, which lists the studies. `sleep_kernel_plans.py`, `real_kernel_plans.py`
and `async_plans.py` sample random plans, and share the rows of `study_records.py`.
`two_host_link.py` measures the link that their predictions use.
"""
