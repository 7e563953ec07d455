"""Pipeline schedules as data: one sequence of actions per pipeline rank.

Engines do not know which schedule they run. They see only the resulting op order.

Start with `actions.py` and `generators.py`; `registry.py` lists the schedules by name.
"""
