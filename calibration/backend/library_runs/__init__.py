"""`simulate validate --library`: run an exported job in its own library, on fake tensors."""
