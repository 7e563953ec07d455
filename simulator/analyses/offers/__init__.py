"""Decide between offers: several plans that put one job on different clusters.

`offer.py` has the record of an offer, and how it stands against the limits. `break_even.py` finds
the price at which each is the cheapest, and `close_call.py` the measurement that best settles the
order of two. `offer_report.py` has their columns and findings, for searches and sweeps alike.
"""
