"""What a prediction assumes where its plan is silent, and how much each assumption matters.

Start with `listing.py`, which collects the records of `record.py` without predicting anything.
`alternatives.py` proposes another value for each, and `effects.py` predicts those and ranks the
assumptions.
"""
