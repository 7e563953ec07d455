"""Validation rules that involve several keys of a plan.

Each module yields the `PlanIssue`s of one subject. Start with `validation.py`, which calls the
rules in order, and skips those whose sections are invalid. The type and range of a single key are
checked in `sections/`.
"""
