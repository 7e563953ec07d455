"""Pipeline schedules as data: one sequence of actions per pipeline rank.

Engines do not know which schedule they run. They see only the resulting op order.
"""
