"""Questions that take many predictions: search, scaling, comparison and learning."""
