"""Predictions for distributed nearest-neighbour search, as in Faiss.

`plan.py` declares such a plan. Start with `search_prediction.py`, which applies the formulas of
`formulas/similarity_search.py`.
"""
