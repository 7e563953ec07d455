"""Decide whether a plan can run, and what its prediction must assume to match the run.

Start with `plan_checks.py`, which rejects unsupported features. `plan_key_support.py` states how a
run handles each plan key, and `attention_choice.py` asks torch which attention kernel it uses.
"""
