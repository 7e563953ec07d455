"""The parameter update rules of each synchronization scheme."""
